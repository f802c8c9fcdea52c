"""The state of the checkout, from Git."""

from __future__ import annotations

import hashlib
import re
import subprocess
from pathlib import Path


def run_git(root: Path, *arguments: str) -> str:
    """Return the output of a Git command. Exit with its message if it fails."""
    git = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    if git.returncode:
        raise SystemExit(f"git {' '.join(arguments)} failed: {git.stderr.strip()}")
    return git.stdout


def list_changed_files(root: Path, commit: str) -> list[str]:
    """Return the files that differ from ``commit``, including uncommitted, untracked and deleted ones."""
    changed = run_git(root, "diff", "--name-only", "--no-renames", "-z", commit, "--")
    untracked = run_git(root, "ls-files", "--others", "--exclude-standard", "-z")
    return sorted(filter(None, (changed + untracked).split("\0")))


def read_revision(root: Path) -> str:
    """Return the abbreviated commit, followed by a digest of the uncommitted changes if there are any."""
    commit = run_git(root, "rev-parse", "HEAD")[:8]
    digest = hashlib.sha256()
    changed_files = list_changed_files(root, "HEAD")
    for name in changed_files:
        digest.update(
            f"\0{name}\0".encode() + ((root / name).read_bytes() if (root / name).is_file() else b"\0")
        )
    return f"{commit}-dirty-{digest.hexdigest()[:6]}" if changed_files else commit


def list_regression_seeds(root: Path) -> set[int]:
    """Return the seeds in ``regression_seeds.toml`` and in each test file's ``REGRESSION_SEEDS``."""
    pattern = re.compile(r"^(?:command = .*--seed (\d+)|REGRESSION_SEEDS\b.*= \(([^)]*))", re.MULTILINE)
    files = (*root.glob("tests/**/regression_seeds.toml"), *root.glob("tests/**/*.py"))
    matches = (match for file in files for match in pattern.findall(file.read_text(encoding="utf-8")))
    return {int(seed) for match in matches for seed in re.findall(r"\d+", "".join(match))}
