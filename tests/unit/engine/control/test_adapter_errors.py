"""How the adapter maps node errors and timeouts to retryable and permanent operation errors."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from brokers.adapters.embedded import cluster as embedded
from brokers.domain.errors import ClusterError, ClusterUnavailable, OutcomeUnknown, RequestRejected
from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, NodeConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import CONSOLE_REPLACED, CONSOLE_TOKEN, TIMEOUT, ControlError
from brokers.embedded.supervisor import console_host
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.control.stub_server import SECRET, RunningServer


@pytest.mark.parametrize(
    ("command", "error"),
    [(api.Browse(name="q"), ClusterUnavailable), (api.Redrive("run", name="q"), OutcomeUnknown)],
    ids=["read", "done"],
)
def test_timeout_of_a_forwarded_call_is_not_a_rejection(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, command: api.Command[Any], error: type[ClusterError]
) -> None:
    def send(*args: Any, **options: Any) -> None:
        raise ControlError(TIMEOUT, "node2 has not answered in time")

    monkeypatch.setattr(embedded, "cached_client", lambda config: SimpleNamespace(send=send))
    cluster = embedded.EmbeddedCluster(tmp_path)
    monkeypatch.setattr(cluster, "_config", lambda: None)
    with pytest.raises(error, match="in time"):
        cluster._call(command)


def test_fenced_call_is_a_rejection_that_is_not_retried(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def send(command: api.Command[Any], **options: Any) -> None:
        raise ControlError(CONSOLE_REPLACED, f"token {command.to_params()[CONSOLE_TOKEN]}")

    console_host.ensure_token(tmp_path)
    monkeypatch.setattr(embedded, "cached_client", lambda config: SimpleNamespace(send=send))
    cluster = embedded.EmbeddedCluster(tmp_path)
    monkeypatch.setattr(cluster, "_config", lambda: None)
    with pytest.raises(RequestRejected, match="token unclaimed") as error:
        cluster._call(api.PurgeQueue("q"))
    assert error.type is RequestRejected


def test_watch_fails_over_to_a_node_that_joined_later(tmp_path: Path) -> None:
    """The only node that was known at the start is lost, possibly permanently."""

    def save_members(*nodes: RunningServer) -> None:
        members = tuple(
            replace(NodeConfig.from_amqp_port(n, n, node.api.name, LOOPBACK), peer=node.endpoint.port)
            for n, node in enumerate(nodes, 1)
        )
        replace(ClusterConfig.load(tmp_path), nodes=members).save()

    async def scenario() -> None:
        ClusterConfig.ensure(tmp_path, 1).secret_path.write_text(SECRET.hex())
        async with (
            RunningServer("node1") as first,
            RunningServer("node2") as second,
            asyncio.timeout(WAIT_TIMEOUT_S),
        ):
            save_members(first)
            async with aclosing(embedded.EmbeddedCluster(tmp_path).watch()) as changes:
                assert (await anext(changes)).answered_by == "node1"
                save_members(first, second)
                await first.close()
                while (change := await anext(changes)).lost:
                    pass
                assert change.answered_by == "node2"

    asyncio.run(scenario())
