from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Coroutine
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.control import auth, client, connection_limiter, server
from brokers.embedded.engine.control.api import StatusChange, is_retryable
from brokers.embedded.engine.control.client import ControlClient, Disconnected, Endpoint, watch
from brokers.embedded.engine.control.protocol import ControlError, LineStream
from brokers.embedded.engine.control.rows import Queue
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit import virtual_time
from tests.unit.engine.control.stub_server import SECRET, RunningServer


def run(scenario: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await scenario

    virtual_time.run(bounded())


class ThreadedClient(ControlClient):
    """Runs calls in a thread so that the server can use the event loop."""

    async def call_async(self, *args: Any, **kwargs: Any) -> Any:
        return await asyncio.to_thread(self.call, *args, **kwargs)


@contextlib.asynccontextmanager
async def raw_session(endpoint: Endpoint) -> AsyncIterator[LineStream]:
    stream = LineStream(*await asyncio.open_connection(endpoint.host, endpoint.port))
    await auth.client_handshake(stream, SECRET, auth.CONTROL)
    yield stream
    await stream.close()


@contextlib.contextmanager
def unresponsive_endpoint(name: str) -> Any:
    """Yield an endpoint that accepts connections but never responds, like a paused process."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Endpoint(name, *listener.getsockname())


def closed_endpoint(name: str) -> Endpoint:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return Endpoint(name, *listener.getsockname())


def test_call_returns_its_result_and_errors_keep_their_code() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1:
            control = ThreadedClient([node1.endpoint], SECRET)
            assert await control.call_async("ping", {"x": 1}) == {"node": "node1", "echo": {"x": 1}}
            with pytest.raises(ControlError, match="no queue 'q'") as caught:
                await control.call_async("queue", {"vhost": "/", "name": "q"})
            assert caught.value.code == "not-found"
            with pytest.raises(ControlError, match="there is no method 'fly'") as caught:
                await control.call_async("fly")
            assert caught.value.code == "unknown-method"
            assert (await control.call_async("ping"))["node"] == "node1"

    run(scenario())


def test_binary_data_is_sent_in_both_directions() -> None:
    async def scenario() -> None:
        data = bytes(range(256)) * 5000
        async with RunningServer("node1") as node1:
            control = ThreadedClient([node1.endpoint], SECRET)
            answer = await control.call_async("ping", {"x": 1, "data": data})
            assert node1.api.calls[-1] == ("ping", {"x": 1, "data": data})
            assert answer["data"] == data
            assert (await control.call_async("ping"))["node"] == "node1"

    run(scenario())


@pytest.mark.parametrize(("method", "text"), [("broken", "ZeroDivisionError: boom"), ("unwritable", "JSON")])
def test_internal_error_is_reported_and_does_not_affect_later_calls(method: str, text: str) -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1:
            control = ThreadedClient([node1.endpoint], SECRET)
            with pytest.raises(ControlError, match=text) as caught:
                await control.call_async(method)
            assert caught.value.code == "internal"
            assert (await control.call_async("ping"))["node"] == "node1"

    run(scenario())


def test_calls_on_one_connection_run_concurrently() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1, raw_session(node1.endpoint) as stream:
            await stream.write({"v": 1, "id": 1, "method": "snapshot"})
            await node1.api.entered.wait()
            await stream.write({"v": 1, "id": 2, "method": "ping"})
            assert (await stream.read())["id"] == 2
            node1.api.release.set()
            assert await stream.read() == {"v": 1, "id": 1, "result": {"node": "node1"}}

    run(scenario())


def test_wrong_secret_is_reported() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1:
            control = ThreadedClient([node1.endpoint], bytes(32))
            with pytest.raises(ControlError, match="does not know this cluster's secret") as caught:
                await control.call_async("ping")
            assert caught.value.code == "unavailable"
        assert node1.api.calls == []

    run(scenario())


def test_no_request_is_executed_before_the_handshake() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1:
            reader, writer = await asyncio.open_connection(node1.endpoint.host, node1.endpoint.port)
            writer.write(b'{"v":1,"id":1,"method":"ping"}\n')
            response = await reader.read()
            assert b"this port serves control clients, not None" in response
            assert node1.api.calls == []
            writer.close()

    run(scenario())


@pytest.mark.parametrize(
    ("line", "code"),
    [
        (b"nonsense\n", "bad-request"),
        (b'{"v":9,"id":1,"method":"ping"}\n', "version"),
        (b'{"v":1,"id":"1","method":"ping"}\n', "bad-request"),
    ],
)
def test_malformed_request_closes_the_session_with_an_error(line: bytes, code: str) -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1, raw_session(node1.endpoint) as stream:
            await stream.write_line(line)
            assert (await stream.read())["error"]["code"] == code
            with pytest.raises(EOFError):
                await stream.read()

    run(scenario())


def test_request_with_invalid_params_is_rejected_without_closing_the_session() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1, raw_session(node1.endpoint) as stream:
            await stream.write({"v": 1, "id": 1, "method": "ping", "params": []})
            assert (await stream.read())["error"]["code"] == "bad-request"
            await stream.write({"v": 1, "id": 2, "method": "ping"})
            assert (await stream.read())["id"] == 2

    run(scenario())


def test_call_fails_over_when_a_node_is_down() -> None:
    async def scenario() -> None:
        async with RunningServer("node2") as node2:
            control = ThreadedClient([closed_endpoint("node1"), node2.endpoint], SECRET)
            assert (await control.call_async("ping"))["node"] == "node2"
            with pytest.raises(ControlError, match=r"node1 \(127.0.0.1:.*refused") as caught:
                await control.call_async("ping", node="node1")
            assert caught.value.code == "unavailable"

    run(scenario())


def test_paused_node_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "CONNECT_TIMEOUT_S", 0.1)

    async def scenario() -> None:
        with unresponsive_endpoint("node1") as node1:
            async with RunningServer("node2") as node2:
                control = ThreadedClient([node1, node2.endpoint], SECRET)
                assert (await control.call_async("ping"))["node"] == "node2"

    run(scenario())


def test_interrupted_read_is_retried_on_another_node_but_a_write_is_not() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1, RunningServer("node2") as node2:
            control = ThreadedClient([node1.endpoint, node2.endpoint], SECRET)
            change = asyncio.create_task(control.call_async("transfer_leadership", {}))
            read = asyncio.create_task(control.call_async("snapshot"))
            while len(node1.api.calls) < 2:
                await asyncio.sleep(0)
            node2.api.release.set()
            await node1.close()
            with pytest.raises(ControlError, match="may have taken effect") as caught:
                await change
            assert caught.value.code == "outcome-unknown"
            assert await read == {"node": "node2"}
            assert node2.api.calls == [("snapshot", {})]

    run(scenario())


def test_unanswered_call_times_out() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1:
            control = ThreadedClient([node1.endpoint], SECRET)
            with pytest.raises(ControlError, match=r"no answer within 0.05 s"):
                await control.call_async("snapshot", timeout=0.05)
            assert (await control.call_async("ping"))["node"] == "node1"
            await node1.api.cancelled.wait()

    run(scenario())


def test_a_restarted_node_is_used_again() -> None:
    async def scenario() -> None:
        node1 = RunningServer("node1")
        control = ThreadedClient([(await node1.__aenter__()).endpoint], SECRET)
        await control.call_async("ping")
        await node1.close()
        restarted = RunningServer("node1")
        restarted.endpoint = node1.endpoint
        async with restarted:
            assert (await control.call_async("ping"))["node"] == "node1"
            assert len(restarted.api.calls) == 1

    run(scenario())


def test_watch_starts_with_a_full_snapshot_and_continues_with_changes() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1:
            async with aclosing(watch([node1.endpoint], SECRET)) as changes:
                assert await anext(changes) == StatusChange(sequence=1, full=True, answered_by="node1")
                change = StatusChange(sequence=2, queues=(Queue("/", "q"),))
                node1.api.changes.put_nowait(change.to_wire())
                assert await anext(changes) == change
            while not node1.api.watchers_closed:
                await asyncio.sleep(0)

    run(scenario())


def test_watch_fails_over_to_another_node_with_a_full_snapshot() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1, RunningServer("node2") as node2:
            async with aclosing(watch([node1.endpoint, node2.endpoint], SECRET)) as changes:
                assert await anext(changes) == StatusChange(sequence=1, full=True, answered_by="node1")
                await node1.close()
                assert await anext(changes) == StatusChange(sequence=1, full=True, answered_by="node2")

    run(scenario())


def test_watch_reconnects_when_a_node_restarts() -> None:
    async def scenario() -> None:
        node1 = RunningServer("node1")
        async with aclosing(watch([(await node1.__aenter__()).endpoint], SECRET)) as changes:
            await anext(changes)
            await node1.close()
            assert isinstance(await anext(changes), Disconnected)
            restarted = RunningServer("node1")
            restarted.endpoint = node1.endpoint
            async with restarted:
                assert await anext(changes) == StatusChange(sequence=1, full=True, answered_by="node1")

    run(scenario())


def test_watch_times_out_on_a_silent_node_but_not_on_an_idle_one() -> None:
    async def scenario() -> None:
        async with (
            RunningServer("idle", keepalive=1) as node1,
            RunningServer("paused", keepalive=60) as node2,
        ):
            async with aclosing(watch([node1.endpoint], SECRET)) as changes:
                await anext(changes)
                waiting = asyncio.ensure_future(anext(changes))
                assert not (await asyncio.wait([waiting], timeout=3 * client.WATCH_TIMEOUT_S))[0]
                node1.api.changes.put_nowait({"sequence": 2})
                assert await waiting == StatusChange(sequence=2)
            async with aclosing(watch([node2.endpoint], SECRET)) as changes:
                await anext(changes)
                loss = await anext(changes)
                assert isinstance(loss, Disconnected)
                assert f"sent no update for {client.WATCH_TIMEOUT_S:g} s" in loss.reason

    run(scenario())


@pytest.mark.slow
def test_server_closes_even_when_a_watcher_never_reads() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1, raw_session(node1.endpoint) as stream:
            await stream.write({"v": 1, "id": 1, "method": "watch", "params": {}})
            # Larger than the kernel's socket buffers for a peer that does not read.
            node1.api.changes.put_nowait({"filler": "x" * 40_000_000})
            node1.api.changes.put_nowait({"next": True})
            while node1.api.changes.qsize() == 2:
                await asyncio.sleep(0)
            for _ in range(500):
                await asyncio.sleep(0)
            assert node1.api.changes.qsize() == 1, "a slow watcher must not be sent the next change"
            await node1.close()
            stream.abort()

    run(scenario())


def test_watcher_that_never_reads_is_disconnected() -> None:
    async def scenario() -> None:
        async with RunningServer("node1", send_timeout=0.1) as node1, raw_session(node1.endpoint) as stalled:
            await stalled.write({"v": 1, "id": 1, "method": "watch", "params": {}})
            for _ in range(20):
                node1.api.changes.put_nowait({"text": "x" * (1 << 20)})
            with virtual_time.get_loop().real_time():  # The send timeout is a timer of the kernel.
                await virtual_time.until(lambda: node1.api.watchers_closed)
            stalled.abort()

    run(scenario())


def test_unanswered_write_has_an_unknown_outcome() -> None:
    async def scenario() -> None:
        async with RunningServer("node2") as node2:
            control = ThreadedClient([closed_endpoint("node1"), node2.endpoint], SECRET)
            with pytest.raises(ControlError, match=r"no answer within 0.05 s") as caught:
                await control.call_async("transfer_leadership", timeout=0.05)
            assert caught.value.code == "outcome-unknown"
            with pytest.raises(ControlError, match="there is no node 'node9'; the nodes are node1, node2"):
                control.call("ping", node="node9")

    run(scenario())


def test_calls_from_many_threads() -> None:
    async def scenario() -> None:
        async with RunningServer("node1") as node1:
            control = ControlClient([node1.endpoint], SECRET)
            answers: list[object] = []
            threads = [
                threading.Thread(
                    target=lambda i=i: answers.append(control.call("ping", {"i": i})["echo"]["i"])
                )
                for i in range(16)
            ]
            for thread in threads:
                thread.start()
            while any(thread.is_alive() for thread in threads):
                await asyncio.sleep(0.001)
            assert sorted(map(int, map(str, answers))) == list(range(16))

    run(scenario())


def test_client_requires_at_least_one_endpoint() -> None:
    with pytest.raises(ValueError, match="at least one endpoint"):
        ControlClient([], SECRET)
    assert not any(map(is_retryable, ("transfer_leadership", "shutdown", "unknown")))


def test_removed_machine_loses_access_immediately(tmp_path: Path) -> None:
    async def scenario() -> None:
        local_home = tmp_path / "here"
        remote_home = tmp_path / "there"
        known = {machine_keys.certificate(local_home), machine_keys.certificate(remote_home)}
        contexts = machine_keys.TlsContexts(local_home, known)
        async with RunningServer("node1", tls=contexts) as served:
            client_args = [served.endpoint], SECRET, machine_keys.TlsContexts(remote_home, known).client
            async with aclosing(watch(*client_args)) as changes:
                assert await anext(changes)
                assert await ThreadedClient(*client_args).call_async("ping")
                contexts.set_trusted({contexts.own_certificate})
                served.api.changes.put_nowait({"secret": True})
                with pytest.raises(ControlError, match="not a member of the cluster"):
                    await anext(changes)
                with pytest.raises(ControlError):
                    await ThreadedClient(*client_args).call_async("ping")
            assert len(served.api.calls) == 1

    run(scenario())


def test_invitation_allows_only_join_with_its_own_id() -> None:
    async def scenario() -> None:
        async with RunningServer("node1", lookup_secret=lambda hello: b"invited") as served:
            invited = ThreadedClient([served.endpoint], b"invited", invitation="mine")
            for method in ("ping", "join"):
                with pytest.raises(ControlError):
                    await invited.call_async(method, {"invitation": "another"})
            assert served.api.calls == [("join", {"invitation": "mine"})]

    run(scenario())


def test_unauthenticated_connections_do_not_lock_out_cluster_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 1)
    monkeypatch.setattr(connection_limiter, "MAX_CLUSTER_HANDSHAKES", 4)

    async def scenario() -> None:
        contexts = machine_keys.TlsContexts(tmp_path, {machine_keys.certificate(tmp_path)})
        anonymous_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        anonymous_tls.check_hostname = False
        anonymous_tls.verify_mode = ssl.CERT_NONE
        async with RunningServer("node1", tls=contexts) as served:
            address = served.endpoint.host, served.endpoint.port
            unauthenticated = [
                await asyncio.open_connection(*address, ssl=tls)
                for tls in (None, anonymous_tls, anonymous_tls)
            ]
            assert await unauthenticated[0][0].read() == b"", (
                "a connection must count toward the limit before its TLS handshake"
            )
            assert await ThreadedClient([served.endpoint], SECRET, contexts.client).call_async("ping")
            for _, writer in unauthenticated:
                writer.close()

    run(scenario())


def test_unavailable_node_is_skipped_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(method: str, params: dict[str, Any]) -> object:
        raise ControlError("unavailable", "node1 is starting")

    async def scenario() -> None:
        async with RunningServer("node1") as starting, RunningServer("node2") as serving:
            monkeypatch.setattr(starting.api, "call", refuse)
            control = ThreadedClient([starting.endpoint, serving.endpoint], SECRET)
            with pytest.raises(ControlError, match="is starting"):
                await control.call_async("ping")
            assert (await control.call_async("ping", skip_unavailable=True))["node"] == "node2"

    run(scenario())


def test_only_a_read_skips_a_node_in_a_minority(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(method: str, params: object) -> None:
        raise ControlError("no-quorum", "no majority")

    async def scenario() -> None:
        async with RunningServer("node1") as isolated, RunningServer("node2") as serving:
            monkeypatch.setattr(isolated.api, "call", refuse)
            control = ThreadedClient([isolated.endpoint, serving.endpoint], SECRET)
            for method, node in (("purge_queue", None), ("ping", "node1")):
                with pytest.raises(ControlError, match="no-quorum"):
                    await control.call_async(method, node=node)
            assert (await control.call_async("ping"))["node"] == "node2"

    run(scenario())


def test_a_watch_needs_an_endpoint() -> None:
    async def scenario() -> None:
        with pytest.raises(ValueError, match="at least one endpoint"):
            await anext(watch([], SECRET))

    virtual_time.run(scenario())
