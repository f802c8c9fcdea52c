"""Messages that would be altered, or that RabbitMQ cannot convert to AMQP 0-9-1, are reported and stay intact."""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator
from typing import Any

import pika
import pytest

from brokers.adapters.amqp.amqp10 import UnconvertibleMessage
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.rabbitmq import retained
from brokers.adapters.rabbitmq.shovels import RabbitMQShovels
from brokers.domain.errors import NotFound
from brokers.features.backups import schedule
from brokers.features.backups.operations import restore_alterations
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.features.moves import shovels
from brokers.features.moves.operations import to_quorum
from brokers.framework.operations.base import PreconditionFailed
from brokers.framework.operations.risks import types_of
from tests.operations import run_to_success, run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.peers.harness import QUEUE, Broker, Message
from tests.plans import refusal_of
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

SOURCE = QUEUE
TARGET = "target"
UNCONVERTIBLE: dict[str, Any] = {"body": b"x", "inferred": True, "properties": {"id": uuid.UUID(int=1)}}
CAUSE = f"queue '{SOURCE}'.*UUID.*AMQP 1.0 client"


def declare(
    broker: Broker, name: str, queue_type: str = "classic", key: str = "", **arguments: object
) -> None:
    queue_arguments = {f"x-{argument.replace('_', '-')}": value for argument, value in arguments.items()}
    broker.declare(name, {"x-queue-type": queue_type, **queue_arguments})
    broker.bind(name, "amq.topic", key or f"{name}.#")
    broker.wait_until_listed(name)


def publish(broker: Broker, numbers: Iterable[int], **properties: Any) -> None:
    shared = pika.BasicProperties(delivery_mode=2, **properties)
    broker.send((Message(f"{SOURCE}.{number}", b"%d" % number, shared) for number in numbers), "amq.topic")


def publish_amqp10(broker: Broker, **fields: Any) -> None:
    with amqp10_connection(broker.port, broker.vhost) as connection:
        connection.create_sender(f"/queues/{SOURCE}").send(require_proton().Message(durable=True, **fields))


@pytest.fixture
def shop(shop: Broker, cluster: Adapter, monkeypatch: pytest.MonkeyPatch) -> Iterator[Broker]:
    """RabbitMQ with a dedicated console user that is named like the virtual host."""
    monkeypatch.setattr(to_quorum, "CONNECTION_LISTING_DELAY_S", 0.0)
    administration = cluster.administration()
    user = shop.vhost
    administration.set_user(user, password="secret", tags=["administrator"])
    administration.set_permission(PermissionRow(".*", ".*", ".*", user=user, vhost=shop.vhost))
    shop.row.settings |= {"user": user, "password": "secret"}
    shop.row.save()
    yield shop
    administration.delete_user(user)


@pytest.mark.parametrize(("name", "source_type"), [("shop", "stream"), ("embedded", "quorum")])
def test_a_replay_inspects_the_whole_selection(
    shop: Broker, embedded: Broker, name: str, source_type: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After this timeout, a plan assumes that every bound queue gets all messages.
    monkeypatch.setattr("brokers.framework.operations.routing.ROUTING_TIMEOUT_S", WAIT_TIMEOUT_S)
    broker = shop if name == "shop" else embedded
    declare(broker, SOURCE, source_type)
    declare(broker, TARGET, "quorum")
    declare(broker, "unrelated", max_length=20)
    publish(broker, range(150))
    assert broker.plan("replay", to_queue=TARGET).risks == ()
    assert broker.plan("replay", to_exchange="amq.topic").risks == ()
    publish(broker, [150], priority=9, headers={"x-deduplication-header": "a"})
    plan = broker.plan("replay", to_queue=TARGET)
    assert plan.params.count == 151
    assert plan.params.priorities == [0, 9]
    assert any("x-deduplication-header is removed" in warning for warning in plan.warnings)


def test_a_replay_does_not_alter_a_late_amqp10_message(shop: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    declare(shop, SOURCE, "stream")
    declare(shop, TARGET)
    publish(shop, range(150))
    publish_amqp10(shop, body={"k": [1]}, subject="s")
    publish(shop, [151])
    assert "published with AMQP 1.0" in refusal_of(shop.plan("replay", to_queue=TARGET))
    monkeypatch.setattr(retained, "INSPECTION_TIMEOUT_S", 0.0)
    operation = run_until_finished(shop.confirm("replay", to_queue=TARGET))
    assert "Position 150: Stopped before a message that would be altered" in operation.error
    assert operation.state == "failed"
    assert operation.result["published"] == 150
    assert shop.count(TARGET) == 150
    run_to_success(shop.confirm("replay", to_queue=TARGET, first=150, accept_risks=["alteration"]))
    assert shop.count(TARGET) == 152


def test_a_redrive_stops_before_an_uninspected_alteration(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare(shop, SOURCE)
    declare(shop, TARGET)
    publish(shop, range(5))
    publish(shop, [5], headers={"CC": ["nowhere"]})
    publish(shop, [6])
    assert "CC or BCC" in refusal_of(shop.plan("redrive", queue=TARGET))
    monkeypatch.setattr(dead_letter_operations, "INSPECTION_TIMEOUT_S", 0.0)
    monkeypatch.setattr(dead_letter_operations, "MIN_INSPECTED_MESSAGES", 0)
    monkeypatch.setattr(dead_letter_operations, "INSPECTION_PAGE_SIZE", 2)
    operation = run_until_finished(shop.confirm("redrive", queue=TARGET))
    assert "Stopped before a message that would be altered" in operation.error
    assert operation.state == "failed"
    assert operation.result["done"] == 5
    assert shop.count(TARGET) == 5
    until(lambda: shop.count(SOURCE) == 2, "the other messages are requeued")
    run_to_success(shop.confirm("redrive", queue=TARGET, accept_risks=["alteration"]))
    assert not any("CC" in message.properties.headers for message in shop.peek(TARGET))


def test_user_id_is_a_risk_unless_the_console_is_an_impersonator(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare(shop, SOURCE)
    declare(shop, "log", "stream", key="#")
    declare(shop, TARGET)
    publish(shop, [0], user_id="guest")
    backup = run_to_success(schedule.start(shop.row, [[shop.vhost, "log"]], dispatch=False)).backup.name
    operations: dict[str, dict[str, Any]] = {
        "redrive": {"queue": TARGET},
        "replay": {"name": "log", "to_queue": TARGET},
        "restore": {"backup": backup, "prefix": "restored."},
    }
    for kind, params in operations.items():
        assert "impersonator tag" in refusal_of(shop.plan(kind, **params))
    with monkeypatch.context() as patched:
        patched.setattr(restore_alterations, "INSPECTION_TIMEOUT_S", -1.0)
        assert (
            "impersonator tag" in run_until_finished(shop.confirm("restore", **operations["restore"])).error
        )
    with pytest.raises(NotFound):
        shop.adapter.queue(shop.vhost, "restored.log")
    shop.adapter.administration().set_user(shop.vhost, tags=["administrator", "impersonator"])
    for kind, params in operations.items():
        run_to_success(shop.confirm(kind, **params))
    assert [message.properties.user_id for message in shop.peek(TARGET)] == ["guest", "guest"]


def test_the_embedded_cluster_preserves_user_id_and_cc(embedded: Broker) -> None:
    declare(embedded, SOURCE, "quorum")
    declare(embedded, TARGET, "quorum")
    publish(embedded, [0], user_id="guest", headers={"CC": ["nowhere"]})
    run_to_success(embedded.confirm("replay", to_queue=TARGET))
    run_to_success(embedded.confirm("redrive", queue=TARGET))
    received = [
        (properties.user_id, properties.headers["CC"]) for _key, _body, properties in embedded.peek(TARGET)
    ]
    assert received == [("guest", ["nowhere"])] * 2


def _fill_with_unconvertible(shop: Broker, queue_type: str, **arguments: Any) -> None:
    declare(shop, SOURCE, queue_type, **arguments)
    publish(shop, range(3))
    publish_amqp10(shop, **UNCONVERTIBLE)
    publish(shop, range(3, 6))
    until(lambda: shop.adapter.queue(shop.vhost, SOURCE).messages == 7, "the statistics show the messages")


def test_every_reader_names_an_unconvertible_message(
    shop: Broker, embedded: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    _fill_with_unconvertible(shop, "classic")
    adapter = shop.adapter
    key = (shop.vhost, SOURCE)
    monkeypatch.setattr(RabbitMQShovels, "supports_local", lambda self: False)
    with pytest.raises(UnconvertibleMessage, match=CAUSE):
        adapter.messages().peek(key)
    readers: list[tuple[str, dict[str, Any]]] = [
        ("redrive", {}),
        ("redrive", {"search": "x"}),
        ("discard", {}),
        ("convert-to-quorum", {}),
        ("move-queue", {"to_cluster": "local"}),
        ("move-vhost", {"to_cluster": "local"}),
    ]
    for kind, params in readers:
        until(lambda: shop.count(SOURCE) == 7, "the messages are requeued")
        with pytest.raises((PreconditionFailed, UnconvertibleMessage), match=CAUSE):
            shop.confirm(kind, **params)
    assert "UUID" in adapter.dead_letters().groups(key).unreadable_reason
    with pytest.raises(NotFound):
        embedded.adapter.queue(*key)


@pytest.mark.parametrize("is_inspected_by_plan", [True, False])
def test_a_local_shovel_converts_a_queue_with_an_unconvertible_message(
    shop: Broker, is_inspected_by_plan: bool
) -> None:
    arguments: dict[str, Any] = {} if is_inspected_by_plan else {"max_length": 1000}
    _fill_with_unconvertible(shop, "classic", **arguments)
    if not is_inspected_by_plan:
        assert "UUID" in run_until_finished(shop.confirm("convert-to-quorum")).error
    plan = shop.plan("convert-to-quorum")
    assert types_of(plan.risks) == ["reordering"]
    assert any("UUID" in warning for warning in plan.warnings)
    run_to_success(shop.confirm("convert-to-quorum", accept_risks=["reordering"]))
    assert shop.adapter.queue(shop.vhost, SOURCE).type == "quorum"
    assert shop.count(SOURCE) == 7


def test_a_failed_move_names_the_conversion_and_duplicates(
    shop: Broker, embedded: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shovels, "CONNECT_TIMEOUT_S", 3.0)
    _fill_with_unconvertible(shop, "quorum", delivery_limit=8)
    operation = run_until_finished(
        shop.confirm("move-queue", to_cluster="local", accept_risks=["alteration", "reordering"])
    )
    assert operation.state == "failed"
    assert "UUID" in operation.error
    assert "duplicates" in operation.error
    # Depending on the number of reconnects, the shovel has also moved later messages: it lowers its prefetch, and
    # RabbitMQ requeues the unconvertible message behind them.
    moved = {message.body for message in embedded.peek(SOURCE)}
    assert UNCONVERTIBLE["body"] not in moved
    missing = {UNCONVERTIBLE["body"], *(b"%d" % number for number in range(6))} - moved
    with amqp10_connection(shop.port, shop.vhost) as connection:
        receiver = connection.create_receiver(f"/queues/{SOURCE}", credit=7)
        while missing:  # A lost message ends in a timeout.
            message = receiver.receive()  # Its body is a view that is valid only while the message exists.
            missing.discard(bytes(message.body))
