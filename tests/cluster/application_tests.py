"""Runs the recipe of docs/guides/application-tests.md, as an application's test suite."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.timeouts import WAIT_TIMEOUT_S

GUIDE: Final = PROJECT_ROOT / "docs" / "guides" / "application-tests.md"


def run_documented_recipe(command: Path, directory: Path, **variables: str) -> None:
    """Run the guide's test in each of two pytest-xdist workers, with the ``mqconsole`` executable ``command``."""
    fixture, test = re.findall(r"```python\n(.*?) *```", GUIDE.read_text(), re.DOTALL)
    directory.mkdir()
    (directory / "conftest.py").write_text(textwrap.dedent(fixture))
    (directory / "test_shop.py").write_text(textwrap.dedent(test))
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("DJANGO_", "PYTEST_"))
    }
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "--numprocesses=2", "--dist=each"],
        cwd=directory,
        env={**inherited, "MQCONSOLE": str(command), **variables},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "2 passed" in result.stdout
