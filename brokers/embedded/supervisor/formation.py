"""Creates, loads or joins this machine's cluster, and checks it against ``MQ_PEERS`` while it runs."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine import rabbitmq_conf
from brokers.embedded.engine.config import (
    DEFAULT_AMQP_PORT,
    LOOPBACK,
    ClusterConfig,
    ConfigError,
    NodeConfig,
    normalize_host,
)
from brokers.embedded.engine.control.erlang_cookie import own_node_name
from brokers.embedded.engine.control.join_secret import (
    WEAK_COOKIE_WARNING,
    JoinSecret,
    is_secret_weak,
    read_key,
    require_key,
)
from brokers.embedded.engine.core.formation import (
    Conflict,
    Duplicate,
    Member,
    Removed,
    review_membership,
)
from brokers.embedded.engine.hosts import is_ip_address, is_own_host, is_same_host
from brokers.embedded.engine.log_files import log_dir
from brokers.embedded.engine.peer_list import Peer, PeerList, configured_peers
from brokers.embedded.supervisor.app_control import AppControl, ignore_unused_cookie
from brokers.embedded.supervisor.applicant import Application, remove_applicant_files, save_status
from brokers.embedded.supervisor.discovery import Discovery, member_from_config
from brokers.embedded.supervisor.health_socket import serve_probes
from brokers.embedded.supervisor.home import Layout, set_data_aside, terminate_orphaned_nodes
from brokers.embedded.supervisor.host_change import check_host_change
from brokers.embedded.supervisor.supervisor import StopRequested, Supervisor
from brokers.system.environment import env

REVIEW_INTERVAL_S: Final = 2.0
"""The interval between membership checks. It exceeds the time for which a dead process appears connected."""
REVIEWS_PER_POLL: Final = 5
"""While all nodes are connected, only one in this many membership checks asks the peers."""

Serve = Callable[[Supervisor, ClusterConfig], Coroutine[Any, Any, None]]
"""Runs the machine's processes until a stop signal arrives or it is canceled, and then stops them."""

_CLONE_ADVICE: Final = (
    "A copied volume must not run, because its node could vote twice. Start this machine with its own volume, or "
    "with an empty one and its own MQ_HOST"
)


def forms_from_peers(home: Path) -> bool:
    """Return whether ``MQ_PEERS`` decides this machine's membership.

    A member that joined by invitation may use the peer list only to find machines that have moved.
    """
    peers = configured_peers()
    if peers is None or not ClusterConfig.path(home).exists():
        return peers is not None
    # Release 0.9 ignored a node list with one entry, and an upgrade must not open such a node.
    is_ignored = peers.is_partial and len(peers.peers) == 1 and not env.MQ_ACCEPT_COOKIE
    return read_key() is not None and not (is_ignored and ClusterConfig.load(home).host == LOOPBACK)


async def run_machine(layout: Layout, report: Callable[[str], None], serve: Serve) -> None:
    """Create, load or join the cluster, and ``serve`` it until a stop signal arrives.

    The caller must hold the lock on the home. Raises ConfigError, HomeError or the errors of ``serve``.
    """
    peers = configured_peers()
    if env.is_set_directly("MQ_PEERS") and "guest" not in env.MQ_LOOPBACK_USERS:
        raise ConfigError(
            "with MQ_PEERS, the user guest must not connect from other machines: add guest to "
            "MQ_LOOPBACK_USERS (loopback_users), and set MQ_DEFAULT_USER and MQ_DEFAULT_PASSWORD"
        )
    supervisor = Supervisor(log_dir(layout.home), report)
    supervisor.handle_signals()
    if env.MQ_CONTAINER:
        ignore_unused_cookie(layout.home, supervisor.report)
    if is_secret_weak():
        supervisor.report(f"warning: {WEAK_COOKIE_WARNING}")

    async def run_app(layout: Layout) -> None:
        _review_remote_guest(layout.home)
        if peers is None or not forms_from_peers(layout.home):
            await asyncio.to_thread(check_host_change, layout.home, layout.host)
            await serve(
                supervisor, ClusterConfig.ensure(layout.home, layout.nodes, layout.amqp_port, layout.host)
            )
        else:
            await _Machine(layout, peers, supervisor).run(serve)

    try:
        async with serve_probes(layout.home, supervisor.report):
            await (AppControl(layout, supervisor, run_app).run() if env.MQ_CONTAINER else run_app(layout))
    except StopRequested:
        supervisor.report("stopped before the cluster was formed")
    finally:
        supervisor.close()


def _review_remote_guest(home: Path) -> None:
    """Withdraw the image's default for ``guest`` if it does not apply to the cluster that was joined."""
    if env.MQ_CONTAINER:
        current = dict(os.environ)
        rabbitmq_conf.undo(current)
        rabbitmq_conf.apply(home, current)
        if "MQ_LOOPBACK_USERS" not in current:
            os.environ.pop("MQ_LOOPBACK_USERS", None)


class _Machine:
    """Manages this machine's cluster membership through peer discovery (``MQ_PEERS``)."""

    def __init__(self, layout: Layout, peers: PeerList, supervisor: Supervisor) -> None:
        require_key()
        self._layout = layout
        self._home = layout.home.absolute()
        self._peers = peers
        self._supervisor = supervisor
        self._secret = JoinSecret()
        self._host = self._find_own_host()
        self._has_served = False

    def _find_own_host(self) -> str:
        """Return ``MQ_HOST``, or else the name by which the peer list refers to this machine."""
        host = self._layout.host
        if host is None and self._peers.is_discovery_name:
            host = socket.getfqdn()
        elif host is None:
            own_name = own_node_name().partition("@")[2]
            label = own_name.lower().partition(".")[0]
            matches = [peer.host for peer in self._peers.peers if peer.host.partition(".")[0] == label]
            if self._peers.is_partial:
                # The list may name only another machine with the same first label. Both would found a cluster.
                matches = [match for match in matches if is_same_host(match, own_name)]
            if len(matches) == 1:
                host = matches[0]
            elif self._peers.is_partial:
                # The host name of a container can change, so a member keeps a stored name that the list contains.
                # A name with this machine's address comes first, because it exposes a copied volume.
                listed = [peer.host for peer in self._peers.peers]
                stored_host = self._read_stored_host()
                names = [name for name in listed if is_own_host(name)]
                host = stored_host if stored_host in (names or listed) else next(iter(names), own_name)
            else:
                host = self._read_stored_host()
        if host is None or normalize_host(host) == LOOPBACK:
            raise ConfigError(
                "MQ_PEERS needs MQ_HOST: the name or address by which the peers reach this machine"
            )
        return normalize_host(host)

    def _read_stored_host(self) -> str | None:
        if not ClusterConfig.path(self._home).exists():
            return None
        stored = ClusterConfig.load(self._home)
        stored.require_local_nodes()
        return stored.host

    async def run(self, serve: Serve) -> None:
        follower = self._supervisor.watch("reloading the join secret", self._secret.follow_file())
        try:
            while not self._supervisor.stop_requested.is_set():
                config = await self._supervisor.until_stopped(self._prepare())
                if removal := await self._serve_until_removed(config, serve):
                    self._set_data_aside(removal)
                    if self._has_served:
                        await self._idle_after_removal()
        finally:
            follower.cancel()

    async def _idle_after_removal(self) -> None:
        """Idle after removal from the cluster until stopped. An orchestrator would restart a process that exits."""
        reason = "this machine was removed from the cluster; stop it, or restart it to join as a new member"
        save_status(self._home / "cluster", reason)
        self._supervisor.report(reason)
        await self._supervisor.stop_requested.wait()

    def _create_discovery(self, node: NodeConfig) -> Discovery:
        return Discovery(self._peers, self._secret, self._host, node.peer)

    async def _prepare(self) -> ClusterConfig:
        """Check the existing data, create or join the cluster if necessary, and return its configuration."""
        layout = self._layout
        if ClusterConfig.path(self._home).exists():
            await self._check_volume(ClusterConfig.load(self._home))
        if not ClusterConfig.path(self._home).exists():
            if layout.nodes not in (None, 1):
                raise ConfigError(
                    f"with MQ_PEERS, a machine runs one node, not {layout.nodes}; unset MQ_NODES"
                )
            node = NodeConfig.from_amqp_port(layout.amqp_port or DEFAULT_AMQP_PORT, 1, "the node", self._host)
            await Application(self._home, node, self._create_discovery(node), self._supervisor.report).run()
        remove_applicant_files(self._home / "cluster")
        _review_remote_guest(self._home)
        return ClusterConfig.ensure(self._home, layout.nodes, layout.amqp_port, self._host)

    async def _check_volume(self, config: ClusterConfig) -> None:
        """Raise ConfigError if the data directory belongs to another machine or cluster.

        Move the data aside if this machine was removed from the cluster.
        """
        config.require_local_nodes()
        discovery = self._create_discovery(config.local_nodes[0])
        if config.host not in (self._host, LOOPBACK) and await self._is_other_machine(config, discovery):
            raise ConfigError(
                f"{config.folder} belongs to {config.host}, which is another machine of the cluster, but this "
                f"machine is {self._host}: the volume is a copy, or two volumes were swapped. {_CLONE_ADVICE}"
            )
        # Review before the node starts, because it may have a majority without the cluster: alone, or together
        # with the other nodes that a forced recovery gave up.
        match await self._find_membership_problem(config, discovery, member_from_config(config)):
            case Conflict(is_outsider=True) as conflict:
                raise _wrong_cluster(config, conflict)
            case Removed() as removal:
                await terminate_orphaned_nodes(config)
                self._set_data_aside(removal)

    async def _is_other_machine(self, config: ClusterConfig, discovery: Discovery) -> bool:
        """Return whether the host stored in the data directory is another machine, not this one's former name."""
        listed = {peer.host for peer in self._peers.peers}
        # When the machines get new IP addresses, one of them may get the former address of this one.
        has_new_addresses = is_ip_address(config.host) and not listed <= {node.host for node in config.nodes}
        if config.host in listed and not has_new_addresses:
            return True
        # A machine can be given the former IP address of another one, but not its name.
        if not is_ip_address(self._host) and any(node.host == self._host for node in config.nodes):
            return True
        answer = await discovery.ask(Peer(config.host))
        if isinstance(answer, Member) and answer.cluster_id == config.cluster_id:
            local_ids = {node.id for node in config.local_nodes}
            return any(node.id in local_ids and node.host == answer.host for node in answer.nodes)
        return False

    async def _serve_until_removed(self, config: ClusterConfig, serve: Serve) -> Removed | None:
        serving = asyncio.create_task(serve(self._supervisor, config))
        watching = asyncio.create_task(self._watch(config))
        try:
            await asyncio.wait([serving, watching], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:  # rabbitmqctl stop_app
            serving.cancel()
            watching.cancel()
            await asyncio.wait([serving, watching])
            raise
        if serving.done() or self._supervisor.stop_requested.is_set():
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)
            await serving
            return None
        serving.cancel()
        await asyncio.wait([serving])
        if not serving.cancelled():
            serving.result()
        return watching.result()

    async def _watch(self, config: ClusterConfig) -> Removed:
        """Poll the peers until they confirm this machine's removal. Raise ConfigError if it must not run."""
        discovery = self._create_discovery(config.local_nodes[0])
        previous: Removed | Duplicate | Conflict | None = None
        skipped = REVIEWS_PER_POLL
        while True:
            me = await discovery.ask_own_node()
            if not isinstance(me, Member):
                me = member_from_config(config)
            self._has_served |= me.is_serving
            skipped += 1
            is_complete = me.is_serving and all(node.connected_boot for node in me.nodes)
            if not is_complete or previous is not None or skipped >= REVIEWS_PER_POLL:
                skipped = 0
                verdict = await self._find_membership_problem(config, discovery, me)
                match verdict:
                    case Removed():
                        return verdict
                    case Duplicate(witness) if verdict == previous:
                        raise ConfigError(
                            f"another process already runs as {config.local_nodes[0].name} with the key of this "
                            f"volume, and {witness} is connected to it. {_CLONE_ADVICE}"
                        )
                    case Conflict(is_outsider=True):
                        raise _wrong_cluster(config, verdict)
                    case Conflict(description) if verdict != previous:
                        self._supervisor.report(description)
                previous = verdict
            await asyncio.sleep(REVIEW_INTERVAL_S)

    async def _find_membership_problem(
        self, config: ClusterConfig, discovery: Discovery, me: Member
    ) -> Removed | Duplicate | Conflict | None:
        # Read again: nodes can be added to this machine while it runs.
        try:
            local_nodes = ClusterConfig.load(config.home).local_nodes
        except ConfigError:
            return None  # The file may be under repair; ``follow_membership`` reports that.
        local_ids = {node.id for node in local_nodes}
        return review_membership(me, local_ids, self._peers.size, await discovery.ask_all())

    def _set_data_aside(self, removal: Removed) -> None:
        target = set_data_aside(self._home)
        self._supervisor.report(
            f"{removal.witness} confirms that this machine was removed from the cluster; its old data was "
            f"moved to {target}, which you can delete"
        )


def _wrong_cluster(config: ClusterConfig, conflict: Conflict) -> ConfigError:
    return ConfigError(f"{config.folder} is not a volume of the peers' cluster: {conflict.description}")
