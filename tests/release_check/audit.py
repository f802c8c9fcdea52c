"""Look up locked dependencies in the advisory databases, with pip-audit and npm.

Behind a package mirror, both tools can report no vulnerabilities although no database has answered. Each audit
therefore first looks up a canary: a release with known vulnerabilities.
"""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

TOOLS_DIR: Final = Path(__file__).parents[2] / "build" / "audit" / "bin"
"""The environment into which the Makefile installs ``requirements/audit.lock``."""
TOOL_TIMEOUT_S: Final = 600
MAX_ERROR_LENGTH: Final = 120


class Package(NamedTuple):
    name: str
    version: str

    def __str__(self) -> str:
        return f"{self.name} {self.version}"


PYTHON_CANARY: Final = Package("django", "3.2")
NPM_CANARY: Final = Package("lodash", "4.17.15")

Advisories = dict[Package, list[str]]
"""The IDs of the advisories for each package that a database knows."""


class AuditNotRun(Exception):
    """The database is unavailable, or has not answered for every package."""


def read_python_lock(path: Path) -> set[Package]:
    """Return the pinned packages, including those for other platforms and versions of Python."""
    return {Package(*pin) for pin in re.findall(r"^([\w.-]+)==(\S+)", path.read_text("utf-8"), re.MULTILINE)}


def read_npm_lock(path: Path) -> dict[Package, dict[str, Any]]:
    """Return the pinned packages, and their entries in a ``package-lock.json``."""
    return {
        Package(location.rpartition("node_modules/")[2], entry["version"]): entry
        for location, entry in json.loads(path.read_bytes())["packages"].items()
        if location
    }


def audit_python(packages: set[Package]) -> Advisories:
    """Return the advisories in PyPI's database. Raise ``AuditNotRun`` unless it has answered for all packages."""
    _require_canary(PYTHON_CANARY, _query_pypi([PYTHON_CANARY]), "PyPI")
    advisories: Advisories = {}
    pending = set(packages)
    while pending:
        # pip-audit accepts only one version of a package at a time.
        batch = {package.name: package for package in sorted(pending)}.values()
        advisories |= _query_pypi(batch)
        pending.difference_update(batch)
    if unknown := sorted(packages - advisories.keys()):
        raise AuditNotRun(f"PyPI has no data on {', '.join(map(str, unknown))}")
    return advisories


def audit_npm(packages: Iterable[Package]) -> Advisories:
    """Return the advisories in npm's database. Raise ``AuditNotRun`` if it is unavailable."""
    _require_canary(NPM_CANARY, {NPM_CANARY: _query_npm(NPM_CANARY)}, "npm")
    return {package: _query_npm(package) for package in packages}


def _require_canary(canary: Package, advisories: Advisories, database: str) -> None:
    if not advisories.get(canary):
        raise AuditNotRun(f"{database} reports no advisory for the vulnerable {canary}")


def _query_pypi(packages: Iterable[Package]) -> Advisories:
    pins = "".join(f"{name}=={version}\n" for name, version in packages)
    options = ["--no-deps", "--disable-pip", "--format=json", "--progress-spinner=off", "--cache-dir=cache"]
    command = [str(TOOLS_DIR / "pip-audit"), "--requirement=pins.txt", *options]
    return {
        Package(entry["name"], entry["version"]): [advisory["id"] for advisory in entry["vulns"]]
        for entry in _run_tool(command, {"pins.txt": pins}, "dependencies")
        if "skip_reason" not in entry
    }


def _query_npm(package: Package) -> list[str]:
    root = {"dependencies": {package.name: package.version}}
    entries = {"": root, f"node_modules/{package.name}": {"version": package.version}}
    files = {
        "package.json": json.dumps(root),
        "package-lock.json": json.dumps({"lockfileVersion": 3, "packages": entries}),
    }
    report = _run_tool(["npm", "audit", "--package-lock-only", "--json"], files, "vulnerabilities")
    return [advisory["url"].rpartition("/")[2] for entry in report.values() for advisory in entry["via"]]


def _run_tool(command: list[str], files: dict[str, str], key: str) -> Any:
    """Run a tool in a new directory with ``files``, and return the field ``key`` of its JSON report."""
    with tempfile.TemporaryDirectory() as directory:
        for name, content in files.items():
            Path(directory, name).write_text(content, encoding="utf-8")
        # The exit status does not distinguish a vulnerability from an error.
        tool = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=TOOL_TIMEOUT_S, check=False
        )
    try:
        return json.loads(tool.stdout)[key]
    except (ValueError, KeyError) as error:
        errors = [line for line in tool.stderr.splitlines() if "complete log" not in line]
        reason = errors[-1][:MAX_ERROR_LENGTH] if errors else f"exit status {tool.returncode}"
        raise AuditNotRun(f"{Path(command[0]).name} returned no report ({reason})") from error
