"""Viewing never removes a message from RabbitMQ, and redrives and replays conserve messages or are rejected."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from html import unescape
from typing import Any
from uuid import uuid4

import pika
import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers import models
from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import BrowseRefused
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.rabbitmq.histories import RabbitMQHistories
from brokers.domain.errors import ClusterUnavailable
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.features.messages.operations import export
from brokers.framework.operations import OPERATION_TYPES, destinations, runner, worker
from brokers.framework.operations.base import BackgroundOperation, Plan
from brokers.models import Operation
from mqconsole.accounts.models import User
from tests.bench.rabbitmq import RabbitCluster
from tests.console.dialogs import confirm
from tests.operations import run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.peers.clients import ONE_RELEASE
from tests.timeouts import until

pytestmark = ONE_RELEASE
State = Operation.State
QUORUM = {"x-queue-type": "quorum"}


@dataclass
class Broker:
    """A virtual host for one test, with an application's channel and the console's ``Cluster`` row."""

    row: models.Cluster
    vhost: str
    channel: Any

    def declare(self, name: str, arguments: dict[str, Any] | None = None, **options: bool) -> None:
        self.channel.queue_declare(name, durable=True, arguments=arguments, **options)

    def publish(self, key: str, count: int, exchange: str = "", **properties: Any) -> None:
        for number in range(count):
            self.channel.basic_publish(exchange, key, f"{key} {number}", pika.BasicProperties(**properties))

    def dead_letter(self, origin: str, count: int, arguments: dict[str, Any] | None = None) -> None:
        """Declare ``origin`` and let ``count`` of its messages expire into the queue ``dead``."""
        self.declare("dead")
        expected = self.count("dead") + count
        self.declare(
            origin, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead", **(arguments or {})}
        )
        self.publish(origin, count, expiration="0")
        until(lambda: self.count("dead") == expected, "the messages are dead-lettered")

    def count(self, name: str) -> int:
        return int(self.channel.queue_declare(name, passive=True).method.message_count)

    def set_policy(self, queue: str, definition: dict[str, Any], operator: bool = False) -> None:
        policy = PolicyRow(queue, f"^{queue}$", "queues", 0, definition, vhost=self.vhost, operator=operator)
        self.row.adapter().administration().set_policy(policy)

    def plan(self, kind: str, name: str, **params: Any) -> Plan:
        values = {"vhost": self.vhost, "name": name, "stop_after": None, **params}
        return OPERATION_TYPES[kind].plan(self.row, self.row.adapter(), OPERATION_TYPES[kind].load(values))

    def confirm(self, kind: str, name: str, **params: Any) -> Operation:
        plan = self.plan(kind, name, **params)
        assert not plan.refusal
        return runner.confirm(OPERATION_TYPES[kind], self.row, plan)

    def run(self, kind: str, name: str, **params: Any) -> Operation:
        operation = self.confirm(kind, name, **params)
        if isinstance(OPERATION_TYPES[kind], BackgroundOperation):
            return run_until_finished(operation)
        runner.run(operation)
        return operation


@pytest.fixture
def broker(
    db: None,
    rabbit: RabbitCluster,
    cluster: Cluster,
    options: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Broker]:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(dead_letter_operations, "POLL_INTERVAL_S", 0.0)
    row = models.Cluster.objects.create(slug="rabbit", name="Rabbit", kind="rabbitmq", settings=options)
    vhost, management = f"safety-{uuid4().hex[:8]}", cluster._management  # type: ignore[attr-defined]
    management.put("vhosts", vhost, body={})
    management.put("permissions", vhost, "guest", body=dict.fromkeys(("configure", "write", "read"), ".*"))
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", rabbit.ports[0], vhost)
    ) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield Broker(row, vhost, channel)
    management.delete("vhosts", vhost)


def test_viewing_keeps_a_message_that_is_at_its_delivery_limit(broker: Broker, cluster: Cluster) -> None:
    broker.declare("poison", QUORUM)
    broker.set_policy(
        "poison", {"dead-letter-exchange": "", "dead-letter-routing-key": "404", "max-length": 9}
    )
    broker.publish("poison", 1)
    for _ in range(20):
        delivery = until(lambda: broker.channel.basic_get("poison")[0], "the message is ready")
        broker.channel.basic_nack(delivery.delivery_tag)
    until(lambda: broker.count("poison") == 1, "the message is requeued")
    key = (broker.vhost, "poison")
    before = cluster.topology().effective_settings(key).policy
    user = User.objects.create_user("admin")
    user.groups.add(Group.objects.get(name="operator"))
    client, page = Client(), f"/clusters/rabbit/queues/{broker.vhost}/poison/messages/"
    client.force_login(user)
    (view,) = re.findall(
        r'<form method="post" action="([^"]*poison[^"]*)"', client.get(page).content.decode()
    )

    refused = client.post(view).content.decode()
    assert "more than 20 times" in refused
    assert "more than 20 times" in client.post(f"{view}?search=poison").content.decode()
    for kind in ("redrive", "discard", "export"):
        assert "more than 20 times" in broker.plan(kind, "poison").refusal
    assert broker.count("poison") == 1

    (dialog,) = re.findall(r'id="open-queue"[^>]* href="([^"]+)"', refused)
    form = client.get(unescape(dialog)).context["values"]
    assert confirm(client, dialog.partition("?")[0], form).headers["Location"] == page
    until(lambda: "poison 0" in client.post(view).content.decode(), "the message is shown")
    after = cluster.topology().effective_settings(key).policy
    assert before is not None
    assert after is not None
    assert after.definition == {**before.definition, "delivery-limit": 1_000_000_000}
    until(lambda: broker.count("poison") == 1, "the message is requeued")


def test_viewing_does_not_delete_an_auto_delete_queue(broker: Broker, cluster: Cluster) -> None:
    broker.declare("temporary", auto_delete=True)
    broker.publish("temporary", 3)
    key = (broker.vhost, "temporary")
    assert "auto-delete" in cluster.dead_letters().groups(key).unreadable_reason
    with pytest.raises(BrowseRefused, match="auto-delete"):
        cluster.browser().scan(key, MessageSelection(), count=1, max_bytes=10)
    assert len(cluster.messages().peek(key).messages) == 3
    until(lambda: broker.count("temporary") == 3, "the messages are requeued")


def test_an_ordinary_redrive_needs_no_acceptance(broker: Broker) -> None:
    limits = {
        "x-message-ttl": 600_000,
        "x-max-length": 30,
        "x-max-length-bytes": 10_000,
        "x-delivery-limit": 3,
    }
    broker.dead_letter("orders", 30, QUORUM | limits)
    broker.dead_letter("mail", 40)
    operation = broker.confirm("redrive", "dead")
    broker.dead_letter("mail", 2)
    assert run_until_finished(operation).state == State.DONE, operation.step or operation.error
    assert [broker.count(name) for name in ("orders", "mail", "dead")] == [30, 40, 2]


@pytest.mark.parametrize("target", [{}, {"queue": "orders"}, {"exchange": "amq.topic"}, {"exchange": ""}])
def test_a_redrive_into_a_queue_that_would_drop_messages_is_refused(
    broker: Broker, target: dict[str, str]
) -> None:
    broker.dead_letter("orders", 20)
    broker.channel.exchange_bind("amq.fanout", "amq.topic", "orders")
    broker.channel.queue_bind("orders", "amq.fanout")
    broker.set_policy("orders", {"max-length": 25}, operator=True)
    assert not broker.plan("redrive", "dead", **target).refusal
    broker.publish("orders", 6)  # the statistics do not show these yet
    assert "max-length: 25" in broker.plan("redrive", "dead", **target).refusal
    assert [broker.count(name) for name in ("orders", "dead")] == [6, 20]


def test_redrive_ignores_limits_of_queues_that_the_routing_key_does_not_match(broker: Broker) -> None:
    broker.dead_letter("orders", 5)
    broker.declare("small", {"x-max-length": 1})
    for name in ("orders", "small"):
        broker.channel.queue_bind(name, "amq.direct", name)
    assert broker.run("keep-history", "orders").state == State.DONE
    assert broker.run("redrive", "dead", exchange="amq.direct").state == State.DONE


def test_accepted_loss_is_counted(broker: Broker) -> None:
    broker.dead_letter("orders", 20)
    broker.declare("small", {"x-max-length": 5})
    operation = broker.run("redrive", "dead", queue="small", accept_risks=["loss"])
    assert operation.state == State.PARTIAL
    assert "15 of 20 messages are missing" in operation.step


def test_a_redrive_stops_when_a_limit_appears(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(destinations, "RECHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(destinations, "RECHECK_BACKOFF_FACTOR", 0)
    broker.dead_letter("orders", 40)
    operation = broker.confirm("redrive", "dead", stop_after=9)
    worker.run_to_completion(operation, lambda row: broker.set_policy("orders", {"max-length": 15}))
    assert operation.state == State.FAILED
    assert "max-length: 15" in operation.error
    until(lambda: [broker.count(name) for name in ("orders", "dead")] == [10, 30], "no message is lost")


def test_rejected_messages_make_a_redrive_partial(broker: Broker) -> None:
    broker.dead_letter("orders", 20)
    broker.declare("small", {"x-max-length": 5, "x-overflow": "reject-publish"})
    operation = broker.run("redrive", "dead", queue="small")
    assert operation.state == State.PARTIAL
    assert operation.problems == [f"{broker.vhost}: dead: 15 of 20 selected messages could not be processed."]


@pytest.mark.parametrize("kind", ["redrive", "discard"])
def test_messages_left_by_lost_acknowledgements_are_reported(
    broker: Broker, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker.dead_letter("orders", 30)
    monkeypatch.setattr(dead_letter_operations, "MAX_BATCH_MESSAGES", 10)
    calls: list[int] = []
    acknowledge = AmqpClient.ack

    def lose_first_batch(client: AmqpClient, tags: list[int]) -> None:
        """Behave like a node that is killed before it has replicated the first acknowledgements."""
        calls.append(len(tags))
        if sum(calls) <= 10:
            return
        monkeypatch.setattr(AmqpClient, "ack", acknowledge)
        raise ClusterUnavailable("the node was killed")

    monkeypatch.setattr(AmqpClient, "ack", lose_first_batch)
    operation = broker.run(kind, "dead")
    assert operation.state == State.PARTIAL
    assert "still holds 10 messages" in operation.step
    until(lambda: broker.count("dead") == 10, "the queue holds the reported number of messages")


def test_a_redrive_that_cannot_resume_reports_possible_duplicates(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker.dead_letter("orders", 5)

    def fail(client: AmqpClient, tags: list[int]) -> None:
        raise ClusterUnavailable("the node was killed")

    monkeypatch.setattr(AmqpClient, "ack", fail)
    monkeypatch.setattr(worker, "RETRY_TIMEOUT_S", 0.0)
    operation = broker.run("redrive", "dead", stop_after=10)
    assert operation.state == State.FAILED
    assert "up to 11 messages may have been delivered" in operation.error


def test_partial_redrive_is_verified_without_false_alarms(broker: Broker, cluster: Cluster) -> None:
    broker.dead_letter("orders", 12)
    first = (
        cluster.browser().scan((broker.vhost, "dead"), MessageSelection(), count=1, max_bytes=0).messages[0]
    )
    for selection in ({"positions": [first["position"]]}, {"search": "11"}, {"oldest": 3}):
        operation = broker.run("redrive", "dead", **selection)
        assert operation.state == State.DONE, operation.step or operation.error
    assert broker.count("orders") == 5


def test_amqp_10_messages_are_not_republished_without_acceptance(
    broker: Broker, rabbit: RabbitCluster
) -> None:
    broker.declare("source")
    broker.declare("target")
    broker.channel.queue_bind("source", "amq.fanout")
    broker.run("keep-history", "source")
    with amqp10_connection(rabbit.ports[0], broker.vhost) as connection:
        connection.create_sender("/exchanges/amq.fanout").send(require_proton().Message(body={"k": 1}))
    for plan in (broker.plan("redrive", "source", queue="target"), broker.plan("replay", "source")):
        assert [risk.type for risk in plan.risks] == ["alteration"]
        assert plan.refusal


def test_a_replay_is_checked_and_reconciled(broker: Broker) -> None:
    broker.declare("orders", {"x-message-ttl": 600_000})
    broker.channel.queue_bind("orders", "amq.direct", "orders")
    broker.run("keep-history", "orders")
    broker.publish("orders", 20, "amq.direct")
    broker.declare("small", {"x-max-length": 5})
    broker.declare("brief", {"x-message-ttl": 50})
    broker.channel.queue_bind("small", "amq.topic", "#")
    assert "max-length: 5" in broker.plan("replay", "orders", to_queue="small").refusal
    assert "max-length: 5" in broker.plan("replay", "orders", to_exchange="amq.topic").refusal
    assert "expire after 50 ms" in broker.plan("replay", "orders", to_queue="brief").refusal
    assert broker.run("replay", "orders").state == State.DONE
    unroutable = broker.run("replay", "orders", to_exchange="amq.direct", to_key="nowhere")
    assert unroutable.state == State.PARTIAL
    assert "20 of 20 messages are missing" in unroutable.step


def test_a_history_without_its_bindings_fails(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    broker.declare("orders")
    broker.channel.queue_bind("orders", "amq.direct", "orders")
    monkeypatch.setattr(RabbitMQHistories, "_sync_queue_bindings", lambda *_: None)
    assert "not bound to amq.direct" in broker.run("keep-history", "orders").error
    assert broker.run("keep-history", "orders", keep=False).state == State.DONE


def test_an_incomplete_export_is_partial_and_keeps_its_file(broker: Broker) -> None:
    broker.dead_letter("orders", 5)
    operation = broker.confirm("export", "dead")
    until(lambda: broker.channel.basic_get("dead", auto_ack=True)[0], "a consumer takes a message")
    assert run_until_finished(operation).problems == ["1 of 5 selected messages are not in the export file."]
    export.delete_expired()
    assert export.export_path(operation.pk).read_bytes().count(b"\n") == 4


@pytest.mark.parametrize("kind", ["redrive", "replay"])
def test_a_rejecting_queue_behind_a_shared_exchange_is_a_duplication_risk(broker: Broker, kind: str) -> None:
    broker.channel.exchange_declare("fan", "fanout")
    for name, arguments in (("open", None), ("small", {"x-max-length": 5, "x-overflow": "reject-publish"})):
        broker.declare(name, arguments)
        broker.channel.queue_bind(name, "fan")
    broker.declare("source", {"x-queue-type": "stream"} if kind == "replay" else None)
    broker.publish("source", 20)
    plan = broker.plan(kind, "source", **{"exchange" if kind == "redrive" else "to_exchange": "fan"})
    assert [risk.type for risk in plan.risks] == ["duplication"]
    assert "small" in plan.refusal
