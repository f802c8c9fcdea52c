"""The files in deploy/ use only settings that exist. The tests in tests/containers run them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from brokers.system.environment import VARIABLES

ROOT: Final = Path(__file__).parents[2]
DEPLOY: Final = ROOT / "deploy"


def test_settings_are_known() -> None:
    examples = "".join(path.read_text() for path in DEPLOY.glob("*.env"))
    variables = set(re.findall(r"^#?(MQ_\w+)=", examples, re.M))
    assert "MQ_PEERS" in variables
    assert variables - set(VARIABLES) == set()
