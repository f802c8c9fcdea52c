"""A queue counts every message that it loses, by reason."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.queue_protocol.settlements import REJECT, REQUEUE
from brokers.embedded.engine.node.listeners.counters import LOSS_REPORT_S, RecentLosses
from tests.unit.engine.queue_protocol.test_expiry_and_limits import Queue


@pytest.mark.parametrize(
    ("arguments", "outcome", "discards"),
    [
        ({"max_length": 2}, None, {"maxlen": 1}),
        ({"max_length": 2, "overflow": "reject-publish"}, None, {"refused": 1}),
        ({"message_ttl": 500}, None, {"expired": 3}),
        ({}, REJECT, {"rejected": 1}),
        ({"queue_type": "quorum", "delivery_limit": 0}, REQUEUE, {"delivery_limit": 1}),
    ],
)
@pytest.mark.parametrize("has_dead_letter_exchange", [False, True])
def test_discards_are_counted_unless_dead_lettered(
    arguments: dict[str, object],
    outcome: int | None,
    discards: dict[str, int],
    has_dead_letter_exchange: bool,
) -> None:
    queue = Queue(**arguments, **({"dead_letter_exchange": "dlx"} if has_dead_letter_exchange else {}))
    queue.publish(b"a", b"b", b"c")
    if outcome is not None:
        queue.consume()
        queue.settle(outcome, queue.delivered()[0])
    queue.wait(1000)
    is_saved = has_dead_letter_exchange and "refused" not in discards
    assert queue.leader.limits.discards == ({} if is_saved else discards)


def test_each_reason_is_reported_until_its_losses_stop() -> None:
    losses = RecentLosses()
    losses.add("maxlen", 1, 0.0)
    losses.add("expired", 1, 0.0)
    losses.add("expired", 2, 10.0)
    assert losses.report(LOSS_REPORT_S - 1) == {"maxlen": 1, "expired": 3}
    assert losses.report(LOSS_REPORT_S) == {"expired": 3}
    assert losses.report(LOSS_REPORT_S + 10) == {}
