"""The position from which an interrupted replay resumes."""

from __future__ import annotations

from unittest.mock import MagicMock

from brokers.embedded.engine.management.publisher import ConfirmedPublisher


def test_a_rejection_does_not_skip_an_earlier_unconfirmed_message() -> None:
    queues = MagicMock()
    publisher = ConfirmedPublisher(queues)
    for position in (10, 20, 30):
        publisher.publish(position, (MagicMock(),), b"", b"", b"")
    sink = queues.proxy().publishes.add.call_args.args[0]
    sink.on_nacked(2, 2)
    assert publisher.first_unconfirmed(default=31) == 10
    sink.on_acked(1, 1)
    assert publisher.first_unconfirmed(default=31) == 20
