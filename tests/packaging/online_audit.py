"""No locked dependency has a known vulnerability.

Only ``make audit`` runs this file, because its result depends on the online advisory databases.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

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

ACCEPTED_ADVISORIES: Final[dict[str, str]] = {}
"""The IDs of advisories that do not affect the project, with the reason."""
LOCKS_DIR: Final = SOURCE_ROOT / "requirements"
NPM_LOCK: Final = SOURCE_ROOT / "assets" / "package-lock.json"


def require_audit_tools() -> None:
    if not (TOOLS_DIR / "pip-audit").exists():
        skip_loudly("the audit's tools are not installed: make audit")


def check_audit(audit: Callable[[set[Package]], Advisories], packages: set[Package]) -> None:
    try:
        advisories = audit(packages)
    except AuditNotRun as error:
        skip_loudly(f"the audit was NOT RUN, because {error}; run it with direct access to the registry")
    findings = [(package, advisory) for package in sorted(advisories) for advisory in advisories[package]]
    summary = f"{len(advisories)} packages audited, {len(findings)} advisories" + "".join(
        f"; {advisory} in {package} ({ACCEPTED_ADVISORIES.get(advisory, 'not accepted')})"
        for package, advisory in findings
    )
    print(summary)
    assert {advisory for _, advisory in findings} <= ACCEPTED_ADVISORIES.keys(), "upgrade these packages"


def test_python_packages_have_no_known_vulnerability() -> None:
    require_audit_tools()
    packages = {package for lock in LOCKS_DIR.glob("*.lock") for package in read_python_lock(lock)}
    check_audit(audit_python, packages)


def test_npm_packages_have_no_known_vulnerability() -> None:
    require_program("npm", "npm")
    check_audit(audit_npm, set(read_npm_lock(NPM_LOCK)))
