"""Finds the machines whose host has changed. It needs no majority, so all machines can move at once.

While a remote node is disconnected, this node reads the greeting of the cluster port at that node's stored host, at
the host that other peers report for it, and at the seeds in ``MQ_PEERS``. TLS shows whose key answers. It also
announces its own host to the nodes that it finds, because they may be the ones that dial.

A host that is learned in either way is only a hint. A copy of a data directory has the same key, so a move is
accepted only if the machine answers at the new host and no longer at the old one. The moved node then gets its
connections, and commits its host to the metadata (``Startup.join``).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Hashable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine import resolver
from brokers.embedded.engine.config import ClusterConfig, ConfigError, NodeConfig, normalize_host
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.auth import PeerHello
from brokers.embedded.engine.control.client import Endpoint, NodeUnreachable, send_once
from brokers.embedded.engine.control.protocol import ControlError, LineStream, bad_params, validate
from brokers.embedded.engine.hosts import LOOPBACK
from brokers.embedded.engine.node.cluster.peers import CONNECT_TIMEOUT_S, SUSPECT_AFTER_S
from brokers.embedded.engine.node.cluster.rpc import Api
from brokers.embedded.engine.peer_list import configured_peers

if TYPE_CHECKING:
    from brokers.embedded.engine.machine_keys import TlsContexts
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.local_node import Credentials

MIN_SEARCH_INTERVAL_S: Final = 0.5
MAX_SEARCH_INTERVAL_S: Final = 4.0
"""The search interval doubles up to this limit while a node is unreachable. A starting node announces itself."""

_log = logging.getLogger(__name__)


class DiscoveredNode(NamedTuple):
    """A remote node that has authenticated with its key at ``address``, and the ``host`` that it reports."""

    node_id: int
    host: str
    address: str


class PeerLocator(Api):
    """Finds unreachable nodes whose address has changed, and saves their verified hosts in ``cluster.json``."""

    def __init__(self, cluster: ClusterComponents, credentials: Credentials) -> None:
        super().__init__(cluster.metadata)
        self._local = cluster.local
        self._credentials = credentials
        self._peers = cluster.peers
        self._calls = cluster.calls
        peer_list = configured_peers()
        self._seeds = () if peer_list is None else peer_list.peers
        self._tasks: asyncio.TaskGroup | None = None
        self._in_progress: set[Hashable] = set()
        self._last_warnings: dict[int, str] = {}

    async def run(self) -> None:
        """Search for unreachable nodes until canceled. Return at once in a cluster that is only on loopback."""
        if (tls := self._credentials.tls) is None:
            return
        async with asyncio.TaskGroup() as self._tasks:
            try:
                await self._search_forever(tls)
            finally:
                self._tasks = None

    def _spawn(self, key: Hashable, work: Callable[[], Coroutine[object, object, None]]) -> None:
        """Start a task, unless one with the same ``key`` is in progress. A slow address then delays no other."""
        if self._tasks is not None and key not in self._in_progress:
            self._in_progress.add(key)
            self._tasks.create_task(work()).add_done_callback(lambda _: self._in_progress.remove(key))

    def _remote_nodes(self) -> dict[int, NodeConfig]:
        config = self._local.config
        return {node.id: node for node in config.nodes if node.host != config.host}

    # -- searching ------------------------------------------------------------------------------------

    async def _search_forever(self, tls: TlsContexts) -> None:
        interval_s = MIN_SEARCH_INTERVAL_S
        while True:
            await asyncio.sleep(interval_s)
            missing = [
                node for node in self._remote_nodes().values() if node.id not in self._peers.connections
            ]
            if not missing:
                interval_s = MIN_SEARCH_INTERVAL_S
                continue
            interval_s = min(2 * interval_s, MAX_SEARCH_INTERVAL_S)
            ports = {self._local.me.peer, *(node.peer for node in missing)}
            targets = {(node.host, node.peer) for node in missing}
            targets |= {(seed.host, seed.port or port) for seed in self._seeds for port in ports}
            for host, port in targets:
                self._start_host_exchange(tls, host, port)
            for peer in self._peers.connections:
                self._spawn(("ask", peer), partial(self._query_peer_for_hosts, tls, peer, missing))

    async def do_connected_hosts(self, command: api.GetConnectedHosts) -> api.ConnectedHosts:
        return api.ConnectedHosts(
            hosts={str(node_id): host for node_id, host in self._peers.connected_hosts().items()}
        )

    async def _query_peer_for_hosts(self, tls: TlsContexts, peer: int, missing: list[NodeConfig]) -> None:
        """Ask ``peer`` at which hosts it reaches the ``missing`` nodes, and contact those hosts.

        The metadata may be outdated, because a node commits its host only once it has a connection to the leader.
        """
        try:
            hosts = (await self._calls.call_node(peer, api.GetConnectedHosts())).hosts
        except ControlError as error:
            _log.debug("Node %s did not report its connections: %s", peer, error)
            return
        for node in missing:
            if host := hosts.get(str(node.id)):
                self._start_host_exchange(tls, host, node.peer)

    def _start_host_exchange(self, tls: TlsContexts, host: str, port: int) -> None:
        self._spawn(("visit", host, port), partial(self._exchange_hosts, tls, host, port))

    async def _exchange_hosts(self, tls: TlsContexts, host: str, port: int) -> None:
        """Learn the current host of each disconnected node that answers at ``host``, and announce ours to it."""
        for responder in await self._discover_nodes(tls, host, port):
            if responder.node_id in self._peers.connections:
                continue
            self._check_reported_host(tls, responder.node_id, responder.host)
            endpoint = Endpoint(
                f"node {responder.node_id}", responder.address, port, node_id=responder.node_id
            )
            command = api.AnnounceHost(self._local.me.id, self._local.me.host)
            try:
                await send_once(endpoint, self._credentials.secrets.current, tls.client, command)
            except (ControlError, NodeUnreachable) as error:
                _log.debug("Cannot announce this node's host to %s: %s", endpoint, error)

    async def _discover_nodes(self, tls: TlsContexts, host: str, port: int) -> list[DiscoveredNode]:
        """Return the remote nodes that answer on ``port`` at any address of ``host``."""
        try:
            addresses = await resolver.resolve(host)
        except resolver.ResolutionError as error:
            _log.debug("Cannot look for nodes at %s: %s", host, error)
            return []
        responders = await asyncio.gather(
            *(self._identify_node_at(tls, address, port) for address in addresses)
        )
        return [responder for responder in responders if responder is not None]

    async def _identify_node_at(self, tls: TlsContexts, address: str, port: int) -> DiscoveredNode | None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                stream = LineStream(*await asyncio.open_connection(address, port, ssl=tls.client))
                try:
                    certificate = stream.certificate
                    hello = validate((await stream.read()).get("hello"), PeerHello, "hello")
                finally:
                    stream.abort()
            node = self._remote_nodes().get(hello.id)
            if node is None or not self._peers.is_trusted(node.id, certificate):
                return None
            return DiscoveredNode(node.id, hello.host, address)
        except (ControlError, EOFError, OSError) as error:
            _log.debug("No node of this cluster answers at %s, port %s: %r", address, port, error)
            return None

    # -- verifying a move -----------------------------------------------------------------------------

    async def do_announce_host(self, command: api.AnnounceHost) -> None:
        node_id = command.id
        host = command.host
        if not _is_remote_host(host):
            raise bad_params(f"{host!r:.260} is not a DNS name or IP address that other machines can reach")
        if (tls := self._credentials.tls) is not None:
            self._check_reported_host(tls, node_id, host)

    def _check_reported_host(self, tls: TlsContexts, node_id: int, host: str) -> None:
        node = self._remote_nodes().get(node_id)
        if node is not None and host != node.host and _is_remote_host(host):
            self._spawn(("verify", node_id, host), partial(self._verify_move, tls, node, host))

    async def _verify_move(self, tls: TlsContexts, node: NodeConfig, host: str) -> None:
        if host == self._local.config.host:
            self._warn(node, host, "that is this machine's host; give each machine its own MQ_HOST")
            return
        machine = [
            other
            for other in self._remote_nodes().values()
            if other.id == node.id or other.certificate == node.certificate
        ]
        # The nodes of one machine move together. Some may have been recorded at the new host already.
        staying = [other for other in machine if other.host != host]
        has_arrived, *answers_at_old_host = await asyncio.gather(
            self._is_reachable_at(tls, node, host),
            *(self._is_reachable_at(tls, other, other.host) for other in staying),
        )
        if self._remote_nodes().get(node.id) != node:
            return  # The metadata or another hint was faster.
        if any(answers_at_old_host) or any(self._is_connected_elsewhere(other, host) for other in staying):
            self._warn(
                node,
                host,
                f"its machine still answers at {node.host}; if the data directory was copied, stop the copy",
            )
        elif not has_arrived:
            self._warn(
                node, host, f"it does not answer there on port {node.peer}; check DNS and the firewall"
            )
        else:
            await self._record_move(node, {other.id: host for other in machine})

    async def _is_reachable_at(self, tls: TlsContexts, node: NodeConfig, host: str) -> bool:
        """Return whether ``node`` answers at ``host`` and reports it as its own.

        After a change from an IP address to a name, the same process still answers at the old address.
        """
        responders = await self._discover_nodes(tls, host, node.peer)
        return any(responder.node_id == node.id and responder.host == host for responder in responders)

    def _is_connected_elsewhere(self, node: NodeConfig, host: str) -> bool:
        is_responsive = self._peers.seconds_since_contact(node.id) < SUSPECT_AFTER_S
        return is_responsive and self._peers.connections[node.id].host != host

    async def _record_move(self, node: NodeConfig, moves: dict[int, str]) -> None:
        _log.warning("%s has moved from %s to %s", node.name, node.host, moves[node.id])
        self._last_warnings.pop(node.id, None)
        config = self._local.config = self._local.config.with_hosts(moves)
        self._peers.set_members(other for other in config.nodes if other.id != self._local.me.id)
        try:
            await asyncio.to_thread(ClusterConfig.move_nodes, config.home, moves)
        except ConfigError, OSError:
            _log.exception(
                "cannot update cluster.json; after a restart this node must find %s again", node.name
            )

    def _warn(self, node: NodeConfig, host: str, reason: str) -> None:
        """Log why a node's change of host is refused. Log it once, although the node announces it repeatedly."""
        message = f"refusing the move of {node.name} to {host}: {reason}"
        if self._last_warnings.get(node.id) != message:
            self._last_warnings[node.id] = message
            _log.warning("%s", message)


def _is_remote_host(host: str) -> bool:
    try:
        return normalize_host(host) == host != LOOPBACK
    except ConfigError:
        return False
