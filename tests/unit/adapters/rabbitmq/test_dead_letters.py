"""Grouping, identifying and selecting RabbitMQ dead letters as they are consumed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, cast

import msgspec
import pytest

from brokers.adapters.amqp.client import AmqpClient, DeliveredMessage
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.dead_letters import END_POSITION
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.consume import MAX_HOLD_S, QueueReader, ReadConstraints, read_constraints
from brokers.adapters.rabbitmq.dead_letters.identity import MessageIdentifier
from brokers.adapters.rabbitmq.dead_letters.scan import MessageScan
from brokers.adapters.rabbitmq.dead_letters.summary import summarize_dead_letters
from brokers.domain.errors import RequestRejected, TemporarilyUnavailable
from brokers.embedded.engine.control.republishing import REDRIVE_ID_HEADER
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.table import Timestamp
from tests.virtual_clock import VirtualClock

KEY = ("/", "dead")
DEATH_TIME = 1_700_000_000


def make_dead_letter(
    tag: int, body: bytes = b"{}", queue: str = "orders", at: int = DEATH_TIME, headers: Any = ()
) -> DeliveredMessage:
    """Return a message that was rejected in ``queue``."""
    death = {"queue": queue, "reason": "rejected", "time": Timestamp(at), "routing-keys": [f"{queue}.new"]}
    header = encode_header(BasicProperties(headers={"x-death": [death], **dict(headers)}), len(body))
    return DeliveredMessage(tag, False, "dlx", f"{queue}.new", header, body)


class FakeClient:
    """A fake AMQP client for a queue that holds ``messages`` and has ``consumers`` other consumers."""

    def __init__(self, messages: Iterable[DeliveredMessage], consumers: int = 0) -> None:
        self._remaining = list(messages)
        self._other_consumers = consumers
        self._own_consumers = 0
        self.is_prefetch_full = True
        self.closed = False
        self.buffered: list[DeliveredMessage] = []
        self.prefetched: list[int] = []

    def count(self, queue: str) -> tuple[int, int]:
        return len(self._remaining), self._other_consumers + self._own_consumers

    def consume(self, queue: str, prefetch: int) -> None:
        self._own_consumers += 1
        self.prefetched.append(prefetch)
        self.is_prefetch_full = False

    def next(self, timeout: float) -> DeliveredMessage | None:
        return self._remaining.pop(0) if self._remaining else None

    def close(self) -> None:
        self.closed = True


def make_consumption(
    *messages: DeliveredMessage, precautions: ReadConstraints | None = None, **client_options: int
) -> QueueReader:
    return QueueReader(
        cast("AmqpClient", FakeClient(messages, **client_options)), "dead", precautions or ReadConstraints()
    )


def make_scan(selection: MessageSelection, *messages: DeliveredMessage, purpose: str = "page") -> MessageScan:
    return MessageScan(purpose, KEY, selection, make_consumption(*messages))


def tags(letters: Iterable[Any]) -> list[int]:
    return [letter.delivery.tag for letter in letters]


def selected_messages(scan: MessageScan) -> Iterator[Any]:
    return iter(scan.take, None)


def test_messages_with_same_cause_are_grouped() -> None:
    summary = summarize_dead_letters(
        make_consumption(
            *(
                make_dead_letter(
                    n, b'{"id": %d}' % n, at=DEATH_TIME + n, headers={"exception": f"no stock for order {n}"}
                )
                for n in range(1, 31)
            ),
            *(make_dead_letter(n, b"<mail/>", "mail") for n in range(31, 41)),
            DeliveredMessage(41, False, "", "dead", encode_header(BasicProperties(), 2), b"hi"),
        )
    )
    assert [(g.count, g.reason, g.queue, g.exception, g.shape) for g in summary.groups] == [
        (30, "rejected", "orders", "no stock for order #", "JSON {id}"),
        (10, "rejected", "mail", "", "XML"),
        (1, "", "", "", "text"),
    ]
    assert summary.groups[0].oldest == DEATH_TIME + 1
    assert summary.groups[0].newest == DEATH_TIME + 30
    assert summary.groups[2].oldest is None
    assert summary.messages == 41
    assert summary.counted == 41
    assert sum(bucket.count for bucket in summary.over_time) == 40


def test_message_identity_is_stable_across_redeliveries() -> None:
    first = make_dead_letter(1)
    second = make_dead_letter(9, headers={"x-delivery-count": 7, "x-acquired-count": 8})
    assert (
        MessageIdentifier().read(first).position
        == MessageIdentifier(5).read(replace(second, redelivered=True)).position
    )
    others = [
        make_dead_letter(1, b"{ }"),
        make_dead_letter(1, at=DEATH_TIME + 1),
        make_dead_letter(1, queue="mail"),
        make_dead_letter(1, headers={"more": "x"}),
    ]
    assert MessageIdentifier().read(first).position not in {
        MessageIdentifier().read(other).position for other in others
    }


def test_identical_messages_have_distinct_positions() -> None:
    reader = MessageIdentifier()
    positions = {reader.read(make_dead_letter(n)).position for n in range(1000)}
    assert len(positions) == 1000
    assert all(0 < position < 10**15 for position in positions)


def test_end_marker_excludes_later_messages() -> None:
    before = summarize_dead_letters(
        make_consumption(make_dead_letter(1, at=DEATH_TIME), make_dead_letter(2, at=DEATH_TIME + 1))
    ).end
    later = summarize_dead_letters(
        make_consumption(
            make_dead_letter(1, at=DEATH_TIME),
            make_dead_letter(2, at=DEATH_TIME + 1),
            make_dead_letter(3, at=DEATH_TIME + 2),
        )
    ).end
    assert 0 < before < later < END_POSITION
    current = [
        make_dead_letter(1, at=DEATH_TIME),
        make_dead_letter(2, at=DEATH_TIME + 1),
        make_dead_letter(3, at=DEATH_TIME + 2),
        make_dead_letter(4, at=DEATH_TIME),
    ]
    assert tags(selected_messages(make_scan(MessageSelection(end=before), *current))) == [1, 2]
    assert tags(selected_messages(make_scan(MessageSelection(), *current))) == [1, 2, 3, 4]
    # Two messages have left the queue since then.
    scan = MessageScan(
        "run",
        KEY,
        MessageSelection(end=later),
        QueueReader(cast("AmqpClient", FakeClient(current[2:])), "dead", ReadConstraints(), 2),
    )
    assert tags(selected_messages(scan)) == [3]


def test_redrive_skips_messages_it_already_republished() -> None:
    returned = make_dead_letter(2, headers={REDRIVE_ID_HEADER: "run1"})
    scan = make_scan(MessageSelection(), make_dead_letter(1), returned, make_dead_letter(3), purpose="run1")
    assert tags(selected_messages(scan)) == [1, 3]
    assert scan.returned_count == 1
    assert tags(
        selected_messages(make_scan(MessageSelection(), make_dead_letter(1), returned, purpose="run2"))
    ) == [1, 2]


def test_page_resumes_where_previous_page_ended() -> None:
    messages = [make_dead_letter(n, b"%d" % n) for n in range(10)]
    scan = make_scan(MessageSelection(), *messages)
    scan.take_batch(4, 1000)
    following = scan.peek()
    assert following is not None
    for current in (messages, messages[2:]):  # some that were read may have expired since
        resumed = make_scan(MessageSelection(), *current)
        assert resumed.skip_to(following.cursor)
        assert tags(selected_messages(resumed)) == [4, 5, 6, 7, 8, 9]
    for current in (messages[5:], [make_dead_letter(10, b"new"), *messages]):
        assert not make_scan(MessageSelection(), *current).skip_to(following.cursor)


def test_discarding_only_some_identical_messages_is_refused() -> None:
    messages = [make_dead_letter(1), make_dead_letter(2), make_dead_letter(3, b"other")]
    first, second, other = (
        letter.position for letter in selected_messages(make_scan(MessageSelection(), *messages))
    )
    with pytest.raises(RequestRejected, match="2 messages in the queue are identical"):
        make_scan(MessageSelection(positions=(first,)), *messages).reject_partial_duplicates()
    for positions in ((first, second), (other,)):
        scan = make_scan(MessageSelection(positions=positions), *messages)
        scan.reject_partial_duplicates()
        assert len(list(selected_messages(scan))) == len(positions)


@pytest.mark.usefixtures("virtual_clock")
def test_queue_with_other_consumers_is_not_read() -> None:
    with pytest.raises(TemporarilyUnavailable, match="has consumers"):
        make_consumption(make_dead_letter(1), consumers=1)


QUORUM = responses.Queue(vhost="/", name="dead", type="quorum")


def test_a_quorum_queue_without_a_leader_is_not_mistaken_for_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    client = FakeClient([make_dead_letter(1)])
    monkeypatch.setattr(client, "count", lambda queue: (0, 0))
    with pytest.raises(TemporarilyUnavailable, match="electing a leader"):
        QueueReader(cast("AmqpClient", client), "dead", read_constraints(QUORUM, None)).confirm_empty()


def test_consumers_on_a_failed_node_do_not_block_the_queue() -> None:
    client = cast("AmqpClient", FakeClient([make_dead_letter(1)], consumers=2))
    assert QueueReader(
        client, "dead", read_constraints(QUORUM, None), are_consumers_disconnected=lambda: True
    ).next()


def test_single_active_consumer_queue_is_read_with_one_consumer() -> None:
    single = read_constraints(
        msgspec.structs.replace(QUORUM, arguments={"x-single-active-consumer": True}), None
    )
    client = FakeClient([make_dead_letter(n) for n in range(300)])
    assert len(list(iter(QueueReader(cast("AmqpClient", client), "dead", single).next, None))) == 300
    assert client.prefetched == [5000]


def test_slow_delivery_times_out(virtual_clock: VirtualClock) -> None:
    consumption = make_consumption(make_dead_letter(1), make_dead_letter(2))
    assert consumption.next()
    virtual_clock.advance(MAX_HOLD_S + 1)
    assert not consumption.is_valid
    with pytest.raises(TemporarilyUnavailable, match="to deliver the queue's messages"):
        consumption.next()


def test_high_delivery_count_stops_the_scan() -> None:
    redelivered = make_dead_letter(2, headers={"x-delivery-count": 10_000})
    consumption = make_consumption(
        make_dead_letter(1), redelivered, make_dead_letter(3), precautions=read_constraints(QUORUM, 20_000)
    )
    assert consumption.next()
    with pytest.raises(RequestRejected, match="delivered 10000 times"):
        consumption.next()
