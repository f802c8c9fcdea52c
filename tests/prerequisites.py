"""Skipping tests whose system requirements are missing. Every such skip goes through ``skip_loudly``."""

from __future__ import annotations

import os
import shutil
import sys
import warnings
from pathlib import Path
from typing import Final, NoReturn

import pytest

MISSING_PREREQUISITE: Final = "missing prerequisite: "
"""The start of the reason for a skip with which a release check does not pass."""


def skip_loudly(reason: str) -> NoReturn:
    """Skip the test with a warning. In CI, where everything must be installed, fail it instead."""
    if os.environ.get("CI"):
        pytest.fail(reason)
    warnings.warn(reason, stacklevel=3)
    pytest.skip(MISSING_PREREQUISITE + reason)


def find_program(name: str) -> str | None:
    """Return the path of a program on the PATH, or of one that ``requirements/debian.sh`` has extracted."""
    return shutil.which(name) or shutil.which(name, path=Path(sys.executable).parent)


def require_program(name: str, package: str) -> None:
    """Skip the test unless the program ``name``, from the Debian ``package``, is on the PATH."""
    if shutil.which(name) is None:
        skip_loudly(f"{name} is not installed: apt-get install {package}")
