"""Exchange types, bindings, exchange-to-exchange bindings, and returns of unroutable messages."""

from __future__ import annotations

from typing import Any

import pytest

from tests.cluster.conformance.conftest import ClientPlacement
from tests.cluster.conformance.driver import Channel, CommandError


def declare_exchange(place: ClientPlacement, channel: Channel, kind: str, **flags: Any) -> str:
    name = place.name("exchange")
    channel("exchange_declare", name=name, type=kind, durable=True, **flags)
    return name


def drain_bodies(channel: Channel, queue: str) -> list[str]:
    """Remove all messages from the queue and return their bodies."""
    bodies = []
    while "empty" not in (message := channel("get", queue=queue, no_ack=True)):
        bodies.append(message["body"])
    return bodies


def test_direct(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    name = declare_exchange(place, channel, "direct")
    channel("queue_bind", queue=queue, exchange=name, key="yes")
    place.fail_over(queue)
    for key in ("yes", "no"):
        channel.publish(key, key, name)
    assert drain_bodies(channel, queue) == ["yes"]
    channel("queue_unbind", queue=queue, exchange=name, key="yes")
    channel.publish("yes", "late", name)
    assert drain_bodies(channel, queue) == []


def test_fanout_routes_to_all_queues(place: ClientPlacement) -> None:
    queues = [place.queue() for _ in range(3)]
    channel = place.channel(confirm=True)
    name = declare_exchange(place, channel, "fanout")
    for queue in queues:
        channel("queue_bind", queue=queue, exchange=name, key="")
    place.fail_over(queues[0])
    for i in range(20):
        channel.publish("any", str(i), name)
    assert channel.confirmed()
    for queue in queues:
        assert drain_bodies(channel, queue) == [str(i) for i in range(20)]


@pytest.mark.parametrize(
    ("pattern", "keys"),
    [
        ("a.*.c", ["a.b.c", "a..c"]),
        ("a.#", ["a", "a.b", "a.b.c", "a..c"]),
        ("#", ["a", "a.b", "a.b.c", "a..c", "x"]),
    ],
)
def test_topic(place: ClientPlacement, pattern: str, keys: list[str]) -> None:
    queue = place.queue()
    channel = place.channel()
    name = declare_exchange(place, channel, "topic")
    channel("queue_bind", queue=queue, exchange=name, key=pattern)
    place.fail_over(queue)
    for key in ("a", "a.b", "a.b.c", "a..c", "x"):
        channel.publish(key, key, name)
    assert drain_bodies(channel, queue) == keys


@pytest.mark.parametrize(("match", "bodies"), [("all", ["both"]), ("any", ["both", "one"])])
def test_headers(place: ClientPlacement, match: str, bodies: list[str]) -> None:
    queue = place.queue()
    channel = place.channel()
    name = declare_exchange(place, channel, "headers")
    channel("queue_bind", {"x-match": match, "kind": "pdf", "pages": 3}, queue=queue, exchange=name, key="")
    place.fail_over(queue)
    channel.publish("", "both", name, {"kind": "pdf", "pages": 3})
    channel.publish("", "one", name, {"kind": "pdf", "pages": 4})
    channel.publish("", "none", name, {"kind": "txt"})
    assert drain_bodies(channel, queue) == bodies


def test_exchange_to_exchange(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    source = declare_exchange(place, channel, "topic")
    destination = declare_exchange(place, channel, "fanout", internal=True)
    channel("exchange_bind", destination=destination, source=source, key="a.#")
    channel("queue_bind", queue=queue, exchange=destination, key="")
    place.fail_over(queue)
    channel.publish("a.b", "in", source)
    channel.publish("b", "out", source)
    assert drain_bodies(channel, queue) == ["in"]
    channel("exchange_unbind", destination=destination, source=source, key="a.#")
    channel.publish("a.b", "late", source)
    assert drain_bodies(channel, queue) == []


def test_alternate_exchange(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    alternate = declare_exchange(place, channel, "fanout")
    channel("queue_bind", queue=queue, exchange=alternate, key="")
    name = place.name("exchange")
    channel("exchange_declare", {"alternate-exchange": alternate}, name=name, type="direct", durable=True)
    place.fail_over(queue)
    channel.publish("nowhere", "caught", name, mandatory=True)
    assert drain_bodies(channel, queue) == ["caught"]
    assert channel.is_quiet()


def test_unroutable_message_is_confirmed_and_returned_if_mandatory(place: ClientPlacement) -> None:
    channel = place.channel(confirm=True)
    channel.publish("nowhere", "lost", mandatory=True)
    channel.publish("nowhere", "forgotten")
    returned = channel.event("return")
    assert returned["code"] == "312"
    assert returned["text"] == "NO_ROUTE"
    assert returned["exchange"] == ""
    assert returned["key"] == "nowhere"
    assert returned["body"] == "lost"
    assert channel.confirmed()
    assert channel.is_quiet()


def test_missing_inequivalent_or_in_use_exchange_is_rejected(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    name = declare_exchange(place, channel, "direct")
    channel("exchange_declare", name=name, type="direct", passive=True)
    channel("queue_bind", queue=queue, exchange=name, key="k")
    with pytest.raises(CommandError) as exc_info:
        place.channel()("exchange_declare", name=name, type="fanout", durable=True)
    assert exc_info.value.text == (
        f"PRECONDITION_FAILED - inequivalent arg 'type' for exchange '{name}' in vhost '/': "
        "received 'fanout' but current is 'direct'"
    )
    with pytest.raises(CommandError) as exc_info:
        place.channel()("exchange_delete", name=name, if_unused=True)
    assert exc_info.value.text == f"PRECONDITION_FAILED - exchange '{name}' in vhost '/' in use"
    channel("exchange_delete", name=name)
    with pytest.raises(CommandError) as exc_info:
        place.channel()("exchange_declare", name=name, type="direct", passive=True)
    assert exc_info.value.code == 404
    assert exc_info.value.text == f"NOT_FOUND - no exchange '{name}' in vhost '/'"
    with pytest.raises(CommandError) as exc_info:
        place.channel()("exchange_declare", name="amq.mine", type="direct")
    assert exc_info.value.code == 403


def test_publishing_to_missing_exchange_closes_channel(place: ClientPlacement) -> None:
    channel = place.channel()
    name = place.name("exchange")
    channel.publish("key", "body", name)
    closed = channel.event("closed")
    assert closed["code"] == "404"
    assert closed["text"] == f"NOT_FOUND - no exchange '{name}' in vhost '/'"


def test_auto_delete_exchange_is_deleted_with_its_last_binding(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    name = declare_exchange(place, channel, "direct", auto_delete=True)
    channel("queue_bind", queue=queue, exchange=name, key="k")
    channel("queue_unbind", queue=queue, exchange=name, key="k")
    with pytest.raises(CommandError) as exc_info:
        channel("exchange_declare", name=name, type="direct", passive=True)
    assert exc_info.value.code == 404
