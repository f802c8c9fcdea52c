"""An audit never counts as clean unless its database has answered."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from tests.release_check import audit
from tests.release_check.audit import PYTHON_CANARY, AuditNotRun, Package, audit_npm, audit_python

OLD = Package("example", "1.0")
NEW = Package("example", "2.0")


def serve_from(database: audit.Advisories, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace pip-audit with a function that reports the advisories in ``database``."""

    def run_tool(command: list[str], files: dict[str, str], key: str) -> list[dict[str, Any]]:
        packages = [Package(*pin.split("==")) for pin in files["pins.txt"].split()]
        assert len({package.name for package in packages}) == len(packages)
        return [
            {**package._asdict(), "vulns": [{"id": advisory} for advisory in database[package]]}
            if package in database
            else {"name": package.name, "skip_reason": "not found"}
            for package in packages
        ]

    monkeypatch.setattr(audit, "_run_tool", run_tool)


def test_every_version_of_a_package_is_audited(monkeypatch: pytest.MonkeyPatch) -> None:
    serve_from({PYTHON_CANARY: ["PYSEC-1"], OLD: ["PYSEC-2"], NEW: []}, monkeypatch)
    assert audit_python({OLD, NEW}) == {OLD: ["PYSEC-2"], NEW: []}


@pytest.mark.parametrize(
    "database",
    [{}, {PYTHON_CANARY: [], NEW: []}, {PYTHON_CANARY: ["PYSEC-1"]}],
    ids=["no-api", "no-advisories", "unknown-package"],
)
def test_incomplete_answer_is_not_an_audit(
    database: audit.Advisories, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve_from(database, monkeypatch)
    with pytest.raises(AuditNotRun):
        audit_python({NEW})


def test_npm_mirror_without_advisories_is_not_an_audit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "_run_tool", lambda *_: {})
    with pytest.raises(AuditNotRun, match="lodash"):
        audit_npm([NEW])


@pytest.mark.parametrize("output", ["", '{"statusCode": 405}'])
def test_error_of_a_tool_is_not_an_audit(output: str) -> None:
    with pytest.raises(AuditNotRun, match="returned no report"):
        audit._run_tool([sys.executable, "-Sc", f"print({output!r})"], {}, "vulnerabilities")


def test_lock_includes_the_packages_of_other_platforms(tmp_path: Path) -> None:
    lock = tmp_path / "example.lock"
    lock.write_text("example==1.0 ; sys_platform == 'win32' \\\n    --hash=sha256:0\nexample==2.0 \\\n")
    assert audit.read_python_lock(lock) == {OLD, NEW}
