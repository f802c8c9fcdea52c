"""Queues: declaring, passive, exclusive, server-named, auto-delete, purging, deleting."""

from __future__ import annotations

import pytest

from tests.cluster.conformance.conftest import ClientPlacement
from tests.cluster.conformance.driver import CommandError


def test_redeclare_and_passive_declare(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel(confirm=True)
    assert channel("queue_declare", name=queue, durable=True)["messages"] == "0"
    channel.publish(queue, "one")
    assert channel.confirmed()
    place.fail_over(queue)
    declared = channel("queue_declare", name=queue, passive=True)
    assert declared["name"] == queue
    assert declared["messages"] == "1"
    assert declared["consumers"] == "0"


def test_inequivalent_declare_is_rejected(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    place.fail_over(queue)
    with pytest.raises(CommandError) as exc_info:
        channel("queue_declare", name=queue, durable=False)
    assert exc_info.value.code == 406
    assert exc_info.value.text == (
        f"PRECONDITION_FAILED - inequivalent arg 'durable' for queue '{queue}' in vhost '/': "
        "received 'false' but current is 'true'"
    )


def test_passive_declare_of_missing_queue_is_rejected(place: ClientPlacement) -> None:
    name = place.name()
    with pytest.raises(CommandError) as exc_info:
        place.channel()("queue_declare", name=name, passive=True)
    assert exc_info.value.code == 404
    assert exc_info.value.text == f"NOT_FOUND - no queue '{name}' in vhost '/'"


def test_server_named_and_exclusive(place: ClientPlacement) -> None:
    owner = place.connection()
    channel = place.channel(connection=owner)
    name = channel("queue_declare", name="", exclusive=True)["name"]
    assert name.startswith("amq.gen-")
    for verb in ("queue_declare", "consume"):
        with pytest.raises(CommandError) as exc_info:
            place.channel()(
                verb, **({"name": name, "passive": True} if verb == "queue_declare" else {"queue": name})
            )
        assert exc_info.value.code == 405
        assert exc_info.value.text.startswith(
            f"RESOURCE_LOCKED - cannot obtain exclusive access to locked queue '{name}' in vhost '/'"
        )
    place.driver.call("disconnect", c=owner)
    with pytest.raises(CommandError) as exc_info:
        place.channel()("queue_declare", name=name, passive=True)
    assert exc_info.value.code == 404


def test_names_of_exclusive_queues_are_free_once_their_connection_is_closed(place: ClientPlacement) -> None:
    name = place.name()
    for _ in range(5):
        owner = place.connection()
        channel = place.channel(connection=owner)
        channel("queue_declare", name=name, exclusive=True)
        channel("consume", queue=name)
        place.driver.call("disconnect", c=owner)


def test_auto_delete_queue_is_deleted_with_its_last_consumer(place: ClientPlacement) -> None:
    channel = place.channel()
    for _ in range(5):
        name = channel("queue_declare", name=place.name(), auto_delete=True)["name"]
        tag = channel("consume", queue=name)["tag"]
        channel("cancel", tag=tag)
        with pytest.raises(CommandError) as exc_info:
            place.channel()("queue_declare", name=name, passive=True)
        assert exc_info.value.code == 404


def test_purge(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    for i in range(10):
        channel.publish(queue, str(i))
    unacked_tag = channel("get", queue=queue)["delivery"]
    place.fail_over(queue)
    assert channel("queue_purge", queue=queue)["messages"] == "9"
    assert channel.count(queue) == 0
    channel("nack", delivery=unacked_tag, requeue=True)
    assert channel("get", queue=queue, no_ack=True)["body"] == "0"


def test_delete_if_empty_ignores_unacked_messages(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel(confirm=True)
    channel.publish(queue, "one")
    assert channel.confirmed()
    assert channel("get", queue=queue)["body"] == "one"
    assert channel("queue_delete", queue=queue, if_empty=True)["messages"] == "0"


def test_delete_only_if_unused_or_empty(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel(confirm=True)
    channel.publish(queue, "one")
    assert channel.confirmed()
    with pytest.raises(CommandError) as exc_info:
        place.channel()("queue_delete", queue=queue, if_empty=True)
    assert exc_info.value.text == f"PRECONDITION_FAILED - queue '{queue}' in vhost '/' not empty"
    channel("consume", queue=queue)
    channel.event("deliver")
    place.fail_over(queue)
    with pytest.raises(CommandError) as exc_info:
        place.channel()("queue_delete", queue=queue, if_unused=True)
    assert exc_info.value.text == f"PRECONDITION_FAILED - queue '{queue}' in vhost '/' in use"
    place.channel()("queue_delete", queue=queue)
    assert channel.event("cancel")["event"] == "cancel"
    with pytest.raises(CommandError) as exc_info:
        place.channel()("queue_declare", name=queue, passive=True)
    assert exc_info.value.code == 404


def test_delete_returns_message_count_and_is_idempotent(place: ClientPlacement) -> None:
    queue = place.queue()
    channel = place.channel()
    channel.publish(queue, "one")
    channel.publish(queue, "two")
    place.fail_over(queue)
    assert channel("queue_delete", queue=queue)["messages"] == "2"
    assert channel("queue_delete", queue=queue)["messages"] == "0"
