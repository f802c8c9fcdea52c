"""Attacks on connections that authenticate with the join secret or with an attached console's key."""

from __future__ import annotations

import asyncio
import re
import time
from pathlib import Path

import pytest

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.control import attachment_keys, auth
from brokers.embedded.engine.control.client import ControlClient, Endpoint
from brokers.embedded.engine.control.join_secret import JoinSecret, check_presented_certificate
from brokers.embedded.engine.control.protocol import (
    ATTACH_METHOD,
    JOIN_SECRET,
    ControlError,
    LineStream,
    auth_failed,
    encode,
)
from brokers.embedded.engine.core.metadata import login_throttle
from brokers.embedded.engine.credentials import EXPIRING_KEYS_FORMAT, Keyring, attachment_key
from tests.unit.engine.control.stub_server import SECRET, RunningServer
from tests.unit.engine.control.test_client_server import ThreadedClient, run


def links_of(folder: Path) -> machine_keys.TlsContexts:
    return machine_keys.TlsContexts(folder, {machine_keys.certificate(folder)})


@pytest.mark.parametrize("invitation", [JOIN_SECRET, "an invitation"])
def test_guesses_are_throttled_per_address(invitation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_throttle, "FIRST_DELAY_S", 200)
    monkeypatch.setattr(login_throttle, "MAX_DELAY_S", 200)
    monkeypatch.setattr("brokers.embedded.engine.control.server.MAX_THROTTLE_WAIT_S", 0)

    async def scenario() -> None:
        async def rejection(key: bytes, source: str = "127.0.0.1") -> str:
            address = served.endpoint.host, served.endpoint.port
            stream = LineStream(*await asyncio.open_connection(*address, local_addr=(source, 0)))
            try:
                await auth.client_handshake(
                    stream, key, auth.CONTROL, {} if key == SECRET else {"invitation": invitation}
                )
            except ControlError as error:
                return error.text
            finally:
                await stream.close()
            return ""

        async with RunningServer("node1", lookup_secret=lambda hello: b"key" if hello else None) as served:
            assert not any(await asyncio.gather(*(rejection(b"key") for _ in range(20))))
            errors = await asyncio.gather(*(rejection(b"guess") for _ in range(20)))
            assert sum("too many" not in error for error in errors) == login_throttle.FAILURES_BEFORE_DELAY
            assert "too many" in await rejection(b"key")
            assert await rejection(b"key", "127.0.0.2") == await rejection(SECRET) == ""

    run(scenario())


def test_replacing_the_join_secret_ends_its_open_connections() -> None:
    async def scenario() -> None:
        key = b"stolen"
        async with RunningServer("node1", lookup_secret=lambda hello: key) as served:
            stream = LineStream(*await asyncio.open_connection(served.endpoint.host, served.endpoint.port))
            await auth.client_handshake(stream, key, auth.CONTROL, {"invitation": JOIN_SECRET})
            request = {"v": 1, "id": 1, "method": ATTACH_METHOD, "params": {}}
            await stream.write(request)
            await stream.read()
            key = b"replacement"
            await stream.write(request)
            with pytest.raises(EOFError):
                await stream.read()
            await stream.close()
            assert len(served.api.calls) == 1

    run(scenario())


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (
            auth.ServerHandshake.rejection(auth_failed("\x1b[2J\nServer startup complete")),
            r"^\\x1b\[2J\\nServer",
        ),
        (encode({"v": 1, "padding": "x" * 100_000}), str(auth.MAX_HANDSHAKE_LINE_BYTES)),
    ],
    ids=["control characters", "long line"],
)
def test_fake_peer_cannot_forge_log_lines_or_fill_memory(tmp_path: Path, line: bytes, problem: str) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(line)
        writer.close()

    async def scenario() -> None:
        async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=links_of(tmp_path).server) as peer:
            client = ControlClient.for_applicant(Endpoint("peer", *peer.sockets[0].getsockname()), b"key")
            with pytest.raises(ControlError) as raised:
                await asyncio.to_thread(client.call, ATTACH_METHOD)
            assert re.search(problem, raised.value.text)

    run(scenario())


def test_man_in_the_middle_cannot_relay_a_proof(tmp_path: Path) -> None:
    contexts = links_of(tmp_path / "member")

    def lookup(hello: dict[str, object]) -> bytes:
        check_presented_certificate(hello, contexts.own_certificate)
        return b"key"

    async def scenario() -> None:
        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            tls = machine_keys.pinning_client((contexts.own_certificate,))
            replies, member = await asyncio.open_connection(
                served.endpoint.host, served.endpoint.port, ssl=tls
            )
            writer.write(await replies.readline())
            member.write(await reader.readline())
            writer.write(await replies.readline())
            member.close()
            writer.close()

        async with (
            RunningServer("node1", tls=contexts, lookup_secret=lookup) as served,
            await asyncio.start_server(
                relay, "127.0.0.1", 0, ssl=links_of(tmp_path / "other").server
            ) as peer,
        ):
            client = ControlClient.for_applicant(Endpoint("peer", *peer.sockets[0].getsockname()), b"key")
            with pytest.raises(ControlError, match="a different server answered"):
                await asyncio.to_thread(client.call, ATTACH_METHOD)

    run(scenario())


def create_keys(
    cluster_format: int = EXPIRING_KEYS_FORMAT,
) -> tuple[attachment_keys.AttachmentKeys, JoinSecret]:
    source = JoinSecret()
    source.current = b"key"
    return attachment_keys.AttachmentKeys(Keyring(SECRET), source, cluster_format), source


@pytest.mark.parametrize("change", ["replaced", "removed", "expired", "upgraded"])
def test_attachment_key_ends_with_its_connections(
    change: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def scenario() -> None:
        keys, source = create_keys(EXPIRING_KEYS_FORMAT - 1 if change == "upgraded" else EXPIRING_KEYS_FORMAT)
        key = keys.issue()
        tls = machine_keys.unverified_client()
        assert (key == attachment_key(SECRET)) == (change == "upgraded")
        async with RunningServer("node1", tls=links_of(tmp_path), attachment_keys=keys) as served:
            stream = LineStream(
                *await asyncio.open_connection(served.endpoint.host, served.endpoint.port, ssl=tls)
            )
            await auth.client_handshake(stream, key, auth.CONTROL)
            if change == "upgraded":
                await keys.retire_permanent_key(lambda: EXPIRING_KEYS_FORMAT)
            elif change == "expired":
                tomorrow = time.time() + 24 * 3600
                monkeypatch.setattr(time, "time", lambda: tomorrow)
            else:
                source.current = b"new" if change == "replaced" else None
            with pytest.raises((EOFError, ConnectionError)):
                await stream.read_line()
            await stream.close()
            with pytest.raises(ControlError, match="does not know"):
                await ThreadedClient([served.endpoint], key, tls).call_async("ping")

    run(scenario())


def test_attachment_key_reaches_no_method_that_reveals_its_successor(tmp_path: Path) -> None:
    async def scenario() -> None:
        contexts = links_of(tmp_path)
        keys = create_keys()[0]
        async with RunningServer("node1", tls=contexts, attachment_keys=keys) as served:
            tls = machine_keys.pinning_client((contexts.own_certificate,))
            console = ThreadedClient([served.endpoint], keys.issue(), tls)
            for method in ("join", "attach", "rotation_begin"):
                with pytest.raises(ControlError, match="may not call"):
                    await console.call_async(method)
            assert await console.call_async("ping")

    run(scenario())
