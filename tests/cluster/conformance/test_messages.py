"""Message flow: confirms, get, consume, acks, prefetch, cancel, large bodies, and many channels."""

from __future__ import annotations

import hashlib

import pytest

from tests.cluster.conformance.conftest import CLIENT_POSITIONS, ClientPlacement
from tests.cluster.conformance.driver import CommandError


def test_confirms_and_order(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel(confirm=True)
    for i in range(100):
        channel.publish(queue, str(i))
        if i == 50:
            place.fail_over(queue)
    assert channel.confirmed()
    channel("consume", queue=queue, no_ack=True)
    assert channel.bodies(100) == [str(i) for i in range(100)]


def test_get(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    assert "empty" in channel("get", queue=queue)
    channel.publish(queue, "one", table={"colour": "blue"})
    channel.publish(queue, "two")
    first = channel("get", queue=queue)
    assert first["body"] == "one"
    assert first["redelivered"] == "0"
    assert first["messages"] == "1"
    assert first["exchange"] == ""
    assert first["key"] == queue
    assert first["h.colour"] == "blue"
    place.fail_over(queue)
    assert channel("get", queue=queue, no_ack=True)["body"] == "two"
    channel("ack", delivery=first["delivery"])
    assert "empty" in channel("get", queue=queue)
    assert channel.count(queue) == 0


def test_reject_and_nack_requeue_or_drop(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    for body in "abcd":
        channel.publish(queue, body)
    tags = [channel("get", queue=queue)["delivery"] for _ in range(4)]
    place.fail_over(queue)
    channel("reject", delivery=tags[0], requeue=False)
    channel("reject", delivery=tags[1], requeue=True)
    channel("nack", delivery=tags[3], multiple=True, requeue=True)
    requeued = [channel("get", queue=queue) for _ in range(3)]
    assert [received["body"] for received in requeued] == ["b", "c", "d"]
    assert {received["redelivered"] for received in requeued} == {"1"}
    channel("nack", delivery=requeued[-1]["delivery"], multiple=True, requeue=False)
    assert channel.count(queue) == 0


def test_recover(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    for body in "abc":
        channel.publish(queue, body)
    channel("qos", count=2)
    channel("consume", queue=queue)
    assert channel.bodies(2) == ["a", "b"]
    place.fail_over(queue)
    channel("recover")
    redelivered = [channel.event("deliver") for _ in range(2)]
    assert [received["body"] for received in redelivered] == ["a", "b"]
    assert {received["redelivered"] for received in redelivered} == {"1"}
    channel("ack", delivery=redelivered[-1]["delivery"], multiple=True)
    assert channel.bodies(1) == ["c"]


def test_unacked_messages_are_redelivered_after_channel_close(place: ClientPlacement) -> None:
    queue = place.queue()
    first = place.channel()
    second = place.channel()
    for body in "ab":
        first.publish(queue, body)
    first("consume", queue=queue)
    assert first.bodies(2) == ["a", "b"]
    place.fail_over(queue)
    first("close_channel")
    second("consume", queue=queue)
    redelivered = [second.event("deliver") for _ in range(2)]
    assert [(received["body"], received["redelivered"]) for received in redelivered] == [
        ("a", "1"),
        ("b", "1"),
    ]


def test_unknown_delivery_tag(place: ClientPlacement) -> None:
    channel = place.channel()
    channel("ack", delivery=99)
    closed = channel.event("closed")
    assert closed["code"] == "406"
    assert closed["text"] == "PRECONDITION_FAILED - unknown delivery tag 99"


def test_per_consumer_prefetch(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    channel("qos", count=2)
    tags = {channel("consume", queue=queue)["tag"] for _ in range(2)}
    for i in range(6):
        channel.publish(queue, str(i))
    received = [channel.event("deliver") for _ in range(4)]
    assert channel.is_quiet()
    assert {tag: sum(1 for delivery in received if delivery["tag"] == tag) for tag in tags} == dict.fromkeys(
        tags, 2
    )
    place.fail_over(queue)
    channel("ack", delivery=received[0]["delivery"])
    assert channel.event("deliver")["tag"] == received[0]["tag"]
    assert channel.is_quiet()


def test_channel_prefetch_is_shared_and_can_be_raised(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    channel("qos", count=3, shared=True)
    for _ in range(2):
        channel("consume", queue=queue)
    for i in range(10):
        channel.publish(queue, str(i))
    received = [channel.event("deliver") for _ in range(3)]
    assert channel.is_quiet()
    place.fail_over(queue)
    channel("ack", delivery=received[0]["delivery"])
    channel.event("deliver")
    assert channel.is_quiet()
    channel("qos", count=5, shared=True)
    for _ in range(2):
        channel.event("deliver")
    assert channel.is_quiet()


def test_cancel_does_not_requeue_unacked_messages(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    channel("qos", count=1)
    tag = channel("consume", queue=queue, tag=place.name("consumer"))["tag"]
    channel.publish(queue, "held")
    channel.publish(queue, "left")
    unacked = channel.event("deliver")
    assert unacked["body"] == "held"
    assert unacked["tag"] == tag
    channel("cancel", tag=tag)
    place.fail_over(queue)
    assert channel.count(queue) == 1
    channel("ack", delivery=unacked["delivery"])
    assert channel.is_quiet()
    assert channel("get", queue=queue, no_ack=True)["body"] == "left"


def test_consumers_are_canceled_when_queue_is_deleted(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    tag = channel("consume", queue=queue)["tag"]
    place.fail_over(queue)
    place.channel()("queue_delete", queue=queue)
    assert channel.event("cancel")["tag"] == tag


def test_exclusive_consumer(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    tag = channel("consume", queue=queue, exclusive=True)["tag"]
    place.fail_over(queue)
    with pytest.raises(CommandError) as exc_info:
        place.channel()("consume", queue=queue)
    assert exc_info.value.code == 403
    assert exc_info.value.text == f"ACCESS_REFUSED - queue '{queue}' in vhost '/' in exclusive use"
    channel("cancel", tag=tag)
    place.channel()("consume", queue=queue)


def test_consumer_priorities(place: ClientPlacement) -> None:
    queue = place.queue()
    low, high = place.channel(), place.channel()
    for channel, priority in ((low, 1), (high, 10)):
        channel("qos", count=2)
        channel("consume", {"x-priority": priority}, queue=queue)
    place.fail_over(queue)
    publisher = place.channel(confirm=True)
    for i in range(3):
        publisher.publish(queue, str(i))
        assert publisher.confirmed()
    assert high.bodies(2) == ["0", "1"]
    assert low.bodies(1) == ["2"]


def test_consumers_receive_messages_round_robin(place: ClientPlacement) -> None:
    queue = place.queue()
    channels = [place.channel() for _ in range(3)]
    for channel in channels:
        channel("qos", count=10)
        channel("consume", queue=queue)
    place.fail_over(queue)
    publisher = place.channel(confirm=True)
    for i in range(9):
        publisher.publish(queue, str(i))
        assert publisher.confirmed()
    assert sorted(body for channel in channels for body in channel.bodies(3)) == [str(i) for i in range(9)]


def test_bodies_larger_than_a_frame(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel(confirm=True, connection=place.connection(frame_max=8192))
    sizes = (0, 1, 8184, 8185, 131_064, 5_000_000)
    for size in sizes:
        channel.publish(queue, fill=size)
    assert channel.confirmed()
    place.fail_over(queue)
    channel("consume", queue=queue, no_ack=True)
    received = [channel.event("deliver") for _ in sizes]
    assert [int(delivery["size"]) for delivery in received] == list(sizes)
    pattern = bytes(range(251)) * 20_000
    assert [delivery["sha"] for delivery in received] == [
        hashlib.sha256(pattern[:size]).hexdigest() for size in sizes
    ]


def test_many_channels(place: ClientPlacement) -> None:
    queue = place.queue()
    channels = [place.channel() for _ in range(100)]
    for i, channel in enumerate(channels):
        channel.publish(queue, str(i))
    place.fail_over(queue)
    assert {channel("get", queue=queue, no_ack=True)["body"] for channel in channels} == set(
        map(str, range(100))
    )
    for channel in channels:
        channel("close_channel")


@pytest.mark.parametrize("place", CLIENT_POSITIONS[2:], indirect=True, ids="-".join)
def test_heartbeats_keep_an_idle_connection(place: ClientPlacement) -> None:
    queue = place.queue()
    label = place.connection(heartbeat=1)
    channel = place.channel(connection=label)
    channel("consume", queue=queue, no_ack=True)
    assert place.driver.is_quiet(label, 2.5), "the connection was closed"
    place.fail_over(queue)
    channel.publish(queue, "still there")
    assert channel.bodies(1) == ["still there"]
    place.driver.call("disconnect", c=label)
