"""Peer connections: one reliable, mutually authenticated TCP connection for each pair of nodes.

Nodes report how far their logs are synced, and record the positions of their peers. A node that returns with
a shorter log has lost acknowledged data, and learns that during the handshake, before anything else.

The node with the higher ID dials. ``core/peer_stream.py`` defines the framing. Frames for an unreachable node
are dropped, as are frames in flight when a connection breaks. Raft and the queue proxies resend what they need.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf
from struct import Struct
from struct import error as struct_error
from typing import Any, Final, Protocol, cast

from msgspec import structs

from brokers.embedded.engine import machine_keys, resolver
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import NodeConfig, local_address
from brokers.embedded.engine.control import auth, port
from brokers.embedded.engine.control.connection_limiter import Admission
from brokers.embedded.engine.control.protocol import ControlError, auth_failed
from brokers.embedded.engine.core.pacing import next_multiple
from brokers.embedded.engine.core.peer_stream import Content, Inbox, Outbox
from brokers.embedded.engine.credentials import Keyring
from brokers.embedded.engine.node.clocks import SteadyClock, monotonic_s
from brokers.embedded.engine.node.cluster.relay import Relay, Route, Tunnel
from brokers.embedded.engine.safe_log import unauthenticated_log
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION, Position, SyncMarker

RAFT, QUEUE, JSON, REPLY, LEASE, DELIVERY, ALIVE, WINDOW_ACK, COMMAND, RELAY = range(10)
"""The channels of a connection.

RAFT: consensus. QUEUE: messages to queue leaders. JSON: infrequent messages. REPLY: direct replies. LEASE:
topology leases and barriers. DELIVERY: messages from queue leaders. ALIVE: heartbeats with the synced log position
and the format. WINDOW_ACK: flow control acknowledgements. COMMAND: commands for the metadata leader.
RELAY: tunnels (``relay``).
"""

OUTDATED_PEER_ERROR: Final = "the peer runs a release that is too old for the cluster's format; upgrade it"
OUTDATED_NODE_ERROR: Final = "this node's release is too old for the cluster's format; upgrade this node"
MAX_CHANNEL_BACKLOG_BYTES = 8 << 20
"""Backlog per peer and channel above which producers must pause. See ``Peers.is_backlogged``."""
MAX_REPLY_BACKLOG_BYTES: Final = 1 << 20
"""The smaller backlog for direct replies. They have no other flow control, and other channels wait behind them."""
READ_SLICE_S = 0.02
"""Once the input from all peers has taken this long, each connection gets only one more read in the iteration.

The flow control window limits bytes, but clients on other nodes determine how much work these bytes cause.
"""
REDIAL_INTERVAL_S: Final = 0.1
CONNECT_TIMEOUT_S: Final = 2.0
RELAY_AFTER_S: Final = 0.2
"""Time without a responsive direct connection to a peer after which traffic is relayed through a third node."""
SUSPECT_AFTER_S: Final = 0.8
"""A direct connection that is silent for this long is replaced by a relay, if a third node still hears the peer."""
MIN_RELAY_CONNECTION_AGE_S: Final = 3.0
"""Minimum age of a direct connection before it carries relayed traffic.

After a restart or a partition, the direct connection usually returns within this time, so no relay is needed.
"""
# mypyc cannot read a constant whose type is a fixed-length tuple of floats.
PROBE_INTERVALS_S: Final[tuple[float, ...]] = (0.002, 0.01, 0.05, 0.15, 0.0)
POSITION_INTERVAL_S: Final = 0.5
"""Time between the heartbeats that report the synced log position."""
CONNECTION_TIMEOUT_S: Final = 2.0
"""A connection that is silent for this long is closed: a route can fail or a process can freeze without notice.

The delay of this node's ticks does not count, so a node that was paused itself reads its sockets first.
"""

_WINDOW_ACK_FRAME: Final = Struct(">Q")
_HEARTBEAT_FRAME: Final = Struct(">QQH")
_log = logging.getLogger(__name__)


class PeerConnection(asyncio.Protocol):
    """One connection to a peer, including its handshake."""

    def __init__(
        self,
        peers: Peers,
        expected: int | None,
        admission: Admission | None = None,
        challenge: auth.Challenge | None = None,
    ) -> None:
        self._peers = peers
        self._challenge = challenge
        """The challenge that the cluster port has already sent on an incoming connection."""
        self._admission = admission
        self._expected = expected
        """The node that was dialed, or None for an incoming connection."""
        self._handshake: auth.ClientHandshake | auth.ServerHandshake | None = None
        self._has_answered = False
        self._partial_line = b""
        """The part of the next handshake line that has been received."""
        self._inbox = Inbox()
        self.outbox = Outbox()
        self._timer: asyncio.TimerHandle
        self.transport: asyncio.Transport
        self.node = 0
        """The peer's ID, once it is authenticated."""
        self.newest_format = 0
        """The newest format that the peer supports."""
        self.boot = 0
        self.host = ""
        """The host that the peer reports for its machine."""
        self.closed = False
        self.silent_s = 0.0
        """Seconds since the tick after which data last arrived."""
        self.age_s = 0.0
        """Seconds since the handshake."""
        self.via = 0
        """The node that relays this connection, or 0 if it is direct."""
        self.secret = b""
        self.certificate = ""
        """The peer's certificate. It and ``secret`` are the credentials with which the peer has authenticated."""
        self.is_outdated = False
        """The connection works, but is to be replaced by one with the current credentials."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(
            auth.HANDSHAKE_TIMEOUT_S, self._on_handshake_timeout
        )
        if isinstance(transport, Tunnel):
            self.via = transport.route.via
        keyring = self._peers.keyring
        if self._expected is not None:
            self._handshake = auth.ClientHandshake(keyring.current, auth.PEER, self._peers.hello())
        elif self._challenge is not None:
            self._handshake = auth.ServerHandshake(keyring, auth.PEER, self._challenge)
        else:
            challenge = auth.Challenge.create((auth.PEER,), self._peers.hello())
            self._handshake = server = auth.ServerHandshake(keyring, auth.PEER, challenge)
            transport.write(server.challenge())

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        self._timer.cancel()
        if self._admission is not None:
            self._admission.release()
        self._peers.on_connection_closed(self)

    def data_received(self, data: bytes) -> None:
        self.silent_s = 0.0
        if self._handshake is not None:
            data = self._continue_handshake(data)
        if not data or self.closed:
            return
        started_at = time.monotonic()
        try:
            for channel, frame, rest in self._inbox.frames(data):
                self._dispatch(channel, frame, rest)
        except (ValueError, struct_error) as error:
            self.fail(str(error))
            return
        taken = self._inbox.take_ack()
        if taken is not None:
            self.outbox.put(WINDOW_ACK, (_WINDOW_ACK_FRAME.pack(taken),))
        if taken is not None or self.outbox.is_window_full:
            self.flush()
        if not self.via:  # A tunnel's input is part of a read from the relay.
            self._peers.read_time_s += time.monotonic() - started_at
            if self._peers.read_time_s >= READ_SLICE_S and not self.transport.is_closing():
                self.transport.pause_reading()
                asyncio.get_running_loop().call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def _dispatch(self, channel: int, frame: bytes, rest: bytes) -> None:
        if channel == WINDOW_ACK:
            self.outbox.on_ack(*_WINDOW_ACK_FRAME.unpack(frame))
        elif channel == ALIVE:
            segment, size, format_ = _HEARTBEAT_FRAME.unpack(frame)
            self._peers.record_position(self.node, self.boot, (segment, size))
            try:
                self._peers.raise_format(format_)
            except OSError as error:
                raise ValueError(f"cannot record format {format_} in cluster.json: {error}") from error
        elif channel == RELAY:
            self._peers.relay.receive(self.node, frame + rest)
        else:
            self._peers.handler.on_frame(self.node, channel, frame, rest)

    def _continue_handshake(self, data: bytes) -> bytes:
        data = self._partial_line + data
        self._partial_line = b""
        handshake = self._handshake
        while handshake is not None and not self.closed:
            line, newline, rest = data.partition(b"\n")
            if not newline:
                if len(data) > auth.MAX_HANDSHAKE_LINE_BYTES:
                    self.fail("the peer's handshake line is too long")
                self._partial_line = data
                return b""
            data = rest
            try:
                if isinstance(handshake, auth.ServerHandshake):
                    reply = handshake.receive(line)
                    hello = auth.parse_handshake(handshake.client_hello, auth.PeerHello)
                elif not self._has_answered:
                    answer = handshake.answer(line)
                    hello = auth.parse_handshake(handshake.server_hello, auth.PeerHello)
                    # With an answer, the wrong node would replace its working connection with this one.
                    if problem := self._peers.address_problem(hello, self._expected):
                        raise auth_failed(problem)
                    self.transport.write(answer)
                    self._has_answered = True
                    continue
                else:
                    reply = b""
                    handshake.finish(line)
                    hello = auth.parse_handshake(handshake.server_hello, auth.PeerHello)
                expected, self.certificate = self._identity()
                self.secret = handshake.secret
                if self.secret not in self._peers.keyring:
                    raise auth_failed(
                        "the cluster secret was rotated during the handshake, and the peer used the old one"
                    )
                if problem := self._peers.rejection_reason(hello, expected, self.certificate):
                    # Reported in the handshake, so that the rejected peer can log the reason.
                    raise auth_failed(problem)
                self.transport.write(reply)
                self._authenticated(hello)
                handshake = None
            except ControlError as error:
                if isinstance(handshake, auth.ServerHandshake):
                    self.transport.write(handshake.rejection(error))
                self.fail(str(error))
        return data

    def _identity(self) -> tuple[int | None, str]:
        """Return the peer's node ID, if it is known before the handshake, and its machine's certificate."""
        if isinstance(self.transport, Tunnel):
            # The relay is a cluster member, and has verified the certificate on its own connection to that node.
            peer = self.transport.route.peer
            return peer, self._peers.certificate_of(peer)
        return self._expected, machine_keys.peer_certificate(self.transport.get_extra_info("ssl_object"))

    def _authenticated(self, hello: auth.PeerHello) -> None:
        self._handshake = None
        self._timer.cancel()
        # A paused TLS transport keeps reading its socket, and uvloop discards that input at an EOF. With these
        # limits, it does not read on until the input has been delivered.
        if (set_limits := getattr(self.transport, "set_read_buffer_limits", None)) is not None:
            set_limits(high=1, low=0)
        if self._admission is not None:
            self._admission.authenticated()
        self.node = hello.id
        self.boot = hello.boot
        self.newest_format = hello.newest
        self.host = hello.host
        self._peers.process_hello(hello)
        self._peers.on_authenticated(self, self.boot)

    def _on_handshake_timeout(self) -> None:
        self.fail(f"no handshake within {auth.HANDSHAKE_TIMEOUT_S:g} s")
        self.transport.abort()  # A graceful TLS shutdown would wait for the client.

    def fail(self, reason: str) -> None:
        """Close the connection, and log ``reason`` unless it was the last one logged."""
        if reason != self._peers.last_close_reason and not self.closed:
            self._peers.last_close_reason = reason
            address = self.transport.get_extra_info("peername")
            log = _log if self.node else unauthenticated_log
            log.warning(
                "peer connection %s to node %s closed: %s", address, self.node or self._expected, reason
            )
        self.close()

    def close(self) -> None:
        self.closed = True
        self.transport.close()

    def flush(self) -> None:
        """Write as many queued messages to the peer as flow control allows."""
        data = self.outbox.take()
        if data:
            self.transport.write(data)


class PeerHandler(Protocol):
    """Handles the connects, disconnects and messages of all peers."""

    def on_peer_up(self, node: int, boot: int) -> None: ...

    def on_peer_down(self, node: int) -> None: ...

    def on_peer_exited(self, node: int) -> None: ...

    def on_frame(self, node: int, channel: int, frame: bytes, rest: bytes) -> None:
        """Handle a message. See ``Inbox.frames``."""


class Peers:
    """All peer connections of a node. The callbacks run on the node's event loop.

    ``synced()`` returns the synced position of this node's log. ``format_`` is the format in cluster.json,
    and ``record_format`` raises it there.
    ``on_peer_record(node, boot, position)`` receives a connecting peer's record of this node's log.
    """

    handler: PeerHandler
    """Set before the event loop runs. It depends on this object, so it cannot be an argument."""

    def __init__(
        self,
        me: NodeConfig,
        boot: int,
        cluster: str,
        keyring: Keyring,
        sync_marker: SyncMarker,
        clock: SteadyClock,
        synced: Callable[[], Position],
        format_: int,
        tls: machine_keys.TlsContexts | None = None,
        *,
        record_format: Callable[[int], None],
        on_peer_record: Callable[[int, int, Position], None],
        scale_buffer: Callable[[int], int] = int,
    ) -> None:
        self._max_backlog_bytes = scale_buffer(MAX_CHANNEL_BACKLOG_BYTES)
        self._me = me
        self._boot = boot
        self._cluster = cluster
        self.keyring = keyring
        self._sync_marker = sync_marker
        self._clock = clock
        self._synced = synced
        self.format = format_
        """The format in which this node may send and store data. See ``raise_format``."""
        self.is_format_held = False
        self.is_upgrading = format_ < NEWEST_FORMAT
        """True while this release has messages and entries that it must not use yet."""
        self._record_format = record_format
        self._tls = tls
        self._on_peer_record = on_peer_record
        self.connections: dict[int, PeerConnection] = {}
        self._dirty: dict[PeerConnection, None] = {}
        self.read_time_s = 0.0
        """The time that the input from all peers has taken since the last ``flush``, which each turn calls."""
        self._server: asyncio.Server | None = None
        self._dialers: dict[int, asyncio.Task[None]] = {}
        self._closing = False
        self.last_close_reason = ""
        """Nodes redial immediately, so a repeated reason is logged only once."""
        self._next_heartbeat_at = 0.0
        self._expected_time = inf
        """The ``monotonic_s`` of the last tick, had this process never been paused since ``start``."""
        self.has_silent_peer = False
        """True if a peer has missed a heartbeat, so that its silence must be measured precisely."""
        self._is_degraded = asyncio.Event()
        """Clear while every peer has a responsive direct connection, so that the dialers sleep."""
        self._is_degraded.set()
        self._peer_configs: dict[int, NodeConfig] = {}
        self._rotating_certificates: Mapping[str, Collection[str]] = {}
        self.relay = Relay(self._send_relayed, self._can_relay, lambda peer: PeerConnection(self, None))
        self.stopped: set[int] = set()
        """The nodes whose process has exited: they closed their connection and refused a new one."""
        self._probes: dict[int, asyncio.Task[None]] = {}

    def raise_format(self, format_: int) -> None:
        """Start to use ``format_`` if it is newer. Raise ``ValueError`` if this release does not support it.

        The node records the format on disk first, and then sends it to its peers ahead of all other data. They do
        the same before they read on. So no log receives data of a format that its cluster.json does not name.
        """
        if format_ <= self.format:
            return
        if format_ > NEWEST_FORMAT:
            raise ValueError(OUTDATED_NODE_ERROR)
        self._record_format(format_)
        self.format = format_
        self.is_upgrading = format_ < NEWEST_FORMAT
        for connection in list(self.connections.values()):
            if connection.newest_format < format_:
                connection.fail(OUTDATED_PEER_ERROR)
            elif not connection.closed:
                self._send_heartbeat(connection)
                connection.flush()

    def supported_format(self, nodes: Iterable[int]) -> int:
        """Return the newest format that all ``nodes`` support. An absent one may return with an older release."""
        formats = [
            self.connections[node].newest_format if node in self.connections else self.format
            for node in nodes
            if node != self._me.id
        ]
        return self.format if self.is_format_held else min([NEWEST_FORMAT, *formats])

    def seconds_since_contact(self, node: int) -> float:
        """Return the seconds since data arrived from ``node``, or infinity without a connection."""
        connection = self.connections.get(node)
        return inf if connection is None else connection.silent_s

    def connected_hosts(self) -> dict[int, str]:
        """Return the hosts that the responsive peers report for themselves, by node ID."""
        connections = self.connections.items()
        return {
            node: connection.host
            for node, connection in connections
            if self.seconds_since_contact(node) < SUSPECT_AFTER_S
        }

    def is_local(self, node: int) -> bool:
        """Return whether the peer ``node`` runs on this machine."""
        return node in self._peer_configs and self._peer_configs[node].host == self._me.host

    def certificate_of(self, node: int) -> str:
        other = self._peer_configs.get(node)
        return "" if other is None else other.certificate

    def hello(self) -> dict[str, Any]:
        """Return this node's ``PeerHello`` as plain JSON."""
        me = self._me
        clock = (self._clock.now(), self._clock.in_use)
        records = [(node, *self._sync_marker.read(node)) for node in self._peer_configs]
        logs = {str(node): (boot, position[0], position[1]) for node, boot, position in records if boot}
        return structs.asdict(
            auth.PeerHello(
                me.id, me.name, me.host, self._boot, self._cluster, self.format, NEWEST_FORMAT, clock, logs
            )
        )

    def process_hello(self, hello: auth.PeerHello) -> None:
        """Process a peer's handshake data: its time, and its record of how far this node had synced its log.

        This node's record of the peer's log stays unchanged until the peer's first heartbeat, which shows that
        the peer has checked it.
        """
        self._clock.on_peer_time(*hello.time, paused_s=monotonic_s() - self._expected_time)
        boot, segment, size = hello.logs.get(str(self._me.id), (self._boot, *ZERO_POSITION))
        self._on_peer_record(hello.id, boot, (segment, size))

    def record_position(self, node: int, boot: int, position: Position) -> None:
        """Record that ``node``, running with the boot ID ``boot``, has synced its log up to ``position``."""
        if position != ZERO_POSITION:
            self._sync_marker.record(node, boot, position)

    def rejection_reason(
        self, hello: auth.PeerHello, expected: int | None, certificate: str = ""
    ) -> str | None:
        """Return why a peer that knows the secret must still be rejected, or None."""
        if hello.cluster != self._cluster:
            return f"the peer belongs to cluster {hello.cluster!r}, not {self._cluster!r}"
        if hello.newest < self.format:
            return OUTDATED_PEER_ERROR
        if hello.format > NEWEST_FORMAT:
            return OUTDATED_NODE_ERROR
        if problem := self.address_problem(hello, expected):
            return problem
        node_id = hello.id
        if not self.is_trusted(node_id, certificate):
            return (
                f"the cluster has no node {node_id} on the peer's machine; if that node was removed, stop it"
            )
        connection = self.connections.get(node_id)
        if (
            self._tls is not None
            and connection is not None
            and not connection.closed
            and connection.boot != hello.boot
        ):
            # The connection of a process that has ended closes, or times out, before long.
            return (
                f"another process is still connected as node {node_id}; a copied volume must not be started"
            )
        return None

    def address_problem(self, hello: auth.PeerHello, expected: int | None) -> str | None:
        """Return an error text if the peer has an unexpected node ID or an unverified new host, or else None."""
        node_id = hello.id
        if hello.cluster != self._cluster:
            return None
        if node_id == self._me.id or (expected is not None and node_id != expected):
            return f"the peer is node {node_id}, but node {expected} was expected"
        known = self._peer_configs.get(node_id)
        if self._tls is not None and known is not None and hello.host != known.host:
            # It may be a copy of that node. ``PeerLocator`` decides.
            return f"the move of {known.name} from {known.host} to {hello.host!r:.260} is not verified yet"
        return None

    def is_trusted(self, node: Any, certificate: str) -> bool:
        """Return whether ``certificate`` identifies the machine of the peer ``node``."""
        return self._tls is None or (
            node in self._peer_configs and certificate in self._certificates(self._peer_configs[node])
        )

    def _certificates(self, node: NodeConfig) -> set[str]:
        return machine_keys.accepted_certificates(node.certificate, self._rotating_certificates.values())

    def trust(self, rotating: Mapping[str, Collection[str]]) -> None:
        """Accept the members' certificates and, during a rotation, the ``rotating`` ones of their machines."""
        self._rotating_certificates = rotating
        if self._tls is not None:
            me = replace(self._me, certificate=self._tls.own_certificate)
            self._tls.set_trusted(
                set[str]().union(*map(self._certificates, (me, *self._peer_configs.values())))
            )

    def redial(self) -> None:
        """Replace the direct connections that this node dials. Each is used until its successor is ready."""
        for connection in self.connections.values():
            connection.is_outdated = connection.node < self._me.id and not connection.via

    @property
    def is_redialing(self) -> bool:
        return any(connection.is_outdated for connection in self.connections.values())

    def revoked_connections(self) -> list[PeerConnection]:
        """Return the connections whose secret or certificate is no longer accepted."""
        return [
            connection
            for connection in self.connections.values()
            if connection.secret not in self.keyring
            or not self.is_trusted(connection.node, connection.certificate)
        ]

    async def start(
        self,
        others: Iterable[NodeConfig],
        accept_control: port.Acceptor,
        accept_tunnel: port.Acceptor | None = None,
    ) -> None:
        """Listen on the cluster port for peers and control clients, and keep dialing every node with a lower ID."""
        self._expected_time = monotonic_s()
        self.set_members(others)
        acceptors: dict[str, port.Acceptor] = {
            auth.PEER: partial(PeerConnection, self, None),
            **({auth.TUNNEL: accept_tunnel} if accept_tunnel and self._tls else {}),
            auth.CONTROL: accept_control,
        }
        self._server = await port.listen(self._me.host, self._me.peer, acceptors, self.hello, self._tls)
        for other in self._peer_configs.values():
            if self.is_local(other.id) and other.id not in self.connections:
                self._probes[other.id] = asyncio.get_running_loop().create_task(self._probe(other))

    def set_members(self, others: Iterable[NodeConfig]) -> None:
        """Set the other nodes of the cluster: dial the new ones, and disconnect the removed ones."""
        members = {other.id: other for other in others}
        for outdated in [
            node_id for node_id in self._dialers if members.get(node_id) != self._peer_configs[node_id]
        ]:
            self._dialers.pop(outdated).cancel()
        self._peer_configs = members
        self.trust(self._rotating_certificates)
        for node_id in [node_id for node_id in self.connections if node_id not in members]:
            self.connections[node_id].close()
        for node_id, other in members.items():
            if node_id < self._me.id and node_id not in self._dialers:
                self._dialers[node_id] = asyncio.get_running_loop().create_task(self._connect(other))

    async def _connect(self, other: NodeConfig) -> None:
        """Maintain a direct connection to ``other``, and a relayed one while that fails."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._dial(other))
            tasks.create_task(self._dial_through_relays(other.id))

    async def _dial_through_relays(self, node: int) -> None:
        connection: PeerConnection | None = None
        attempts = count()
        was_missing = False
        while not self._closing:
            await self._is_degraded.wait()
            await asyncio.sleep(RELAY_AFTER_S)
            is_missing = self.seconds_since_contact(node) >= SUSPECT_AFTER_S and (
                connection is None or connection.closed
            )
            relays = sorted(filter(self._can_relay, self.connections)) if is_missing and was_missing else []
            was_missing = is_missing
            if relays:
                connection = PeerConnection(self, node)
                self.relay.open(
                    Route(relays[next(attempts) % len(relays)], node, secrets.randbits(64)), connection
                )

    def _can_relay(self, node: int) -> bool:
        connection = self.connections.get(node)
        is_direct = (
            connection is not None and not connection.via and connection.age_s >= MIN_RELAY_CONNECTION_AGE_S
        )
        return is_direct and self.seconds_since_contact(node) < SUSPECT_AFTER_S / 2

    def _send_relayed(self, node: int, parts: list[bytes], lane: int) -> bool:
        connection = self.connections.get(node)
        if connection is None or connection.closed or connection.via:
            return False
        connection.outbox.put(RELAY, parts, lane)
        connection.flush()
        return True

    async def _probe(self, other: NodeConfig) -> None:
        """Mark a peer as ``stopped`` if it refuses connections. Retry, as a process may close its listener last."""
        loop = asyncio.get_running_loop()
        for interval_s in PROBE_INTERVALS_S:
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    transport, _ = await loop.create_connection(
                        asyncio.Protocol, self._address_of(other), other.peer
                    )
            except ConnectionRefusedError:
                self.stopped.add(other.id)
                self.handler.on_peer_exited(other.id)
                return
            except (OSError, TimeoutError) as error:
                _log.debug("Cannot tell whether %s is running: %r", other.name, error)
            else:
                transport.close()
            await asyncio.sleep(interval_s)

    def _address_of(self, other: NodeConfig) -> str:
        return local_address(other.host) if other.host == self._me.host else other.host

    def _cancel_probe(self, node: int) -> None:
        if (probe := self._probes.pop(node, None)) is not None:
            probe.cancel()

    async def _open_connection(self, other: NodeConfig, attempt: int) -> PeerConnection:
        """Resolve the host of ``other`` again, and connect to one of its addresses. Raises OSError."""
        loop = asyncio.get_running_loop()
        tls = None if self._tls is None else self._tls.client

        async def connect(address: str) -> PeerConnection:
            _, connection = await loop.create_connection(
                lambda: PeerConnection(self, other.id), address, other.peer, ssl=tls
            )
            return connection

        # Another member may accept the connection at one of the addresses, so each attempt starts with the next.
        addresses = deque(sorted(await resolver.resolve(self._address_of(other))))
        addresses.rotate(-attempt)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            return await resolver.connect_first(addresses, connect, PeerConnection.close)

    async def _dial(self, other: NodeConfig) -> None:
        attempts = count()
        connection: PeerConnection | None = None
        has_warned = False
        while not self._closing:
            if connection is None or connection.closed or connection.is_outdated:
                try:
                    connection = await self._open_connection(other, next(attempts))
                except (OSError, TimeoutError) as error:
                    if not has_warned and other.host != self._me.host:
                        _log.warning(
                            "cannot reach %s at %s, port %s (%s); check that it is running and that the "
                            "port is open",
                            other.name,
                            other.host,
                            other.peer,
                            str(error) or "no answer",
                        )
                    connection = None
                has_warned = connection is None
            await asyncio.sleep(REDIAL_INTERVAL_S)
            await self._is_degraded.wait()

    def on_authenticated(self, connection: PeerConnection, boot: int) -> None:
        """Adopt a connection whose peer has authenticated, replacing any previous connection to that peer."""
        previous = self.connections.pop(connection.node, None)
        if previous is not None:
            previous.close()
            if previous.boot == boot:
                self.connections[connection.node] = (
                    connection  # Tells ``on_down`` that only the route changes.
                )
            self._connection_down(previous)
        self._cancel_probe(connection.node)
        self.stopped.discard(connection.node)
        self.connections[connection.node] = connection
        self.last_close_reason = ""
        if connection.via:
            _log.warning(
                "The direct connection to node %s is broken; node %s relays its traffic",
                connection.node,
                connection.via,
            )
        else:
            _log.info("connected to node %s", connection.node)
        self._send_heartbeat(connection)  # The first frame, because it has the format.
        self.handler.on_peer_up(connection.node, boot)

    def on_connection_closed(self, connection: PeerConnection) -> None:
        self._dirty.pop(connection, None)
        if self.connections.get(connection.node) is connection:
            del self.connections[connection.node]
            if not self._closing:
                _log.warning("lost the connection to node %s", connection.node)
                other = self._peer_configs.get(connection.node)
                if connection.silent_s <= CONNECTION_TIMEOUT_S and other is not None and not connection.via:
                    self._probes[connection.node] = asyncio.get_running_loop().create_task(self._probe(other))
            self._connection_down(connection)

    def _connection_down(self, connection: PeerConnection) -> None:
        self.relay.connection_down(connection.node)
        self.handler.on_peer_down(connection.node)

    def send(self, node: int, channel: int, content: Content, lane: Hashable = None) -> bool:
        """Queue a message for ``node``. Return False and drop the message if the node is unreachable.

        ``lane`` is an ordering key: messages with the same lane and channel arrive in order, and others may
        overtake them. A message without a lane overtakes all queued ones, so it must be short.
        """
        connection = self.connections.get(node)
        if connection is None or connection.closed:
            return False
        connection.outbox.put(channel, content, lane)
        self._dirty[connection] = None
        return True

    def waiting_bytes(self, node: int, channel: int) -> int:
        """Return the bytes of ``channel`` that wait for room in the flow control window of ``node``."""
        connection = self.connections.get(node)
        return 0 if connection is None else connection.outbox.waiting[channel]

    def is_backlogged(self, node: int, channel: int) -> bool:
        """Return whether producers must pause because too much of ``channel`` is queued for ``node``."""
        size = self.waiting_bytes(node, channel)
        return size > self._max_backlog_bytes or (channel == REPLY and size > MAX_REPLY_BACKLOG_BYTES)

    def drop(self, node: int, channel: int, lane: Hashable) -> None:
        """Discard the unsent messages for ``node`` that have this channel and ordering key (``lane``)."""
        connection = self.connections.get(node)
        if connection is not None:
            connection.outbox.drop(channel, lane)

    def tick(self, now: float, elapsed_s: float) -> None:
        """Send heartbeats, and close the connections that have timed out. ``elapsed_s`` excludes any stall."""
        self._expected_time += elapsed_s
        is_heartbeat_due = now >= self._next_heartbeat_at
        direct_count = 0
        self._next_heartbeat_at = next_multiple(now, POSITION_INTERVAL_S)
        for connection in list(self.connections.values()):
            connection.silent_s += elapsed_s
            connection.age_s += elapsed_s
            if not (connection.via or connection.is_outdated):
                direct_count += 1
            if connection.silent_s > CONNECTION_TIMEOUT_S:
                connection.fail("heartbeat timeout")
                connection.transport.abort()
            elif is_heartbeat_due:
                self._send_heartbeat(connection)
                connection.outbox.shrink_window()
        self.has_silent_peer = any(item.silent_s >= SUSPECT_AFTER_S / 2 for item in self.connections.values())
        if direct_count < len(self._peer_configs) or self.has_silent_peer:
            self._is_degraded.set()
        else:
            self._is_degraded.clear()

    def _send_heartbeat(self, connection: PeerConnection) -> None:
        connection.outbox.put(ALIVE, (_HEARTBEAT_FRAME.pack(*self._synced(), self.format),))
        self._dirty[connection] = None

    def flush(self) -> None:
        """Write the queued messages of all peer connections to their sockets."""
        self.read_time_s = 0.0
        if self._dirty:
            dirty, self._dirty = self._dirty, {}
            for connection in dirty:
                connection.flush()

    async def close(self) -> None:
        """Flush and close all connections."""
        self._closing = True
        self.flush()
        tasks = [*self._dialers.values(), *self._probes.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        for connection in list(self.connections.values()):
            connection.close()
