"""The SBOM lists the dependencies that users get."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.packaging.online_audit import LOCKS_DIR, NPM_LOCK, require_audit_tools
from tests.release_check.audit import TOOLS_DIR, Package, read_npm_lock, read_python_lock

pytestmark = pytest.mark.slow


def test_sbom_is_valid_and_lists_the_locked_packages(tmp_path: Path) -> None:
    require_audit_tools()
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
