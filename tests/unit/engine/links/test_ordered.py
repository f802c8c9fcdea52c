"""Ordered publishes, which any client can ask for: their retries and their memory."""

from __future__ import annotations

from functools import cache
from unittest.mock import MagicMock, Mock, call

from brokers.embedded.engine.core.memory import CachePool
from brokers.embedded.engine.node.queues.ordered import OrderedTarget
from brokers.embedded.engine.node.queues.targets import REFERENCE_BYTES, ConfirmAggregator, pin_target


def test_a_rejection_lasts_until_the_resume_and_retains_no_queue() -> None:
    link, channel = Mock(), Mock(resumed_after=0)
    target = OrderedTarget(Mock(), [link], {}, Mock(), Mock(), MagicMock(), CachePool(1 << 20))
    target.publish(channel, 1, b"", b"", b"sent", True)
    link.publishes.ends = []  # The batch is closed.
    target.publish(channel, 2, b"", b"", b"held", True)
    link.publishes.add.call_args.args[0].on_nacked(1, 1)
    target.publish(channel, 3, b"", b"", b"rejected", True)
    assert channel.on_nacked.mock_calls == [call(3, 3)]
    assert not target.channels[channel].active
    assert sum(change.args[0] for change in link.publishes.count_held.mock_calls) == 0
    channel.resumed_after = 3
    target.publish(channel, 4, b"", b"", b"resumed", True)
    assert [added.args[-1] for added in link.publishes.add.mock_calls] == [b"sent", b"resumed"]


class Fanout:
    """An ordered channel with a route to a healthy and a full queue, which answer at once."""

    def __init__(self) -> None:
        self.channel, self.pool, self.tag = Mock(resumed_after=0), CachePool(1 << 20), 0
        self.healthy, self.full = (Mock(group=group, is_congested=False) for group in (1, 2))
        self.healthy.publishes.add.side_effect = lambda sink, tag, *_: sink.on_acked(tag, tag)
        for add in (self.full.publishes.add, self.full.publishes.add_retry):
            add.side_effect = lambda sink, tag, *_: sink.on_nacked(tag, tag)
        self.admit, links = Mock(), [self.healthy, self.full]
        self.target = OrderedTarget(
            Mock(), links, {}, cache(ConfirmAggregator), self.admit, MagicMock(), self.pool
        )

    def publish(self, *bodies: bytes) -> list[bytes]:
        """Return all bodies that the healthy queue has stored so far."""
        for body in bodies:
            self.channel.resumed_after, self.tag = self.tag, self.tag + 1
            self.target.publish(self.channel, self.tag, b"", b"", body, True)
        return [added.args[-1] for added in self.healthy.publishes.add.mock_calls]


def test_a_retry_goes_only_to_the_queues_that_rejected_it() -> None:
    fanout = Fanout()
    assert fanout.publish(b"a", b"a", b"a") == [b"a"]
    assert (fanout.channel.on_nacked.call_count, fanout.full.publishes.add_retry.call_count) == (3, 2)
    fanout.full.publishes.add_retry.side_effect = lambda sink, tag, *_: sink.on_acked(tag, tag)
    assert fanout.publish(b"a") == [b"a"]
    assert (fanout.channel.on_acked.mock_calls, fanout.pool.used_bytes) == ([call(4, 4)], 0)
    assert fanout.publish(b"a") == [b"a", b"a"]  # It is a new message with the same content.


def test_retries_of_the_first_message_keep_the_records_of_a_whole_window() -> None:
    fanout = Fanout()
    fanout.full.publishes.add.side_effect = None
    fanout.publish(b"a", b"b", b"c")
    fanout.full.publishes.add.call_args.args[0].on_nacked(1, 3)
    fanout.publish(b"a", b"a")
    fanout.full.publishes.add_retry.side_effect = lambda sink, tag, *_: sink.on_acked(tag, tag)
    assert fanout.publish(b"a", b"b", b"c") == [b"a", b"b", b"c"]


def test_a_retry_is_confirmed_after_the_full_queue_is_unbound() -> None:
    fanout = Fanout()
    fanout.publish(b"a")
    fanout.target.links = [fanout.healthy]
    assert (fanout.publish(b"a"), fanout.channel.on_acked.mock_calls) == ([b"a"], [call(2, 2)])


def test_an_abandoned_retry_hides_no_later_message() -> None:
    assert Fanout().publish(b"a", b"b", b"a") == [b"a", b"b", b"a"]


def test_no_queue_gets_a_message_that_closes_the_connection() -> None:
    fanout = Fanout()
    fanout.full.is_congested, fanout.admit.return_value = True, False
    assert fanout.publish(b"a") == []


def test_a_transaction_is_charged_for_each_queue() -> None:
    target = OrderedTarget(Mock(), [Mock()] * 100, {}, Mock(), Mock(), Mock(), Mock())
    assert pin_target(target, b"")[1] == 100 * REFERENCE_BYTES
