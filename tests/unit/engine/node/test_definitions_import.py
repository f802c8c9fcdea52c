"""The import of definitions through the control API and at startup, and their offline check."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.management.dry_run import check_definitions
from tests.unit.engine.node.test_bounded_work import Broker, Run, run

__all__ = ["run"]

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
        assert (exchange.durable, exchange.auto_delete, exchange.internal) == (False, True, False)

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
