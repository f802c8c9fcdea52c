"""No locked dependency has a known vulnerability, and the SBOM lists those that users get."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.prerequisites import require_program, skip_loudly
from tests.release_check.audit import (
    TOOLS_DIR,
    Advisories,
    AuditNotRun,
    Package,
    audit_npm,
    audit_python,
    read_npm_lock,
    read_python_lock,
)

pytestmark = pytest.mark.slow

ACCEPTED_ADVISORIES: Final[dict[str, str]] = {}
"""The IDs of advisories that do not affect the project, with the reason. The release check's report lists them."""
LOCKS_DIR: Final = SOURCE_ROOT / "requirements"
NPM_LOCK: Final = SOURCE_ROOT / "assets" / "package-lock.json"

RecordProperty = Callable[[str, object], None]


def require_tools() -> None:
    if not (TOOLS_DIR / "pip-audit").exists():
        skip_loudly("the audit's tools are not installed: make audit")


def check_audit(
    audit: Callable[[set[Package]], Advisories], packages: set[Package], record_property: RecordProperty
) -> None:
    try:
        advisories = audit(packages)
    except AuditNotRun as error:
        skip_loudly(f"the audit was NOT RUN, because {error}; run it with direct access to the registry")
    findings = [(package, advisory) for package in sorted(advisories) for advisory in advisories[package]]
    summary = f"{len(advisories)} packages audited, {len(findings)} advisories" + "".join(
        f"; {advisory} in {package} ({ACCEPTED_ADVISORIES.get(advisory, 'not accepted')})"
        for package, advisory in findings
    )
    record_property("summary", summary)
    print(summary)
    assert {advisory for _, advisory in findings} <= ACCEPTED_ADVISORIES.keys(), "upgrade these packages"


def test_python_packages_have_no_known_vulnerability(record_property: RecordProperty) -> None:
    require_tools()
    packages = {package for lock in LOCKS_DIR.glob("*.lock") for package in read_python_lock(lock)}
    check_audit(audit_python, packages, record_property)


def test_npm_packages_have_no_known_vulnerability(record_property: RecordProperty) -> None:
    require_program("npm", "npm")
    check_audit(audit_npm, set(read_npm_lock(NPM_LOCK)), record_property)


def test_sbom_is_valid_and_lists_the_locked_packages(tmp_path: Path) -> None:
    require_tools()
    path = tmp_path / "sbom.json"
    subprocess.run(
        [TOOLS_DIR / "python", "-m", "tests.release_check.sbom", path], cwd=SOURCE_ROOT, check=True
    )
    sbom = json.loads(path.read_bytes())
    assert sbom["metadata"]["component"]["version"] == RELEASE
    scopes = {Package(item["name"], item["version"]): item["scope"] for item in sbom["components"]}
    bundled = set(read_npm_lock(NPM_LOCK))
    assert scopes.keys() == read_python_lock(LOCKS_DIR / "image.lock") | bundled
    required = {package for package, scope in scopes.items() if scope == "required"}
    assert required == read_python_lock(LOCKS_DIR / "run.lock") | bundled
