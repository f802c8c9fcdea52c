"""A restore checks its destinations first and reports everything that is missing, on both kinds of cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

import pika
import pytest
from django.core.management import CommandError, call_command

from brokers.adapters.interfaces.histories import HistoryLimits
from brokers.features.backups import schedule
from brokers.features.backups.definitions_file import import_definitions
from brokers.models import Operation
from tests.operations import run_to_success, run_until_finished
from tests.peers.harness import Broker, Message
from tests.plans import refusal_of
from tests.timeouts import until

pytestmark = pytest.mark.slow

COUNT: Final = 30


def in_vhost(broker: Broker, **sections: list[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    """Return definitions whose items belong to the test's virtual host."""
    unscoped = ("users", "global_parameters")
    return {
        name: rows if name in unscoped else [{"vhost": broker.vhost, **row} for row in rows]
        for name, rows in sections.items()
    }


def define(broker: Broker, **sections: list[dict[str, Any]]) -> None:
    assert broker.adapter.content().import_definitions(in_vhost(broker, **sections)) == []


def list_names(broker: Broker, section: str) -> set[str]:
    rows = broker.adapter.content().definitions()[1][section]
    return {row["name"] for row in rows if row["vhost"] == broker.vhost}


def back_up(broker: Broker, priorities: int = 1) -> str:
    """Back up the queue "orders" with ``COUNT`` messages."""
    define(
        broker,
        exchanges=[{"name": "shop", "type": "topic"}],
        queues=[{"name": "orders"}],
        bindings=[binding()],
    )
    adapter = broker.adapter
    key = (broker.vhost, "orders")
    if (histories := adapter.histories()) is not None:
        histories.enable(key, HistoryLimits(1 << 30, 3600))
    properties = (pika.BasicProperties(delivery_mode=2, priority=9 * (n % priorities)) for n in range(COUNT))
    broker.send((Message("order", b"message", item) for item in properties), "shop")
    until(
        lambda: any(
            queue.key == key and queue.leader
            for queue in adapter.content().readable_queues(adapter.snapshot().queues)
        ),
        "the queue is listed",
    )
    return str(run_to_success(schedule.start(broker.row, [list(key)], dispatch=False)).backup.name)


def binding(source: str = "shop", destination: str = "orders", **more: Any) -> dict[str, Any]:
    return {
        "source": source,
        "destination": destination,
        "destination_type": "queue",
        "routing_key": "#",
        **more,
    }


@pytest.fixture(params=["shop", "embedded"])
def broker(shop: Broker, request: pytest.FixtureRequest) -> Iterator[Broker]:
    """Each kind of cluster. A user that is named like the virtual host is deleted afterwards."""
    broker: Broker = request.getfixturevalue(request.param)
    yield broker
    administration = broker.adapter.administration()
    if any(user.name == broker.vhost for user in administration.users()):
        administration.delete_user(broker.vhost)


def test_an_import_lists_missing_and_different_items_separately(broker: Broker) -> None:
    user = {"name": broker.vhost, "password_hash": "", "tags": []}
    define(broker, users=[user], queues=[{"name": "old", "arguments": {"x-max-length": 5}}])
    document = in_vhost(
        broker,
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
    warnings = " ".join(broker.plan("restore", backup=name, definitions=True).warnings)
    for flagged in ("exchange 'odd'", "binding 'odd'", "widget 'future'"):
        assert f"Cannot be created: {flagged}" in warnings
    assert ("Cannot be created: shovel 'link'" in warnings) == (broker.row.kind == "embedded")

    with pytest.raises(CommandError) as raised:
        call_command("restore", name, f"--cluster={broker.row.slug}")
    assert raised.value.returncode == 3
    output = str(raised.value)
    result = Operation.objects.get(kind="restore").result
    missing = (
        "exchange 'odd'",
        "binding 'odd'",
        "queue 'invalid'",
        "shovel 'link'",
        "widget 'future'",
        "binding 'shop' → queue 'nowhere'",
    )
    assert [item for item in missing if f"Not created: {item}" not in output] == []
    assert len(result["missing"]) == len(missing)
    assert result["created"] == 4
    assert len(result["problems"]) == len(missing) + 2
    assert "x-message-ttl" in result["missing"][f"queue 'invalid' in vhost '{broker.vhost}'"]
    assert result["conflicts"] == [f"user '{broker.vhost}'", f"queue 'old' in vhost '{broker.vhost}'"]
    assert f"was not changed: user '{broker.vhost}' (limits)" in output
    assert "secret" not in output
    assert broker.adapter.queue(broker.vhost, "old").arguments["x-max-length"] == 5


def test_a_supported_import_is_done_and_can_be_repeated(broker: Broker) -> None:
    user = broker.vhost
    policy = {"pattern": "^o", "priority": 0, "apply-to": "queues", "definition": {"max-length": 9}}
    document = in_vhost(
        broker,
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
        operation = broker.run("restore", backup=name, definitions=True)
        assert operation.state == Operation.State.DONE, operation.step
        assert operation.result["created"] == created, operation.step


def test_restoring_one_queue_creates_only_what_it_needs(broker: Broker) -> None:
    define(broker, exchanges=[{"name": "other", "type": "topic"}], queues=[{"name": "other"}])
    name = back_up(broker)
    topology = broker.adapter.topology()
    for item in ("orders", "other"):
        topology.delete_queue((broker.vhost, item))
    topology.delete_exchange(broker.vhost, "other")
    params = {"backup": name, "definitions": True, "queues": [[broker.vhost, "orders"]]}
    operation = broker.run("restore", **params)
    assert operation.state == "done"
    assert operation.result["created"] == 2
    assert operation.result["written"] == COUNT
    assert "other" not in list_names(broker, "queues") | list_names(broker, "exchanges")
    # The backup itself is of one queue, so a restore of all of it does not touch other definitions either.
    assert broker.run("restore", backup=name, definitions=True).result["created"] == 0
    assert broker.run("restore", **params, all_definitions=True).result["created"] == 2


def test_a_limit_refuses_the_restore_and_an_accepted_loss_is_counted(broker: Broker) -> None:
    name = back_up(broker)
    broker.set_policy("limit", r"^r\.", {"max-length": 10}, operator=True)
    arguments = ("restore", name, "--no-definitions", "--prefix=r.", f"--cluster={broker.row.slug}")
    with pytest.raises(CommandError, match="max-length: 10"):
        call_command(*arguments)
    assert "r.orders" not in list_names(broker, "queues")
    with pytest.raises(CommandError, match="r.orders: 20 of 30 messages are missing") as raised:
        call_command(*arguments, "--accept-risk=loss")
    assert raised.value.returncode == 3


def test_existing_content_counts_towards_a_limit(broker: Broker) -> None:
    name = back_up(broker)
    broker.set_policy("limit", "^orders$", {"max-length": COUNT + 5})
    assert "max-length: 35" in refusal_of(broker.plan("restore", backup=name))


def test_a_policy_that_appears_after_the_plan_stops_the_restore(broker: Broker) -> None:
    operation = broker.confirm("restore", backup=back_up(broker), prefix="r.")
    broker.set_policy("limit", r"^r\.", {"message-ttl": 1})
    assert run_until_finished(operation).state == Operation.State.FAILED
    assert "expire" in operation.error
    assert "r.orders" not in list_names(broker, "queues")


def test_policies_that_the_restore_creates_are_checked(broker: Broker) -> None:
    broker.set_policy("limit", r"^r\.", {"max-length": 10})
    name = back_up(broker)
    administration = broker.adapter.administration()
    administration.delete_policy(broker.vhost, "limit", operator=False)
    assert broker.plan("restore", backup=name, prefix="r.", definitions=False).risks == ()
    assert "max-length: 10" in refusal_of(broker.plan("restore", backup=name, prefix="r.", definitions=True))
    define(broker, queues=[{"name": "r.full"}])
    broker.publish("r.full", 20, delivery_mode=2)
    assert "r.full" in refusal_of(broker.plan("restore", backup=name, definitions=True, queues=[]))


def test_the_queues_own_ttl_and_priorities_are_no_risk(broker: Broker) -> None:
    broker.set_policy("limit", "orders$", {"message-ttl": 3_600_000})
    operation = broker.run("restore", backup=back_up(broker, priorities=2), prefix="r.")
    assert operation.state == Operation.State.DONE
    assert operation.result["written"] == COUNT


def test_a_streams_retention_is_checked(broker: Broker) -> None:
    define(broker, queues=[{"name": "log", "arguments": {"x-queue-type": "stream"}}])
    broker.publish("log", COUNT, delivery_mode=2)
    broker.wait_until_listed("log")
    key = (broker.vhost, "log")
    name = run_to_success(schedule.start(broker.row, [list(key)], dispatch=False)).backup.name
    assert broker.plan("restore", backup=name, prefix="r.").risks == ()
    for definition, cause in (({"max-length-bytes": 100}, "max-length-bytes"), ({"max-age": "5s"}, "expire")):
        broker.set_policy("limit", r"^r\.", definition)
        assert cause in refusal_of(broker.plan("restore", backup=name, prefix="r."))


@pytest.mark.parametrize(("priorities", "risks"), [(1, []), (2, ["reordering"])])
def test_priorities_are_a_risk_in_a_quorum_queue_of_rabbitmq_4(
    shop: Broker, embedded: Broker, priorities: int, risks: list[str]
) -> None:
    plan = shop.plan("restore", backup=back_up(embedded, priorities))
    assert [risk.type for risk in plan.risks] == risks
