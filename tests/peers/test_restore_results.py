"""A restore checks its destinations first and reports everything that is missing, on both kinds of cluster."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pika
import pytest
from django.core.management import CommandError, call_command

from brokers.adapters.interfaces.histories import HistoryLimits
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.features.backups import schedule
from brokers.features.backups.definitions_file import import_definitions
from brokers.features.backups.operations.restore import Restore
from brokers.framework.operations import runner, worker
from brokers.framework.operations.base import Plan
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import OLDEST, RabbitCluster, Release
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.operations import run_to_success, run_until_finished
from tests.timeouts import until

pytestmark = pytest.mark.slow

COUNT: Final = 30


@dataclass
class Broker:
    """A cluster, and a virtual host that belongs to one test."""

    row: Cluster
    port: int
    vhost: str

    def define(self, **sections: list[dict[str, Any]]) -> None:
        assert self.row.adapter().content().import_definitions(self.scoped(**sections)) == []

    def scoped(self, **sections: list[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
        unscoped = ("vhosts", "users", "global_parameters")
        return {
            name: rows if name in unscoped else [{"vhost": self.vhost, **row} for row in rows]
            for name, rows in sections.items()
        }

    def names(self, section: str) -> set[str]:
        rows = self.row.adapter().content().definitions()[1][section]
        return {row["name"] for row in rows if row["vhost"] == self.vhost}

    def set_policy(self, pattern: str, definition: dict[str, Any], *, operator: bool = False) -> None:
        policy = PolicyRow("limit", pattern, "queues", 0, definition, vhost=self.vhost, operator=operator)
        self.row.adapter().administration().set_policy(policy)

    def publish(self, exchange: str, key: str, count: int, priorities: int = 1) -> None:
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port, self.vhost)) as client:
            channel = client.channel()
            channel.confirm_delivery()
            for number in range(count):
                properties = pika.BasicProperties(delivery_mode=2, priority=9 * (number % priorities))
                channel.basic_publish(exchange, key, b"message", properties)

    def back_up(self, priorities: int = 1) -> str:
        """Back up the queue "orders" with ``COUNT`` messages."""
        self.define(
            exchanges=[{"name": "shop", "type": "topic"}], queues=[{"name": "orders"}], bindings=[binding()]
        )
        adapter, key = self.row.adapter(), (self.vhost, "orders")
        if (histories := adapter.histories()) is not None:
            histories.enable(key, HistoryLimits(1 << 30, 3600))
        self.publish("shop", "order", COUNT, priorities)
        until(
            lambda: any(
                queue.key == key and queue.leader
                for queue in adapter.content().readable_queues(adapter.snapshot().queues)
            ),
            "the queue is listed",
        )
        return str(run_to_success(schedule.start(self.row, [list(key)], dispatch=False)).backup.name)

    def plan(self, **params: Any) -> Plan:
        return Restore().plan(self.row, self.row.adapter(), Restore().load({"definitions": False, **params}))

    def restore(self, **params: Any) -> Operation:
        return run_until_finished(
            runner.plan_and_confirm(Restore(), self.row, {"definitions": False, **params})
        )


def binding(source: str = "shop", destination: str = "orders", **more: Any) -> dict[str, Any]:
    return {
        "source": source,
        "destination": destination,
        "destination_type": "queue",
        "routing_key": "#",
        **more,
    }


@pytest.fixture(params=["rabbitmq", "embedded"])
def broker(
    db: None,
    options: dict[str, Any],
    rabbit: RabbitCluster,
    nodes: EmbeddedNodes,
    request: pytest.FixtureRequest,
    settings: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Broker]:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    port = rabbit.ports[0]
    if request.param == "embedded":
        settings.MQ_HOME = Path(nodes.config.home)
        options, port = {}, nodes.config.nodes[0].amqp
    row = Cluster.objects.create(slug="target", name="Target", kind=request.param, settings=options)
    broker = Broker(row, port, f"restore-{uuid.uuid4().hex[:8]}")
    broker.define(
        vhosts=[{"name": broker.vhost}],
        permissions=[{"user": "guest", "configure": ".*", "write": ".*", "read": ".*"}],
    )
    yield broker
    administration = row.adapter().administration()
    administration.delete_vhost(broker.vhost)
    if any(user.name == broker.vhost for user in administration.users()):
        administration.delete_user(broker.vhost)


def test_an_import_lists_missing_and_different_items_separately(broker: Broker) -> None:
    user = {"name": broker.vhost, "password_hash": "", "tags": []}
    broker.define(users=[user], queues=[{"name": "old", "arguments": {"x-max-length": 5}}])
    document = broker.scoped(
        users=[{**user, "limits": {"max-connections": 3}}],
        exchanges=[{"name": "shop", "type": "headers"}, {"name": "odd", "type": "x-unknown"}],
        queues=[
            {"name": "old", "arguments": {"x-max-length": 6}},
            {"name": "invalid", "arguments": {"x-message-ttl": "soon"}},
            {"name": "orders"},
            {"name": "transient", "durable": False},
        ],
        bindings=[binding("odd"), binding(destination="nowhere"), binding(arguments={"z": "1", "a": "2"})],
        parameters=[{"component": "shovel", "name": "link", "value": {"src-uri": "amqp:/ann:secret@host"}}],
        widgets=[{"name": "future"}],
    )
    name = import_definitions(broker.row, json.dumps(document).encode()).name
    warnings = " ".join(broker.plan(backup=name, definitions=True).warnings)
    for flagged in ("exchange 'odd'", "binding 'odd'", "widget 'future'"):
        assert f"Cannot be created: {flagged}" in warnings
    assert ("Cannot be created: shovel 'link'" in warnings) == (broker.row.kind == "embedded")

    with pytest.raises(CommandError) as raised:
        call_command("restore", name, "--cluster=target")
    assert raised.value.returncode == 3
    output, result = str(raised.value), Operation.objects.get(kind="restore").result
    missing = (
        "exchange 'odd'",
        "binding 'odd'",
        "queue 'invalid'",
        "shovel 'link'",
        "widget 'future'",
        "binding 'shop' → queue 'nowhere'",
    )
    assert [item for item in missing if f"Not created: {item}" not in output] == []
    assert (len(result["missing"]), result["created"], len(result["problems"])) == (
        len(missing),
        4,
        len(missing) + 2,
    )
    assert "x-message-ttl" in result["missing"][f"queue 'invalid' in vhost '{broker.vhost}'"]
    assert result["conflicts"] == [f"user '{broker.vhost}'", f"queue 'old' in vhost '{broker.vhost}'"]
    assert f"was not changed: user '{broker.vhost}' (limits)" in output
    assert "secret" not in output
    assert broker.row.adapter().queue(broker.vhost, "old").arguments["x-max-length"] == 5


def test_a_supported_import_is_done_and_can_be_repeated(broker: Broker) -> None:
    user, policy = (
        broker.vhost,
        {"pattern": "^o", "priority": 0, "apply-to": "queues", "definition": {"max-length": 9}},
    )
    document = broker.scoped(
        users=[{"name": user, "password_hash": "", "tags": "management", "limits": {"max-channels": 3}}],
        topic_permissions=[{"user": user, "exchange": "shop", "write": "^a", "read": ".*"}],
        parameters=[
            {"component": "operator_policy", "name": "cap", "value": policy},
            {"component": "vhost-limits", "name": "limits", "value": {"max-queues": 50}},
        ],
        global_parameters=[{"name": "cluster_name", "value": "another"}],
        policies=[{"name": "short", **policy}],
        exchanges=[{"name": "shop", "type": "topic"}, {"name": "amq.topic", "type": "topic"}],
        queues=[{"name": "orders"}],
        bindings=[binding()],
    )
    name = import_definitions(broker.row, json.dumps(document).encode()).name
    for created in (8, 0):
        operation = broker.restore(backup=name, definitions=True)
        assert (operation.state, operation.result["created"]) == (Operation.State.DONE, created), (
            operation.step
        )


def test_restoring_one_queue_creates_only_what_it_needs(broker: Broker) -> None:
    broker.define(exchanges=[{"name": "other", "type": "topic"}], queues=[{"name": "other"}])
    name, topology = broker.back_up(), broker.row.adapter().topology()
    for item in ("orders", "other"):
        topology.delete_queue((broker.vhost, item))
    topology.delete_exchange(broker.vhost, "other")
    params = {"backup": name, "definitions": True, "queues": [[broker.vhost, "orders"]]}
    operation = broker.restore(**params)
    assert (operation.state, operation.result["created"], operation.result["written"]) == ("done", 2, COUNT)
    assert "other" not in broker.names("queues") | broker.names("exchanges")
    # The backup itself is of one queue, so a restore of all of it does not touch other definitions either.
    assert broker.restore(backup=name, definitions=True).result["created"] == 0
    assert broker.restore(**params, all_definitions=True).result["created"] == 2


def test_a_limit_refuses_the_restore_and_an_accepted_loss_is_counted(broker: Broker) -> None:
    name = broker.back_up()
    broker.set_policy(r"^r\.", {"max-length": 10}, operator=True)
    arguments = ("restore", name, "--no-definitions", "--prefix=r.", "--cluster=target")
    with pytest.raises(CommandError, match="max-length: 10"):
        call_command(*arguments)
    assert "r.orders" not in broker.names("queues")
    with pytest.raises(CommandError, match="r.orders: 20 of 30 messages are missing") as raised:
        call_command(*arguments, "--accept-risk=loss")
    assert raised.value.returncode == 3


def test_existing_content_counts_towards_a_limit(broker: Broker) -> None:
    name = broker.back_up()
    broker.set_policy("^orders$", {"max-length": COUNT + 5})
    assert "max-length: 35" in broker.plan(backup=name).refusal


def test_a_policy_that_appears_after_the_plan_stops_the_restore(broker: Broker) -> None:
    operation = runner.plan_and_confirm(
        Restore(), broker.row, {"definitions": False, "backup": broker.back_up(), "prefix": "r."}
    )
    broker.set_policy(r"^r\.", {"message-ttl": 1})
    assert (run_until_finished(operation).state, "expire" in operation.error) == (
        Operation.State.FAILED,
        True,
    )
    assert "r.orders" not in broker.names("queues")


def test_policies_that_the_restore_creates_are_checked(broker: Broker) -> None:
    broker.set_policy(r"^r\.", {"max-length": 10})
    name = broker.back_up()
    administration = broker.row.adapter().administration()
    administration.delete_policy(broker.vhost, "limit", operator=False)
    assert broker.plan(backup=name, prefix="r.", definitions=False).risks == ()
    assert "max-length: 10" in broker.plan(backup=name, prefix="r.", definitions=True).refusal
    broker.define(queues=[{"name": "r.full"}])
    broker.publish("", "r.full", 20)
    assert "r.full" in broker.plan(backup=name, definitions=True, queues=[]).refusal


def test_the_queues_own_ttl_and_priorities_are_no_risk(broker: Broker) -> None:
    broker.set_policy("orders$", {"message-ttl": 3_600_000})
    operation = broker.restore(backup=broker.back_up(priorities=2), prefix="r.")
    assert (operation.state, operation.result["written"]) == (Operation.State.DONE, COUNT)


def test_a_streams_retention_is_checked(broker: Broker) -> None:
    broker.define(queues=[{"name": "log", "arguments": {"x-queue-type": "stream"}}])
    broker.publish("", "log", COUNT)
    adapter, key = broker.row.adapter(), (broker.vhost, "log")
    until(
        lambda: any(queue.key == key and queue.led for queue in adapter.snapshot().queues),
        "the stream is listed",
    )
    name = run_to_success(schedule.start(broker.row, [list(key)], dispatch=False)).backup.name
    assert broker.plan(backup=name, prefix="r.").risks == ()
    for definition, cause in (({"max-length-bytes": 100}, "max-length-bytes"), ({"max-age": "5s"}, "expire")):
        broker.set_policy(r"^r\.", definition)
        assert cause in broker.plan(backup=name, prefix="r.").refusal


@pytest.mark.parametrize("broker", ["embedded"], indirect=True)
@pytest.mark.parametrize(("priorities", "risks"), [(1, []), (2, ["reordering"])])
def test_priorities_are_a_risk_in_a_quorum_queue_of_rabbitmq_4(
    broker: Broker, options: dict[str, Any], release: Release, priorities: int, risks: list[str]
) -> None:
    other = Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)
    plan = Restore().plan(
        other, other.adapter(), Restore().load({"definitions": False, "backup": broker.back_up(priorities)})
    )
    assert [risk.type for risk in plan.risks] == ([] if release is OLDEST else risks)
