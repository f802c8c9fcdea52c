"""Implements ``core.amqp.port.Broker``, the interface between AMQP connections and this node."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from brokers.engine import RABBITMQ_VERSION, __version__
from brokers.engine.core.amqp import errors
from brokers.engine.core.amqp import methods as m
from brokers.engine.core.amqp.channel import Channel
from brokers.engine.core.amqp.connection import Connection
from brokers.engine.core.amqp.consumer import Consumer
from brokers.engine.core.amqp.errors import AmqpError
from brokers.engine.core.amqp.limits import InputMemory, PublishGate, TimeSlice
from brokers.engine.core.amqp.port import DIRECT_REPLY_TO, ReplyCallback
from brokers.engine.core.amqp.properties import decode_properties
from brokers.engine.core.amqp.routes import ROUTE_POOL_BYTES, split_route
from brokers.engine.core.client import ClientChannel, Delivery, Target
from brokers.engine.core.messages.dead_lettering import X_DEATH, mark_republished, rewrite_header
from brokers.engine.core.metadata import commands
from brokers.engine.core.metadata.authorization import check_not_console_vhost
from brokers.engine.core.metadata.equivalence import check_consumer
from brokers.engine.core.metadata.events import (
    Event,
    Reason,
    TracingChanged,
    UserChanged,
    UserDeleted,
    VHostDeleted,
)
from brokers.engine.core.metadata.handlers import decide
from brokers.engine.core.metadata.handlers.decision import Commit, Context, Decision, QueueRequest
from brokers.engine.core.metadata.handlers.names import (
    authorize_publish,
    check_not_stream,
    get_readable_queue,
    resolve_queue_name,
)
from brokers.engine.core.metadata.policies import MAX_CHANNELS, MAX_CONNECTIONS
from brokers.engine.core.metadata.state_machine import Metadata, Result
from brokers.engine.core.metadata.topology import CONSOLE_VHOST, DEFAULT_EXCHANGE, QueueInfo
from brokers.engine.core.metadata.vhost import VHost
from brokers.engine.core.raft.records import METADATA_GROUP
from brokers.engine.core.routing.budget import WorkBudget
from brokers.engine.core.routing.consistent_hash import lazy_headers
from brokers.engine.core.routing.delayed import get_delay_ms
from brokers.engine.core.routing.router import BCC, check_sender_routes, sender_routes, static_route
from brokers.engine.core.routing.router import route as find_queues
from brokers.engine.core.routing.traffic import PublishTraffic
from brokers.engine.core.session.link import QueueLink
from brokers.engine.core.session.stream import check_reader
from brokers.engine.credentials import Keyring
from brokers.engine.node.cluster.lost_nodes import depends_on_absent_node
from brokers.engine.node.cluster.metadata_service import MetadataService
from brokers.engine.node.listeners.client_activity import ClientActivity
from brokers.engine.node.listeners.counters import Counters
from brokers.engine.node.listeners.direct_reply_to import (
    ADDRESS_PREFIX,
    Replies,
    ReplyTarget,
    is_reachable_from,
)
from brokers.engine.node.listeners.event_exchange import EventExchange
from brokers.engine.node.listeners.firehose import Firehose
from brokers.engine.node.listeners.logins import Logins
from brokers.engine.node.listeners.requests import Dependency, Request, Requests
from brokers.engine.node.listeners.revocation import Revocation
from brokers.engine.node.queues.targets import (
    ComputedTarget,
    FanoutTarget,
    Gather,
    NoTarget,
    QueueTarget,
    RewritingTarget,
    SampledTarget,
    pin_target,
)
from brokers.environment import env

if TYPE_CHECKING:
    from brokers.engine.core.lease import TopologyLease
    from brokers.engine.node.clocks import SteadyClock
    from brokers.engine.node.cluster.directory import Directory
    from brokers.engine.node.cluster.isolation import Isolation
    from brokers.engine.node.cluster.replication import Replication
    from brokers.engine.node.listeners.backpressure import QueueBackpressure
    from brokers.engine.node.listeners.oauth_settings import OAuthSettings
    from brokers.engine.node.listeners.token_logins import TokenLogins
    from brokers.engine.node.local_node import LocalNode
    from brokers.engine.node.queues.manager import Queues
    from brokers.engine.node.scheduler import Scheduler


class PendingCleanups:
    """Counts the unfinished cleanups of each connection.

    A cleanup deletes the connection's exclusive queues, or an auto-delete queue that lost its last consumer.
    The close-ok or cancel-ok waits for it, so that the client can reuse the queue names immediately.
    """

    def __init__(self) -> None:
        self._pending: dict[Connection, int] = {}
        self._waiting: dict[Connection, list[Callable[[], None]]] = {}

    def begin(self, connection: Connection) -> Callable[[], None]:
        """Register a cleanup, and return a function to call exactly once when it has finished."""
        self._pending[connection] = self._pending.get(connection, 0) + 1

        def finish() -> None:
            remaining = self._pending[connection] = self._pending[connection] - 1
            if not remaining:
                del self._pending[connection]
                for done in self._waiting.pop(connection, ()):
                    done()

        return finish

    def wait(self, connection: Connection, done: Callable[[], None]) -> None:
        """Call ``done`` when the connection has no unfinished cleanup, which may be immediately."""
        if connection in self._pending:
            self._waiting.setdefault(connection, []).append(done)
        else:
            done()


CLIENT_DELETE_GRACE_S = 1.0
"""Time for which a queue's leader leaves the deletion to the client's node.

That node commits the deletion anyway to answer its client, and it knows the user for the event.
"""
IMPERSONATOR = "impersonator"
"""The user tag that permits publishing with another user's ``user-id``."""

CAPABILITIES = {
    "publisher_confirms": True,
    "exchange_exchange_bindings": True,
    "basic.nack": True,
    "consumer_cancel_notify": True,
    "connection.blocked": True,
    "consumer_priorities": True,
    "authentication_failure_close": True,
    "per_consumer_qos": True,
    "direct_reply_to": True,
}


class NodeBroker:
    """The broker that all connections of a node share."""

    def __init__(
        self,
        metadata: Metadata,
        local: LocalNode,
        scheduler: Scheduler,
        clock: SteadyClock,
        directory: Directory,
        replication: Replication,
        service: MetadataService,
        lease: TopologyLease,
        queues: Queues,
        isolation: Isolation,
        backpressure: QueueBackpressure,
        replies: Replies,
        revocation: Revocation,
        flow: PublishGate,
        input_memory: InputMemory,
        time_slice: TimeSlice,
        connections: dict[Connection, str],
        console: Keyring,
        oauth: OAuthSettings | None,
    ) -> None:
        """``console`` holds the accepted passwords of the console's own user."""
        self._me = local.me.id
        self._boot = local.boot
        self._loop = scheduler.loop
        self._awake = scheduler.awake
        self._service = service
        self._metadata = metadata
        self._queues = queues
        self._taps = queues.exchange_taps
        self._live_nodes = directory.live_nodes
        self._replies = replies
        self._lease = lease
        self._isolation = isolation
        self._admit = backpressure.admit
        self._multi = multi = replication.multi
        self._cluster = Dependency(
            "the cluster",
            errors.internal_error,
            lambda: lease.is_valid() and multi.leader_of(METADATA_GROUP) is not None,
        )
        self.requests = Requests(scheduler.awake, isolation.should_refuse_requests)
        self.connections = connections
        """Open connections and their IDs."""
        self._by_vhost: dict[str, set[Connection]] = {}
        self._by_user: dict[str, set[Connection]] = {}
        """Connections that have logged in, by user name."""
        self._route_pool = queues.memory.add_pool(ROUTE_POOL_BYTES)
        self._caching: set[Connection] = set()
        """Connections that may have cached a route or a checked header since the last topology change."""
        self.flow = flow
        self.memory = input_memory
        self.slice = time_slice
        self.default_queue_type = env.MQ_DEFAULT_QUEUE_TYPE
        """The type of new queues that are declared without one, in vhosts that have no default."""
        self._is_event_exchange_enabled = env.MQ_EVENT_EXCHANGE
        self.counters = Counters()
        self.traffic = PublishTraffic()
        self.activity = ClientActivity(clock.now)
        self._owners: dict[str, Connection] = {}
        """Connections that may own exclusive queues, by ID."""
        self._generation = 0
        self._next_connection = 0
        self._next_consumer = 0
        self._cleanups = PendingCleanups()
        self._gathers: WeakKeyDictionary[ClientChannel, Gather] = WeakKeyDictionary()
        self.logins = Logins(self._metadata, console, scheduler.loop)
        self.token_logins: TokenLogins | None = None
        if oauth is not None:
            # Imported on demand: the cryptography library adds to every node's start time and memory.
            from brokers.engine.node.listeners import token_logins

            self.token_logins = token_logins.TokenLogins(oauth, self._metadata, self.slice, scheduler.loop)
        self.revocation = revocation
        self.peer_client_counts: dict[int, Mapping[str, Mapping[str, int]]] = {}
        """The client counts that other nodes last reported, see ``Statistics.clients``."""
        self.firehose = Firehose(local.me.name, self._metadata, queues.link)
        self.events = EventExchange(
            local.me.name, self._metadata, queues.link, connections, time_slice, scheduler.wake, clock.now
        )
        self._properties: dict[str, object] = {
            "product": "RabbitMQ",  # why: docs/decisions/0030-presented-as-rabbitmq.md
            "version": RABBITMQ_VERSION,
            "platform": f"mqconsole {__version__} (Python)",
            "copyright": "mqconsole contributors",
            "information": "Not RabbitMQ, but compatible. Licensed under the Apache License 2.0",
            "cluster_name": local.cluster_name,
            "node": local.me.name,
            "capabilities": CAPABILITIES,
        }

    # -- connections ----------------------------------------------------------------------------------

    def server_properties(self) -> dict[str, object]:
        name = self._metadata.state.cluster_name(str(self._properties["cluster_name"]))
        return {**self._properties, "cluster_name": name}

    @property
    def console_connections(self) -> int:
        """The number of connections to the console's virtual host, which statistics leave out."""
        return len(self._by_vhost.get(CONSOLE_VHOST, ()))

    def opened(self, connection: Connection) -> str:
        """Register a new connection and return its ID, which is never reused in the cluster."""
        self._next_connection += 1
        self.counters.opened += 1
        connection_id = f"{self._boot:016x}-{self._next_connection}"
        self.connections[connection] = connection_id
        return connection_id

    def register_direct(self, connection: Connection, user: str) -> None:
        """Register a direct connection of an authenticated internal user, in place of ``opened`` and a login."""
        account = self._metadata.state.users.get(user)
        if account is None:
            raise errors.not_allowed(f"user '{user}' does not exist")
        self.opened(connection)
        connection.user, connection.password_hash = user, account.password_hash
        self._by_user.setdefault(user, set()).add(connection)

    def authenticate(
        self, connection: Connection, user: str, password: str, done: Callable[[AmqpError | None], None]
    ) -> None:
        account = self._metadata.state.users.get(user)
        connection.password_hash = "" if account is None else account.password_hash

        def on_checked(error: AmqpError | None) -> None:
            if error is None and not connection.is_released:
                connection.user = user if connection.token is None else connection.token.user
                # Checking a password takes time, and a change of the user in that time has missed this connection.
                if self.revocation.reason_to_close(connection):
                    error = errors.login_refused(connection.mechanism)
                else:
                    self._by_user.setdefault(connection.user, set()).add(connection)
            self.events.login_checked(connection, connection.user or user, error)
            done(error)

        if connection.login_restriction:
            self.logins.check_restricted(connection, user, password, on_checked)
        elif self.token_logins is not None and self.token_logins.is_token(password):
            self.token_logins.log_in(connection, password, on_checked)
        else:
            self.logins.check(connection, user, password, on_checked)

    def update_secret(
        self, connection: Connection, secret: str, done: Callable[[AmqpError | None], None]
    ) -> None:
        if connection.token is None or self.token_logins is None:
            done(None)  # A password does not expire, and the connection keeps its user.
            return

        def on_checked(error: AmqpError | None) -> None:
            if error is None:
                self.revocation.review(connection)
            done(error)

        self.token_logins.update(connection, secret, on_checked)

    def may_impersonate(self, connection: Connection) -> bool:
        self._caching.add(connection)
        account = connection.token or self._metadata.state.users.get(connection.user)
        return account is not None and IMPERSONATOR in account.tags

    def open(self, connection: Connection, vhost: str, done: Callable[[AmqpError | None], None]) -> None:
        try:
            self._check_available()
            check_not_console_vhost(connection.user, vhost)
            if vhost == CONSOLE_VHOST and vhost not in self._metadata.state.vhosts:
                self._create_console_vhost(connection, done)
                return
            self._metadata.check_open(connection.principal, vhost)
            self._check_connections(connection, vhost)
            self._check_user_connections(connection.user)
        except AmqpError as error:
            done(error)
        else:
            self._by_vhost.setdefault(vhost, set()).add(connection)
            self._update_tracing(connection, vhost)
            self.events.connection_opened(connection, vhost)
            done(None)

    def _create_console_vhost(self, connection: Connection, done: Callable[[AmqpError | None], None]) -> None:
        """Create the reserved virtual host at its first use, then open it."""

        def created(result: Result | AmqpError) -> None:
            error = result if isinstance(result, AmqpError) else result.error
            if error is not None:
                done(error)
            elif connection in self.connections:
                self.open(connection, CONSOLE_VHOST, done)

        def create(error: AmqpError | None) -> None:
            # With a lease the topology is current. Creating the virtual host again would erase its tags.
            if error is None and CONSOLE_VHOST not in self._metadata.state.vhosts:
                self.submit(commands.set_vhost(CONSOLE_VHOST, "", ()), created)
            else:
                created(Result(error))

        self.await_lease(create)

    def _check_available(self) -> None:
        """Raise ``AmqpError`` 320 while this node is isolated or drained of its clients."""
        if self._isolation.is_isolated:
            raise errors.connection_forced(self._isolation.reason)
        node = self._metadata.state.nodes.get(self._me)
        if node is not None and node.drain == "clients":
            raise errors.connection_forced(
                f"{node.name} is being drained for maintenance; connect to another node"
            )

    def _check_connections(self, connection: Connection, vhost: str) -> None:
        """Raise ``AmqpError`` 530 if the virtual host has reached its connection limit.

        The counts of other nodes are as old as their last reports, so in the worst case each node admits up
        to the limit.
        """
        limit = self._metadata.state.vhosts[vhost].limits.get(MAX_CONNECTIONS, -1)
        if limit < 0:
            return
        local_count = len(self._by_vhost.get(vhost, ()))
        if local_count + self._count_on_peers("vhosts", vhost) >= limit:
            raise errors.not_allowed(
                f"access to vhost '{vhost}' refused for user '{connection.user}': "
                f"connection limit ({limit}) is reached"
            )

    def _check_user_connections(self, user: str) -> None:
        limit = self._metadata.state.user_limits.get(user, {}).get(MAX_CONNECTIONS)
        if limit is None:
            return
        local = sum(1 for connection in self._by_user.get(user, ()) if connection.vhost)
        if local + self._count_on_peers("users", user) >= limit:
            raise errors.not_allowed(
                f"connection refused for user '{user}': user connection limit ({limit}) is reached"
            )

    def admit_channel(self, connection: Connection) -> AmqpError | None:
        user = connection.user
        limit = self._metadata.state.user_limits.get(user, {}).get(MAX_CHANNELS)
        if limit is None:
            return None
        local = sum(len(other.channels) for other in self._by_user.get(user, ()))
        if local + self._count_on_peers("user_channels", user) < limit:
            return None
        return errors.not_allowed(
            f"number of channels opened for user '{user}' has reached the maximum allowed user limit of ({limit})"
        )

    def _count_on_peers(self, kind: str, name: str) -> int:
        live = self._live_nodes()
        return sum(
            counts.get(kind, {}).get(name, 0)
            for node, counts in self.peer_client_counts.items()
            if node in live
        )

    def disconnect(self, predicate: Callable[[Connection], bool], reason: str) -> int:
        """Close the connections that match ``predicate`` with ``reason``, and return their number."""
        matching = [connection for connection in self.connections if predicate(connection)]
        for connection in matching:
            connection.close_soon(reason)
        return len(matching)

    def close_owner(self, queue: QueueInfo) -> None:
        """Close the connection that owns an exclusive queue which the cluster deleted while this node was away."""
        connection = self._owners.get(queue.exclusive or "")
        if connection is not None:
            connection.close_soon(
                f"exclusive queue '{queue.name}' was deleted while this node was unreachable"
            )

    def administer(
        self, vhost: str, method: m.Method, done: ReplyCallback, principal: str | None = None
    ) -> Request:
        """Execute an AMQP method with the permissions of the user ``principal``, or of an operator if None."""
        request = self.requests.start(done)
        request.user = principal or ""
        self.counters.declared += isinstance(method, m.QueueDeclare) and not method.passive
        context = Context(
            vhost,
            principal,
            "",
            self._me,
            _new_name,
            self._live_nodes,
            "",
            self.default_queue_type,
            self._is_event_exchange_enabled,
        )
        self._decide(request, context, method)
        return request

    def submit(self, command: commands.Command, done: Callable[[Result | AmqpError], None]) -> Request:
        """Commit a metadata command on behalf of an operator."""
        request = self.requests.start(done)
        self._with_lease(request, self._cluster, lambda: self._commit(request, command, request.finish))
        return request

    def await_lease(self, done: Callable[[AmqpError | None], None]) -> Request:
        """Call ``done(None)`` when this node holds a topology lease, meaning that its metadata is current."""
        request = self.requests.start(done)
        self._with_lease(request, self._cluster, lambda: request.finish(None))
        return request

    def closed(self, connection: Connection) -> None:
        if connection in self._by_vhost.get(connection.vhost, ()):
            self.events.connection_closed(connection)
        connection_id = self.connections.pop(connection, None)
        if connection_id is not None:
            self.counters.on_connection_closed(connection, self._metadata.state.vhosts.get(connection.vhost))
        self._caching.discard(connection)
        self._route_pool.release(connection.routes.clear)
        self.traffic.on_connection_closed(connection)
        self.revocation.forget(connection)
        if self.token_logins is not None:
            self.token_logins.forget(connection)
        for index, name in ((self._by_vhost, connection.vhost), (self._by_user, connection.user)):
            if (connections := index.get(name)) is not None:
                connections.discard(connection)
                if not connections:
                    del index[name]
        if connection_id is not None and self._owners.pop(connection_id, None) is not None:
            request = self._begin_cleanup(connection)
            # Not withdrawn on a timeout: the queues must be deleted whenever that becomes possible.
            self._submit(commands.delete_queues_of_connection(connection_id), request.finish)

    def after_cleanup(self, connection: Connection, done: Callable[[], None]) -> None:
        self._cleanups.wait(connection, done)

    def _begin_cleanup(self, connection: Connection) -> Request:
        """Delay the connection's next close-ok or cancel-ok until the returned request ends or times out."""
        finish = self._cleanups.begin(connection)
        request = self.requests.start(lambda *answer: finish())
        request.wait_for(self._cluster._replace(has_leader=lambda: False))
        return request

    def _on_consumer_released(self, connection: Connection, link: QueueLink, consumed: bool = True) -> None:
        """Delay the connection's next close-ok or cancel-ok until the queue's leader has removed its consumer.

        If the connection was the last consumer of an auto-delete queue, also wait for the deletion.
        """
        info = self._metadata.state.by_group.get(link.group)
        if info is not None and consumed:
            self.activity.record("left", connection, info)
        if info is None or (link.leader is None and not info.auto_delete):
            return
        may_auto_delete = info.auto_delete and consumed
        finish = self._begin_cleanup(connection).finish

        def answered(ready: int | None, consumers: int) -> None:
            if may_auto_delete and ready is not None and not consumers:
                # If the leader has closed the queue by now, this is answered only by the deletion. It keeps the
                # queue for consumers on unreachable nodes.
                link.requests.count_or_purge(False, finish)
            else:
                finish()

        link.requests.count_or_purge(False, answered)

    def topology_changed(self, event: Event) -> None:
        """Invalidate cached routes and checked headers, and review the connections whose access has changed.

        Only connections that have filled a cache since the previous change are visited, so the cost does not
        depend on the number of connections. Caches are cleared in place: a read may be partly processed.
        """
        if isinstance(event, TracingChanged):
            for connection in self._by_vhost.get(event.vhost, ()):
                self._update_tracing(connection, event.vhost)
        elif isinstance(event, UserChanged | UserDeleted | VHostDeleted):
            index = self._by_vhost if isinstance(event, VHostDeleted) else self._by_user
            for connection in tuple(index.get(event.name, ())):
                self.revocation.review(connection)
        if self._generation == self._metadata.generation:
            return
        self._generation = self._metadata.generation
        self.invalidate_routes()

    def invalidate_routes(self) -> None:
        """Make all connections resolve their routes and check their headers again."""
        caching, self._caching = self._caching, set()
        for connection in caching:
            connection.routes.clear()
            self._route_pool.release(connection.routes.clear)
            connection.checked_header = b""

    def _update_tracing(self, connection: Connection, vhost: str) -> None:
        connection.on_sent = self.firehose.delivered if self.firehose.is_enabled(vhost) else None

    def _context(self, channel: Channel) -> Context:
        connection = channel.connection
        return Context(
            connection.vhost,
            connection.principal,
            self.connections.get(connection, ""),
            self._me,
            _new_name,
            self._live_nodes,
            channel.last_queue,
            self.default_queue_type,
            self._is_event_exchange_enabled,
        )

    # -- publishing -----------------------------------------------------------------------------------

    def resolve(self, channel: Channel, route: bytes) -> Target:
        exchange, key = split_route(route)
        connection = channel.connection
        budget = WorkBudget()
        vhost = authorize_publish(
            self._metadata, connection.vhost, connection.principal, exchange, (key,), budget
        )
        if key.startswith(ADDRESS_PREFIX) and exchange == DEFAULT_EXCHANGE:
            if not is_reachable_from(key, vhost.name):
                return self._target_for_queues(connection, vhost, exchange, ())
            self.traffic.counters(vhost, exchange).routed += 1  # This route is resolved for each message.
            reply = ReplyTarget(self._replies, key)
            return self.firehose.target(reply, ()) if vhost.tracing else reply
        visited = {exchange} if self._taps.by_vhost else None
        queues = static_route(vhost, exchange, key, budget, visited=visited)
        target: Target
        if queues is None:
            target = ComputedTarget(partial(self._target, connection, exchange, key))
        else:
            target = self._target_for_queues(connection, vhost, exchange, queues)
            if visited:
                target = self._sampled(target, vhost, visited)
        self._caching.add(connection)
        connection.routes.store(route, target, len(queues or ()))
        self._route_pool.account(connection.routes.clear, connection.routes.memory_bytes())
        return target

    def resolve_special(self, channel: Channel, route: bytes, header: bytes) -> Target:
        connection = channel.connection
        properties = decode_properties(header)
        headers = properties.headers or {}
        check_sender_routes(headers)
        keys = sender_routes(headers)
        if keys:
            exchange, key = split_route(route)
            budget = WorkBudget()
            authorize_publish(
                self._metadata, connection.vhost, connection.principal, exchange, (key, *keys), budget
            )
            target: Target = self._target(connection, exchange, key, header, keys, budget)
        else:
            target = connection.routes.get(route) or channel.resolve(route)
        is_direct_reply = properties.reply_to == DIRECT_REPLY_TO
        strips_bcc = BCC in headers
        if strips_bcc and self._is_delayed(connection.vhost, route, headers):
            # The BCC keys are needed to route the message when it is due. They are stripped then.
            strips_bcc = False
        if is_direct_reply or strips_bcc:
            reply_to = self._replies.address(channel) if is_direct_reply else None
            header = rewrite_header(header, {}, frozenset({BCC}), reply_to=reply_to)
        elif X_DEATH not in headers:
            return target
        return RewritingTarget(target, mark_republished(header))

    def pin(self, target: Target, header: bytes) -> tuple[Target, int]:
        return pin_target(target, header)

    def admit_held(self, channel: Channel, route: bytes, header: bytes) -> None:
        self.revocation.check_publish(channel.connection, route, header)

    def _is_delayed(self, vhost: str, route: bytes, headers: Mapping[str, object]) -> bool:
        exchange, _ = split_route(route)
        return exchange in self._metadata.state.vhost(vhost).delay_queues and get_delay_ms(headers) > 0

    def _target(
        self,
        connection: Connection,
        exchange: str,
        key: str,
        header: bytes,
        extra_keys: Sequence[str] = (),
        budget: WorkBudget | None = None,
    ) -> Target:
        virtual_host = self._metadata.state.vhost(connection.vhost)
        visited = {exchange} if self._taps.by_vhost else None
        queues = find_queues(
            virtual_host, exchange, key, lazy_headers(header), extra_keys, budget, self._me, visited=visited
        )
        target = self._target_for_queues(connection, virtual_host, exchange, queues)
        return self._sampled(target, virtual_host, visited) if visited else target

    def _sampled(self, target: Target, vhost: VHost, exchanges: set[str]) -> Target:
        """Wrap ``target`` if any of the ``exchanges`` on its route has a live tail."""
        samplers = self._taps.samplers(vhost.name, exchanges)
        return SampledTarget(target, samplers) if samplers else target

    def _target_for_queues(
        self, connection: Connection, vhost: VHost, exchange: str, queues: Sequence[QueueInfo]
    ) -> Target:
        flow = self.traffic.flow(connection, vhost, exchange, queues)
        target: Target
        if queues:
            links = tuple(map(self._queues.link, queues))
            target = (
                QueueTarget(links[0], self._admit, flow)
                if len(links) == 1
                else FanoutTarget(links, self._gather, self._admit, flow)
            )
        else:
            target = NoTarget(flow)
        return self.firehose.target(target, queues) if vhost.tracing else target

    def _gather(self, channel: ClientChannel) -> Gather:
        gather = self._gathers.get(channel)
        if gather is None:
            gather = self._gathers[channel] = Gather(channel)
        return gather

    # -- synchronous methods --------------------------------------------------------------------------

    def call(self, channel: Channel, method: m.Method, done: ReplyCallback) -> None:
        if isinstance(method, m.QueueDeclare) and method.queue.startswith(DIRECT_REPLY_TO):
            self._declare_reply_queue(channel, method, done)
            return
        context = self._context(channel)
        if isinstance(method, m.QueueDeclare):
            self.counters.declared += not method.passive
            if method.exclusive:
                self._owners[context.connection] = channel.connection
        vhost = self._metadata.state.vhosts.get(context.vhost)
        if vhost is not None and isinstance(method, m.QueueDeclare | m.QueueDelete | m.QueuePurge):
            queue = vhost.queues.get(method.queue or context.last_queue)
            done = self.activity.wrap_callback(channel.connection, method, queue, vhost.queues.get, done)
        request = self.requests.start(done, channel, is_nowait=getattr(method, "nowait", False))
        request.user = channel.connection.user
        self._decide(request, context, method)

    def _declare_reply_queue(self, channel: Channel, method: m.QueueDeclare, done: ReplyCallback) -> None:
        """Answer a declare of the direct reply-to pseudo-queue or of a reply address.

        The pseudo-queue always exists. An address exists while its channel consumes replies.
        """
        missing = errors.no_queue(method.queue, channel.connection.vhost)
        request = self.requests.start(done, channel)
        request.wait_for(Dependency("the reply address", lambda reason: missing, lambda: False))

        def reply(exists: bool) -> None:
            request.finish(m.QueueDeclareOk(method.queue, 0, 1) if exists else missing)

        if method.queue == DIRECT_REPLY_TO:
            reply(True)
        elif not is_reachable_from(method.queue, channel.connection.vhost):
            reply(False)
        else:
            self._replies.exists(method.queue, reply)

    def _with_lease(self, request: Request, dependency: Dependency, proceed: Callable[[], None]) -> None:
        """Call ``proceed`` when this node's metadata is known to be current. It usually is already."""
        if self._lease.is_valid():
            proceed()
        else:
            request.wait_for(dependency.awaiting_topology())
            self.requests.defer(request, self._lease.is_valid, proceed)

    def _with_queue(
        self, request: Request, channel: Channel, queue: str, proceed: Callable[[], None]
    ) -> None:
        """Call ``proceed`` when a consumer may use ``queue``.

        A connected node loses its topology lease while the metadata cannot be committed. Known queues can still
        be consumed. The permission that is checked here may then be outdated, so deliveries are held until the
        metadata is current.
        """
        if not self._lease.is_valid() and self._isolation.is_in_contact():
            vhost = self._metadata.state.vhosts.get(channel.connection.vhost)
            if vhost is not None and queue in vhost.queues:
                proceed()
                return
        self._with_lease(request, _ANY_QUEUE, proceed)

    def _decide(
        self, request: Request, context: Context, method: m.Method, *, has_awaited_log: bool = False
    ) -> None:
        def can_decide() -> bool:
            return self._lease.is_valid() and not depends_on_absent_node(
                self._metadata.state, self._live_nodes(), context.vhost, method
            )

        retry = partial(self._decide, request, context, method)
        is_current = can_decide()
        decision = decide(self._metadata, context, method)
        if is_current:
            catch_up = partial(retry, has_awaited_log=True)
            if not has_awaited_log and isinstance(method, m.QueueDelete) and _is_reply(decision):
                # Another node may already have confirmed messages for a queue whose declaration is still on its
                # way here. A command that matches no queue brings this node up to date.
                barrier = commands.delete_queue(context.vhost, method.queue, METADATA_GROUP)
                self._commit(request, barrier, lambda result: catch_up())
            elif (
                not has_awaited_log
                and _reports_existence(method, decision)
                and not (is_applied := self._log_applied_condition())()
            ):
                # An uncommitted entry may remove what this answer would report as existing. Its client may be gone.
                request.wait_for(self._cluster)
                self.requests.defer(request, is_applied, catch_up)
            else:
                self._execute(request, self._if_queue_is_open(context, method, decision), retry)
            return
        # The decision may be outdated. It only selects the error that a timeout is reported with.
        dependency = self._cluster
        if isinstance(decision, QueueRequest) and decision.required:
            dependency = _queue_dependency(decision.info)
        request.wait_for(dependency.awaiting_topology())
        self.requests.defer(request, can_decide, retry)

    def _if_queue_is_open(self, context: Context, method: m.Method, decision: Decision) -> Decision:
        """Make ``queue.bind`` wait for an answer from the queue's leader, which a queue being deleted never gives.

        A delete with an unknown outcome may be in progress, and would later remove the new binding with the
        queue.
        """
        if not isinstance(method, m.QueueBind) or isinstance(decision, AmqpError):
            return decision
        info = self._metadata.state.queue(context.vhost, resolve_queue_name(context, method.queue))
        return QueueRequest(info, "count", lambda messages, consumers: decision)

    def _log_applied_condition(self) -> Callable[[], bool]:
        """Return a condition that is true once the entries now in the metadata log are applied or truncated."""
        status = partial(self._multi.status, METADATA_GROUP)
        last = status().last
        return lambda: (current := status()).applied >= min(last, current.last)

    def _execute(self, request: Request, decision: Decision, retry: Callable[[], None]) -> None:
        """Execute the ``decision`` on an AMQP method: query a queue's leader, commit a command, or reply.

        ``retry()`` starts over if the queue is deleted in the meantime.
        """
        if isinstance(decision, QueueRequest):
            self._query_leader(request, decision, retry)
        elif isinstance(decision, Commit):
            then = decision.then
            self._commit(
                request, decision.command, lambda result: self._execute(request, then(result), retry)
            )
        elif isinstance(decision, AmqpError) or request.last_sent_at is not None:
            request.finish(decision)
        else:
            request.wait_for(self._cluster)
            self._lease.fence_additions(partial(request.step(request.finish), decision))

    def _commit(self, request: Request, command: commands.Command, then: Callable[[Result], None]) -> None:
        def applied(result: Result) -> None:
            request.mark_effective()
            then(result)

        serial = self._submit(commands.performed_by(command, request.user), request.step(applied))
        request.wait_for(self._cluster, lambda: self._awake() if self._service.withdraw(serial) else None)

    def _submit(self, command: commands.Command, done: Callable[[Result], None]) -> int:
        """Submit a metadata command, and call ``done`` once no node can act on the previous metadata."""

        def applied(result: Result) -> None:
            self.counters.on_events(result.events)
            self._lease.fence(lambda: done(result), is_own_command=True)

        return self._service.submit(command, applied, self._loop.time())

    def delete_closed(self, info: QueueInfo, reason: Reason) -> None:
        """Delete a queue from the metadata after its leader on this node has stopped accepting operations."""

        def delete() -> None:
            if info.group in self._metadata.state.by_group:
                command = commands.delete_queue(info.vhost, info.name, info.group, reason)
                self._submit(command, lambda result: None)

        if reason is Reason.DELETED:
            self._loop.call_later(CLIENT_DELETE_GRACE_S, delete)
        else:
            delete()

    def _query_leader(self, request: Request, query: QueueRequest, retry: Callable[[], None]) -> None:
        info = query.info
        link = self._queues.link(info)
        if link.leader is None and not query.required:
            self._execute(request, query.then(0, 0), retry)
            return

        def answer(messages: int | None, consumers: int) -> None:
            if link.crashed:
                request.finish(_crashed_error(info))
            elif messages is None:
                retry()
            else:
                if query.action != "count":
                    request.mark_effective()
                self._execute(request, query.then(messages, consumers), retry)

        if link.crashed:
            answer(0, 0)
            return
        if query.action == "close":
            number = link.requests.close(query.if_unused, query.if_empty, request.step(answer))
        else:
            number = link.requests.count_or_purge(query.action == "purge", request.step(answer))
        request.wait_for(
            _queue_dependency(info, link), lambda: self._awake() if link.requests.withdraw(number) else None
        )

    # -- consumers ------------------------------------------------------------------------------------

    def consume(
        self, channel: Channel, consumer: Consumer, method: m.BasicConsume, done: ReplyCallback
    ) -> None:
        if method.queue == DIRECT_REPLY_TO:
            self._replies.consume(channel, consumer)
            done(m.BasicConsumeOk(consumer.tag))
            return
        request = self.requests.start(done, channel)
        self._with_queue(
            request, channel, method.queue, partial(self._consume, request, channel, consumer, method)
        )

    def _consume(
        self, request: Request, channel: Channel, consumer: Consumer, method: m.BasicConsume
    ) -> None:
        context, done = self._context(channel), request.finish
        try:
            info = get_readable_queue(self._metadata, context, resolve_queue_name(context, method.queue))
            check_consumer(info, method.exclusive, consumer.arguments)
            check_reader(info, consumer, self._queues.clock())
            link = self._available_link(info)
        except AmqpError as error:
            done(error)
            return

        def on_attached(in_use: bool | None) -> None:
            if in_use is None:
                done(_crashed_error(info) if link.crashed else errors.no_queue(info.name, info.vhost))
            elif in_use:
                done(errors.exclusive_use(info.name, info.vhost))
            else:
                self.activity.record("consumes", channel.connection, info)
                done(m.BasicConsumeOk(consumer.tag))

        request.wait_for(_queue_dependency(info, link), lambda: link.consumers.release(consumer))
        link.consumers.attach(consumer, self._next_consumer_id(), request.step(on_attached))

    def _available_link(self, info: QueueInfo) -> QueueLink:
        """Return this node's session with a queue's leader.

        Raise ``AmqpError`` 404 if no replica can serve the queue.
        """
        link = self._queues.link(info)
        if link.crashed:
            raise _crashed_error(info)
        return link

    def _next_consumer_id(self) -> int:
        self._next_consumer += 1
        return self._next_consumer

    def cancel(self, consumer: Consumer) -> None:
        if self._replies.is_reply_consumer(consumer):
            self._replies.forget(consumer.channel)
        else:
            self._with_link(consumer, lambda link: link.consumers.cancel(consumer))
            self._with_link(
                consumer, lambda link: self._on_consumer_released(consumer.channel.connection, link)
            )

    def get(self, channel: Channel, method: m.BasicGet, done: Callable[..., None]) -> None:
        request = self.requests.start(done, channel)
        self._with_queue(request, channel, method.queue, partial(self._get, request, channel, method))

    def _get(self, request: Request, channel: Channel, method: m.BasicGet) -> None:
        context, done = self._context(channel), request.finish
        try:
            info = get_readable_queue(self._metadata, context, resolve_queue_name(context, method.queue))
            check_not_stream(info, "basic.get")
            link = self._available_link(info)
        except AmqpError as error:
            done(error)
            return
        holder = None if method.no_ack else link.consumers.holders.get(channel)
        if holder is None:
            holder = Consumer(channel, "", no_ack=method.no_ack, is_get_holder=True)
            holder.queue, holder.handle = link, self._next_consumer_id()

        def on_result(delivery: Delivery | None, ready: int) -> None:
            if link.crashed:
                done(_crashed_error(info))
                return
            if delivery is not None and not method.no_ack:
                link.consumers.hold(holder)
            done(delivery, ready, holder)

        request.wait_for(_queue_dependency(info, link), lambda: link.consumers.cancel_get(holder))
        link.consumers.get(holder, method.no_ack, request.step(on_result))

    def release(self, channel: Channel, consumers: Sequence[Consumer]) -> None:
        released: dict[QueueLink, bool] = {}

        def release(link: QueueLink, consumer: Consumer) -> None:
            link.consumers.release(consumer)
            released[link] = released.get(link, False) or not consumer.is_get_holder

        for consumer in consumers:
            if consumer.handle is not None:
                self._with_link(consumer, lambda link, consumer=consumer: release(link, consumer))
        for link, consumed in released.items():
            self._on_consumer_released(channel.connection, link, consumed)
        self.requests.abandon(channel)
        self._replies.forget(channel)
        self._gathers.pop(channel, None)

    def _with_link(self, consumer: Consumer, action: Callable[..., None]) -> None:
        link = getattr(consumer, "queue", None)
        if link is not None and self._queues.links.get(link.group) is link:
            action(link)


def _new_name(prefix: str) -> str:
    return f"{prefix}-{secrets.token_urlsafe(16)}"


def _crashed_error(info: QueueInfo) -> AmqpError:
    return errors.not_found(f"queue '{info.name}' in vhost '{info.vhost}' has crashed and failed to restart")


def _is_reply(decision: Decision) -> bool:
    return not isinstance(decision, QueueRequest | Commit | AmqpError)


def _reports_existence(method: m.Method, decision: Decision) -> bool:
    """Return whether ``decision`` confirms a declare or bind from local metadata alone, without a Raft commit."""
    is_creating = isinstance(method, m.QueueBind | m.ExchangeBind) or (
        isinstance(method, m.QueueDeclare | m.ExchangeDeclare) and not method.passive
    )
    return is_creating and not isinstance(decision, Commit | AmqpError)


_ANY_QUEUE = Dependency("the queue", errors.not_found, lambda: False)


def _queue_dependency(info: QueueInfo, link: QueueLink | None = None) -> Dependency:
    name = f"queue '{info.name}' in vhost '{info.vhost}'"
    return Dependency(name, errors.not_found, lambda: link is not None and link.leader is not None)
