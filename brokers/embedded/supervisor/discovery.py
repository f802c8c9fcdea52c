"""Asks the machines in ``MQ_PEERS`` for their state."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future

from brokers.embedded.engine import resolver
from brokers.embedded.engine.config import ClusterConfig, local_address
from brokers.embedded.engine.control.client import CONNECT_TIMEOUT_S, ControlClient, Endpoint
from brokers.embedded.engine.control.discovery import parse_answer
from brokers.embedded.engine.control.join_secret import JoinSecret
from brokers.embedded.engine.control.protocol import DISCOVER_METHOD, UNAVAILABLE, ControlError
from brokers.embedded.engine.core.formation import Answer, EmptyMachine, KnownNode, Member, UnresponsivePeer
from brokers.embedded.engine.peer_list import Peer, PeerList, parse_peer
from brokers.system.environment import MAX_NODES


async def in_daemon_thread[T](function: Callable[[], T]) -> T:
    """Call ``function`` in a thread that does not delay the process's exit, as ``asyncio.to_thread`` would."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)


def member_from_config(config: ClusterConfig) -> Member:
    """Return this machine's own answer, for the time in which its node cannot give one."""
    nodes = tuple(KnownNode(node.id, node.name, node.host, node.certificate) for node in config.nodes)
    return Member(config.host, config.cluster_id, False, nodes)


class Discovery:
    """Asks the machines in ``MQ_PEERS`` for their state. ``host`` and the cluster ``port`` are this machine's."""

    def __init__(self, peers: PeerList, secret: JoinSecret, host: str, port: int) -> None:
        self.peers = peers
        self.secret = secret
        self._me = Peer(host, port)
        self._port = port
        self.endpoints: dict[str, Endpoint] = {}
        """The endpoint of each address in the latest result of ``ask_all``."""
        self._callers: set[Peer] = set()
        self._unlisted_members: set[Peer] = set()

    def add_caller(self, address: str) -> None:
        """Record the address of a client that knows the join secret. It may be a member that the list omits."""
        if self.peers.is_partial and len(self._callers) < MAX_NODES:
            self._callers.add(Peer(address, self._port))

    @property
    def settings(self) -> str:
        """The peer list and cluster size as normalized text, so that machines can compare their settings."""
        entries = ",".join(sorted(str(Peer(peer.host, peer.port or self._port)) for peer in self.peers.peers))
        return f"{entries} (size {self.peers.size})"

    @property
    def uses_discovery_name(self) -> bool:
        """True if the only entry can stand for several machines, even if the expected size is 1."""
        first, *others = self.peers.peers
        is_other_host = not others and first.host != self._me.host
        return self.peers.is_discovery_name or (is_other_host and not self.peers.is_partial)

    async def ask_all(self) -> dict[str, Answer]:
        """Ask all peers concurrently whether they belong to a cluster, and return the responses by address."""
        targets = self.peers.peers
        name, port = targets[0]
        if self.uses_discovery_name:
            try:
                addresses = await resolver.resolve(name)
            except resolver.ResolutionError as error:
                return {name: UnresponsivePeer(str(error))}
            # Also with a size of 1: each machine that reached only itself would found a cluster.
            if self.peers.is_discovery_name or len(addresses) > 1:
                targets = tuple(Peer(address, port) for address in addresses)
        self.endpoints = {str(peer): self._endpoint(peer) for peer in sorted(targets, key=str)}
        answers = await asyncio.gather(*map(self._ask, self.endpoints.values()))
        return dict(zip(self.endpoints, answers, strict=True))

    async def ask_transitively(self) -> dict[str, Answer]:
        """Like ``ask_all``, but also ask the members that have called, and the peers that empty machines list."""
        callers = [*self._callers]
        self._callers = set()
        for caller, answer in zip(callers, await asyncio.gather(*map(self.ask, callers)), strict=True):
            if isinstance(answer, Member):
                self._unlisted_members.add(caller)  # If it falls silent, it still prevents a new cluster.
        answers: dict[str, Answer] = {}
        peers = {
            Peer(host, port or self._port) for host, port in (*self.peers.peers, *self._unlisted_members)
        }
        while unasked := {str(peer): self._endpoint(peer) for peer in peers if str(peer) not in answers}:
            self.endpoints |= unasked
            answers |= zip(unasked, await asyncio.gather(*map(self._ask, unasked.values())), strict=True)
            for answer in answers.values():
                if isinstance(answer, EmptyMachine):
                    peers.update(map(parse_peer, answer.settings.partition(" ")[0].split(",")))
        return answers

    async def ask(self, peer: Peer) -> Answer:
        return await self._ask(self._endpoint(peer))

    async def ask_own_node(self) -> Answer:
        return await self.ask(self._me)

    def _endpoint(self, peer: Peer) -> Endpoint:
        port = peer.port or self._port
        # This machine's own name may not resolve yet, or may lead to another machine that claims it.
        address = local_address(peer.host) if Peer(peer.host, port) == self._me else peer.host
        return Endpoint(peer.host, address, port)

    async def _ask(self, endpoint: Endpoint) -> Answer:
        client = ControlClient.for_applicant(endpoint, self.secret.key())
        try:
            return parse_answer(
                await in_daemon_thread(lambda: client.call(DISCOVER_METHOD, timeout=CONNECT_TIMEOUT_S))
            )
        except ControlError as error:
            reason = error.text.rpartition(f"{endpoint}: ")[2] if error.code == UNAVAILABLE else error.text
            return UnresponsivePeer(reason)
