"""The listeners for AMQP, MQTT and STOMP. Each client has one ``AmqpSocket``, which drives one ``Connection``."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import logging
import os
import resource
import secrets
import select
import socket
import sys
import termios
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, cast

from brokers.embedded.engine.control.connection_limiter import Admission, ConnectionLimiter, ProtocolFactory
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.constants import ALL_MECHANISMS, MAX_MESSAGE_BYTES, ConnectionSettings
from brokers.embedded.engine.core.amqp.translation import FrontEnd, TranslatedConnection
from brokers.embedded.engine.node.listeners import addresses as listener_addresses
from brokers.embedded.engine.node.listeners import oauth_settings
from brokers.embedded.engine.node.listeners.protocol_ports import ProtocolPort, protocol_ports
from brokers.embedded.engine.node.listeners.proxied import ProxiedProtocol
from brokers.embedded.engine.node.listeners.tls import TlsCertificates, from_environment
from brokers.embedded.engine.node.resource_limits import ResourceLimits
from brokers.embedded.engine.node.scheduler import Phase, RecurringCheck
from brokers.embedded.engine.safe_log import unauthenticated_log
from brokers.system.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.config import ClusterConfig, NodeConfig
    from brokers.embedded.engine.core.client import ClientConsumer
    from brokers.embedded.engine.node.clocks import SteadyClock
    from brokers.embedded.engine.node.listeners.broker import NodeBroker
    from brokers.embedded.engine.node.listeners.http_backend import HttpBackend
    from brokers.embedded.engine.node.local_node import LocalNode
    from brokers.embedded.engine.node.queues.manager import Queues
    from brokers.embedded.engine.node.scheduler import Scheduler

WRITE_HIGH_WATER_BYTES = 1 << 20
"""Above this many unsent bytes, the socket's consumers get no more credit.

It also limits each write, because the transport copies the data.
"""
MAX_FLUSH_BYTES = 4 << 20
"""Once a flush of all sockets has written this much, writes above ``SMALL_WRITE_BYTES`` wait for a time slice."""
SMALL_WRITE_BYTES = 64 << 10
MAX_CANCELS_PER_STEP = 32
"""A queue can have thousands of consumers, and each cancellation is also recorded as a refusal and an event."""
MIN_MEAN_PART_BYTES = 256
"""Waiting output with smaller parts is joined, because its owner is not charged for the overhead of each part."""
STOP_READING_ABOVE_BYTES = 64 << 20
"""Above this many unsent bytes, or its share of the memory, a client whose replies accumulate is not read."""
READ_BYTES_RANGE = 4 << 10, 256 << 10
"""Reads are smaller when memory is low, because thousands of sockets can be readable at once."""
FREE_MEMORY_TO_READ_SIZE_RATIO = 64
LINGER_TIMEOUT_S = 3.0
"""Time to read the final frames and close its side, for a client that the node has dropped or refused."""

MAX_CONNECTIONS = 25_000
MAX_HANDSHAKES_PER_ADDRESS = 4096
"""Maximum unfinished handshakes per IP address. It lets the clients behind a NAT all reconnect at once."""
MAX_UNAUTHENTICATED_BYTES = 64 << 10
MAX_PIPELINED_BYTES = 1 << 20
"""Max input bytes buffered during a login. MQTT and STOMP clients may publish before the login is answered."""
HEARTBEAT_CHECK_INTERVAL_S = 0.5
"""Half of the shortest heartbeat timeout that a client can negotiate."""
MAX_CHECKS_PER_TICK = 500
"""Maximum number of connections with a short heartbeat, and of other connections, that one tick checks."""
SHORT_HEARTBEAT_S = 10
"""Connections with a shorter heartbeat do not wait for the checks of the others, which can lag by seconds."""
MAX_IDLE_S = 3600.0
"""The check interval for idle connections without heartbeats."""

_log = logging.getLogger(__name__)
_read_buffer = memoryview(bytearray(READ_BYTES_RANGE[1]))
"""Shared by all sockets. Each read is copied out at once."""


class AmqpSocket(asyncio.BufferedProtocol):
    """The asyncio protocol for one client connection."""

    def __init__(
        self,
        scheduler: Scheduler,
        clock: SteadyClock,
        queues: Queues,
        broker: NodeBroker,
        sockets: ClientSockets,
        config: ListenerConfig,
        admission: Admission,
        *,
        is_tunneled: bool = False,
        create_front_end: Callable[[TranslatedConnection], FrontEnd] | None = None,
    ) -> None:
        self._create_front_end = create_front_end
        self._is_tunneled = is_tunneled
        self._scheduler = scheduler
        self._running_time = scheduler.running_time
        self._is_established = False
        self._queues = queues
        self._broker = broker
        self._sockets = sockets
        self._config = config
        self._admission = admission
        self._transport: asyncio.Transport | None = None
        self._is_reading_paused = False
        self._has_undecoded_input = False
        """True while WebSocket frames wait for a time slice."""
        self._undecoded_bytes = 0
        self.connection: Connection
        self._is_writing_paused = False
        """True while the transport's write buffer is full."""
        self._backlog: deque[bytes | memoryview] = deque()
        """Output that has not been passed to the transport yet."""
        self._backlog_bytes = 0
        self._deliveries_end = 0
        """The output offset after the last delivery to a consumer."""
        self.is_write_deferred = False
        self._linger_timer: asyncio.TimerHandle | None = None
        self._has_sent_eof = False
        self._has_withheld_credit = False
        self._is_release_scheduled = False
        self._uncounted = broker.counters.uncounted
        self.is_idle = False
        """True while only the deadline of the next heartbeat is scheduled. The next flush ends this."""
        self.id = ""
        self.connected_at = clock.now() / 1000

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)
        transport.set_write_buffer_limits(high=WRITE_HIGH_WATER_BYTES)
        peer = transport.get_extra_info("peername") or ("0.0.0.0", 0)  # noqa: S104  The client has left.
        local_address = transport.get_extra_info("sockname") or ("?", 0)
        is_loopback = _is_loopback(peer[0])
        if (header := self._admission.proxy_header) is not None:
            peer = header.client or peer
            local_address = header.server or local_address
            # Any remote host can send a header, so a header can only take the loopback privileges away.
            is_loopback = is_loopback and _is_loopback(peer[0])
        front_end = self._create_front_end
        create_connection = Connection if front_end is None else partial(TranslatedConnection, front_end)
        self.connection = connection = create_connection(
            self._broker,
            self._config.connection,
            peer=f"{peer[0]}:{peer[1]} -> {local_address[0]}:{local_address[1]}",
            loopback=is_loopback,
            tls=transport.get_extra_info("ssl_object") is not None,
            now=self._running_time.read_at(self._scheduler.loop.time()),
        )
        connection.is_tunneled = self._is_tunneled
        if connection.tls and not self._is_tunneled and self._config.tls is not None:
            connection.certificate_user = self._config.tls.settings.user_of(
                transport.get_extra_info("peercert")
            )
        connection.source = self._admission.source
        connection.wake = self._wake
        connection.clock = self._running_time
        connection.report_error = self._log_internal_error
        connection.count_buffered = self._count_buffered
        connection.abort = self._abort
        self._sockets.add(self)
        self.id = self._broker.opened(connection)
        connection.update_memory(0)

    @property
    def tls_session(self) -> tuple[str, str] | None:
        """The negotiated protocol version and cipher suite, or None without TLS."""
        session = None if self._transport is None else self._transport.get_extra_info("ssl_object")
        return None if session is None else (session.version(), session.cipher()[0])

    def eof_received(self) -> None:
        # The client may still read, and the transport sends only its own buffer before it closes.
        if self.is_write_deferred:
            self._write_deferred()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._backlog.clear()  # ``unsent_bytes`` no longer counts it, and the release may have to wait.
        self._backlog_bytes = 0
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        self.connection.suspend_deliveries()
        self._release_when_drained()

    def _release_when_drained(self) -> None:
        # With TLS, the EOF can arrive in the same read as the last publishes, so pausing does not hold it back.
        # If an alarm blocks those publishes, ``tick`` ends the wait.
        if self._is_release_scheduled or self.connection.has_waiting_input or self._has_undecoded_input:
            return
        self._is_release_scheduled = True
        self._admission.release()
        # Thousands of sockets can close in one iteration of the loop, as when a proxy restarts. The loop's own
        # work for them is outside the time slice, so their release must not overrun it as well.
        if self._broker.slice.is_over:
            # In one shared lane, the releases could fall behind new connections.
            self._broker.slice.defer(self._release, self, self.connection.vhost)
            self._scheduler.wake()
        else:
            self._release()

    def _release(self) -> None:
        self.connection.call_isolated(self.connection.on_socket_closed)
        self._sockets.remove(self)
        self._uncounted.pop(self.connection, None)
        # Break the reference cycles, so that short-lived connections are freed without the garbage collector.
        self.connection.wake = _noop
        self.connection.report_error = _log_error_after_close
        self.connection.count_buffered = int
        self.connection.abort = _noop
        self.connection.release_memory()
        if not self.connection.is_close_reported:
            log = _log if self.connection.user else unauthenticated_log
            log.info(
                "connection %s from %s closed: %s", self.id, self.connection.peer, self.connection.reason
            )

    def get_buffer(self, sizehint: int) -> memoryview:
        memory = self._broker.memory
        size = (memory.capacity - memory.used) // FREE_MEMORY_TO_READ_SIZE_RATIO
        return _read_buffer if size >= READ_BYTES_RANGE[1] else _read_buffer[: max(READ_BYTES_RANGE[0], size)]

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(_read_buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        self.connection.counts.received += len(data)
        self._process(data)
        if len(data) >= READ_BYTES_RANGE[0]:
            self._pause_if_behind()

    def _pause_if_behind(self) -> None:
        """Stop reading at once if input is waiting to be processed. The loop may read many times before a flush."""
        if self.connection.is_paused or self._has_undecoded_input:
            self._set_reading(False)

    def _process(self, data: bytes) -> None:
        connection = self.connection
        self._uncounted[connection] = None
        now = self._running_time.read_at(self._scheduler.loop.time())
        if self.is_idle and connection.skip_heartbeat(data, now):
            return
        try:
            connection.receive(data, now)
            if not connection.user:
                self._limit_unauthenticated_input()
        except Exception as error:
            connection.on_internal_error(error)
        # Most reads are publishes or acks, which change nothing that ``flush`` handles.
        if connection.out or connection.is_paused or not self._is_established or not connection.is_running:
            self._sockets.mark_dirty(self)
        else:
            self._scheduler.wake()  # Only a loop iteration starts the next time slice.

    def _limit_unauthenticated_input(self) -> None:
        connection = self.connection
        if connection.user or connection.counts.received <= MAX_UNAUTHENTICATED_BYTES:
            return
        may_pipeline = self._create_front_end is not None and connection.is_stalled
        if may_pipeline and connection.counts.received <= MAX_PIPELINED_BYTES:
            self._set_reading(False)  # The event loop would read many more times before the next flush.
        else:
            connection.drop(f"more than {MAX_UNAUTHENTICATED_BYTES} bytes before authentication")

    def tick(self) -> None:
        """Check heartbeats and timeouts."""
        if self.connection.alarm and self._has_peer_closed():
            # A blocked socket is not read, so its EOF would go unnoticed. Other clients may need its unacked
            # messages to clear the alarm.
            self.connection.on_socket_closed()
        unsent_bytes = self.unsent_bytes
        undelivered_bytes = unsent_bytes and unsent_bytes + self._kernel_unacked_bytes()
        self.connection.call_isolated(
            self.connection.tick,
            self._running_time(),
            is_reading=not self._is_reading_paused,
            buffered_bytes=undelivered_bytes,
        )
        if self._has_withheld_credit:
            self._has_withheld_credit = False
            self._resume_consumers()

    def idle_time_s(self) -> float:
        """Return for how long ``tick`` has nothing to do, or at most 0. Call this after ``tick`` and ``flush``."""
        if (
            self._transport is None
            or self.unsent_bytes
            or self._is_reading_paused
            or self._has_undecoded_input
        ):
            return 0.0
        return min(MAX_IDLE_S, self.connection.idle_until() - self._running_time())

    def _log_internal_error(self, error: Exception) -> None:
        log = _log if self.connection.user else unauthenticated_log
        log.error(
            "connection %s from %s closed after an internal error",
            self.id,
            self.connection.peer,
            exc_info=error,
        )

    def _wake(self) -> None:
        self._sockets.mark_dirty(self)

    def _resume_consumers(self) -> None:
        """Resume deliveries to the connection's consumers after the write buffer has drained."""
        consumers = (
            consumer
            for channel in self.connection.channels.values()
            for consumer in channel.consumers.values()
            if hasattr(consumer, "queue")  # Unset until the consumer's permission has been checked.
        )
        for group in {getattr(consumer.queue, "group", -1) for consumer in consumers}:
            proxy = self._queues.proxies.get(group)
            if proxy is not None:
                self._queues.schedule_flush(proxy)

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        if not self._backlog:
            self._resume_consumers()
        self._wake()

    @property
    def is_congested(self) -> bool:
        """True if deliveries to this socket's consumers must wait."""
        connection = self.connection
        if connection.is_over_share:
            self._has_withheld_credit = True
            return True
        return self._is_writing_paused or bool(self._backlog) or not connection.can_deliver

    def flush(self) -> None:
        """Write the connection's output, and pause or resume reading as it requires."""
        connection = self.connection
        transport = self._transport
        if self.is_idle:
            self._sockets.end_idle(self)
        if transport is None:
            self._release_when_drained()
            return
        self._uncounted[connection] = None
        # The limits of users and virtual hosts count a connection only from open-ok until it begins to close.
        # At all other times it counts against the port's limit on unauthenticated connections.
        if connection.is_released:
            self._admission.closing()
        elif connection.vhost and not self._is_established:
            self._is_established = True
            self._admission.authenticated()
        deliveries = connection.out_deliveries
        output = self._take_output()
        may_write_much = self._sockets.flushed_bytes < MAX_FLUSH_BYTES
        if output:
            size = sum(map(len, output))
            connection.counts.sent += size
            if deliveries:
                self._deliveries_end = connection.counts.sent
            if (
                size <= (WRITE_HIGH_WATER_BYTES if may_write_much else SMALL_WRITE_BYTES)
                and not self._backlog
                and not (deliveries and self._is_writing_paused)
            ):
                self._write(transport, b"".join(output))
            else:
                self._backlog += output if size > MIN_MEAN_PART_BYTES * len(output) else (b"".join(output),)
                self._backlog_bytes += size
                connection.record_unsent(deliveries, connection.counts.sent - size)
        if self._backlog and not self._is_writing_paused and not self.is_write_deferred:
            if may_write_much:
                self._write_backlog(transport)
            else:
                self.is_write_deferred = True
                self._broker.slice.defer(self._write_deferred, self, connection.vhost)
        was_closed = connection.is_closed
        unsent_bytes = transport.get_write_buffer_size() + self._backlog_bytes
        connection.update_memory(unsent_bytes + self._undecoded_bytes)
        if unsent_bytes or connection.owner.output_size:
            connection.owner.set_output_size(unsent_bytes if connection.has_read_recently else 0)
        if connection.is_closed:
            if was_closed:
                self._half_close(transport)
            else:
                self._wake()  # The client was just evicted, and the reason is not written yet.
            return
        is_input_waiting = connection.is_paused or self._has_undecoded_input
        if self._is_reading_paused or self._is_writing_paused or self._backlog or is_input_waiting:
            self._set_reading(self._should_read())

    def _count_buffered(self) -> int:
        return self.unsent_bytes + self._undecoded_bytes

    def _abort(self) -> None:
        self._backlog.clear()
        self._backlog_bytes = self._undecoded_bytes = 0
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()

    def _write(self, transport: asyncio.Transport, data: bytes) -> None:
        """Write to the client. Drop the data if an MQTT or STOMP client has reset the connection.

        These clients close without waiting for a reply. A failed write would close the transport before it has read
        their last acknowledgements and DISCONNECT, so messages would be repeated and the will published.
        """
        self._sockets.flushed_bytes += len(data)
        descriptor = (
            None if self._create_front_end is None or transport.is_closing() else self._file_descriptor
        )
        is_reset = False
        if descriptor is not None and not (self.connection.tls or transport.get_write_buffer_size()):
            try:
                data = data[os.write(descriptor, data) :]
            except ConnectionError:
                is_reset = True
            except OSError:
                pass  # The transport waits for space, or reports the error.
        elif descriptor is not None:
            is_reset = self._has_peer_closed(select.POLLHUP)
        if not is_reset:
            transport.write(data)
        elif self.connection.can_deliver:
            # While reading is paused, the EOF goes unnoticed, and a consumer without acks would empty its queue.
            self.connection.suspend_deliveries()

    def _take_output(self) -> list[bytes | memoryview]:
        return self.connection.take_output()

    def _write_deferred(self) -> None:
        self.is_write_deferred = False
        if self._backlog and self._transport is not None and not self._is_writing_paused:
            self.connection.call_isolated(self._write_backlog, self._transport)
            self._wake()  # A flush updates the connection's memory.

    def _write_backlog(self, transport: asyncio.Transport) -> None:
        backlog = self._backlog
        remaining = WRITE_HIGH_WATER_BYTES
        parts: list[bytes | memoryview] = []
        while backlog and remaining:
            part = backlog.popleft()
            if len(part) > remaining:
                backlog.appendleft(memoryview(part)[remaining:])
                part = memoryview(part)[:remaining]
            parts.append(part)
            remaining -= len(part)
        self._backlog_bytes -= WRITE_HIGH_WATER_BYTES - remaining
        self.connection.written_offset = self.connection.counts.sent - self._backlog_bytes
        if not backlog:
            self.connection.unsent_offsets.clear()
        self._write(transport, b"".join(parts))
        if not self._is_writing_paused:
            if not backlog:
                self._resume_consumers()
            self._wake()

    def _half_close(self, transport: asyncio.Transport) -> None:
        """Close the write side, and discard input until the client closes its side.

        Closing a socket with unread data resets the connection, and the client might never receive the
        ``close-ok`` or the reason for the close.
        """
        if self._has_sent_eof or transport.is_closing():
            return
        self._has_sent_eof = not self._backlog
        if self._has_sent_eof and not transport.can_write_eof():
            transport.close()
            return
        self._set_reading(True)
        if self._has_sent_eof:
            try:
                transport.write_eof()
            except OSError as error:
                if error.errno != errno.ENOTCONN:  # The client has closed first, which the next read reports.
                    raise
        if self._linger_timer is None:
            connection = self.connection
            # The ``close-ok`` for a slow consumer can be behind many unread deliveries.
            is_closed_by_client = connection.user and not connection.is_close_reported
            timeout_s = connection.settings.close_timeout if is_closed_by_client else LINGER_TIMEOUT_S
            self._linger_timer = asyncio.get_running_loop().call_later(timeout_s, transport.abort)

    def _should_read(self) -> bool:
        """Return whether to keep reading. A client that causes replies and does not read them is eventually paused.

        Unread deliveries are limited by credit, and must not hold back the client's acks, publishes and heartbeats.
        """
        is_backlogged = (
            (self._is_writing_paused or bool(self._backlog))
            and self.connection.counts.sent - self._deliveries_end > SMALL_WRITE_BYTES
            and (self.unsent_bytes > STOP_READING_ABOVE_BYTES or self.connection.is_over_share)
        )
        return not (self.connection.is_paused or self._has_undecoded_input or is_backlogged)

    def _has_peer_closed(self, event: int = select.POLLRDHUP) -> bool:
        descriptor = self._file_descriptor
        if descriptor is None:
            return True
        poll = select.poll()
        poll.register(descriptor, event)
        return bool(poll.poll(0))

    def _kernel_unacked_bytes(self) -> int:
        """Return the bytes in the kernel's send queue that the client's TCP stack has not acknowledged.

        This number falls long before the socket becomes writable again. Nothing else distinguishes a slow
        client from a stuck one.
        """
        descriptor = self._file_descriptor
        if descriptor is None:
            return 0
        return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)

    @property
    def _file_descriptor(self) -> int | None:
        """The file descriptor, or None if the socket is closed. A TLS transport is notified of that later."""
        raw_socket = None if self._transport is None else self._transport.get_extra_info("socket")
        return None if raw_socket is None or raw_socket.fileno() < 0 else raw_socket.fileno()

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes buffered for the client."""
        return (
            self._transport.get_write_buffer_size() + self._backlog_bytes
            if self._transport is not None
            else 0
        )

    def _set_reading(self, should_read: bool) -> None:
        if (
            should_read is self._is_reading_paused
            and self._transport is not None
            and not self._transport.is_closing()
        ):
            self._is_reading_paused = not should_read
            if should_read:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()


class ClientSockets:
    """The open client sockets, and the subset to flush at the end of the current event loop iteration.

    A socket is checked periodically until a check finds it idle, and then only when a heartbeat is due. Whatever
    needs the periodic checks (unacked deliveries, unread output, paused input, closing) begins with a flush.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.by_connection: dict[Connection, AmqpSocket] = {}
        self.dirty: set[AmqpSocket] = set()
        self.flushed_bytes = 0
        """The bytes written to all sockets since the last flush began."""
        self._wake = scheduler.wake
        self._slice = scheduler.slice
        check = Phase.CLIENTS, self._check_timeouts, HEARTBEAT_CHECK_INTERVAL_S, MAX_CHECKS_PER_TICK
        self._short_heartbeats = RecurringCheck(scheduler, *check, is_punctual=True)
        self._long_heartbeats = RecurringCheck(scheduler, *check)
        self.checks: list[RecurringCheck[AmqpSocket]] = []
        """Further recurring checks of the sockets that are not idle."""
        scheduler.add_work_source(lambda: self.dirty)

    def add(self, client: AmqpSocket) -> None:
        self.by_connection[client.connection] = client
        for check in (self._short_heartbeats, *self.checks):
            check.add(client)

    def end_idle(self, client: AmqpSocket) -> None:
        """Resume the periodic checks of a socket."""
        client.is_idle = False
        client.connection.end_idle()
        self._heartbeats_of(client).add(client)
        for check in self.checks:
            check.add(client)

    def _heartbeats_of(self, client: AmqpSocket) -> RecurringCheck[AmqpSocket]:
        # The heartbeat is negotiated before the virtual host is opened, and never changes afterward.
        is_long = client.connection.vhost and not 0 < client.connection.heartbeat < SHORT_HEARTBEAT_S
        return self._long_heartbeats if is_long else self._short_heartbeats

    def remove(self, client: AmqpSocket) -> None:
        del self.by_connection[client.connection]
        self.dirty.discard(client)
        client.is_idle = False
        for check in (self._short_heartbeats, self._long_heartbeats, *self.checks):
            check.discard(client)
        self._wake()

    def mark_dirty(self, client: AmqpSocket) -> None:
        """Schedule a flush for a socket whose connection has output or has received data."""
        self.dirty.add(client)
        self._wake()

    def flush(self) -> None:
        sockets = self.dirty
        self.dirty = set()
        self.flushed_bytes = 0
        for client in sockets:
            client.connection.call_isolated(client.flush)

    def _check_timeouts(self, client: AmqpSocket) -> int:
        """Check a connection's heartbeat and timeouts."""
        heartbeats = self._heartbeats_of(client)
        was_idle = client.is_idle
        if not was_idle and heartbeats is self._long_heartbeats:
            self._short_heartbeats.discard(client)
            heartbeats.add(client)
        client.is_idle = False  # Sending a heartbeat is not activity.
        client.tick()
        self.dirty.discard(client)
        client.connection.call_isolated(client.flush)
        if (idle_s := client.idle_time_s()) > 0:
            client.is_idle = True
            heartbeats.add(client, idle_s)
            for check in self.checks:
                check.discard(client)
        elif was_idle and client.connection in self.by_connection:
            self.end_idle(client)
        return 1

    def is_congested(self, consumer: ClientConsumer) -> bool:
        """Return whether the write buffer of the consumer's socket is full, or its deliveries wait before that.

        Waiting deliveries are settled later, which flushes their proxy and so returns the credit.
        """
        client = self._socket_of(consumer)
        return consumer.unsent_count > 0 or (client is not None and client.is_congested)

    def cancel_consumers(self, consumers: Iterable[ClientConsumer]) -> None:
        """Send ``basic.cancel`` to each of ``consumers``, over several time slices if there are many.

        Their queues must be closed already, so that those that wait get no more deliveries.
        """
        if waiting := deque(consumers):
            self._slice.run(partial(self._cancel_batch, waiting), vhost=waiting[0].channel.connection.vhost)

    def _cancel_batch(self, waiting: deque[ClientConsumer]) -> None:
        for _ in range(min(len(waiting), MAX_CANCELS_PER_STEP)):
            consumer = waiting.popleft()
            consumer.on_queue_closed()
            client = self._socket_of(consumer)
            if client is not None:
                self.mark_dirty(client)
        if waiting:
            self._slice.defer(partial(self._cancel_batch, waiting), vhost=waiting[0].channel.connection.vhost)

    def _socket_of(self, consumer: ClientConsumer) -> AmqpSocket | None:
        connection = consumer.channel.connection
        return self.by_connection.get(connection) if isinstance(connection, Connection) else None

    def close_all(self, reason: str) -> None:
        for client in list(self.by_connection.values()):
            client.connection.close(reason)
            self.mark_dirty(client)


@dataclass(frozen=True, slots=True)
class ListenerConfig:
    """The settings of the client ports."""

    addresses: listener_addresses.ListenAddresses
    connection: ConnectionSettings
    max_connections: int
    tls: TlsCertificates | None
    oauth: oauth_settings.OAuthSettings | None
    uses_proxy_protocol: bool
    http_backend: HttpBackend | None = None
    """Set if ``MQ_AUTH_BACKENDS`` differs from the default."""
    protocol_ports: tuple[ProtocolPort, ...] = ()
    tls_handshake_bytes: int = 0
    """The memory for the TLS handshakes in progress."""

    def serves(self, front_end: str) -> bool:
        """Return whether this node has a port for ``mqtt`` or ``stomp``."""
        return any(port.type.front_end == front_end for port in self.protocol_ports)

    @classmethod
    def from_environment(cls, config: ClusterConfig, me: NodeConfig) -> ListenerConfig:
        """Read the ``MQ_`` variables. Raise ``ConfigError`` if one is invalid."""
        oauth = oauth_settings.from_environment()
        addresses = listener_addresses.from_environment(config.host)
        limits = ResourceLimits.from_environment(sum(node.host == me.host for node in config.nodes), 0)
        connection = replace(
            connection_settings(limits.max_message_bytes), requires_tls=addresses.requires_tls
        )
        if oauth is not None or env.MQ_AUTH_BACKENDS:  # HTTP backends often take tokens as passwords too.
            frame_max = connection.handshake_frame_max + oauth_settings.MAX_TOKEN_BYTES
            connection = replace(connection, handshake_frame_max=frame_max)
        tls_settings = from_environment(config, me)
        tls = None if tls_settings is None else TlsCertificates(tls_settings)
        http = None
        if set(env.MQ_AUTH_BACKENDS) not in (set(), {"internal", "oauth2"} if oauth else {"internal"}):
            # Imported on demand, to save the memory of nodes that do not use it.
            from brokers.embedded.engine.node.listeners import http_backend

            http = http_backend.HttpBackend()
        ports = tuple(port for port in protocol_ports(config, me) if port.node == me.name)
        return cls(
            addresses,
            connection,
            max_connections(),
            tls,
            oauth,
            env.MQ_PROXY_PROTOCOL,
            http,
            ports,
            limits.memory_bytes // 4,
        )


class AmqpListener:
    """Opens the client ports. ``accept`` creates the protocol object for an admitted AMQP client."""

    def __init__(self, local: LocalNode, config: ListenerConfig, accept: partial[AmqpSocket]) -> None:
        self.front_ends: dict[str, Callable[[TranslatedConnection], FrontEnd]] = {}
        """The front ends of the enabled protocols, ``mqtt`` and ``stomp``."""
        self.limiter = amqp_limiter(config.max_connections, config.tls_handshake_bytes)
        self.accept = accept
        self._local = local
        self._config = config
        self._servers: list[tuple[str, bool, asyncio.Server]] = []

    async def start(self) -> list[str]:
        """Start listening, and return the addresses on which the plain AMQP port is open."""
        config = self._config
        is_proxied = self._config.uses_proxy_protocol
        # These ports open first, because an open AMQP port tells scripts that the node is ready.
        for port in config.protocol_ports:
            kind = port.type
            proxied = env.MQ_PROXIED_PROTOCOLS
            has_header = kind.protocol in proxied if proxied else is_proxied
            await self._listen(
                kind.name, self._factory(port), port.hosts, port.number, kind.is_tls, has_header
            )
        hosts = await self._listen(
            "amqp", self.accept, config.addresses.plain, self._local.me.amqp, False, is_proxied
        )
        if config.tls is not None:
            number = config.tls.settings.port
            await self._listen("amqp/ssl", self.accept, config.addresses.tls, number, True, is_proxied)
        return hosts

    def _factory(self, port: ProtocolPort) -> ProtocolFactory:
        create_socket: Callable[..., AmqpSocket] = AmqpSocket
        if port.type.is_websocket:
            # Imported on demand, to save the memory of nodes that do not use it.
            from brokers.embedded.engine.node.listeners.websocket import Endpoint, WebSocketClient

            create_socket = partial(WebSocketClient, endpoint=Endpoint.from_environment(port.type.front_end))
        # MQ_AUTH_MECHANISMS is for AMQP. The other protocols have their own settings for certificate logins.
        config = replace(self._config, connection=replace(self._config.connection, mechanisms=ALL_MECHANISMS))
        components = self.accept.args[:-1]  # The last argument is the configuration.
        return partial(
            create_socket, *components, config, create_front_end=self.front_ends[port.type.front_end]
        )

    async def _listen(
        self,
        protocol: str,
        factory: ProtocolFactory,
        addresses: Sequence[str],
        port: int,
        is_tls: bool,
        is_proxied: bool,
    ) -> list[str]:
        hosts = listening_hosts(addresses, port)
        tls = self._config.tls.context if is_tls and self._config.tls is not None else None
        if is_proxied:  # The proxy sends its header before the TLS handshake.
            factory = partial(ProxiedProtocol, self.limiter, factory, tls)
            tls = None
        self._servers.append((protocol, is_tls, await self.limiter.listen(factory, hosts, port, tls)))
        if protocol != "amqp":
            _log.info("%s serves %s on %s, port %s", self._local.me.name, protocol, " and ".join(hosts), port)
        return hosts

    def open_ports(self) -> list[tuple[str, str, int, bool]]:
        """Return the protocol, address, port and use of TLS of each socket that is accepting clients."""
        return [
            (protocol, address[0], address[1], is_tls)
            for protocol, is_tls, server in self._servers
            for address in (listening.getsockname() for listening in server.sockets or ())
        ]

    def close(self) -> None:
        """Stop accepting clients. Established connections stay open."""
        for _, _, server in self._servers:
            server.close()


def _is_loopback(host: str) -> bool:
    return ip_address(host.partition("%")[0]).is_loopback


def _log_error_after_close(error: Exception) -> None:
    _log.error("internal error on a connection that is already closed", exc_info=error)


def _noop() -> None:
    """The wake callback of a connection whose socket is closed."""


def listening_hosts(hosts: Sequence[str], port: int) -> list[str]:
    """Return ``hosts`` plus the IPv6 loopback address, because "localhost" may resolve to either family.

    The IPv6 address is omitted if the machine has no IPv6 or another process uses the port there.
    """
    if "::" in hosts or "::1" in hosts:
        return [*hosts]
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("::1", port))
    except OSError as error:
        _log.info("no listener on ::1, port %d: %s", port, error)
        return [*hosts]
    return [*hosts, "::1"]


def max_connections() -> int:
    """Return the connection limit, ``MQ_MAX_CONNECTIONS``.

    The default is the file descriptor limit minus a reserve for the log and the peers, and at most
    ``MAX_CONNECTIONS``.
    """
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    default = MAX_CONNECTIONS if descriptors < 0 else max(1, min(MAX_CONNECTIONS, descriptors * 4 // 5))
    return default if env.MQ_MAX_CONNECTIONS is None else env.MQ_MAX_CONNECTIONS


def amqp_limiter(max_open: int, tls_bytes: int) -> ConnectionLimiter:
    """Return the connection limiter that all client ports share."""
    return ConnectionLimiter(
        "AMQP", 2 * MAX_HANDSHAKES_PER_ADDRESS, MAX_HANDSHAKES_PER_ADDRESS, max_open, tls_bytes
    )


def connection_settings(default_max_message_size: int = MAX_MESSAGE_BYTES) -> ConnectionSettings:
    """Return the connection settings, with unpredictable server-generated names."""
    return ConnectionSettings(
        token=lambda: secrets.token_urlsafe(16),
        heartbeat=env.MQ_HEARTBEAT,
        frame_max=env.MQ_FRAME_MAX,
        channel_max=env.MQ_CHANNEL_MAX,
        max_message_size=env.MQ_MAX_MESSAGE_SIZE or default_max_message_size,
        mechanisms=env.MQ_AUTH_MECHANISMS,
    )
