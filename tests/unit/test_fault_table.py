"""Each command in docs/internals/faults.md names a test or a regression seed that exists."""

from __future__ import annotations

import re

from mqconsole.paths import SOURCE_ROOT
from tests.sim.commands import load_regression_seeds


def is_guard(cell: str, seed_commands: set[str]) -> bool:
    if match := re.fullmatch(r"`pytest (tests/\S+\.py)(?:::(\w+))?`", cell):
        path, name = SOURCE_ROOT / match[1], match[2]
        return path.is_file() and (name is None or f"def {name}(" in path.read_text(encoding="utf-8"))
    return cell in {f"`python -m {command}`" for command in seed_commands}


def test_every_fault_has_a_guard() -> None:
    lines = (SOURCE_ROOT / "docs/internals/faults.md").read_text(encoding="utf-8").splitlines()
    cells = {line.split("|")[-2].strip() for line in lines if line.startswith("|")} - {"Guarded by", "---"}
    seed_commands = {seed["command"] for seed in load_regression_seeds()}
    assert cells
    assert [cell for cell in sorted(cells) if not is_guard(cell, seed_commands)] == []
