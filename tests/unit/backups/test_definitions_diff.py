"""Comparing saved definitions with those of a cluster."""

from __future__ import annotations

import pytest

from brokers.backups.definitions_diff import differing_fields


@pytest.mark.parametrize(
    ("first", "second", "is_different"),
    [
        ({"x-queue-type": "quorum"}, {}, False),
        ({"x-queue-type": "quorum"}, {"x-queue-type": "classic"}, True),
        ({"x-queue-type": "stream"}, {}, True),
        ({"x-max-length": 1}, {}, True),
    ],
)
def test_default_queue_type_is_not_a_difference(first: object, second: object, is_different: bool) -> None:
    for saved, present in ((first, second), (second, first)):
        assert bool(differing_fields("queues", {"arguments": saved}, {"arguments": present})) == is_different
