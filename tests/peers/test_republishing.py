"""Messages that would be altered, or that RabbitMQ cannot convert to AMQP 0-9-1, are reported and stay intact."""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import pika
import pytest

from brokers.adapters.amqp.amqp10 import UnconvertibleMessage
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.rabbitmq import retained
from brokers.adapters.rabbitmq.shovels import RabbitMQShovels
from brokers.domain.errors import NotFound
from brokers.features.backups import schedule
from brokers.features.backups.operations import restore_alterations
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.features.moves import shovels
from brokers.features.moves.operations import to_quorum
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import Plan, PreconditionFailed
from brokers.framework.operations.risks import types_of
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import REFERENCE, RabbitCluster, Release
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.operations import run_to_success, run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

SOURCE, TARGET = "source", "target"
UNCONVERTIBLE: dict[str, Any] = {"body": b"x", "inferred": True, "properties": {"id": uuid.UUID(int=1)}}
CAUSE = "queue 'source'.*UUID.*AMQP 1.0 client"


@dataclass(frozen=True)
class Broker:
    """A cluster with a virtual host that belongs to one test."""

    row: Cluster
    port: int
    vhost: str

    @contextmanager
    def channel(self) -> Iterator[Any]:
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port, self.vhost)) as client:
            channel = client.channel()
            channel.confirm_delivery()
            yield channel

    def declare(self, name: str, queue_type: str = "classic", key: str = "", **arguments: Any) -> None:
        queue_arguments = {f"x-{name.replace('_', '-')}": value for name, value in arguments.items()}
        with self.channel() as channel:
            channel.queue_declare(
                name, durable=True, arguments={"x-queue-type": queue_type, **queue_arguments}
            )
            channel.queue_bind(name, "amq.topic", key or f"{name}.#")
        until(
            lambda: (self.vhost, name) in {q.key for q in self.row.adapter().snapshot().queues},
            "the queue is listed",
        )

    def publish(self, numbers: Iterable[int], **properties: Any) -> None:
        with self.channel() as channel:
            for number in numbers:
                message_properties = pika.BasicProperties(delivery_mode=2, **properties)
                channel.basic_publish("amq.topic", f"{SOURCE}.{number}", str(number), message_properties)

    def publish_amqp10(self, **fields: Any) -> None:
        with amqp10_connection(self.port, self.vhost) as connection:
            connection.create_sender(f"/queues/{SOURCE}").send(
                require_proton().Message(durable=True, **fields)
            )

    def count(self, name: str) -> int:
        with self.channel() as channel:
            return int(channel.queue_declare(name, passive=True).method.message_count)

    def properties(self, name: str) -> list[Any]:
        with self.channel() as channel:
            return [
                properties for _method, properties, _body in islice(channel.consume(name), self.count(name))
            ]

    def plan(self, kind: str, **params: Any) -> Plan:
        return OPERATION_TYPES[kind].plan(self.row, self.row.adapter(), self._params(kind, params))

    def order(self, kind: str, **params: Any) -> Operation:
        return runner.plan_and_confirm(OPERATION_TYPES[kind], self.row, self._params(kind, params))

    def _params(self, kind: str, params: dict[str, Any]) -> dict[str, Any]:
        if kind == "restore":
            return {"definitions": False, **params}
        if kind == "convert-to-quorum":
            return {"queues": [[self.vhost, SOURCE]], **params}
        return {"vhost": self.vhost, "name": SOURCE, "stop_after": None, **params}


@contextmanager
def _broker(row: Cluster, port: int, vhost: str, *users: str) -> Iterator[Broker]:
    administration = row.adapter().administration()
    administration.set_vhost(vhost)
    for user in ("guest", *users):
        administration.set_permission(PermissionRow(".*", ".*", ".*", user=user, vhost=vhost))
    yield Broker(row, port, vhost)
    administration.delete_vhost(vhost)


@pytest.fixture
def shop(
    db: None,
    rabbit: RabbitCluster,
    release: Release,
    options: dict[str, Any],
    cluster: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Broker]:
    """RabbitMQ with a dedicated console user that is named like the virtual host."""
    if release is not REFERENCE:
        pytest.skip("These tests cover behavior of RabbitMQ 4.2.")
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(to_quorum, "CONNECTION_LISTING_DELAY_S", 0.0)
    name = f"republish-{uuid.uuid4().hex[:8]}"
    cluster.administration().set_user(name, password="secret", tags=["administrator"])
    user_options = {**options, "user": name, "password": "secret"}
    row = Cluster.objects.create(slug="shop", name="Shop", kind=Cluster.Kind.RABBITMQ, settings=user_options)
    with _broker(row, rabbit.ports[0], name, name) as broker:
        yield broker
    cluster.administration().delete_user(name)


@pytest.fixture
def embedded(shop: Broker, nodes: EmbeddedNodes, settings: Any) -> Iterator[Broker]:
    settings.MQ_HOME = Path(nodes.config.home)
    with _broker(Cluster.objects.get(slug="local"), nodes.config.nodes[0].amqp, shop.vhost) as broker:
        yield broker


@pytest.mark.parametrize(("name", "source_type"), [("shop", "stream"), ("embedded", "quorum")])
def test_a_replay_inspects_the_whole_selection(
    shop: Broker, embedded: Broker, name: str, source_type: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After this timeout, a plan assumes that every bound queue gets all messages.
    monkeypatch.setattr("brokers.framework.operations.destinations.ROUTING_TIMEOUT_S", WAIT_TIMEOUT_S)
    broker = shop if name == "shop" else embedded
    broker.declare(SOURCE, source_type)
    broker.declare(TARGET, "quorum")
    broker.declare("unrelated", max_length=20)
    broker.publish(range(150))
    assert broker.plan("replay", to_queue=TARGET).risks == ()
    assert broker.plan("replay", to_exchange="amq.topic").risks == ()
    broker.publish([150], priority=9, headers={"x-deduplication-header": "a"})
    plan = broker.plan("replay", to_queue=TARGET)
    assert (plan.params.count, plan.params.priorities) == (151, [0, 9])
    assert any("x-deduplication-header is removed" in warning for warning in plan.warnings)


def test_a_replay_does_not_alter_a_late_amqp10_message(shop: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.declare(SOURCE, "stream")
    shop.declare(TARGET)
    shop.publish(range(150))
    shop.publish_amqp10(body={"k": [1]}, subject="s")
    shop.publish([151])
    assert "published with AMQP 1.0" in shop.plan("replay", to_queue=TARGET).refusal
    monkeypatch.setattr(retained, "INSPECTION_TIMEOUT_S", 0.0)
    operation = run_until_finished(shop.order("replay", to_queue=TARGET))
    assert "Position 150: Stopped before a message that would be altered" in operation.error
    assert (operation.state, operation.result["published"], shop.count(TARGET)) == ("failed", 150, 150)
    run_to_success(shop.order("replay", to_queue=TARGET, first=150, accept_risks=["alteration"]))
    assert shop.count(TARGET) == 152


def test_a_redrive_stops_before_an_uninspected_alteration(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.declare(SOURCE)
    shop.declare(TARGET)
    shop.publish(range(5))
    shop.publish([5], headers={"CC": ["nowhere"]})
    shop.publish([6])
    assert "CC or BCC" in shop.plan("redrive", queue=TARGET).refusal
    monkeypatch.setattr(dead_letter_operations, "INSPECTION_TIMEOUT_S", 0.0)
    monkeypatch.setattr(dead_letter_operations, "MIN_INSPECTED_MESSAGES", 0)
    monkeypatch.setattr(dead_letter_operations, "INSPECTION_PAGE_SIZE", 2)
    operation = run_until_finished(shop.order("redrive", queue=TARGET))
    assert "Stopped before a message that would be altered" in operation.error
    assert (operation.state, operation.result["done"], shop.count(TARGET)) == ("failed", 5, 5)
    until(lambda: shop.count(SOURCE) == 2, "the other messages are requeued")
    run_to_success(shop.order("redrive", queue=TARGET, accept_risks=["alteration"]))
    assert not any("CC" in properties.headers for properties in shop.properties(TARGET))


def test_user_id_is_a_risk_unless_the_console_is_an_impersonator(
    shop: Broker, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.MQ_BACKUPS = str(tmp_path)
    shop.declare(SOURCE)
    shop.declare("log", "stream", key="#")
    shop.declare(TARGET)
    shop.publish([0], user_id="guest")
    until(lambda: shop.row.adapter().queue(shop.vhost, "log").led, "the stream has a leader")
    backup = run_to_success(schedule.start(shop.row, [[shop.vhost, "log"]], dispatch=False)).backup.name
    operations: dict[str, dict[str, Any]] = {
        "redrive": {"queue": TARGET},
        "replay": {"name": "log", "to_queue": TARGET},
        "restore": {"backup": backup, "prefix": "restored."},
    }
    for kind, params in operations.items():
        assert "impersonator tag" in shop.plan(kind, **params).refusal
    with monkeypatch.context() as patched:
        patched.setattr(restore_alterations, "INSPECTION_TIMEOUT_S", -1.0)
        assert "impersonator tag" in run_until_finished(shop.order("restore", **operations["restore"])).error
    with pytest.raises(NotFound):
        shop.row.adapter().queue(shop.vhost, "restored.log")
    shop.row.adapter().administration().set_user(shop.vhost, tags=["administrator", "impersonator"])
    for kind, params in operations.items():
        run_to_success(shop.order(kind, **params))
    assert [properties.user_id for properties in shop.properties(TARGET)] == ["guest", "guest"]


def test_the_embedded_cluster_preserves_user_id_and_cc(embedded: Broker) -> None:
    embedded.declare(SOURCE, "quorum")
    embedded.declare(TARGET, "quorum")
    embedded.publish([0], user_id="guest", headers={"CC": ["nowhere"]})
    run_to_success(embedded.order("replay", to_queue=TARGET))
    run_to_success(embedded.order("redrive", queue=TARGET))
    received = [(properties.user_id, properties.headers["CC"]) for properties in embedded.properties(TARGET)]
    assert received == [("guest", ["nowhere"])] * 2


def _fill_with_unconvertible(shop: Broker, queue_type: str, **arguments: Any) -> None:
    shop.declare(SOURCE, queue_type, **arguments)
    shop.publish(range(3))
    shop.publish_amqp10(**UNCONVERTIBLE)
    shop.publish(range(3))
    until(
        lambda: shop.row.adapter().queue(shop.vhost, SOURCE).messages == 7, "the statistics show the messages"
    )


def test_every_reader_names_an_unconvertible_message(
    shop: Broker, embedded: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    _fill_with_unconvertible(shop, "classic")
    adapter, key = shop.row.adapter(), (shop.vhost, SOURCE)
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
            shop.order(kind, **params)
    assert "UUID" in adapter.dead_letters().groups(key).unreadable_reason
    with pytest.raises(NotFound):
        embedded.row.adapter().queue(*key)


@pytest.mark.parametrize("is_inspected_by_plan", [True, False])
def test_a_local_shovel_converts_a_queue_with_an_unconvertible_message(
    shop: Broker, is_inspected_by_plan: bool
) -> None:
    arguments: dict[str, Any] = {} if is_inspected_by_plan else {"max_length": 1000}
    _fill_with_unconvertible(shop, "classic", **arguments)
    if not is_inspected_by_plan:
        assert "UUID" in run_until_finished(shop.order("convert-to-quorum")).error
    plan = shop.plan("convert-to-quorum")
    assert types_of(plan.risks) == ["reordering"]
    assert any("UUID" in warning for warning in plan.warnings)
    run_to_success(shop.order("convert-to-quorum", accept_risks=["reordering"]))
    assert (shop.row.adapter().queue(shop.vhost, SOURCE).type, shop.count(SOURCE)) == ("quorum", 7)


def test_a_failed_move_names_the_conversion_and_duplicates(
    shop: Broker, embedded: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shovels, "CONNECT_TIMEOUT_S", 3.0)
    _fill_with_unconvertible(shop, "quorum", delivery_limit=8)
    operation = run_until_finished(
        shop.order("move-queue", to_cluster="local", accept_risks=["alteration", "reordering"])
    )
    assert operation.state == "failed"
    assert "UUID" in operation.error
    assert "duplicates" in operation.error
    until(
        lambda: shop.count(SOURCE) >= 4,
        "the unconvertible message and the later ones are still in the source",
    )
