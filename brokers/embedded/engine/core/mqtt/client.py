"""The front end for one MQTT client: packets, the login, the session and its subscriptions."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError, AuthorizationPending
from brokers.embedded.engine.core.client import CompletionCallback, Delivery
from brokers.embedded.engine.core.extensions import RECIPIENT
from brokers.embedded.engine.core.metadata import mqtt as state
from brokers.embedded.engine.core.metadata import mqtt_changes as changes
from brokers.embedded.engine.core.metadata.handlers.names import authorize_publish, check_binding_source
from brokers.embedded.engine.core.metadata.mqtt import Exchanges, Session, Subscription, Will
from brokers.embedded.engine.core.metadata.topology import ResourceKind
from brokers.embedded.engine.core.mqtt import messages, packets, topics
from brokers.embedded.engine.core.mqtt.deliveries import Deliveries
from brokers.embedded.engine.core.mqtt.packets import MqttError, Property, Reader, Reason, encode_packet
from brokers.embedded.engine.core.mqtt.pending import PendingSubscribe
from brokers.embedded.engine.core.mqtt.publishes import RECEIVE_MAXIMUM, Publishes, to_route
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie
from brokers.text.client_data import ClientData, quote

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
    from brokers.embedded.engine.core.metadata.vhost import VHost
    from brokers.embedded.engine.core.mqtt.port import SessionService

MAX_CLIENT_ID_BYTES: Final = 233
"""The max size of a client ID, so that the queue name in its permissions has at most 255 bytes."""
MAX_SILENT_KEEP_ALIVES: Final = 2.25
"""A client is dropped after this many keep alive intervals without input.

The specification says 1.5 (section 3.1.2.10). RabbitMQ checks every 0.75 intervals, so it allows 1.5 to 2.25.
"""
MAX_FILTERS_PER_PACKET: Final = 1024
MAX_FILTERS_PER_CHANGE = 64
"""More filters are committed in several steps, because each node applies a change without interruption."""
MAX_PENDING_REPLIES = 32_768
"""Input waits while this many acknowledgements wait for a queue or for the session's record."""
MAX_SHARED_SUBSCRIPTIONS = 1000
"""The max shared subscriptions of a session. Each has its own consumer, and its own copy of every message.

Only SUBSCRIBE checks this, so a session that already has more keeps them, and every replica can apply the log.
"""
MAX_SHARED_QOS: Final = 1
"""The max QoS of a shared subscription. Redelivery to another member is forbidden at QoS 2 (section 4.8.2)."""

_ORDERED_TYPES: Final = (packets.PUBREL >> 4, packets.DISCONNECT >> 4)
"""The packets that must not overtake a blocked PUBLISH."""
_REASONS: Final = {
    Reply.CONNECTION_FORCED.value: Reason.ADMINISTRATIVE_ACTION,
    Reply.ACCESS_REFUSED.value: Reason.NOT_AUTHORIZED,
    Reply.NOT_ALLOWED.value: Reason.NOT_AUTHORIZED,
    Reply.RESOURCE_ERROR.value: Reason.QUOTA_EXCEEDED,
}
_V3_RETURN_CODES: Final = {
    Reason.UNSUPPORTED_PROTOCOL_VERSION: 1,
    Reason.CLIENT_IDENTIFIER_NOT_VALID: 2,
    Reason.SERVER_UNAVAILABLE: 3,
    Reason.BAD_USER_NAME_OR_PASSWORD: 4,
    Reason.NOT_AUTHORIZED: 5,
}

Steps = Generator[Callable[[Callable[[Any], None]], object], Any]
"""Work during which the client's input waits. It yields calls that take a callback, and receives their results.

A result that is an ``AmqpError`` is raised at the ``yield``.
"""


class MqttFrontEnd:
    """The MQTT state machine of one client. Implements ``translation.FrontEnd``."""

    publishes: Publishes
    deliveries: Deliveries
    """The handler of outgoing messages. It and the handler of publishes are set when CONNACK is sent."""

    def __init__(self, service: SessionService, connection: TranslatedConnection) -> None:
        self.service = service
        self.connection = connection
        self.is_v5 = False
        self.client_id = ""
        """The ID under which the session is stored. The client has sent ``Connection.client_id``."""
        self.session_id = ""
        """Empty until the connection is accepted."""
        self.is_persistent = False
        self.may_have_backlog = False
        """False until the session may have retained messages that the client has not received."""
        self.has_no_local = False
        self.has_due_wills = False
        """True if the wills of earlier connections were still unpublished at CONNACK."""
        self.checks_topics = False
        """True if the session may have messages from a subscription that it no longer has."""
        self._filters: TopicTrie[str] | None = None
        """The session's subscriptions for ``checks_topics``, built at the first use."""
        self._awaits_backend = False
        self._silence_ms = 0
        self._connection_id = ""
        """Set once this connection may be in the session's record."""
        self._has_connect = False
        self._has_expiry = False
        self._max_packet_bytes = packets.MAX_PACKET_BYTES
        self._disconnect: changes.Disconnect | None = None
        self._is_superseded = False
        self._save_waiters: list[Callable[[], None]] = []
        self._is_saving = False
        self._on_replied: CompletionCallback | None = None
        self._pending: PendingSubscribe | None = None
        self._answered_at = connection.now
        connection.protocol = "MQTT"

    @property
    def vhost(self) -> VHost:
        return self.service.metadata.state.vhost(self.connection.vhost)

    @property
    def _is_v31(self) -> bool:
        return self.connection.protocol.endswith(" 3.1")

    @property
    def scope(self) -> tuple[str, str, str]:
        return self.connection.vhost, self.client_id, self._connection_id

    # Packets

    def handle_input(self, buf: bytes, start: int) -> int:
        first_byte = buf[start]
        if (first_byte == packets.CONNECT) is self._has_connect:
            raise packets.protocol_error(
                f"the first packet, and no other, must be CONNECT; got {first_byte:#04x}"
            )
        if buf.startswith(b"\x40\x02", start) and start + 4 <= len(buf):
            return self._on_pubacks(buf, start)
        if self.session_id and len(self.publishes.receipts) + len(self._save_waiters) >= MAX_PENDING_REPLIES:
            self._on_replied = self.connection.stall(lambda: None, self.connection.fail)
            return 0
        length, position = packets.decode_varint(buf, start + 1)
        is_publish = first_byte & 0xF0 == packets.PUBLISH
        limit = packets.MAX_CONTROL_PACKET_BYTES
        if is_publish:
            limit += self.connection.settings.max_message_size
        if length > limit:
            raise MqttError(
                Reason.PACKET_TOO_LARGE, f"the packet has {length} bytes, but the limit is {limit}"
            )
        end = position + max(0, length)
        if end > len(buf):
            return start - end
        reader = Reader(buf, position, end)
        if is_publish:
            if self.publishes.on_publish(first_byte, reader):
                return end - start
        elif (
            not (self.connection.set_aside_bytes and first_byte >> 4 in _ORDERED_TYPES)
            or self.connection.may_publish()
        ):
            self._on_control_packet(first_byte, reader)
            return end - start
        # After DISCONNECT, the client no longer keeps the connection alive.
        may_wait = (
            first_byte != packets.DISCONNECT and end - start <= self.connection.settings.max_backlog_bytes
        )
        return end - start if may_wait and self.connection.set_aside(buf[start:end], end - start) else 0

    def _resume_after_replies(self) -> None:
        if self._on_replied is not None:
            resume, self._on_replied = self._on_replied, None
            self.connection.defer(partial(resume, None))
            self.connection.wake()

    def _on_pubacks(self, buf: bytes, start: int) -> int:
        """Handle consecutive PUBACK packets together, because each settlement has a fixed cost."""
        packet_ids = []
        position = start
        end = min(len(buf) - 3, start + 4096)
        while position < end and buf[position] == packets.PUBACK and buf[position + 1] == 2:
            packet_ids.append(buf[position + 2] << 8 | buf[position + 3])
            position += 4
        self.deliveries.on_pubacks(packet_ids, Reason.SUCCESS)
        return position - start

    def _on_control_packet(self, first_byte: int, reader: Reader) -> None:
        if first_byte & 0x0F == packets.DUP_FLAG | 2 and self._is_v31:
            first_byte ^= (
                packets.DUP_FLAG
            )  # That version also marks a resent PUBREL, SUBSCRIBE or UNSUBSCRIBE.
        match first_byte:
            case packets.CONNECT:
                self._on_connect(reader)
            case packets.PUBACK:
                self.deliveries.on_pubacks([reader.read_packet_id()], self._read_reason(reader)[0])
            case packets.PUBREC:
                self.deliveries.on_pubrec(reader.read_packet_id(), self._read_reason(reader)[0])
            case packets.PUBREL | packets.PUBCOMP:
                packet_id = reader.read_packet_id()
                self._read_reason(reader)
                (self.publishes.on_pubrel if first_byte == packets.PUBREL else self.deliveries.on_pubcomp)(
                    packet_id
                )
            case packets.SUBSCRIBE:
                self._resume_steps(self._subscribe(reader))
            case packets.UNSUBSCRIBE:
                self._resume_steps(self._unsubscribe(reader))
            case packets.PINGREQ:
                reader.check_end()
                self.connection.write(encode_packet(packets.PINGRESP, b""))
            case packets.DISCONNECT:
                self._on_disconnect(*self._read_reason(reader, Property.SESSION_EXPIRY))
            case _:
                raise packets.malformed(f"a client may not send a packet of type {first_byte:#04x}")

    def _read_reason(self, reader: Reader, *allowed: Property) -> tuple[int, packets.Properties]:
        """Read the optional reason code and properties at the end of a packet."""
        reason = reader.read_integer(1) if self.is_v5 and reader.has_more else Reason.SUCCESS
        has_properties = self.is_v5 and reader.has_more
        properties = reader.read_properties((Property.REASON_STRING, *allowed)) if has_properties else {}
        reader.check_end()
        return reason, properties

    def _resume_steps(self, steps: Steps, result: object = None) -> None:
        """Continue ``steps`` with the result of their latest call."""
        connection = self.connection
        results: list[object] = []
        try:
            call = steps.throw(result) if isinstance(result, AmqpError) else steps.send(result)
        except StopIteration:
            return
        except AmqpError as error:
            connection.fail(error)
            return
        resume = connection.stall(lambda: self._resume_steps(steps, *results), connection.fail)

        def done(value: object = None) -> None:
            results.append(value)
            connection.call_isolated(resume, None)

        call(done)

    def _authorize(self, check: Callable[[], object]) -> Generator[Any, Any, AmqpError | None]:
        """Return the error of a permission check, or None. Waits for the HTTP backend if necessary."""
        if self.connection.broker.slice.is_overrun:  # A session can have thousands of subscriptions.
            self.connection.wake()
            yield self.connection.defer
        while True:
            try:
                check()
            except AuthorizationPending as pending:
                yield pending.wait
            except AmqpError as error:
                return error
            else:
                return None

    # The connection and its session

    def _on_connect(self, reader: Reader) -> None:
        connection = self.connection
        settings = self.service.settings
        name = reader.read_binary()
        level = reader.read_integer(1)
        if name not in (b"MQTT", b"MQIsdp"):
            raise packets.protocol_error(
                quote("the protocol name is {name}", name=ClientData(repr(name[:20])))
            )
        self._has_connect = True
        self.is_v5 = level == 5
        if (name, level) not in packets.VERSION_NAMES:
            raise MqttError(Reason.UNSUPPORTED_PROTOCOL_VERSION, f"protocol level {level} is not supported")
        name_and_version = f"MQTT {packets.VERSION_NAMES[name, level]}"
        connection.protocol = f"Web {name_and_version}" if connection.is_websocket else name_and_version
        request = packets.decode_connect(reader, level)
        self._max_packet_bytes = request.properties.get(Property.MAXIMUM_PACKET_SIZE, self._max_packet_bytes)
        if Property.AUTHENTICATION_METHOD in request.properties:
            raise MqttError(Reason.BAD_AUTHENTICATION_METHOD, "enhanced authentication is not supported")
        if not (request.client_id or request.is_clean_start or self.is_v5):
            raise MqttError(Reason.CLIENT_IDENTIFIER_NOT_VALID, "a persistent session needs a client ID")
        reserved = topics.SHARED_PREFIX, topics.QUALIFIED_PREFIX
        if len(request.client_id.encode()) > MAX_CLIENT_ID_BYTES or request.client_id.startswith(reserved):
            raise MqttError(
                Reason.CLIENT_IDENTIFIER_NOT_VALID,
                f"a client ID may have at most {MAX_CLIENT_ID_BYTES} bytes, "
                f"and must not start with {' or '.join(reserved)}",
            )
        self.client_id = connection.client_id = request.client_id or f"mqtt-{connection.settings.token()}"
        connection.set_client_properties({"client_id": self.client_id, "connection_name": self.client_id})
        vhost = settings.vhost
        user = request.user or ""
        password: str | None = (request.password or b"").decode("utf-8", "surrogateescape")
        if ":" in user and not settings.ignores_colon:
            vhost, _, user = user.rpartition(":")
        if not (user or password):
            if settings.has_certificate_login and connection.certificate_user:
                user = connection.certificate_user
                password = None
            elif settings.anonymous_login is not None:
                user, password = settings.anonymous_login
        connection.heartbeat = request.keep_alive_s
        on_open = partial(self._resume_steps, self._connect(request))
        connection.log_in(user, password, vhost, on_open, request.list_values())

    def _connect(self, request: packets.Connect) -> Steps:
        connection = self.connection
        service = self.service
        requested_s = 0 if request.is_clean_start else state.NEVER_EXPIRES
        if self.is_v5:
            requested_s = request.properties.get(Property.SESSION_EXPIRY, 0)
        expiry_s = min(requested_s, service.settings.max_session_expiry_s)
        self._has_expiry = requested_s > 0
        connection_id = service.get_connection_id(connection)
        token = connection.settings.token()
        will = None if request.will is None else (yield from self._accept_will(request.will, connection_id))
        proposal = Session("", connection_id, True, connection.user, expiry_s, salt=token[:8], will=will)
        session = yield from self._claim_session(proposal, request.is_clean_start)
        is_resumed = session.id != self._create_session_id(proposal)
        # A will such as "offline" must not follow what the client publishes next.
        yield partial(service.await_wills, connection.vhost, self.client_id)
        self.has_due_wills = self.client_id in self.vhost.mqtt.due_wills
        subscriptions = self.vhost.mqtt.get_subscriptions(session.id)
        refused: dict[str, None] = {}
        for subscription in subscriptions.values():
            refusal = yield from self._authorize(partial(self._check_subscription, subscription))
            if refusal is not None:
                self._check_backend()
                self.report_refusal(refusal)
                refused[subscription.topic_filter] = None
        yield from self._remove_filters(list(refused))

        self.is_persistent = state.is_persistent(session.id)
        self.session_id = session.id
        self.may_have_backlog = self.checks_topics = is_resumed
        self.publishes = Publishes(self, session, is_resumed=is_resumed)
        self.deliveries = Deliveries(self, session, request.properties)
        self._accept_connect(
            request, is_present=is_resumed, expiry_s=None if expiry_s == requested_s else expiry_s
        )
        self.deliveries.resend_releases()
        if self.is_persistent and is_resumed and self.own_queue in self.vhost.queues:
            yield from self._consume(session.id, self.own_queue)  # Messages can outlast their subscription.
        allowed = [item for item in subscriptions.values() if item.topic_filter not in refused]
        self.deliveries.is_copying_retained = bool(session.retained_filters)
        yield from self._attach(allowed)
        if unfinished := set(session.retained_filters):
            first = [item for item in allowed if item.checksum == session.retained_filters[0]]
            allowed = [*dict.fromkeys(item for item in first + allowed if item.checksum in unfinished)]
            service.copy_retained(
                self, allowed, lambda error: None, session.retained_after if len(first) == 1 else ""
            )

    def _create_session_id(self, proposal: Session) -> str:
        return state.create_session_id(self.client_id, proposal.salt, is_persistent=proposal.expiry_s > 0)

    def _accept_will(self, message: packets.WillMessage, connection_id: str) -> Generator[Any, Any, Will]:
        connection = self.connection
        exchange = self.service.settings.exchange
        to_route(exchange, message.topic)
        messages.to_header(message.qos, message.properties, {}, 0, 0)  # Validates the will now.
        if (error := (yield from self._authorize(partial(self._check_publish, message.topic)))) is not None:
            raise error
        if message.is_retained:
            yield partial(self.service.declare_queue, connection.vhost, topics.RETAINED_QUEUE)
        is_internal = connection.token is None and (
            connection.account is None or connection.account.remote is None
        )
        return Will(
            connection_id,
            connection.user if is_internal else "",
            exchange,
            message.topic,
            message.payload,
            message.qos,
            message.is_retained,
            message.encoded_properties,
            message.properties.get(Property.WILL_DELAY, 0),
            connection.user,
        )

    def _claim_session(self, proposal: Session, is_clean_start: bool) -> Generator[Any, Any, Session]:
        """Make this connection the only one with its user and client ID in the cluster, and return its session."""
        service = self.service
        vhost = self.connection.vhost
        self._connection_id = proposal.connection
        plain_id = self.client_id
        while True:
            self.client_id = self.vhost.mqtt.resolve_client_id(proposal.user, plain_id)
            proposal = replace(proposal, id=self._create_session_id(proposal))
            previous = self.vhost.mqtt.find(self.client_id)
            if previous is not None and not previous.user:
                # The session was rebuilt from bindings without a user, so only permissions identify its owner.
                check = self._check_deletion if is_clean_start else self._check_subscription
                for subscription in self.vhost.mqtt.get_subscriptions(previous.id).values():
                    if error := (yield from self._authorize(partial(check, subscription))):
                        raise error
            latest = "" if previous is None else previous.connection
            change = changes.Connect(
                vhost, self.client_id, latest, proposal, is_clean_start, service.get_end_time(latest)
            )
            try:
                yield partial(service.submit, change)
                break
            except AmqpError as refusal:
                if refusal.code != Reply.RESOURCE_LOCKED:
                    raise
        session = self.vhost.mqtt.sessions.get(self.client_id)
        if session is None or session.connection != self._connection_id or not session.is_connected:
            raise errors.connection_forced("another connection has taken the client ID over")
        service.on_superseded[vhost, self.client_id] = self._connection_id, self._on_superseded
        return session

    def _accept_connect(self, request: packets.Connect, *, is_present: bool, expiry_s: int | None) -> None:
        connection = self.connection
        settings = self.service.settings
        properties: list[tuple[Property, object]] = [
            (Property.RECEIVE_MAXIMUM, RECEIVE_MAXIMUM),
            (Property.TOPIC_ALIAS_MAXIMUM, settings.max_topic_aliases),
            (Property.MAXIMUM_PACKET_SIZE, connection.settings.max_message_size),
        ]
        if expiry_s is not None:
            properties.append((Property.SESSION_EXPIRY, expiry_s))
        if not request.client_id:
            properties.append((Property.ASSIGNED_CLIENT_ID, self.client_id))
        encoded = packets.with_length(packets.encode_properties(properties)) if self.is_v5 else b""
        has_flag = is_present and not self._is_v31
        connection.write(encode_packet(packets.CONNACK, bytes((has_flag, Reason.SUCCESS)) + encoded))

    def _on_superseded(self) -> None:
        self._is_superseded = True
        self.connection.close_soon("another connection or an operator has taken the session over")

    def _on_disconnect(self, reason: int, properties: packets.Properties) -> None:
        expiry_s = properties.get(Property.SESSION_EXPIRY)
        if expiry_s and not self._has_expiry:
            raise packets.protocol_error(
                "DISCONNECT sets a session expiry interval, but that of CONNECT was 0"
            )
        if expiry_s:
            expiry_s = min(expiry_s, self.service.settings.max_session_expiry_s)
        self._disconnect = changes.Disconnect(*self.scope, reason != Reason.SUCCESS, expiry_s)
        self.connection.end(f"closed by client: reason code {reason:#04x}")

    def on_released(self) -> None:
        if self._pending is not None:
            self._pending.finish()
        if self._connection_id and not self._is_superseded:
            key = self.connection.vhost, self.client_id
            if self.service.on_superseded.get(key, ("",))[0] == self._connection_id:
                del self.service.on_superseded[key]
            # A refusal only means that the session no longer belongs to this connection.
            change = self._disconnect or changes.Disconnect(*self.scope, bool(self.session_id))
            ended_at = min(
                self.service.get_end_time(self._connection_id), self.service.now() - self._silence_ms
            )
            self.service.submit(replace(change, ended_at=ended_at), lambda refusal: None)

    def report_refusal(self, error: AmqpError) -> None:
        """Count a refusal that leaves the connection open."""
        self.connection.broker.refused(self.connection, error)

    def on_error(self, error: AmqpError) -> None:
        reason = _REASONS.get(error.code, Reason.UNSPECIFIED_ERROR)
        if isinstance(error, MqttError):
            reason = error.reason
        elif not self.session_id and reason is not Reason.NOT_AUTHORIZED:
            reason = Reason.SERVER_UNAVAILABLE
        elif not self.connection.user:
            reason = Reason.BAD_USER_NAME_OR_PASSWORD
        elif self._is_superseded:
            reason = Reason.SESSION_TAKEN_OVER
        if self.is_v5:
            first_byte, head = (packets.DISCONNECT, b"") if self.session_id else (packets.CONNACK, b"\0")
            text = error.reply_text().replace("\0", " ")
            properties = packets.encode_properties([(Property.REASON_STRING, text)])
            if len(properties) + 8 > self._max_packet_bytes:
                properties = b""
            self.connection.write(
                encode_packet(first_byte, head + bytes((reason,)) + packets.with_length(properties))
            )
        elif self._has_connect and not self.session_id and reason in _V3_RETURN_CODES:
            self.connection.write(encode_packet(packets.CONNACK, bytes((0, _V3_RETURN_CODES[reason]))))

    def next_heartbeat_at(self) -> float:
        return self.connection.last_received_at + MAX_SILENT_KEEP_ALIVES * self.connection.heartbeat

    def check_heartbeat(self, now: float) -> None:
        connection = self.connection
        if not (connection.is_blocked and connection.is_paused):
            self._answered_at = now
        elif now - max(self._answered_at, connection.idle_ended_at) >= connection.heartbeat / 2:
            self._answered_at = now  # The client's PINGREQ waits behind publishes that are not read.
            connection.write(encode_packet(packets.PINGRESP, b""))
        if now >= self.next_heartbeat_at():
            self._silence_ms = int(1000 * (now - connection.last_received_at))
            explanation = (
                f"no packet within {MAX_SILENT_KEEP_ALIVES} times the keep alive of {connection.heartbeat} s"
            )
            self.connection.fail(MqttError(Reason.KEEP_ALIVE_TIMEOUT, explanation))

    def save(self, then: Callable[[], None]) -> None:
        """Call ``then`` once the session has the current state of the QoS 2 exchanges. Calls keep their order."""
        if not self.is_persistent:
            then()
            return
        self._save_waiters.append(then)
        if not self._is_saving:
            self._is_saving = True
            self.connection.defer(self._save_now)
            self.connection.wake()

    def _save_now(self) -> None:
        waiters, self._save_waiters = self._save_waiters, []
        self._resume_after_replies()
        self._is_saving = bool(waiters) and not self.connection.is_released
        if not self._is_saving:
            return
        exchanges = Exchanges(
            *self.publishes.record(),
            tuple(
                (packet_id, item.position, item.checksum)
                for packet_id, item in self.deliveries.releases.items()
            ),
        )

        def on_saved(error: AmqpError | None) -> None:
            if error is not None:
                self.connection.fail(error)
            for waiter in waiters:
                if not self.connection.is_released:
                    waiter()
            self._save_now()

        self.service.submit(
            changes.SaveExchanges(*self.scope, exchanges), partial(self.connection.call_isolated, on_saved)
        )

    # Messages

    def declare_retained_queue(self, topic: bytes) -> None:
        """Stall until the queue of the retained messages exists, if the client may publish to ``topic``."""
        self._check_publish(topic)
        done = self.connection.stall(lambda: None, self.connection.fail)
        self.service.declare_queue(self.connection.vhost, topics.RETAINED_QUEUE, done)

    def _check_publish(self, topic: bytes) -> None:
        connection = self.connection
        key = topics.swap_separators(topic).decode()
        exchange = self.service.settings.exchange
        authorize_publish(self.service.metadata, connection.vhost, connection.principal, exchange, (key,))

    def on_deliveries(self, consumer: Consumer, first_tag: int, batch: Sequence[Delivery]) -> None:
        self.deliveries.add(consumer, first_tag, batch)

    def on_confirms(self, first: int, last: int, is_acked: bool) -> None:
        self.publishes.on_confirms(first, last, is_acked)
        self._resume_after_replies()

    def on_returned(self) -> None:
        self.publishes.on_returned()

    def on_canceled(self, consumer: Consumer) -> None:
        self.connection.close(f"queue '{consumer.queue.name}' was deleted or is unavailable")

    # Subscriptions

    @property
    def own_queue(self) -> str:
        return (
            topics.get_replicated_queue(self.client_id)
            if self.is_persistent
            else self.service.transient_queue
        )

    def _check_subscription(self, subscription: Subscription) -> None:
        """Apply the permissions that RabbitMQ requires to declare, bind and consume the client's queue."""
        vhost = self.vhost
        authorizer = self.service.metadata.authorizer(self.connection.principal, vhost.name)
        for check in (authorizer.check_configure, authorizer.check_write, authorizer.read):
            check(ResourceKind.QUEUE, subscription.queue)
        check_binding_source(authorizer, vhost, subscription.to_binding(vhost.name))

    def _check_backend(self) -> None:
        """Raise if the HTTP backend has failed, so that its outage is not treated as a revoked permission."""
        account = self.connection.account
        if account is not None and account.remote is not None and account.remote.has_failed:
            raise MqttError(
                Reason.UNSPECIFIED_ERROR, "the HTTP backend has not answered; connect again later"
            )

    def may_receive(self, topic: bytes) -> bool | None:
        """Return whether the user may still read a queued message, whatever subscription it was queued for.

        Return None if the HTTP backend has yet to decide. The deliveries then continue by themselves.
        """
        if self._awaits_backend:
            return None
        if self._filters is None:
            self._filters = TopicTrie()
            for topic_filter in self.vhost.mqtt.get_subscriptions(self.session_id):
                self._filters.add(topics.to_binding_key(topic_filter), topic_filter)
        try:
            # The permissions for the current subscriptions are checked, and are reviewed after each change.
            if not self._filters.match((topics.swap_separators(topic).decode(),), WorkBudget()):
                self._check_subscription(self._create_subscription(topic.decode(), 0, 0))
        except AuthorizationPending as pending:
            self._awaits_backend = True
            pending.wait(partial(self.connection.call_isolated, self._resume_deliveries))
            return None
        except AmqpError as error:
            self.report_refusal(error)
            return False
        return True

    def _resume_deliveries(self) -> None:
        self._awaits_backend = False
        try:
            self._check_backend()
        except MqttError as error:
            self.connection.fail(error)
        else:
            self.deliveries.send_waiting()

    def _check_deletion(self, subscription: Subscription) -> None:
        """Apply the permission that RabbitMQ requires to delete the client's queue."""
        authorizer = self.service.metadata.authorizer(self.connection.principal, self.connection.vhost)
        authorizer.check_configure(ResourceKind.QUEUE, subscription.queue)

    def _read_filters(self, reader: Reader, *, has_options: bool) -> list[tuple[str, int]]:
        filters: list[tuple[str, int]] = []
        while reader.has_more or not filters:
            topic_filter = reader.read_text()
            options = reader.read_integer(1) if has_options else 0
            if options & (0xC0 if self.is_v5 else 0xFC) or options & 3 == 3 or options >> 4 == 3:
                raise packets.malformed(f"the subscription options are invalid: {options:#04x}")
            if options & messages.NO_LOCAL and topics.is_shared(topic_filter):
                raise packets.protocol_error("a shared subscription cannot have the No Local option")
            if len(filters) == MAX_FILTERS_PER_PACKET:
                raise MqttError(
                    Reason.QUOTA_EXCEEDED, f"a packet may have at most {MAX_FILTERS_PER_PACKET} topic filters"
                )
            filters.append((topic_filter, options))
        return filters

    def _subscribe(self, reader: Reader) -> Steps:
        service = self.service
        vhost = self.connection.vhost
        packet_id = reader.read_packet_id()
        properties = reader.read_properties((Property.SUBSCRIPTION_ID,)) if self.is_v5 else {}
        known = set(self.vhost.mqtt.get_subscriptions(self.session_id))
        shared_count = len(self.deliveries.shared_subscriptions)
        reasons: list[int] = []
        added: list[Subscription] = []
        with_retained: list[Subscription] = []
        for topic_filter, options in self._read_filters(reader, has_options=True):
            subscription = self._create_subscription(
                topic_filter, options, properties.get(Property.SUBSCRIPTION_ID, 0)
            )
            is_new_shared = topics.is_shared(topic_filter) and topic_filter not in known
            if not topics.is_valid_filter(topic_filter):
                reasons.append(Reason.TOPIC_FILTER_INVALID)
                text = quote("{topic_filter}", topic_filter=ClientData(repr(topic_filter[:80])))
                self.report_refusal(MqttError(Reason.TOPIC_FILTER_INVALID, text))
            elif refusal := (yield from self._authorize(partial(self._check_subscription, subscription))):
                self.report_refusal(refusal)
                reasons.append(Reason.NOT_AUTHORIZED)
            elif is_new_shared and shared_count >= MAX_SHARED_SUBSCRIPTIONS:
                reasons.append(Reason.QUOTA_EXCEEDED)
                self.report_refusal(MqttError(Reason.QUOTA_EXCEEDED, "too many shared subscriptions"))
            else:
                if is_new_shared:
                    shared_count += 1
                reasons.append(subscription.options & messages.QOS_MASK)
                added.append(subscription)
                # Retain Handling is 0 for always, 1 for new subscriptions, and 2 for never.
                retain_handling = options >> 4
                wants_retained = retain_handling == 0 or (retain_handling == 1 and topic_filter not in known)
                if wants_retained and not topics.is_shared(topic_filter):
                    with_retained.append(subscription)
                known.add(topic_filter)
        self.deliveries.is_held = True
        filters = [subscription.topic_filter for subscription in added]
        self._pending = pending = PendingSubscribe(service.pending_subscribes, vhost, filters)
        committed = 0
        try:
            for queue in dict.fromkeys(subscription.queue for subscription in added):
                yield partial(service.declare_queue, vhost, queue)
            while part := added[committed : committed + MAX_FILTERS_PER_CHANGE]:
                yield partial(service.submit, changes.Subscribe(*self.scope, part, (), bool(with_retained)))
                committed += len(part)
        except AmqpError as error:
            if error.code != Reply.PRECONDITION_FAILED:
                raise
            self.report_refusal(error)
            granted = [index for index, reason in enumerate(reasons) if reason < Reason.UNSPECIFIED_ERROR]
            for index in granted[committed:]:
                reasons[index] = Reason.QUOTA_EXCEEDED
            del added[committed:]
            with_retained = [*filter(set(added).__contains__, with_retained)]
        pending.finish()
        self._pending = None
        for subscription in added:  # A review of the connection's permissions may have run before the commit.
            if (
                refusal := (yield from self._authorize(partial(self._check_subscription, subscription)))
            ) is not None:
                raise refusal
        self._filters = None
        yield from self._attach(added)
        if with_retained:
            yield partial(service.copy_retained, self, with_retained)
        self._write_reasons(
            packets.SUBACK, packet_id, reasons if self.is_v5 else [min(0x80, code) for code in reasons]
        )
        self.deliveries.is_held = False
        self.deliveries.send_waiting()

    def _create_subscription(self, topic_filter: str, options: int, identifier: int) -> Subscription:
        qos = options & messages.QOS_MASK
        queue = self.own_queue
        if topics.is_shared(topic_filter):
            qos = min(qos, MAX_SHARED_QOS)
            queue = topics.get_replicated_queue(topic_filter)
        options = qos | options & (messages.NO_LOCAL | messages.RETAIN_AS_PUBLISHED)
        exchange = self.service.settings.exchange
        user = self.connection.user
        return Subscription(self.session_id, topic_filter, options, identifier, exchange, queue, user)

    def _attach(self, subscriptions: Iterable[Subscription]) -> Steps:
        for subscription in subscriptions:
            self.has_no_local |= bool(subscription.options & messages.NO_LOCAL)
            if topics.is_shared(subscription.topic_filter):
                self.deliveries.shared_subscriptions[subscription.topic_filter] = subscription
            yield from self._consume(subscription.recipient, subscription.queue)

    def _consume(self, recipient: str, queue: str) -> Steps:
        """Start the consumer of a session or a shared subscription. Its tag is the recipient."""
        channel = self.connection.channel
        if recipient not in channel.consumers:
            channel.prefetch = self.service.settings.prefetch
            if topics.is_shared(recipient):  # Other members could take what this one cannot accept.
                channel.prefetch = min(channel.prefetch, self.deliveries.receive_maximum)
            method = m.BasicConsume(queue=queue, consumer_tag=recipient, arguments={RECIPIENT: recipient})
            yield partial(self.connection.call, method)
            if topics.is_shared(recipient):  # The consumer must start before an UNSUBSCRIBE can cancel it.
                yield lambda resume: self.connection.defer(partial(resume, None))

    def _unsubscribe(self, reader: Reader) -> Steps:
        packet_id = reader.read_packet_id()
        if self.is_v5:
            reader.read_properties(())
        filters = [topic_filter for topic_filter, _ in self._read_filters(reader, has_options=False)]
        known = self.vhost.mqtt.get_subscriptions(self.session_id)
        yield from self._remove_filters(filters)
        for topic_filter in filters:
            if topics.is_shared(topic_filter) and topic_filter in self.connection.channel.consumers:
                yield partial(self.connection.call, m.BasicCancel(topic_filter))
                self.deliveries.shared_subscriptions.pop(topic_filter, None)
        reasons = [Reason.SUCCESS if name in known else Reason.NO_SUBSCRIPTION_EXISTED for name in filters]
        self._write_reasons(packets.UNSUBACK, packet_id, reasons if self.is_v5 else [])

    def _remove_filters(self, filters: Sequence[str]) -> Steps:
        for start in range(0, len(filters), MAX_FILTERS_PER_CHANGE):
            part = filters[start : start + MAX_FILTERS_PER_CHANGE]
            yield partial(self.service.submit, changes.Subscribe(*self.scope, (), part))
            self.checks_topics = True
            self._filters = None

    def _write_reasons(self, first_byte: int, packet_id: int, reasons: Sequence[int]) -> None:
        properties = b"\0" if self.is_v5 else b""
        self.connection.write(
            encode_packet(first_byte, packet_id.to_bytes(2, "big") + properties + bytes(reasons))
        )
