"""The record of the console's host, and the fencing of a replaced console."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient, Endpoint
from brokers.embedded.engine.control.protocol import CONSOLE_REPLACED, OUTCOME_UNKNOWN, ControlError
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.supervisor import console_host
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.virtual_time import until


def test_a_consumer_in_the_default_virtual_host_does_not_block_a_takeover(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        loop = asyncio.get_running_loop()

        def call(method: str, params: dict[str, Any], **options: object) -> Any:
            return asyncio.run_coroutine_threadsafe(broker.api.call(method, params), loop).result()

        config = SimpleNamespace(
            host="10.0.0.2", local_nodes=[broker.node.local.me], nodes=[broker.node.local.me, "remote"]
        )
        config.nearest_nodes = config.local_nodes
        monkeypatch.setattr(console_host, "ClusterConfig", SimpleNamespace(load=lambda home: config))
        control = ControlClient([Endpoint("node1", "", 0)], b"")
        monkeypatch.setattr(control, "call", call)
        monkeypatch.setattr(ControlClient, "from_config", lambda config: control)
        monkeypatch.setattr(console_host, "WORKER_GONE_TIMEOUT_S", -1)
        client = await broker.connect()
        await client.call(m.QueueDeclare("tasks", durable=True), m.BasicConsume("tasks"))
        console_host.request_takeover(tmp_path)
        await broker.call("set_console_host", host="10.0.0.1")
        await asyncio.to_thread(console_host.claim, tmp_path, "tasks")
        assert (await broker.call("console_host"))["host"] == "10.0.0.2"
        purge = console_host.with_token(tmp_path, api.PurgeQueue("tasks")).to_params()
        await broker.call("purge_queue", **purge)
        await asyncio.to_thread(console_host.claim, tmp_path, "tasks")
        with pytest.raises(ControlError, match="this console was replaced"):
            await broker.call("purge_queue", **purge)

    run(scenario)


def test_every_change_of_a_replaced_console_is_refused(run: Run, tmp_path: Path) -> None:
    async def scenario(broker: Broker) -> None:
        console_host.ensure_token(tmp_path)
        await broker.call("set_console_host", host="10.0.0.2", token="new")
        token = console_host.with_token(tmp_path, api.StartDiskScan()).console_token
        assert broker.node.calls.methods.keys() == api.COMMANDS.keys()
        for method in (name for name, command in api.COMMANDS.items() if command.effect != "read"):
            with pytest.raises(ControlError, match=r"replaced by the one on 10\.0\.0\.2") as error:
                await broker.call(method, console_token=token)
            assert error.value.code == CONSOLE_REPLACED
        assert await broker.call(
            "list_users", **console_host.with_token(tmp_path, api.ListUsers()).to_params()
        )

    run(scenario)


def test_a_partitioned_node_checks_the_token_after_it_has_caught_up(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.call("declare_queue", name="orders")
        await broker.call("publish", routing_key="orders", payload="x")
        await broker.call("set_console_host", host="10.0.0.1", token="old")
        with monkeypatch.context() as partition:
            is_healed = False
            partition.setattr(broker.node.lease, "is_valid", lambda: is_healed)
            purge = asyncio.create_task(broker.call("purge_queue", name="orders", console_token="old"))
            await asyncio.sleep(0)
            broker.node.metadata.state.vhosts[CONSOLE_VHOST].tags = ("host:10.0.0.2", "token:new")
            is_healed = True
            with pytest.raises(ControlError) as error:
                await purge
        assert error.value.code == CONSOLE_REPLACED
        assert broker.messages("orders") == 1

    run(scenario)


def test_a_takeover_interrupts_a_waiting_call(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        broker.node.calls.methods["rebalance"] = lambda params: asyncio.Event().wait()
        await broker.call("set_console_host", host="10.0.0.1", token="old")
        waiting = asyncio.create_task(broker.call("rebalance", console_token="old"))
        await asyncio.sleep(0)
        await broker.call("set_console_host", host="10.0.0.2", token="new")
        await until(waiting.done)
        with pytest.raises(ControlError, match="interrupted") as error:
            await waiting
        assert error.value.code == OUTCOME_UNKNOWN

    run(scenario)
