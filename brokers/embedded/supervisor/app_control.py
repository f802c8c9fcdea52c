"""Runs ``rabbitmqctl stop_app``, ``reset``, ``join_cluster`` and ``start_app`` in a container.

As in RabbitMQ, the *app* is everything except the server's own process: the nodes, the HTTP API and the console.
Entry points repeat these commands at every start, on all machines at once. So the commands never delete messages,
and they do not change the data of a machine that shares a cluster with others.

See docs/design/deployment.md#cluster-formation.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import UNSET

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.config import (
    DEFAULT_AMQP_PORT,
    LOOPBACK,
    SECRET_BYTES,
    ClusterConfig,
    ConfigError,
    NodeConfig,
    local_address,
    normalize_host,
)
from brokers.embedded.engine.control import api, app_requests, auth, port, protocol
from brokers.embedded.engine.control.app_requests import AppRequest, AppResponse, LocalAccess
from brokers.embedded.engine.control.client import ControlClient, Endpoint
from brokers.embedded.engine.control.erlang_cookie import own_node_name, read_cookie
from brokers.embedded.engine.control.join_secret import JoinSecret, check_presented_certificate, read_key
from brokers.embedded.engine.control.protocol import ControlError, auth_failed, conflict
from brokers.embedded.engine.control.server import ControlServer
from brokers.embedded.engine.core.formation import Conflict, Member, Removed, find_strays, review_membership
from brokers.embedded.engine.credentials import Keyring
from brokers.embedded.engine.hosts import canonical_host, is_ip_address
from brokers.embedded.engine.peer_list import Peer, PeerList, configured_peers
from brokers.embedded.supervisor.applicant import Application, remove_applicant_files
from brokers.embedded.supervisor.discovery import Discovery, in_daemon_thread, member_from_config
from brokers.embedded.supervisor.home import HomeError, Layout, set_data_aside
from brokers.embedded.supervisor.supervisor import Supervisor
from brokers.system.environment import env
from brokers.system.files import rename_durably, write_atomically

MIN_RETRY_INTERVAL_S: Final = 0.1
MAX_RETRY_INTERVAL_S: Final = 1.0
MIN_RECALL_INTERVAL_S: Final = 5.0
MAX_RECALL_INTERVAL_S: Final = 60.0
RECALL_TIMEOUT_S: Final = 120.0
REFUSE_CLIENTS_S: Final = 120.0
"""The time for counting a node's messages and stopping it. If the stop is abandoned, clients can then return."""


RunApp = Callable[[Layout], Coroutine[Any, Any, None]]
"""Runs the machine's processes until a stop signal arrives or it is canceled, and then stops them."""


def ignore_unused_cookie(home: Path, report: Callable[[str], None]) -> None:
    """Disable the cookie for this process and its children if ``home`` has data that was never opened to it.

    Such a cookie may be a placeholder, so an upgrade must not open the node.
    """
    was_opened = LocalAccess.path(home).with_name(machine_keys.KEY_FILE).exists()
    if (
        env.MQ_ACCEPT_COOKIE is None
        and read_cookie()
        and ClusterConfig.path(home).exists()
        and not was_opened
    ):
        report("to use the Erlang cookie for join_cluster and 'rabbitmqctl -n', set MQ_ACCEPT_COOKIE=yes")
        os.environ["MQ_ACCEPT_COOKIE"] = "no"


class AppControl:
    """Runs the app, and serves the requests of ``app_requests`` one at a time."""

    def __init__(self, layout: Layout, supervisor: Supervisor, run_app: RunApp) -> None:
        self._layout = layout
        self._home = layout.home.absolute()
        self._supervisor = supervisor
        self._run_app = run_app
        self._secret = JoinSecret()
        self._host = LOOPBACK
        """The host by which the holders of the cookie reach this machine. Without a cookie, it is loopback."""
        if read_cookie() and env.MQ_ACCEPT_COOKIE is not False:
            self._host = canonical_host(layout.host or own_node_name().partition("@")[2]) or LOOPBACK
        self._tls: machine_keys.TlsContexts | None = None
        self._lock = asyncio.Lock()
        self._app: asyncio.Task[None]
        self._is_stopped = False
        self._has_exited = asyncio.Event()
        self._contents = ""
        """Describes the messages that the node held when the app stopped, or is empty if it held none."""
        self._notes: list[str] = []

    async def run(self) -> None:
        """Run until a stop signal arrives or the app fails, and raise the app's error."""
        # A client would be rejected with the previous run's secret. Without the file, it waits.
        LocalAccess.path(self._home).unlink(missing_ok=True)
        self._start()
        async with AsyncExitStack() as stack:
            stack.callback(
                self._supervisor.watch("reloading the join secret", self._secret.follow_file()).cancel
            )
            if self._host != LOOPBACK:
                stack.callback(self._supervisor.watch("recalling members", self._recall_strays()).cancel)
            try:
                await self._listen(stack)
            except (OSError, ConfigError) as error:
                self._supervisor.report(
                    f"warning: stop_app, join_cluster and 'rabbitmqctl -n' cannot work: {error}"
                )
            waiters = [
                asyncio.create_task(e.wait()) for e in (self._has_exited, self._supervisor.stop_requested)
            ]
            for waiter in waiters:
                stack.callback(waiter.cancel)
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([self._app])
        if not self._app.cancelled():
            self._app.result()

    async def _listen(self, stack: AsyncExitStack) -> None:
        host = self._host
        path = LocalAccess.path(self._home)
        secret = secrets.token_bytes(SECRET_BYTES)
        number = 0
        if host != LOOPBACK:
            self._tls = machine_keys.TlsContexts(path.parent, [machine_keys.certificate(path.parent)])
            number = app_requests.configured_port()
        control = ControlServer(self, Keyring(secret, ()), lookup_secret=self._lookup_secret)
        stack.push_async_callback(control.close)
        server = await port.listen(host, number, {auth.CONTROL: control.accept}, dict, self._tls)
        stack.callback(server.close)
        access = LocalAccess(local_address(host), server.sockets[0].getsockname()[1], secret, bool(self._tls))
        write_atomically(path, msgspec.json.encode(access))
        if self._tls is not None:
            self._supervisor.report(
                f"anyone with the Erlang cookie can join and administer this node at {host}:{number}"
            )

    async def _recall_strays(self) -> None:
        """Run ``join_cluster`` on each member that lost its volume and started alone, until it has joined.

        That command refuses while the machine holds messages, so it joins only after they were consumed.
        """
        interval_s = MIN_RECALL_INTERVAL_S
        while True:
            await asyncio.sleep(interval_s)
            try:
                results = [await self._recall(host) for host in await self._find_strays()]
            except (ControlError, ConfigError, OSError) as error:
                self._supervisor.report(f"warning: cannot check the other members (will retry): {error}")
                results = [False]
            interval_s = MIN_RECALL_INTERVAL_S if all(results) else min(2 * interval_s, MAX_RECALL_INTERVAL_S)

    async def _recall(self, host: str) -> bool:
        self._supervisor.report(f"{host} lost its data and runs alone; asking it to join again")
        client = app_requests.remote_client(host, self._secret.key())
        request = AppRequest("join_cluster", self._host, RECALL_TIMEOUT_S)
        try:
            await in_daemon_thread(partial(app_requests.send, client, request))
        except ControlError as error:
            self._supervisor.report(f"warning: {host} has not joined (will retry): {error.text}")
            return False
        return True

    async def _find_strays(self) -> list[str]:
        config = None if self._is_stopped else self._load_config()
        if config is None or not _other_nodes(config):
            return []
        discovery = self._discover_members(config)
        me = await discovery.ask_own_node()
        # Without a majority, this machine may be the one with the outdated volume.
        if not (isinstance(me, Member) and me.is_serving) or all(node.connected_boot for node in me.nodes):
            return []
        return find_strays(me, await discovery.ask_all())

    def _discover_members(self, config: ClusterConfig) -> Discovery:
        peers = tuple(Peer(node.host, node.peer) for node in _other_nodes(config))
        return Discovery(PeerList(peers, len(peers)), self._secret, config.host, config.local_nodes[0].peer)

    def _lookup_secret(self, hello: dict[str, Any]) -> bytes | None:
        if (invitation := hello.get("invitation")) is None:
            return None
        if invitation != protocol.JOIN_SECRET or self._tls is None:
            raise auth_failed(
                "this port accepts only an Erlang cookie that was set before the server started"
            )
        check_presented_certificate(hello, self._tls.own_certificate)
        return self._secret.key()

    def watch(self, params: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        raise protocol.bad_request("this is not a node's cluster port")

    async def call(self, method: str, params: dict[str, Any]) -> object:
        if method != protocol.APP_METHOD:
            raise protocol.bad_request("this is not a node's cluster port")
        request = protocol.validate(params, AppRequest)
        notes = list[str]()
        deadline = asyncio.get_running_loop().time() + request.timeout_s
        try:
            if request.action != "locate":
                async with self._lock:
                    self._notes = notes
                    await self._execute(request, deadline)
            config = self._load_config()
        except (ConfigError, HomeError, OSError) as error:
            raise conflict("\n".join([*notes, str(error)])) from error
        node = self._new_node() if config is None else config.local_nodes[0]
        return msgspec.to_builtins(AppResponse(node.peer, notes))

    async def _execute(self, request: AppRequest, deadline: float) -> None:
        if self._is_stopped:
            await asyncio.wait([self._app])  # The client that stopped the app may not have waited for that.
        if request.action == "stop_app":
            await self._stop(deadline)
        elif request.action == "reset":
            await self._reset()
        elif request.action == "join_cluster":
            await self._join(normalize_host(request.target), deadline)
        elif self._is_stopped:
            self._restart()

    def _note(self, text: str) -> None:
        self._notes.append(text)
        self._supervisor.report(text)

    def _load_config(self) -> ClusterConfig | None:
        if not ClusterConfig.path(self._home).exists():
            return None
        config = ClusterConfig.load(self._home)
        config.require_local_nodes()
        return config

    def _new_node(self) -> NodeConfig:
        return NodeConfig.from_amqp_port(
            self._layout.amqp_port or DEFAULT_AMQP_PORT, 1, "the node", self._host
        )

    def _start(self) -> None:
        layout = self._layout
        config = self._load_config()
        # A container may get another host name whenever it is created. An address was the user's choice.
        is_named = config is None or config.host == LOOPBACK or not is_ip_address(config.host)
        if layout.host is None and self._host != LOOPBACK and is_named and configured_peers() is None:
            layout = replace(layout, host=self._host)
        self._is_stopped = False
        self._app = asyncio.create_task(self._run_app(layout))
        self._app.add_done_callback(self._on_app_done)

    def _on_app_done(self, app: asyncio.Task[None]) -> None:
        if not app.cancelled():  # Only stop_app cancels it.
            self._has_exited.set()

    def _restart(self) -> None:
        if self._load_config() is not None:
            # Nodes may have been added since the server started.
            self._layout = replace(self._layout, nodes=None)
        self._start()

    async def _stop(self, deadline: float, *, if_empty: bool = False) -> None:
        if not self._is_stopped:
            contents = await self._describe_contents(deadline, is_final=True)
            if if_empty:
                _require_empty(contents)  # A stop would lose the messages of transient queues.
            self._contents = contents
            self._supervisor.report("stopping the broker until 'rabbitmqctl start_app'")
            self._is_stopped = True
            self._app.cancel()
            await asyncio.wait([self._app])

    async def _describe_contents(self, deadline: float, *, is_final: bool) -> str:
        """Describe a message that a standalone node holds. Wait for a node that is still starting.

        With ``is_final``, first disconnect its clients, so that no message is confirmed after the count.
        """

        def describe() -> str:
            config = self._load_config()  # Read again, because a node may join meanwhile.
            # A member must be able to stop without a majority.
            return "" if config is None or _other_nodes(config) else _find_messages(config, is_final)

        try:
            return await _retry(describe, deadline)
        except ControlError as error:
            return f"may hold messages (they could not be counted: {error.text})"

    async def _is_member(self, config: ClusterConfig) -> bool:
        """Return whether this machine shares a cluster with others, none of which confirms its removal."""
        others = _other_nodes(config)
        if not others or read_key() is None:
            return bool(others)
        local_ids = {node.id for node in config.local_nodes}
        answers = await self._discover_members(config).ask_all()
        verdict = review_membership(member_from_config(config), local_ids, len(others), answers)
        if isinstance(verdict, Conflict):
            self._note(f"warning: {verdict.description}")
        return not isinstance(verdict, Removed)

    async def _reset(self) -> None:
        if not self._is_stopped:
            raise conflict("this command requires the app to be stopped; run 'rabbitmqctl stop_app' first")
        if (config := self._load_config()) is None:
            return
        if await self._is_member(config):
            self._note(
                "this node was not reset: it keeps its data and its membership, because the cluster may need its "
                "replicas. To remove it, run 'rabbitmqctl forget_cluster_node' on another node, and then reset it"
            )
        else:
            self._set_data_aside(config)

    def _set_data_aside(self, config: ClusterConfig) -> None:
        self._layout = replace(self._layout, nodes=1 if _other_nodes(config) else len(config.local_nodes))
        target = set_data_aside(self._home)
        if self._contents:
            self._note(
                f"warning: this node {self._contents}. All its data was moved to {target}. To recover it, start "
                "another broker with that directory as MQ_HOME/cluster"
            )
        else:
            self._note(f"the node's previous data, with its users and definitions, was moved to {target}")
        self._contents = ""

    async def _join(self, target: str, deadline: float) -> None:
        config = self._load_config()
        is_member = config is not None and await self._is_member(config)
        # The target is not asked, because it may be down, or be waiting for this node's vote.
        if config is not None and is_member and any(node.host == target for node in config.nodes):
            self._note("the node is already a member of this cluster")
            return
        if config is None and configured_peers() is not None:
            self._note("the node joins the cluster of its peer list when it starts")
            return
        if self._host == LOOPBACK:
            raise conflict(
                "this node cannot join a cluster without an Erlang cookie and a host name. Give all nodes the same "
                "RABBITMQ_ERLANG_COOKIE or readable ~/.erlang.cookie, and restart them. A node whose data is older "
                "than its cookie also needs MQ_ACCEPT_COOKIE=yes"
            )
        itself = conflict("cannot_cluster_node_with_itself: name a node on another machine")
        if target in (self._host, LOOPBACK):
            raise itself
        seed, cluster_id = await self._await_seed(target, deadline)
        if config is not None and cluster_id == config.cluster_id and not _other_nodes(config):
            raise itself  # The target is an alias, such as the name of the Compose service.
        if config is not None and is_member:
            if cluster_id != config.cluster_id:
                raise conflict(
                    f"this node and {target} are members of different clusters. On another node of this one's "
                    "cluster, run 'rabbitmqctl forget_cluster_node' first"
                )
            self._note("the node is already a member of this cluster")
            return
        if (len(config.local_nodes) if config else self._layout.nodes or 1) > 1:
            raise conflict(
                "only a machine with one node can join a cluster; unset MQ_NODES, and use a new volume"
            )
        was_running = not self._is_stopped  # RabbitMQ 4.1 and later need no stop_app and start_app.
        if was_running:  # A refusal need not interrupt the node's clients.
            _require_empty(await self._describe_contents(deadline, is_final=False))
        try:
            await self._stop(deadline, if_empty=True)
            config = self._load_config()
            if config is not None and await self._is_member(config):
                raise conflict(
                    f"{_other_nodes(config)[0].host} has just joined this node, and would be left without it. "
                    f"Let all nodes join {target}, or start them one after another"
                )
            _require_empty(self._contents)
            await self._apply(seed, config, deadline)
        finally:
            if was_running and self._is_stopped:
                if self._app.done():
                    self._resume()
                else:  # The caller disconnected during the stop.
                    self._app.add_done_callback(lambda _: self._resume())

    def _resume(self) -> None:
        if not self._supervisor.stop_requested.is_set():
            self._restart()

    async def _await_seed(self, host: str, deadline: float) -> tuple[Endpoint, str]:
        """Wait until the node at ``host`` answers. Return its cluster port and its cluster's ID."""
        self._supervisor.report(f"asking {host} to admit this node to its cluster")
        try:
            return await _retry(partial(_find_cluster, host, self._secret.key()), deadline)
        except ControlError as error:
            raise conflict(
                f"cannot join {host}: {error.text}. Check that it runs, and has the same Erlang cookie"
            ) from error

    async def _apply(self, seed: Endpoint, previous: ClusterConfig | None, deadline: float) -> None:
        """Apply for admission in a separate directory, so that the node's data stays in place if that fails."""
        node = self._new_node()
        staging = self._home / "joining"
        shutil.rmtree(staging, ignore_errors=True)
        # The list lacks this machine, so it never founds a cluster.
        discovery = Discovery(PeerList((Peer(seed.host, seed.port),), 1), self._secret, node.host, node.peer)
        application = Application(staging, node, discovery, self._supervisor.report, rejoin_delay_s=0)
        try:
            async with asyncio.timeout_at(deadline):
                await application.run()
        except TimeoutError:
            raise ConfigError(f"{seed.host} did not admit this node in time: {application.status}") from None
        remove_applicant_files(staging / "cluster")
        if previous is not None:
            self._set_data_aside(previous)
        elif (self._home / "cluster").exists():
            set_data_aside(self._home)
        rename_durably(staging / "cluster", self._home / "cluster")
        staging.rmdir()


async def _retry[T](attempt: Callable[[], T], deadline: float) -> T:
    """Call ``attempt`` until it succeeds. Raise its error at the ``deadline``, or for a wrong cookie."""
    interval_s = MIN_RETRY_INTERVAL_S
    while True:
        try:
            return await in_daemon_thread(attempt)
        except ControlError as error:
            if error.code == protocol.AUTH or asyncio.get_running_loop().time() >= deadline:
                raise
        await asyncio.sleep(interval_s)
        interval_s = min(2 * interval_s, MAX_RETRY_INTERVAL_S)


def _require_empty(contents: str) -> None:
    if contents:
        raise conflict(
            f"this node {contents}, and joining replaces its data. Consume or move the messages, or "
            "run 'rabbitmqctl stop_app' and 'rabbitmqctl reset' to move the data aside, and join again"
        )


def _other_nodes(config: ClusterConfig) -> list[NodeConfig]:
    return [node for node in config.nodes if node.host != config.host]


def _find_cluster(host: str, key: bytes) -> tuple[Endpoint, str]:
    endpoint = app_requests.locate_node(host, key)
    state = ControlClient.for_applicant(endpoint, key).send(api.Discover())
    if state.member is UNSET:
        raise protocol.unavailable("it is not a member of a cluster yet")
    return endpoint, state.member.cluster_id


def _find_messages(config: ClusterConfig, is_final: bool) -> str:
    """Describe the first queue or delayed exchange that holds messages, if any. Raises ``ControlError``."""
    control = ControlClient.from_config(config)
    if not is_final:
        return _scan_queues(control)

    def refuse_clients(seconds: float) -> None:
        for node in config.local_nodes:
            control.send(api.RefuseClients(seconds=seconds), node=node.name)

    contents = "unknown"
    refuse_clients(REFUSE_CLIENTS_S)
    try:
        # A dead letter or a delayed message can move to a queue that the first scan has passed.
        contents = _scan_queues(control) or _scan_queues(control)
    finally:
        if contents:
            refuse_clients(0)
    return contents


def _scan_queues(control: ControlClient) -> str:
    delayed_exchanges = control.send(api.BackupDelayed())  # First, because it confirms the node's metadata.
    control.send(api.SyncQueues())
    snapshot = control.send(api.GetSnapshot())
    if not all(node.running for node in snapshot.nodes):
        raise protocol.unavailable("the node is still starting")
    for queue in snapshot.application_queues:
        if control.send(api.GetQueueAtLeader(vhost=queue.vhost, name=queue.name)).messages != 0:
            return f"holds messages in queue {queue.name!r} of vhost {queue.vhost!r}"
    for exchange in delayed_exchanges:
        if control.send(api.CountWaiting(vhost=exchange.vhost, name=exchange.name)).messages:
            return f"holds messages in delayed exchange {exchange.name!r} of vhost {exchange.vhost!r}"
    return ""
