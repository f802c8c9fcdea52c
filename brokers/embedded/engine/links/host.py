"""The services that a node provides to its links: connections, metadata and events."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from brokers.embedded.engine import __version__
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.accounting import Owner
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.table import Table, encode_table
from brokers.embedded.engine.core.links.definitions import KEEP_ROUTE
from brokers.embedded.engine.core.links.frames import FRAME_MAX
from brokers.embedded.engine.core.links.uri import TLS_FILE_OPTIONS, AmqpUri
from brokers.embedded.engine.core.metadata.accounts import Account
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.parameters import Parameter, default_vhost
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.engine.core.queue.deduplication import EXEMPT_PUBLISHES
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.links.client import CHUNK_BYTES, CLIENT_BYTES, Client, LinkError
from brokers.embedded.engine.management.base import Component
from brokers.embedded.engine.node.alarms import MEMORY
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.amqp import AmqpListener
from brokers.embedded.engine.node.listeners.broker import CAPABILITIES
from brokers.embedded.engine.node.listeners.publish_router import IMPERSONATOR
from brokers.embedded.engine.node.queues.ordered import ORDERED_PUBLISHES
from brokers.embedded.engine.node.resource_limits import ResourceLimits
from brokers.embedded.engine.resolver import Lookups, connect_first, resolve
from brokers.system.tls import create_client_context

CONNECT_TIMEOUT_MS: Final = 10_000
DIAL_INTERVAL_S: Final = 0.002
"""Limits the DNS lookups and connection attempts of all links on a node."""
MAX_DNS_THREADS: Final = 64
HEARTBEAT_S: Final = 5
"""A remote source holds the deliveries of a frozen node for two or three times as long."""


class LinkHost(Component):
    def __init__(
        self, cluster: ClusterComponents, messaging: MessagingComponents, listener: AmqpListener
    ) -> None:
        super().__init__(cluster, messaging)
        self._listener = listener
        self._dial_lock = asyncio.Lock()
        self._lookups = Lookups(MAX_DNS_THREADS)
        self._tls_loader = ThreadPoolExecutor(1, "link-tls")  # Snapshots and repairs need the default pool.
        self.metadata = cluster.metadata
        self.local = cluster.local
        self.queues = messaging.queues
        self.events = messaging.broker.events
        self.memory = messaging.broker.memory
        # A link between two remote brokers is not bound by a lower limit for this node's publishers.
        default_limit = ResourceLimits(self._alarms.memory_limit, 0).max_message_bytes
        self._max_message_bytes = max(default_limit, self._listener_config.connection.max_message_size)
        self.scheduler = cluster.scheduler

    @property
    def cluster_name(self) -> str:
        return str(self._broker.server_properties()["cluster_name"])

    def find_leader(self, group: int | None) -> QueueLeader | None:
        """Return the leader of a queue if it is on this node."""
        replica = None if group is None else self.queues.replicas.get(group)
        return replica.leader if replica else None

    def is_active(self) -> bool:
        """Return whether this node's metadata is current, and its site may move messages."""
        return self._lease.is_valid() and self._guard.can_act()

    @property
    def has_memory_alarm(self) -> bool:
        return MEMORY in self._alarms.active

    def find_holder(self, vhost: str, link: str) -> int | None:
        """Return the boot ID of the process that has claimed a link."""
        vhosts = self.metadata.state.vhosts
        return vhosts[vhost].link_holders.get(link) if vhost in vhosts else None

    async def commit(self, command: Command) -> None:
        try:
            await self._committer.commit(command)
        except ControlError as error:
            raise LinkError(f"cannot update the link's replicated state: {error.text}") from error

    async def connect(
        self,
        uri: AmqpUri,
        parameter: Parameter,
        name: str,
        direct_queue: str | None = None,
        *,
        has_local_source: bool = False,
    ) -> Client:
        """Open a connection for a link of ``parameter``. Raise ``LinkError``, ``AmqpError`` or ``OSError``.

        All publishes of a local connection go to ``direct_queue``, if given, with any exchange and routing key.
        """
        properties: Table = {
            "product": "mqconsole",
            "version": __version__,
            "connection_name": name,
            "capabilities": CAPABILITIES,
            ORDERED_PUBLISHES: True,
        }
        if has_local_source and uri.is_local:
            properties[EXEMPT_PUBLISHES] = True
        vhost = uri.vhost or default_vhost(parameter.component, parameter.vhost)
        owner = parameter.owner
        if vhost.startswith(CONSOLE_VHOST):
            raise LinkError(f"access to vhost '{vhost}' refused")
        if not uri.is_local:
            async with self._dial_lock:
                await asyncio.sleep(DIAL_INTERVAL_S)
        memory = self.memory.create_owner(parameter.vhost, "link", parameter.name)
        if memory.is_over_share(CLIENT_BYTES):
            raise LinkError("the links of the virtual host use their share of this node's memory")
        release_socket = self._reserve_socket(parameter.vhost)
        client = None
        try:
            async with asyncio.timeout(
                (int(uri.options.get("connection_timeout", 0)) or CONNECT_TIMEOUT_MS) / 1000
            ):
                client = await (
                    self._open_local(uri, owner, properties, memory, direct_queue)
                    if uri.is_local
                    else self._dial(uri, owner, memory)
                )
                client.vhost = vhost
                client.on_abort = release_socket
                if not uri.is_local:
                    heartbeat_s = int(uri.options.get("heartbeat", HEARTBEAT_S))
                    await client.log_in(_build_login(uri, properties), heartbeat_s)
                await client.request(m.ConnectionOpen(vhost), m.ConnectionOpenOk, 0)
        except BaseException:
            (release_socket if client is None else client.abort)()
            raise
        return client

    def _reserve_socket(self, vhost: str) -> Callable[[], None]:
        """Count a link's socket like a client's, and return the function that releases it."""
        sockets = self._broker.shares.sockets.get_shared_owner(vhost, "link")
        admission = None if sockets.is_over_share() else self._listener.limiter.admit("127.0.0.1", bool)
        if admission is None:
            raise LinkError("the links of the virtual host use their share of this node's connection limit")
        admission.authenticated()
        sockets.resize(sockets.size + 1)

        def release() -> None:
            admission.release()
            sockets.resize(sockets.size - 1)

        return release

    async def _open_local(
        self, uri: AmqpUri, owner: str | None, properties: Table, memory: Owner, direct_queue: str | None
    ) -> Client:
        """Connect through a socket pair, so that the node serves, limits and lists the link like any client."""
        ours, theirs = socket.socketpair()
        streams = await asyncio.open_connection(sock=ours, limit=CHUNK_BYTES)
        client = Client(*streams, uri, memory)
        admission = self._listener.limiter.admit("127.0.0.1", client.abort)
        try:
            if admission is None:
                theirs.close()
                raise LinkError("the node has reached its connection limit")
            server = self._listener.accept(admission)
            await asyncio.shield(self._scheduler.loop.connect_accepted_socket(lambda: server, theirs))
            connection = server.connection
            connection.peer = f"<link.{server.id}>"
            connection.set_client_properties(properties)
            principal: Account | str = owner or CONSOLE_USER
            if self._is_trusted(owner):
                # The owner's permissions still apply, and any change of the user closes the connection.
                user = self.metadata.state.users.get(owner or "")
                principal = Account(owner or CONSOLE_USER, "internal", (IMPERSONATOR,), user)
            elif (
                direct_queue is not None
            ):  # The messages could name exchanges that the owner cannot write to.
                raise LinkError(f"'{KEEP_ROUTE}' needs an administrator as the shovel's owner, not {owner!r}")
            self._broker.register_direct(connection, principal)
            if direct_queue is not None:
                self._broker.router.direct_queues[connection] = direct_queue
        except BaseException:
            client.abort()
            raise
        client.frame_max = FRAME_MAX
        connection.tune(0, client.frame_max, 0)
        client.server_properties = self._broker.server_properties()
        return client

    def _is_trusted(self, owner: str | None) -> bool:
        user = self.metadata.state.users.get(owner or "")
        return owner is None or (user is not None and "administrator" in user.tags)

    async def _dial(self, uri: AmqpUri, owner: str | None, memory: Owner) -> Client:
        loop = self._scheduler.loop
        tls = await loop.run_in_executor(self._tls_loader, get_tls_context, uri) if uri.is_tls else None
        server_name = uri.options.get("server_name_indication", "disable")
        server_name = uri.host if server_name == "disable" else server_name
        reader, writer = await connect_first(
            await resolve(uri.host, self._lookups),
            lambda address: asyncio.open_connection(
                address, uri.port, ssl=tls, server_hostname=server_name if tls else None, limit=CHUNK_BYTES
            ),
            lambda streams: streams[1].close(),
        )
        if not self._is_trusted(owner) and self._broker.logins.is_loopback_only(uri.user):
            address = ip_address(writer.get_extra_info("sockname")[0])
            if (getattr(address, "ipv4_mapped", None) or address).is_loopback:
                writer.transport.abort()
                raise LinkError(
                    "only an administrator's link can log in as a user that is limited to loopback"
                )
        return Client(reader, writer, uri, memory, self._max_message_bytes)


def _build_login(uri: AmqpUri, properties: Table) -> m.ConnectionStartOk:
    password = uri.reveal_password()
    if "\0" in uri.user + password:  # NUL would shift the fields of PLAIN and select another user.
        raise LinkError("the user name and the password must not contain a NUL character")
    mechanism = uri.options.get("auth_mechanism", "plain").upper()
    responses = {
        "PLAIN": f"\0{uri.user}\0{password}".encode(),
        "AMQPLAIN": encode_table({"LOGIN": uri.user, "PASSWORD": password})[4:],
        "EXTERNAL": b"",
    }
    return m.ConnectionStartOk(properties, mechanism, responses[mechanism])


def get_tls_context(uri: AmqpUri) -> ssl.SSLContext:
    """Return a context that is cached until its files change, because the system's CAs take long to load."""
    options = {
        name: value
        for name, value in uri.options.items()
        if name in {*TLS_FILE_OPTIONS, "verify", "password"}
    }
    for option in TLS_FILE_OPTIONS & options.keys():
        if not Path(options[option]).is_file():
            raise LinkError(f"the URI option '{option}' does not name a file on this node")
    files = [Path(options[option]).stat() for option in TLS_FILE_OPTIONS & options.keys()]
    return _create_tls_context(tuple((file.st_ino, file.st_ctime_ns) for file in files), **options)


@lru_cache(32)
def _create_tls_context(_file_versions: object, /, **options: str) -> ssl.SSLContext:
    context = create_client_context(options.get("cacertfile"))
    if options.get("verify") == "verify_none":
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if "certfile" in options:
        # Without a password argument, OpenSSL would prompt on the terminal.
        context.load_cert_chain(options["certfile"], options.get("keyfile"), options.get("password", ""))
    return context
