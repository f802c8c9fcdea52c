"""Viewing never removes a message from RabbitMQ, and redrives and replays conserve messages or are rejected."""

from __future__ import annotations

import re
from html import unescape
from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import BrowseRefused
from brokers.adapters.rabbitmq.histories import RabbitMQHistories
from brokers.domain.errors import ClusterUnavailable
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.features.messages.operations import export
from brokers.framework.operations import destinations, worker
from brokers.models import Operation
from mqconsole.accounts.models import User
from tests.bench.rabbitmq import RabbitCluster
from tests.console.dialogs import confirm
from tests.operations import run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.peers.harness import QUORUM, Broker
from tests.plans import refusal_of
from tests.timeouts import until

State = Operation.State


@pytest.fixture(autouse=True)
def _shorten_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dead_letter_operations, "POLL_INTERVAL_S", 0.0)


def dead_letter(shop: Broker, origin: str, count: int, arguments: dict[str, Any] | None = None) -> None:
    """Declare ``origin`` and let ``count`` of its messages expire into the queue ``dead``."""
    shop.declare("dead")
    expected = shop.count("dead") + count
    shop.declare(
        origin, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead", **(arguments or {})}
    )
    shop.publish(origin, count, expiration="0")
    until(lambda: shop.count("dead") == expected, "the messages are dead-lettered")


def test_viewing_keeps_a_message_that_is_at_its_delivery_limit(shop: Broker, cluster: Cluster) -> None:
    shop.declare("poison", QUORUM)
    shop.set_policy(
        "poison", "^poison$", {"dead-letter-exchange": "", "dead-letter-routing-key": "404", "max-length": 9}
    )
    shop.publish("poison", 1)
    with shop.channel() as channel:
        for _ in range(20):
            delivery = until(lambda: channel.basic_get("poison")[0], "the message is ready")
            channel.basic_nack(delivery.delivery_tag)
    until(lambda: shop.count("poison") == 1, "the message is requeued")
    key = (shop.vhost, "poison")
    before = cluster.topology().effective_settings(key).policy
    user = User.objects.create_user("admin")
    user.groups.add(Group.objects.get(name="operator"))
    client = Client()
    page = f"/clusters/shop/queues/{shop.vhost}/poison/messages/"
    client.force_login(user)
    (view,) = re.findall(
        r'<form method="post" action="([^"]*poison[^"]*)"', client.get(page).content.decode()
    )

    refused = client.post(view).content.decode()
    assert "more than 20 times" in refused
    assert "more than 20 times" in client.post(f"{view}?search=poison").content.decode()
    for kind in ("redrive", "discard", "export"):
        assert "more than 20 times" in refusal_of(shop.plan(kind, "poison"))
    assert shop.count("poison") == 1

    (dialog,) = re.findall(r'id="open-queue"[^>]* href="([^"]+)"', refused)
    form = client.get(unescape(dialog)).context["values"]
    assert confirm(client, dialog.partition("?")[0], form).headers["Location"] == page
    until(lambda: "poison 0" in client.post(view).content.decode(), "the message is shown")
    after = cluster.topology().effective_settings(key).policy
    assert before is not None
    assert after is not None
    assert after.definition == {**before.definition, "delivery-limit": 1_000_000_000}
    until(lambda: shop.count("poison") == 1, "the message is requeued")


def test_viewing_does_not_delete_an_auto_delete_queue(shop: Broker, cluster: Cluster) -> None:
    shop.declare("temporary", auto_delete=True)
    shop.publish("temporary", 3)
    key = (shop.vhost, "temporary")
    assert "auto-delete" in cluster.dead_letters().groups(key).unreadable_reason
    with pytest.raises(BrowseRefused, match="auto-delete"):
        cluster.browser().scan(key, MessageSelection(), count=1, max_bytes=10)
    assert len(cluster.messages().peek(key).messages) == 3
    until(lambda: shop.count("temporary") == 3, "the messages are requeued")


def test_an_ordinary_redrive_needs_no_acceptance(shop: Broker) -> None:
    limits = {
        "x-message-ttl": 600_000,
        "x-max-length": 30,
        "x-max-length-bytes": 10_000,
        "x-delivery-limit": 3,
    }
    dead_letter(shop, "orders", 30, QUORUM | limits)
    dead_letter(shop, "mail", 40)
    operation = shop.confirm("redrive", "dead")
    dead_letter(shop, "mail", 2)
    assert run_until_finished(operation).state == State.DONE, operation.step or operation.error
    assert [shop.count(name) for name in ("orders", "mail", "dead")] == [30, 40, 2]


@pytest.mark.parametrize("target", [{}, {"queue": "orders"}, {"exchange": "amq.topic"}, {"exchange": ""}])
def test_a_redrive_into_a_queue_that_would_drop_messages_is_refused(
    shop: Broker, target: dict[str, str]
) -> None:
    dead_letter(shop, "orders", 20)
    with shop.channel() as channel:
        channel.exchange_bind("amq.fanout", "amq.topic", "orders")
    shop.bind("orders", "amq.fanout")
    shop.set_policy("orders", "^orders$", {"max-length": 25}, operator=True)
    assert not shop.plan("redrive", "dead", **target).refusal
    shop.publish("orders", 6)  # the statistics do not show these yet
    assert "max-length: 25" in refusal_of(shop.plan("redrive", "dead", **target))
    assert [shop.count(name) for name in ("orders", "dead")] == [6, 20]


def test_redrive_ignores_limits_of_queues_that_the_routing_key_does_not_match(shop: Broker) -> None:
    dead_letter(shop, "orders", 5)
    shop.declare("small", {"x-max-length": 1})
    for name in ("orders", "small"):
        shop.bind(name, "amq.direct", name)
    assert shop.run("keep-history", "orders").state == State.DONE
    assert shop.run("redrive", "dead", exchange="amq.direct").state == State.DONE


def test_accepted_loss_is_counted(shop: Broker) -> None:
    dead_letter(shop, "orders", 20)
    shop.declare("small", {"x-max-length": 5})
    operation = shop.run("redrive", "dead", queue="small", accept_risks=["loss"])
    assert operation.state == State.PARTIAL
    assert "15 of 20 messages are missing" in operation.step


def test_a_redrive_stops_when_a_limit_appears(shop: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(destinations, "RECHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(destinations, "RECHECK_BACKOFF_FACTOR", 0)
    dead_letter(shop, "orders", 40)
    operation = shop.confirm("redrive", "dead", stop_after=9)
    worker.run_to_completion(operation, lambda row: shop.set_policy("orders", "^orders$", {"max-length": 15}))
    assert operation.state == State.FAILED
    assert "max-length: 15" in operation.error
    until(lambda: [shop.count(name) for name in ("orders", "dead")] == [10, 30], "no message is lost")


def test_rejected_messages_make_a_redrive_partial(shop: Broker) -> None:
    dead_letter(shop, "orders", 20)
    shop.declare("small", {"x-max-length": 5, "x-overflow": "reject-publish"})
    operation = shop.run("redrive", "dead", queue="small")
    assert operation.state == State.PARTIAL
    assert operation.problems == [f"{shop.vhost}: dead: 15 of 20 selected messages could not be processed."]


@pytest.mark.parametrize("kind", ["redrive", "discard"])
def test_messages_left_by_lost_acknowledgements_are_reported(
    shop: Broker, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead_letter(shop, "orders", 30)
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
    operation = shop.run(kind, "dead")
    assert operation.state == State.PARTIAL
    assert "still holds 10 messages" in operation.step
    until(lambda: shop.count("dead") == 10, "the queue holds the reported number of messages")


def test_a_redrive_that_cannot_resume_reports_possible_duplicates(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead_letter(shop, "orders", 5)

    def fail(client: AmqpClient, tags: list[int]) -> None:
        raise ClusterUnavailable("the node was killed")

    monkeypatch.setattr(AmqpClient, "ack", fail)
    monkeypatch.setattr(worker, "RETRY_TIMEOUT_S", 0.0)
    operation = shop.run("redrive", "dead", stop_after=10)
    assert operation.state == State.FAILED
    assert "Up to 1 more message may have reached its destination" in operation.error
    assert shop.count("orders") == 1 + operation.result.get("possible_duplicates", 0)


def test_partial_redrive_is_verified_without_false_alarms(shop: Broker, cluster: Cluster) -> None:
    dead_letter(shop, "orders", 12)
    first = cluster.browser().scan((shop.vhost, "dead"), MessageSelection(), count=1, max_bytes=0).messages[0]
    for selection in ({"positions": [first["position"]]}, {"search": "11"}, {"oldest": 3}):
        operation = shop.run("redrive", "dead", **selection)
        assert operation.state == State.DONE, operation.step or operation.error
    assert shop.count("orders") == 5


def test_amqp_10_messages_are_not_republished_without_acceptance(shop: Broker, rabbit: RabbitCluster) -> None:
    shop.declare("source")
    shop.declare("target")
    shop.bind("source", "amq.fanout")
    shop.run("keep-history", "source")
    with amqp10_connection(rabbit.ports[0], shop.vhost) as connection:
        connection.create_sender("/exchanges/amq.fanout").send(require_proton().Message(body={"k": 1}))
    for plan in (shop.plan("redrive", "source", queue="target"), shop.plan("replay", "source")):
        assert [risk.type for risk in plan.risks] == ["alteration"]
        assert plan.refusal


def test_a_replay_is_checked_and_reconciled(shop: Broker) -> None:
    shop.declare("orders", {"x-message-ttl": 600_000})
    shop.bind("orders", "amq.direct", "orders")
    shop.run("keep-history", "orders")
    shop.publish("orders", 20, "amq.direct")
    shop.declare("small", {"x-max-length": 5})
    shop.declare("brief", {"x-message-ttl": 50})
    shop.bind("small", "amq.topic", "#")
    assert "max-length: 5" in refusal_of(shop.plan("replay", "orders", to_queue="small"))
    assert "max-length: 5" in refusal_of(shop.plan("replay", "orders", to_exchange="amq.topic"))
    assert "expire after 50 ms" in refusal_of(shop.plan("replay", "orders", to_queue="brief"))
    assert shop.run("replay", "orders").state == State.DONE
    unroutable = shop.run("replay", "orders", to_exchange="amq.direct", to_key="nowhere")
    assert unroutable.state == State.PARTIAL
    assert "20 of 20 messages are missing" in unroutable.step


def test_a_history_without_its_bindings_fails(shop: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.declare("orders")
    shop.bind("orders", "amq.direct", "orders")
    monkeypatch.setattr(RabbitMQHistories, "_sync_queue_bindings", lambda *_: None)
    assert "not bound to amq.direct" in shop.run("keep-history", "orders").error
    assert shop.run("keep-history", "orders", keep=False).state == State.DONE


def test_an_incomplete_export_is_partial_and_keeps_its_file(shop: Broker) -> None:
    dead_letter(shop, "orders", 5)
    operation = shop.confirm("export", "dead")
    with shop.channel() as channel:
        until(lambda: channel.basic_get("dead", auto_ack=True)[0], "a consumer takes a message")
    assert run_until_finished(operation).problems == ["1 of 5 selected messages are not in the export file."]
    export.delete_expired()
    assert export.export_path(operation.pk).read_bytes().count(b"\n") == 4


def declare_fanout(shop: Broker, kind: str) -> dict[str, Any]:
    """Declare 20 messages and a fanout with a queue for five. Return the parameters that send them there."""
    with shop.channel() as channel:
        channel.exchange_declare("fan", "fanout")
    for name, arguments in (("open", None), ("small", {"x-max-length": 5, "x-overflow": "reject-publish"})):
        shop.declare(name, arguments)
        shop.bind(name, "fan", name)
    shop.declare("source", {"x-queue-type": "stream"} if kind == "replay" else None)
    shop.publish("source", 20)
    return {"exchange" if kind == "redrive" else "to_exchange": "fan"}


@pytest.mark.parametrize("kind", ["redrive", "replay"])
def test_a_rejecting_queue_behind_a_shared_exchange_is_a_duplication_risk(shop: Broker, kind: str) -> None:
    plan = shop.plan(kind, "source", **declare_fanout(shop, kind))
    assert [risk.type for risk in plan.risks] == ["duplication"]
    assert "small" in refusal_of(plan)


@pytest.mark.parametrize("kind", ["redrive", "replay"])
def test_the_embedded_cluster_names_a_rejecting_queue_and_repeats_nothing(
    embedded: Broker, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "RETRY_TIMEOUT_S", 0.2)
    params = declare_fanout(embedded, kind)
    plan = embedded.plan(kind, "source", **params)
    assert not plan.risks
    assert "small: it rejects messages over its limit" in " ".join(plan.warnings)
    for _attempt in range(2 if kind == "redrive" else 1):  # A replay has retries of its own.
        operation = run_until_finished(embedded.confirm(kind, "source", **params))
        assert "queue ('small')" in (operation.error or operation.step)
        assert embedded.count("open") == 20
        assert embedded.count("small") == 5
