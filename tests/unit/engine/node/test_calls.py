"""Calls from a node to its peers."""

from __future__ import annotations

import asyncio
import gc
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any

import pytest

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.formats import Since
from brokers.embedded.engine.core.metadata.site import Site
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.management import base
from brokers.embedded.engine.management.history import HistoryApi
from brokers.embedded.engine.management.redrive import RedriveApi
from brokers.embedded.engine.node.cluster import rpc
from tests.unit import virtual_time
from tests.unit.engine.node.harness import node_with_queues
from tests.unit.engine.node.support import assemble


def test_call_fails_immediately_when_the_peer_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        with pytest.raises(ControlError, match="node2 is unreachable"):
            await node.calls.call_node(2, api.Ping())
        monkeypatch.setattr(node.peers, "send", lambda *frame: True)
        pending_call = asyncio.create_task(node.calls.call_node(2, api.Ping()))
        await asyncio.sleep(0)
        node.peers.handler.on_peer_down(2)
        with pytest.raises(ControlError, match="node2 was lost before it answered"):
            await pending_call
        await node.stop()

    virtual_time.run(run())


def test_a_call_whose_send_loses_the_peer_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        calls = make_calls(1, [])
        peers: Any = calls._peers
        peers.send = lambda *frame: calls.peer_down(2)
        with pytest.raises(ControlError, match="unreachable"):
            await calls.call_node(2, api.Ping())

    virtual_time.run(run())
    gc.collect()
    assert "never retrieved" not in caplog.text


def make_calls(boot: int, sent: list[dict[str, Any]]) -> rpc.RpcDispatcher:
    """Return node 1's ``RpcDispatcher``. Its messages to node 2 are appended to ``sent``."""

    def send(node: int, channel: int, parts: list[bytes], lane: object) -> bool:
        sent.append(json.loads(parts[0]))
        return True

    peers = SimpleNamespace(connections={2: None}, send=send, flush=lambda: None, format=NEWEST_FORMAT)
    return assemble(
        rpc.RpcDispatcher,
        metadata=Metadata(),
        local=SimpleNamespace(me=SimpleNamespace(id=1, name="node1"), boot=boot),
        directory=SimpleNamespace(node_name="node{}".format),
        peers=peers,
        lease=SimpleNamespace(peer_clock=lambda peer: 1_000_000, age_of=lambda clock: 60.0),
    )


def test_reply_to_a_call_from_before_a_restart_is_ignored() -> None:
    async def run() -> None:
        sent: list[dict[str, Any]] = []
        for boot in (1, 2):
            node_calls = make_calls(boot, sent)
            pending_call = asyncio.create_task(node_calls.forward(2, "state_at", {"group": boot}))
            await asyncio.sleep(0)
        for call in sent:
            node_calls.receive(2, {"reply": call["call"], "result": call["params"]["group"]})
        assert await pending_call == 2

    virtual_time.run(run())


def test_a_call_that_was_delayed_in_transit_is_rejected_without_effect() -> None:
    async def run() -> None:
        sent: list[dict[str, Any]] = []
        node_calls = make_calls(1, sent)

        async def release_delayed(params: object) -> None:
            raise AssertionError("the delayed call was executed")

        node_calls.methods["release_delayed"] = release_delayed
        node_calls.receive(2, {"call": 5, "method": "release_delayed", "params": {}, "clock": 1})
        while not sent:
            await asyncio.sleep(0)
        assert sent[0]["error"]["code"] == "timeout"

    virtual_time.run(run())


def test_ask_all_reports_the_nodes_that_timed_out() -> None:
    async def run() -> None:
        node_calls = make_calls(1, [])
        pong = api.Pong(node="node1", version="1", build="compiled")

        async def ping(params: object) -> object:
            return api.Ping().encode_result(pong)

        node_calls.methods["ping"] = ping
        assert await node_calls.call_all(api.Ping()) == ({1: pong}, ["node2"])

    virtual_time.run(run())


@pytest.mark.parametrize(("method", "is_retried"), [("body", True), ("redrive", False)])
def test_only_read_only_calls_are_retried_on_the_next_leader(
    monkeypatch: pytest.MonkeyPatch, method: str, is_retried: bool
) -> None:
    async def run() -> None:
        sent: list[dict[str, Any]] = []
        node_calls = make_calls(1, sent)
        peers: Any = node_calls._peers
        params = {"name": "orders", "position": 0, "run": "r", "from_a_newer_release": 1}
        leaders = {7: 2}
        queues = SimpleNamespace(replicas={}, leader_of=leaders.get)
        handlers = assemble(
            HistoryApi if method == "body" else RedriveApi,
            metadata=Metadata(),
            scheduler=SimpleNamespace(now=lambda: 0.0),
            peers=peers,
            calls=node_calls,
            lease=SimpleNamespace(is_current=lambda: True),
            queues=queues,
        )
        pending_call = asyncio.ensure_future(handlers.methods[method](params))
        await asyncio.sleep(0)
        peers.connections = {3: None}
        node_calls.peer_down(2)
        leaders[7] = 3
        while len(sent) < 2 and not pending_call.done():
            await asyncio.sleep(0)
        if is_retried:
            node_calls.receive(3, {"reply": sent[1]["call"], "result": "the rest"})
            assert await pending_call == "the rest"
            assert sent[1]["params"] == params
        else:
            with pytest.raises(ControlError, match=r"node2 was lost before it answered \[outcome-unknown\]"):
                await pending_call

    monkeypatch.setattr(base, "queue_of", lambda state, params: SimpleNamespace(group=7, name="orders"))
    virtual_time.run(run())


class NewerPing(api.Ping):
    is_deep: Annotated[bool, Since(NEWEST_FORMAT + 1)] = False


def test_call_from_a_newer_release_is_refused_only_if_it_uses_something_new() -> None:
    assert NewerPing().to_params() == api.Ping().to_params()
    with pytest.raises(
        ControlError, match=f"'ping' needs cluster format {NEWEST_FORMAT + 1}.*Upgrade all nodes"
    ):
        virtual_time.run(make_calls(1, []).call("ping", NewerPing(is_deep=True).to_params()))
    with pytest.raises(ControlError, match="unknown method 'newer'"):
        virtual_time.run(make_calls(1, []).call("newer", {}))


@pytest.mark.parametrize(
    "method", ["declare_queue", "declare_exchange", "bind", "unbind", "set_policy", "set_operator_policy"]
)
def test_standby_refuses_a_change_even_if_it_would_have_no_effect(method: str) -> None:
    async def succeed(params: object) -> object:
        return {}

    calls = make_calls(1, [])
    calls.methods[method] = succeed
    calls._metadata.state.site = Site(role="standby")
    with pytest.raises(ControlError, match="this site is a standby"):
        virtual_time.run(calls.call(method, {"vhost": "/"}))
