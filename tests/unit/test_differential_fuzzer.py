"""The parts of the differential fuzzer that need no broker."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from brokers.embedded.engine.core.amqp import methods as m
from tests.peers.differential.differences import DIFFERENCES, Mismatch
from tests.peers.differential.programs import Generator, Step
from tests.peers.differential.runner import shrink
from tests.peers.differential.session import Observation

PAGE = Path(__file__).parents[2] / "docs/reference/compatibility.md"


def test_the_compatibility_page_lists_exactly_the_accepted_differences() -> None:
    listed = re.findall(r"\(fuzzer: `([a-z-]+)`\)", PAGE.read_text(encoding="utf-8"))
    assert sorted(listed) == sorted(difference.name for difference in DIFFERENCES)


def test_a_seed_determines_its_program() -> None:
    assert Generator(1).program() == Generator(1).program() != Generator(2).program()


def test_shrinking_keeps_only_the_steps_that_cause_the_mismatch() -> None:
    cause, effect = Step(1, m.QueuePurge("cause")), Step(1, m.QueuePurge("effect"))
    noise = Generator(1).program()

    def check(steps: Sequence[Step]) -> Mismatch | None:
        return Mismatch(steps, Observation(), Observation()) if cause in steps else None

    mismatch = check([*noise[:17], cause, *noise[17:], effect])
    assert mismatch is not None
    assert shrink(mismatch, check).program == [cause, effect]
