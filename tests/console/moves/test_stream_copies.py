"""The final check of a stream's copy."""

from __future__ import annotations

import pytest

from brokers.features.moves.execution import describe_incomplete_copies
from tests.console.fakes.cluster import FakeCluster, queue

NOT_COUNTED = "The messages in the source queue events could not be counted."


@pytest.mark.parametrize(
    ("leader", "messages", "problems"),
    [("node1", 100, []), (None, 100, [NOT_COUNTED]), ("node1", None, [NOT_COUNTED])],
)
def test_a_copy_is_complete_only_if_its_source_can_be_counted(
    leader: str | None, messages: int | None, problems: list[str]
) -> None:
    stream = queue("events", leader=leader, type="stream", messages=messages)
    target = FakeCluster(queue("events", type="stream", messages=100))
    assert list(describe_incomplete_copies(FakeCluster(stream), [stream], target)) == problems
