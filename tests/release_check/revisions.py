"""The state of the checkout, from Git."""

from __future__ import annotations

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
