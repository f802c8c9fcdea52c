"""The console's reserved virtual host is closed to clients and operators, and hidden from listings."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.embedded.engine.control.api import COMMANDS
from brokers.embedded.engine.control.definitions import SECTIONS
from brokers.embedded.engine.control.protocol import UNKNOWN_METHOD, ControlError
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from tests.cluster.clients import channel_on, connect
from tests.cluster.harness import Cluster

TASKS = "mqconsole"


def console_channel(cluster: Cluster) -> AbstractContextManager[BlockingChannel]:
    return channel_on(cluster, "node1", (CONSOLE_USER, cluster.config.console_password()), CONSOLE_VHOST)


@pytest.fixture(scope="module")
def own_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster that is not shared: the reserved virtual host cannot be deleted."""
    with Cluster(tmp_path_factory.mktemp("console-vhost") / "home") as cluster:
        cluster.start()
        with console_channel(cluster) as channel:
            channel.queue_declare(TASKS, durable=True)
            channel.confirm_delivery()
            channel.basic_publish("", TASKS, b"task", pika.BasicProperties(headers={"x-death": []}))
        yield cluster


def test_other_users_cannot_open_console_vhost(own_cluster: Cluster) -> None:
    with pytest.raises(pika.exceptions.ProbableAccessDeniedError, match="530"):
        connect(own_cluster, "node2", vhost=CONSOLE_VHOST)


def test_control_methods_reject_console_vhost_except_for_replica_placement(own_cluster: Cluster) -> None:
    with pytest.raises(ControlError) as unknown:
        own_cluster.control.call("no_such_method")
    assert unknown.value.code == UNKNOWN_METHOD
    methods = set(unknown.value.text.partition("available methods: ")[2].split(", "))
    assert methods == COMMANDS.keys()
    for method in (name for name in methods if not COMMANDS[name].allows_console_vhost):
        with pytest.raises(ControlError, match="reserved for the console"):
            own_cluster.control.call(method, {"vhost": CONSOLE_VHOST, "name": TASKS})


def test_indirect_references_are_refused(own_cluster: Cluster) -> None:
    group = own_cluster.queue(TASKS, CONSOLE_VHOST)["group"]
    calls: dict[str, dict[str, Any]] = {
        "set_vhost": {"name": CONSOLE_VHOST},
        "delete_vhost": {"name": CONSOLE_VHOST},
        "replay_start": {"name": "orders", "to_vhost": CONSOLE_VHOST, "to_queue": TASKS},
        "backup_open": {"queues": [[CONSOLE_VHOST, TASKS]]},
        "open_log": {"group": group},
    }
    for method, params in calls.items():
        with pytest.raises(ControlError, match="reserved for the console"):
            own_cluster.control.call(method, params)
    definitions = {
        "vhosts": [{"name": CONSOLE_VHOST}],
        "permissions": [
            {"user": "guest", "vhost": CONSOLE_VHOST, "configure": "", "write": ".*", "read": ""}
        ],
        "queues": [{"vhost": CONSOLE_VHOST, "name": "imported"}],
    }
    result = own_cluster.control.call("import_definitions", {"definitions": definitions})
    assert result["created"] == {}
    assert len(result["conflicts"]) == 3


def test_listings_omit_console_vhost(own_cluster: Cluster) -> None:
    with console_channel(own_cluster) as channel:
        channel.basic_consume(TASKS, lambda *delivery: None)
        for method in (
            "list_vhosts",
            "list_users",
            "list_connections",
            "list_channels",
            "list_consumers",
            "policies",
            "find_exchanges",
            "definitions",
            "archive_topology",
            "dead_letter_queues",
            "client_acts",
            "list_definitions",
        ):
            response = own_cluster.control.call(method, {"query": {}, "since": 0, "sections": [*SECTIONS]})
            assert CONSOLE_VHOST not in json.dumps(response), method
        [node] = [row for row in own_cluster.snapshot("node1")["nodes"] if row["name"] == "node1"]
        assert node["consumers"] == 0
        assert node["replicas"] == 0


def test_task_queue_fails_over_and_is_drained(own_cluster: Cluster) -> None:
    own_cluster.wait_until_caught_up(TASKS, CONSOLE_VHOST)
    moved = own_cluster.control.call("transfer_leadership", {"vhost": CONSOLE_VHOST, "name": TASKS})
    own_cluster.control.call("drain", {"node": moved["to"]})
    own_cluster.wait_for_leader(TASKS, moved["to"], CONSOLE_VHOST)
    own_cluster.control.call("undrain", {"node": moved["to"]})
