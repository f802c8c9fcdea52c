"""The npm assets that ``make setup`` fetches."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT

FAKE_NPM = """#!/bin/sh
rm -rf "$3/node_modules"
$FETCHES || exit 1
mkdir -p "$3/node_modules/uplot"
echo new > "$3/node_modules/uplot/version"
"""
"""Like the real npm, this script first removes the existing ``node_modules``."""


@pytest.mark.parametrize(("fetches", "expected_version"), [("true", "new"), ("false", "old")])
def test_existing_assets_are_kept_when_fetch_fails(
    tmp_path: Path, fetches: str, expected_version: str
) -> None:
    ignored = shutil.ignore_patterns("node_modules")
    shutil.copytree(PROJECT_ROOT / "assets", tmp_path / "assets", ignore=ignored)
    uplot = tmp_path / "assets" / "node_modules" / "uplot"
    uplot.mkdir(parents=True)
    (uplot / "version").write_text("old\n")
    npm = tmp_path / "bin" / "npm"
    npm.parent.mkdir()
    npm.write_text(FAKE_NPM)
    npm.chmod(0o755)
    env = {**os.environ, "PATH": f"{npm.parent}:{os.environ['PATH']}", "FETCHES": fetches}
    subprocess.run([sys.executable, "assets/fetch.py"], cwd=tmp_path, env=env, check=True)
    assert (uplot / "version").read_text() == f"{expected_version}\n"
