"""The GitHub workflows are valid, and the release steps that need no runner work."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
import yaml

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.containers.compose import require_tool
from tests.containers.podman import execute
from tests.timeouts import WAIT_TIMEOUT_S
from tests.upgrade.releases import format_chart_version

WORKFLOWS = SOURCE_ROOT / ".github" / "workflows"


def run_release_step(name: str, directory: Path, **variables: str) -> int:
    jobs = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]
    steps = [step for job in jobs.values() for step in job.get("steps", ())]
    [script] = [step["run"] for step in steps if step.get("name") == name]
    environment = {"PATH": f"{Path(require_tool('helm')).parent}:{os.environ['PATH']}", **variables}
    return subprocess.call(["bash", "-ec", script], cwd=directory, env=environment, timeout=WAIT_TIMEOUT_S)


def test_actionlint_accepts_the_workflows() -> None:
    execute([require_tool("actionlint"), *WORKFLOWS.iterdir()])


def test_release_waits_for_the_nightly_release_check() -> None:
    jobs = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]
    assert "release-check" in jobs["draft"]["needs"]
    nightly = yaml.safe_load((SOURCE_ROOT / jobs["release-check"]["uses"]).read_text())
    assert {"run": "make release-check"} in nightly["jobs"]["release-check"]["steps"]


def test_release_requires_the_audit() -> None:
    jobs = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]
    assert "audit" in jobs["draft"]["needs"]
    assert {"run": "make audit"} in jobs["audit"]["steps"]
    assert {"if", "continue-on-error"}.isdisjoint({*jobs["audit"], *jobs["draft"]})


def test_tag_must_match_the_version() -> None:
    assert run_release_step("Check the tag", SOURCE_ROOT, GITHUB_REF_NAME=f"v{RELEASE}") == 0
    assert run_release_step("Check the tag", SOURCE_ROOT, GITHUB_REF_NAME=f"v{RELEASE}1") == 1


def test_chart_is_packaged_with_its_checksum(tmp_path: Path) -> None:
    (tmp_path / "deploy").symlink_to(SOURCE_ROOT / "deploy")
    assert run_release_step("Package the chart", tmp_path) == 0
    assert run_release_step("Write the checksums", tmp_path) == 0
    assert f"mqconsole-{format_chart_version(RELEASE)}.tgz" in (tmp_path / "dist" / "SHA256SUMS").read_text()


def test_report_is_attached_with_its_checksum(tmp_path: Path) -> None:
    for folder in "dist", "release-check":
        (tmp_path / folder).mkdir()
    (tmp_path / "release-check" / "report.md").write_text("# Release check")
    assert run_release_step("Attach the report", tmp_path, GITHUB_REF_NAME="v1.0.0rc1") == 0
    assert "mqconsole-1.0.0rc1-release-check.md" in (tmp_path / "dist" / "SHA256SUMS").read_text()


@pytest.mark.parametrize(("tag", "is_prerelease"), [("v1.0.0", "false"), ("v1.0.0rc1", "true")])
def test_draft_is_marked_as_a_pre_release(tmp_path: Path, tag: str, is_prerelease: str) -> None:
    (tmp_path / "gh").write_text('#!/bin/sh\necho "$@" >arguments\n')
    (tmp_path / "gh").chmod(0o700)
    path = f"{tmp_path}:{os.environ['PATH']}"
    assert run_release_step("Create the draft", tmp_path, GITHUB_REF_NAME=tag, PATH=path) == 0
    assert f"--prerelease={is_prerelease}" in (tmp_path / "arguments").read_text().split()
