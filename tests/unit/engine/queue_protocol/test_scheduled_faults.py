"""Faults of scheduled messages that the swarm simulation has found."""

from __future__ import annotations

from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.queue.consumers import ConsumerState
from brokers.embedded.engine.core.queue.due_times import Release
from brokers.embedded.engine.core.queue.entries import FORWARDED_FLAG
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.scheduling import Scheduling
from brokers.embedded.engine.core.queue_protocol.settlements import REJECT
from brokers.embedded.engine.storage.table import SegmentTable
from tests.unit.engine.queue_protocol.test_expiry_and_limits import NODE, Queue

COUNTDOWN_MS = 60_000
SILENT_NODE = 2


def publish_task(queue: Queue, flags: int = 0) -> None:
    headers: dict[str, object] = {"task": "job", "id": "1", "eta": queue.now + COUNTDOWN_MS}
    queue.publish_raw([(b"\x00\x01q", encode_header(BasicProperties(headers=headers), 0), b"")], flags)


def get_scheduling(queue: Queue) -> Scheduling:
    assert queue.leader.scheduling is not None
    return queue.leader.scheduling


def list_redelivered_flags(queue: Queue) -> list[bool]:
    deliveries = [message for message in queue.outbox if isinstance(message, m.Deliver)]
    return [redelivered for message in deliveries for _, redelivered, _, _ in message.pieces]


def test_an_unrecorded_message_stays_scheduled_after_it_was_in_doubt() -> None:
    queue = Queue(due_header="eta")
    queue.consume()
    queue.publish(b"raises the watermark")
    publish_task(queue)
    queue.leader = QueueLeader(1, queue.term, queue.state, [], queue.read, queue.settings, queue.now)
    queue.leader.consumer_nodes.add_unreported(SILENT_NODE)
    queue.run_until_idle()
    assert 1 in queue.leader.dispatcher.in_doubt

    queue.leader.consumer_nodes.unreported.clear()
    queue.consume(2)
    assert queue.delivered(2) == [0]
    queue.wait(COUNTDOWN_MS)
    assert queue.delivered(2) == [1]


def test_a_message_that_a_redrive_returns_is_withheld_again_and_keeps_its_flag() -> None:
    queue = Queue(due_header="eta")
    publish_task(queue)
    reservation = ConsumerState((NODE, -1), 0, is_stopped=True)
    queue.leader.dispatcher.attach(reservation, [(0, 1)])
    queue.leader.dispatcher.detach(reservation.key)
    queue.consume()
    assert queue.delivered() == []

    queue.wait(COUNTDOWN_MS)
    assert list_redelivered_flags(queue) == [True]


def test_a_task_cannot_be_canceled_or_redriven_while_its_release_is_being_committed() -> None:
    queue = Queue(due_header="eta")
    publish_task(queue)
    scheduling = get_scheduling(queue)
    assert scheduling.can_release(0)
    scheduling.release([0], Release.RUN_NOW)
    assert not scheduling.can_release(0)
    assert scheduling.is_being_released(0)


def test_the_dead_letter_of_a_canceled_task_stays_canceled() -> None:
    queue = Queue(due_header="eta", dead_letter_exchange="dlx")
    publish_task(queue)
    get_scheduling(queue).release([0], Release.REVOKED)
    queue.consume()
    assert queue.delivered() == [0]
    queue.settle(REJECT, 0)
    [letter] = queue.take_dead_letters()
    assert "expires" in (decode_properties(letter.header).headers or {})


def test_a_forwarded_scheduled_message_is_no_overflow() -> None:
    queue = Queue(due_header="eta", max_length=1, overflow="reject-publish-dlx", dead_letter_exchange="dlx")
    publish_task(queue, FORWARDED_FLAG)
    assert not queue.take_dead_letters()
    assert queue.leader.dispatcher.scheduled_count == 1


def test_a_search_skips_a_rebuilt_segment_index_that_lacks_the_queue() -> None:
    offsets, lengths = SegmentTable().locate_range(group=2, first=1, last=5)
    assert not offsets
    assert not lengths
