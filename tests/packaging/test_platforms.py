"""The installation refuses unsupported platforms, and replaces an environment that has an older Python."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.release_check.steps import PYTHON_VERSIONS

TOO_NEW: Final = f"sys.version_info = (3, {int(PYTHON_VERSIONS[-1].removeprefix('3.')) + 1}, 0)"


@pytest.mark.parametrize(
    ("system", "patch", "reason"),
    [
        ("Darwin", "", "this is Darwin"),
        ("Linux", "sys.version_info = (3, 14, 0)", "it is CPython"),
        ("Linux", TOO_NEW, "it is CPython"),
        ("Linux", "platform.python_implementation = lambda: 'PyPy'", "it is PyPy"),
        ("Linux", "sys.maxsize = 2**31 - 1", "32-bit"),
        ("Linux", "sysconfig.get_config_vars()['Py_GIL_DISABLED'] = 1", "free-threaded"),
        ("Linux", "sys.modules['_sqlite3'] = None", "_sqlite3"),
    ],
)
def test_setup_refuses_an_unsupported_platform(tmp_path: Path, system: str, patch: str, reason: str) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"import platform, sys, sysconfig\n{patch}\n")
    (tmp_path / "uname").write_text(f"#!/bin/sh\necho {system}\n")
    (tmp_path / "uname").chmod(0o755)
    result = subprocess.run(
        ["sh", PROJECT_ROOT / "requirements/setup.sh", tmp_path / "venv", os.devnull],
        env={
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "PYTHONPATH": str(tmp_path),
            "PYTHON": sys.executable,
        },
        capture_output=True,
        text=True,
    )
    assert result.returncode == 1
    assert reason in result.stderr
    assert not (tmp_path / "venv").exists()
    command = result.stderr[result.stderr.index("docker run") :].strip()
    assert command in " ".join(
        (PROJECT_ROOT / "docs/getting-started/containers.md").read_text().replace("\\", "").split()
    )


def test_setup_replaces_an_older_python_but_keeps_the_packages_of_running_processes(tmp_path: Path) -> None:
    package = tmp_path / "lib/python3.11/site-packages/django"
    package.mkdir(parents=True)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python").symlink_to("/bin/false")  # It fails the check of the version.
    (tmp_path / ".dev-installed").touch()
    subprocess.run(
        ["sh", PROJECT_ROOT / "requirements/setup.sh", tmp_path, os.devnull],
        env={**os.environ, "PYTHON": sys.executable},
        check=True,
    )
    assert (tmp_path / "bin/python").samefile(sys.executable)
    assert package.exists()
    assert not (tmp_path / ".dev-installed").exists()


@pytest.mark.parametrize("patch", ["sys.platform = 'darwin'", TOO_NEW])
def test_the_package_build_refuses_an_unsupported_platform(patch: str) -> None:
    code = f"import sys, hatchling.builders.hooks.plugin.interface; {patch}; import hatch_build"
    result = subprocess.run([sys.executable, "-c", code], cwd=PROJECT_ROOT, capture_output=True, text=True)
    assert result.returncode == 1
    assert "docker run" in result.stderr
