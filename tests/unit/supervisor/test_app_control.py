"""``stop_app``, ``reset`` and ``join_cluster`` never delete messages, and need the cookie on another machine."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, NodeConfig
from brokers.embedded.engine.control import app_requests
from brokers.embedded.engine.control.app_requests import Action, AppRequest, LocalAccess
from brokers.embedded.engine.control.client import Endpoint
from brokers.embedded.engine.control.erlang_cookie import read_cookie
from brokers.embedded.engine.control.join_secret import derive_key, is_secret_weak, read_key
from brokers.embedded.engine.control.protocol import ControlError, conflict
from brokers.embedded.engine.core.formation import KnownNode, Member
from brokers.embedded.engine.peer_list import Peer, PeerList
from brokers.embedded.supervisor import app_control, formation
from brokers.embedded.supervisor.applicant import Application
from brokers.embedded.supervisor.discovery import Discovery
from brokers.embedded.supervisor.home import Layout
from brokers.embedded.supervisor.supervisor import Supervisor
from tests.timeouts import WAIT_TIMEOUT_S

COOKIE = b"the cookie of this test"


@pytest.fixture(autouse=True)
def _container(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with socket.create_server((LOOPBACK, 0)) as probe:
        monkeypatch.setenv("ERL_EPMD_PORT", str(probe.getsockname()[1]))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("MQ_CONTAINER", "yes")
    monkeypatch.setenv("MQ_ACCEPT_COOKIE", "")
    monkeypatch.setenv("MQ_CLUSTER_LISTEN", LOOPBACK)
    monkeypatch.setenv("RABBITMQ_NODENAME", "rabbit@mq2")
    monkeypatch.setenv("RABBITMQ_ERLANG_COOKIE", COOKIE.decode())
    monkeypatch.setattr(app_control, "_find_messages", lambda config, is_final: "holds messages")
    monkeypatch.setattr(app_control, "_find_cluster", lambda host, key: (None, "another cluster"))


class Server:
    """A supervisor whose app only records its starts."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.starts: list[Layout] = []
        self.supervisor = Supervisor(home / "logs", lambda text: None)

    async def _run_app(self, layout: Layout) -> None:
        self.starts.append(layout)
        await self.supervisor.stop_requested.wait()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        control = app_control.AppControl(Layout(self.home, None, None, None), self.supervisor, self._run_app)
        task = asyncio.create_task(control.run())
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while not (LocalAccess.path(self.home).exists() or task.done()):
                    await asyncio.sleep(0)
                yield
        finally:
            self.supervisor.stop_requested.set()
            await task
            self.supervisor.close()

    async def send(self, action: Action, target: str = "") -> str:
        client = app_requests.local_client(self.home)
        return "\n".join(
            (await asyncio.to_thread(app_requests.send, client, AppRequest(action, target))).notes
        )


def test_a_standalone_node_with_messages_refuses_to_join_until_its_data_is_moved_aside(
    tmp_path: Path,
) -> None:
    config = ClusterConfig.ensure(tmp_path, 1, host="mq2")
    server = Server(tmp_path)

    async def scenario() -> None:
        async with server.running():
            with pytest.raises(ControlError, match="holds messages, and joining replaces its data"):
                await server.send("join_cluster", "mq1")
            with pytest.raises(ControlError, match="requires the app to be stopped"):
                await server.send("reset")
            assert ClusterConfig.load(tmp_path) == config
            await server.send("stop_app")
            assert "warning: this node holds messages" in await server.send("reset")
            await server.send("start_app")

    asyncio.run(scenario())
    (moved,) = tmp_path.glob("removed-*/cluster.json")
    assert config.cluster_id in moved.read_text()
    assert [(layout.host, layout.nodes) for layout in server.starts] == [
        ("mq2", None),  # The refusal has not restarted it.
        ("mq2", 1),
    ]


def test_a_message_that_arrives_before_the_clients_are_disconnected_prevents_the_join(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ClusterConfig.ensure(tmp_path, 1, host="mq2")
    server = Server(tmp_path)
    monkeypatch.setattr(
        app_control, "_find_messages", lambda config, is_final: "holds messages" if is_final else ""
    )

    async def scenario() -> None:
        async with server.running():
            with pytest.raises(ControlError, match="holds messages"):
                await server.send("join_cluster", "mq1")

    asyncio.run(scenario())
    assert ClusterConfig.load(tmp_path) == config
    assert len(server.starts) == 1


def test_a_member_asks_a_machine_that_started_alone_to_join_until_it_agrees(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ClusterConfig.ensure(tmp_path, 1, host="mq2")
    replace(config, nodes=(*config.nodes, NodeConfig.from_amqp_port(5672, 2, "mq1", "mq1"))).save()
    nodes = KnownNode(1, "mq2", "mq2", "", connected_boot=1), KnownNode(2, "mq1", "mq1", "")
    me = Member("mq2", config.cluster_id, True, nodes)
    own_answers = AsyncMock(side_effect=chain([replace(me, is_serving=False)], repeat(me)))
    monkeypatch.setattr(Discovery, "ask_own_node", own_answers)
    stray = Member("mq1", "after the loss of its volume", True, nodes[1:])
    monkeypatch.setattr(Discovery, "ask_all", AsyncMock(return_value={"mq1": stray}))
    monkeypatch.setattr(app_control, "MIN_RECALL_INTERVAL_S", 0)
    requests: list[tuple[int, str, str]] = []

    def refuse(client: object, request: AppRequest) -> None:
        requests.append((own_answers.call_count, request.action, request.target))
        raise conflict("this node holds messages")

    monkeypatch.setattr(app_requests, "send", refuse)

    async def scenario() -> None:
        async with Server(tmp_path).running():
            while len(requests) < 2:
                await asyncio.sleep(0)

    asyncio.run(scenario())
    assert requests[:2] == [(2, "join_cluster", "mq2"), (3, "join_cluster", "mq2")]


def test_a_member_keeps_its_data_until_another_one_confirms_its_removal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ClusterConfig.ensure(tmp_path, 1, host="mq2")
    server = Server(tmp_path)
    replace(config, nodes=(*config.nodes, NodeConfig.from_amqp_port(5672, 2, "mq1", "mq1"))).save()
    answers: dict[str, Member] = {}
    monkeypatch.setattr(Discovery, "ask_all", AsyncMock(return_value=answers))

    async def scenario() -> None:
        async with server.running():
            await server.send("stop_app")
            assert "was not reset" in await server.send("reset")
            assert "already a member" in await server.send("join_cluster", "mq1")
            with pytest.raises(ControlError, match="members of different clusters"):
                await server.send("join_cluster", "mq9")
            assert ClusterConfig.load(tmp_path).cluster_id == config.cluster_id
            answers["mq1"] = Member("mq1", "after the loss of its volume", True, ())
            assert "belong to different clusters" in await server.send("join_cluster", "mq1")
            answers["mq1"] = Member("mq1", config.cluster_id, True, (KnownNode(2, "mq1", "mq1", ""),), 3)
            assert "was moved" in await server.send("reset")

    asyncio.run(scenario())


@pytest.mark.parametrize("fault", ["timeout", "itself", "joined"])
def test_a_failed_join_leaves_the_data_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    config = ClusterConfig.ensure(tmp_path, 1, host="mq2")
    server = Server(tmp_path)

    def find_cluster(host: str, key: bytes) -> tuple[Endpoint, str]:
        if fault == "joined":
            replace(config, nodes=(*config.nodes, NodeConfig.from_amqp_port(5672, 2, "mq3", "mq3"))).save()
        return Endpoint(host, host, 25672), config.cluster_id if fault == "itself" else "another cluster"

    monkeypatch.setattr(app_control, "_find_cluster", find_cluster)
    monkeypatch.setattr(app_control, "_find_messages", lambda config, is_final: "")
    monkeypatch.setattr(Application, "run", AsyncMock(side_effect=TimeoutError))
    monkeypatch.setattr(Discovery, "ask_all", AsyncMock(return_value={}))

    async def scenario() -> None:
        async with server.running():
            with pytest.raises(ControlError, match="in time" if fault == "timeout" else fault):
                await server.send("join_cluster", "mq1")

    asyncio.run(scenario())
    assert ClusterConfig.load(tmp_path).cluster_id == config.cluster_id


def test_repeated_resets_delete_no_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    contents = ["", "", "holds messages", "", "", "", ""]
    server = Server(tmp_path)
    cluster_ids = []
    monkeypatch.setattr(app_control, "_find_messages", lambda config, is_final: contents.pop(0))

    async def scenario() -> None:
        async with server.running():
            while contents:
                cluster_ids.append(ClusterConfig.ensure(tmp_path, 1).cluster_id)
                for action in ("stop_app", "reset", "start_app"):
                    await server.send(action)

    asyncio.run(scenario())
    retained = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("removed-*/cluster.json"))]
    assert [cluster_ids.index(content["cluster_id"]) for content in retained] == list(range(7))


@pytest.mark.slow
def test_wrong_cookies_are_rejected_and_throttled(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Server(tmp_path).running():
            assert (
                await asyncio.to_thread(app_requests.locate_node, LOOPBACK, derive_key(COOKIE))
            ).port == 25672
            for _ in range(20):
                with pytest.raises(
                    ControlError, match=r"different join secrets|too many attempts"
                ) as failure:
                    await asyncio.to_thread(app_requests.locate_node, LOOPBACK, b"wrong")
                if "too many attempts" in failure.value.text:
                    return
            pytest.fail("no attempt was throttled")

    asyncio.run(scenario())


@pytest.mark.parametrize("stored_host", [None, LOOPBACK, "mq2"])
def test_a_node_stays_closed_without_a_cookie_or_with_data_from_before_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored_host: str | None
) -> None:
    if stored_host:
        ClusterConfig.ensure(tmp_path, 1, host=stored_host)
    else:
        monkeypatch.delenv("RABBITMQ_ERLANG_COOKIE")
    app_control.ignore_unused_cookie(tmp_path, lambda text: None)
    assert read_key() is None
    server = Server(tmp_path)

    async def scenario() -> None:
        async with server.running():
            await server.send("stop_app")
            with pytest.raises(ControlError, match="refused"):
                await asyncio.to_thread(app_requests.locate_node, LOOPBACK, derive_key(COOKIE))

    asyncio.run(scenario())
    assert [layout.host for layout in server.starts] == [None]


def test_a_node_that_was_opened_stays_open(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Server(tmp_path).running():
            ClusterConfig.ensure(tmp_path, 1, host="mq2")

    asyncio.run(scenario())
    app_control.ignore_unused_cookie(tmp_path, pytest.fail)
    assert read_key() == derive_key(COOKIE)


def test_a_list_with_one_entry_does_not_open_existing_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_PEERS", "mq2")
    monkeypatch.setenv("MQ_MERGE_PEER_LISTS", "yes")
    assert formation.forms_from_peers(tmp_path)
    ClusterConfig.ensure(tmp_path, 1)
    assert not formation.forms_from_peers(tmp_path)
    monkeypatch.setenv("MQ_ACCEPT_COOKIE", "yes")
    assert formation.forms_from_peers(tmp_path)


@pytest.mark.parametrize(
    ("own_host", "other_host", "is_same"),
    [("mq.east", "mq.west", False), ("192.0.2.2", "192.0.2.1", False), ("mq.east", "mq", True)],
)
def test_a_machine_does_not_mistake_another_one_for_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_host: str, other_host: str, is_same: bool
) -> None:
    monkeypatch.setenv("RABBITMQ_NODENAME", f"rabbit@{own_host}")
    monkeypatch.setattr(socket, "gethostname", lambda: "mq")
    monkeypatch.setattr(formation, "is_own_host", lambda host: False)
    machine = formation._Machine(
        Layout(tmp_path, 1, None, None), PeerList((Peer(other_host),), 1, True), Mock()
    )
    assert machine._host == (other_host if is_same else own_host)
    cli = Mock(home=tmp_path, requested_node=f"rabbit@{other_host}")
    assert vars(Invocation)["remote_host"].func(cli) == (None if is_same else other_host)


@pytest.mark.parametrize(
    ("stored_host", "own_hosts", "expected"),
    [
        ("mq1", [], "mq1"),
        ("unlisted", [], "3fa9c0ffee12"),
        ("mq2", ["mq1", "mq2"], "mq2"),
        pytest.param("mq1", ["mq2"], "mq2", id="copied-volume"),
    ],
)
def test_a_listed_member_keeps_its_name_in_a_recreated_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored_host: str, own_hosts: list[str], expected: str
) -> None:
    monkeypatch.setenv("RABBITMQ_NODENAME", "rabbit@3fa9c0ffee12")
    monkeypatch.setattr(formation, "is_own_host", lambda host: host in own_hosts)
    ClusterConfig.ensure(tmp_path, 1, host=stored_host)
    peers = PeerList((Peer("mq1"), Peer("mq2")), 2, True)
    assert formation._Machine(Layout(tmp_path, 1, None, None), peers, Mock())._host == expected


@pytest.mark.parametrize(
    ("cookie", "is_weak"),
    [
        ("x7", True),
        ("secret cookie here", True),
        ("SWQOKODSQALRPCLNMEQG", True),
        ("ab" * 10, True),
        ("KQZJWUNDPXMEVGTRBHYA", False),
    ],
)
def test_example_cookies_are_weak(monkeypatch: pytest.MonkeyPatch, cookie: str, is_weak: bool) -> None:
    monkeypatch.setenv("RABBITMQ_ERLANG_COOKIE", cookie)
    assert is_secret_weak() == is_weak


def test_the_cookie_comes_from_the_file_the_variable_or_the_erlang_arguments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "+P 1000 -setcookie 'argument'")
    (tmp_path / ".erlang.cookie").write_text("file\n")
    assert read_cookie() == b"file"
    (tmp_path / ".erlang.cookie").write_text("")
    assert read_cookie() == COOKIE
    monkeypatch.delenv("RABBITMQ_ERLANG_COOKIE")
    assert read_cookie() == b"argument"
