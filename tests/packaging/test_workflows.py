"""The GitHub workflows are valid, and the release steps that need no runner work."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import yaml

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.containers.compose import require_tool
from tests.containers.podman import execute
from tests.release_check.__main__ import parse_arguments, select_parts
from tests.release_check.parts import list_parts
from tests.timeouts import WAIT_TIMEOUT_S

WORKFLOWS = SOURCE_ROOT / ".github" / "workflows"


def run_release_step(name: str, directory: Path, **variables: str) -> int:
    steps = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]["build"]["steps"]
    [script] = [step["run"] for step in steps if step.get("name") == name]
    environment = {"PATH": f"{Path(require_tool('helm')).parent}:{os.environ['PATH']}", **variables}
    return subprocess.call(["bash", "-ec", script], cwd=directory, env=environment, timeout=WAIT_TIMEOUT_S)


def test_actionlint_accepts_the_workflows() -> None:
    execute([require_tool("actionlint"), *WORKFLOWS.iterdir()])


def test_release_waits_for_the_nightly_release_check() -> None:
    jobs = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]
    assert "release-check" in jobs["draft"]["needs"]
    nightly = yaml.safe_load((SOURCE_ROOT / jobs["release-check"]["uses"]).read_text())
    commands = [step.get("run", "") for step in nightly["jobs"]["release-check"]["steps"]]
    [arguments] = re.findall(r'^make release-check ARGS="(.*)"$', "\n".join(commands), re.MULTILINE)
    parts = list_parts()
    assert select_parts(parts, parse_arguments(arguments.split())) == parts


def test_tag_must_match_the_version() -> None:
    assert run_release_step("Check the tag", SOURCE_ROOT, GITHUB_REF_NAME=f"v{RELEASE}") == 0
    assert run_release_step("Check the tag", SOURCE_ROOT, GITHUB_REF_NAME=f"v{RELEASE}1") == 1


def test_chart_is_packaged_with_its_checksum(tmp_path: Path) -> None:
    (tmp_path / "deploy").symlink_to(SOURCE_ROOT / "deploy")
    assert run_release_step("Package the chart", tmp_path) == 0
    assert run_release_step("Write the checksums", tmp_path) == 0
    assert f"mqconsole-{RELEASE}.tgz" in (tmp_path / "dist" / "SHA256SUMS").read_text()
