"""Run pytest, with this program's arguments, on the lowest versions that ``pyproject.toml`` admits."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from mqconsole.paths import SOURCE_ROOT
from tests.release_check.audit import read_python_lock

UV: Final = (sys.executable, "-m", "uv", "--quiet")


def list_minimum_pins() -> list[str]:
    """Pin each dependency, including those of the extras, to its minimum.

    uv's ``--resolution lowest-direct`` would silently skip a minimum that cannot be installed.
    """
    project = tomllib.loads((SOURCE_ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    pins = []
    for requirements in (project["dependencies"], *project["optional-dependencies"].values()):
        for requirement in requirements:
            if not (match := re.fullmatch(r"(.+)>=([\d.]+)(,<[\d.]+)?", requirement)):
                raise ValueError(f"{requirement} in pyproject.toml has no minimum. Write NAME>=VERSION.")
            pins.append(f"{match[1]}=={match[2]}")
    return pins


def list_test_tool_pins() -> list[str]:
    """Pin the test tools as in the lock file. A new release of Hypothesis would try other examples."""
    names = tomllib.loads((SOURCE_ROOT / "pyproject.toml").read_text("utf-8"))["dependency-groups"]["test"]
    locked = read_python_lock(SOURCE_ROOT / "requirements" / "test.lock")
    return sorted(f"{package.name}=={package.version}" for package in locked if package.name in names)


def install(venv: Path) -> Path:
    """Create a virtual environment with the minimums and the test tools, and return its interpreter."""
    python = venv / "bin" / "python"
    pins = list_minimum_pins()
    print("Installing", *pins, flush=True)
    subprocess.check_call([*UV, "venv", "--seed", "--python", sys.executable, str(venv)])
    subprocess.check_call(
        [*UV, "pip", "install", f"--python={python}", *list_test_tool_pins(), *pins], cwd=SOURCE_ROOT
    )
    subprocess.check_call(["sh", "requirements/launcher.sh", str(venv)], cwd=SOURCE_ROOT)
    return python


def main(arguments: Sequence[str]) -> int:
    with tempfile.TemporaryDirectory(prefix="minimum-versions-") as directory:
        python = install(Path(directory, "venv"))
        return subprocess.call([python, "-m", "pytest", *arguments], cwd=SOURCE_ROOT)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
