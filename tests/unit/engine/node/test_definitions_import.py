"""The import of definitions through the control API and at startup, and their offline check."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.control.rabbitmq_sessions import convert_sessions
from brokers.embedded.engine.core.metadata.mqtt import Session
from brokers.embedded.engine.management.dry_run import check_definitions
from tests.unit.engine.node.harness import Broker, Run

SHOP: dict[str, Any] = {
    "vhosts": [{"name": "shop", "default_queue_type": "quorum"}],
    "users": [{"name": "anna", "password": "secret", "limits": {"max-connections": 5}}],
    "permissions": [{"user": "anna", "vhost": "shop", "configure": "", "write": ".*", "read": ".*"}],
    "global_parameters": [{"name": "region", "value": "eu"}],
    "policies": [{"vhost": "shop", "name": "p", "pattern": "", "definition": {"max-length": 1}}],
    "exchanges": [
        {"vhost": "/", "name": "shards", "type": "x-modulus-hash"},
        {
            "vhost": "/",
            "name": "later",
            "type": "x-delayed-message",
            "arguments": {"x-delayed-type": "direct"},
        },
    ],
    "queues": [{"vhost": "shop", "name": "orders"}, {"vhost": "/", "name": "mail"}],
    "bindings": [{"vhost": "/", "source": "shards", "destination": "mail", "destination_type": "queue"}],
}


def check(document: dict[str, Any], *, has_cluster: bool) -> list[str]:
    """Check ``document`` as the file after ``SHOP``, and return the warnings."""
    warnings: list[str] = []
    documents = {Path("1.json"): SHOP, Path("2.json"): document}
    asyncio.run(check_definitions(documents, warnings.append, has_cluster=has_cluster))
    return warnings


def test_flags_of_an_exchange_may_be_strings(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        flags = {"durable": "false", "auto_delete": "true", "internal": "false"}
        exchanges = [{"vhost": "/", "name": "e", **flags}, {"vhost": "/", "name": "bad", "durable": "maybe"}]
        result = await broker.call("import_definitions", definitions={"exchanges": exchanges})
        assert [index for _, index, _ in result["rejected"]] == [1]
        exchange = broker.node.metadata.state.exchange("/", "e")
        assert exchange.durable is False
        assert exchange.auto_delete is True
        assert exchange.internal is False

    run(scenario)


def test_rejected_topic_permission_does_not_leave_its_user_unrestricted(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        row = {"user": "anna", "vhost": "shop", "exchange": "amq.topic", "write": r"^(a)\1$", "read": ".*"}
        result = await broker.call("import_definitions", definitions={**SHOP, "topic_permissions": [row]})
        (conflict,) = result["conflicts"]
        assert "denied all topics" in conflict
        permission = broker.node.metadata.state.topic_permissions["anna"]["shop"]["amq.topic"]
        assert permission.write == "^$"
        assert permission.read == "^$"

    run(scenario)


SHOVEL = {"src-uri": "amqp://partner", "src-queue": "orders", "dest-uri": "amqp://", "dest-queue": "orders"}
LINKS: dict[str, Any] = {
    "parameters": [
        {"vhost": "/", "component": "shovel", "name": "pull", "value": SHOVEL},
        {"vhost": "/", "component": "federation-upstream", "name": "up", "value": {"uri": "amqp://partner"}},
    ],
    "global_parameters": [{"name": "cluster_name", "value": "production"}],
}
EXPORT = {"rabbit_version": "4.2.5", **LINKS}


@pytest.mark.parametrize(
    ("document", "setting", "is_paused"), [(EXPORT, "", True), (EXPORT, "running", False), (LINKS, "", False)]
)
def test_exported_links_wait_and_the_cluster_keeps_its_name(
    run: Run, monkeypatch: pytest.MonkeyPatch, document: dict[str, Any], setting: str, is_paused: bool
) -> None:
    monkeypatch.setenv("MQ_IMPORTED_LINKS", setting)

    async def scenario(broker: Broker) -> None:
        await broker.call("import_definitions", definitions=document, overwrite=True)
        state = broker.node.metadata.state
        assert [link.is_paused for link in state.parameters()] == [is_paused] * 2
        assert state.cluster_name("own") == ("own" if is_paused else "production")

    run(scenario)


@pytest.mark.parametrize("product", ["RabbitMQ", "mqconsole", ""])
@pytest.mark.parametrize("protocol", ["local", "amqp091"])
def test_a_shovel_of_rabbitmq_gains_no_virtual_host_until_it_is_resumed(
    run: Run, monkeypatch: pytest.MonkeyPatch, product: str, protocol: str
) -> None:
    monkeypatch.setenv("MQ_IMPORTED_LINKS", "running")

    async def import_shovel(broker: Broker, queue: str) -> bool:
        value = {"src-protocol": protocol, "src-uri": "amqp://anywhere/payroll", "src-queue": queue}
        value |= {"dest-uri": "amqp://", "dest-queue": "copy"}
        document = {
            **({"rabbit_version": "4.2.5", "product_name": product} if product else {}),
            "global_parameters": [{"name": "internal_cluster_id", "value": "forged"}],
            "vhosts": [{"name": "payroll"}],
            "parameters": [{"vhost": "/", "component": "shovel", "name": "s", "value": value}],
        }
        await broker.call("import_definitions", definitions=document, overwrite=True)
        [link] = broker.node.metadata.state.parameters()
        return link.is_paused

    async def scenario(broker: Broker) -> None:
        assert await import_shovel(broker, "a") is (product != "mqconsole")
        await broker.call("pause_link", component="shovel", name="s", on=False)
        assert not await import_shovel(broker, "a")
        assert await import_shovel(broker, "b") is (product != "mqconsole")

    run(scenario)


def test_a_resumed_link_survives_the_next_import(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.call("import_definitions", definitions=EXPORT, overwrite=True)
        await broker.call("pause_link", component="shovel", name="pull", on=False)
        await broker.call("import_definitions", definitions=EXPORT, overwrite=True)
        assert [link.is_paused for link in broker.node.metadata.state.parameters()] == [False, True]

    run(scenario)


def test_check_reports_paused_links_and_the_skipped_name() -> None:
    links, name = check(EXPORT, has_cluster=False)
    assert "imported paused" in links
    assert "shovel 'pull'" in links
    assert "'production' is not imported" in name


def export_session(name: str, key: str, *, auto_delete: bool = False, **arguments: object) -> dict[str, Any]:
    queue = f"mqtt-subscription-{name}"
    binding = {"source": "amq.topic", "destination": queue, "destination_type": "queue", "routing_key": key}
    return {
        "queues": [{"vhost": "/", "name": queue, "auto_delete": auto_delete}],
        "bindings": [{"vhost": "/", **binding, "arguments": arguments}],
    }


@pytest.mark.parametrize("is_converted", [False, True])
def test_mqtt_queues_of_rabbitmq_become_sessions(run: Run, is_converted: bool) -> None:
    options: dict[str, Any] = {"x-mqtt-subscription-opts": {"qos": 1, "no-local": True, "id": 7}}
    parts = [
        export_session("tillqos1", "prices.*.v1/2", **options),
        export_session("tillqos0", "news.#"),
        export_session("oddqos1", "a.#.b"),
        export_session("cleanqos1", "#", auto_delete=True),
    ]
    document = {section: [row for part in parts for row in part[section]] for section in parts[0]}

    async def scenario(broker: Broker) -> None:
        definitions = convert_sessions(document, list) if is_converted else document
        result = await broker.call("import_definitions", definitions=definitions, overwrite=True)
        vhost = broker.node.metadata.state.vhost("/")
        assert not result["rejected"]
        assert all(name.startswith("mqtt-sessions-") for name in vhost.queues)
        assert list(vhost.mqtt.subscriptions) == ["till"]
        subscriptions = {item[1:4] for item in vhost.mqtt.subscriptions["till"]}
        assert subscriptions == {("prices/+/v1.2", 5, 7), ("news/#", 0, 0)}
        vhost.mqtt.store("late", Session("late#12345678", "a connection", is_connected=True))
        await broker.call("import_definitions", definitions=export_session("lateqos1", "#"), overwrite=True)
        assert "late" not in vhost.mqtt.subscriptions

    run(scenario)


@pytest.mark.parametrize(
    ("origin", "overwrite", "exists"),
    [
        ({}, False, False),
        ({"product_name": "mqconsole"}, True, False),
        ({"global_parameters": [{"name": "internal_cluster_id", "value": "0123abcd"}]}, True, False),
        ({"product_name": "RabbitMQ"}, True, True),
    ],
    ids=["restore", "export", "export-of-0.9.0", "existing-queue"],
)
def test_an_ordinary_queue_with_the_name_of_a_session_is_not_converted(
    run: Run, origin: dict[str, Any], overwrite: bool, exists: bool
) -> None:
    name = "mqtt-subscription-tillqos1"
    document = export_session("tillqos1", "prices.#") | origin

    async def scenario(broker: Broker) -> None:
        if exists:
            await broker.call("declare_queue", name=name, durable=True)
        result = await broker.call("import_definitions", definitions=document, overwrite=overwrite)
        assert not result["notices"]
        saved = await broker.call("list_definitions", sections=["queues", "bindings"])
        assert [row["name"] for row in saved["queues"]] == [name]
        assert [row["destination"] for row in saved["bindings"]] == [name]

    run(scenario)


def test_check_accepts_valid_definitions() -> None:
    assert check(SHOP, has_cluster=False) == []


@pytest.mark.parametrize(
    ("section", "change"),
    [
        ("vhosts", {"name": "amq.console"}),
        ("users", {"password": "", "password_hash": "not base64"}),
        ("permissions", {"read": "("}),
        ("policies", {"definition": {"max-length": "many"}}),
        ("exchanges", {"name": "e", "type": "unknown"}),
        ("queues", {"name": "q", "arguments": {"x-message-ttl": -1}}),
    ],
)
def test_check_rejects_an_invalid_item(section: str, change: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=rf"2\.json .*{section}\[0\]"):
        check({section: [SHOP[section][0] | change]}, has_cluster=True)


@pytest.mark.parametrize(
    ("section", "field"),
    [("permissions", "user"), ("permissions", "vhost"), ("queues", "vhost"), ("bindings", "source")],
)
def test_check_assumes_that_a_cluster_has_other_objects(section: str, field: str) -> None:
    document = {section: [SHOP[section][0] | {field: "elsewhere"}]}
    (warning,) = check(document, has_cluster=True)
    assert "elsewhere" in warning
    with pytest.raises(ConfigError, match="elsewhere"):
        check(document, has_cluster=False)
