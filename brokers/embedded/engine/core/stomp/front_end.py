"""The state machine of one STOMP client.

The handler of a command is a generator. It yields after any call that may stall or close the connection, and
continues when the connection offers input again. The frame's last byte stays in the input until the handler ends,
so frames take effect in order, and a client that closes its socket does not cut off its last frame.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import ceil, inf
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import MAX_AUTHORIZATION_WAITS
from brokers.embedded.engine.core.amqp.constants import MAX_SHORT, MAX_SILENT_HEARTBEATS, Reply
from brokers.embedded.engine.core.amqp.errors import (
    AmqpError,
    AuthorizationPending,
    access_refused,
    precondition_failed,
)
from brokers.embedded.engine.core.amqp.limits import ITEM_OVERHEAD_BYTES
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.amqp.table import short_string
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.stomp import destinations
from brokers.embedded.engine.core.stomp.confirms import OrderedConfirms
from brokers.embedded.engine.core.stomp.destinations import Destination, Prefix
from brokers.embedded.engine.core.stomp.frames import (
    HEARTBEAT,
    Frame,
    Headers,
    Parser,
    StompError,
    encode_frame,
    get_boolean,
    get_integer,
    parse_integer,
)
from brokers.embedded.engine.core.stomp.headers import from_content_header, to_content_header
from brokers.text.client_data import ClientData, ClientText, quote

if TYPE_CHECKING:
    from collections.abc import Generator

    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
    from brokers.embedded.engine.core.client import Delivery, Queue, Target

Steps = Iterator[None]

VERSIONS: Final = ("1.0", "1.1", "1.2")
MAX_UNAUTHENTICATED_BODY_BYTES: Final = 64 << 10
MIN_HEARTBEAT_MS: Final = 1000
MAX_UNCONFIRMED: Final = 16_384
"""Input waits at this many publishes after an unconfirmed one, because their receipts are held back."""
MAX_RECEIPT_LENGTH: Final = 1024
MAX_DECLARED_QUEUES: Final = 1000
"""The number of ``/queue`` destinations that a connection remembers, to avoid declaring them again."""

_UNORDERED_COMMANDS: Final = ("ACK", "NACK", "SUBSCRIBE", "UNSUBSCRIBE")
"""Outside of a transaction, these may overtake a SEND that an alarm blocks."""
_ID_TAG = "T_"
_DESTINATION_TAG = "Q_"
"""RabbitMQ's prefixes for the consumer tags of subscriptions with and without an ``id``."""
_TEMP_QUEUE: Final = f"{Prefix.TEMP_QUEUE}/"


@dataclass(frozen=True, slots=True)
class StompSettings:
    """The values of the variables for STOMP in docs/reference/configuration.md."""

    default_user: str = "guest"
    default_password: str = field(default="guest", repr=False)
    default_vhost: str = "/"
    topic_exchange: str = "amq.topic"
    has_implicit_connect: bool = False
    has_certificate_login: bool = False
    hides_server_info: bool = False
    requeues_nacked: bool = True
    max_body_bytes: int = 4 << 20


class _Subscription(NamedTuple):
    queue: str
    is_cumulative: bool = False
    owns_queue: bool = False


class _Message(NamedTuple):
    route: bytes
    header: bytes
    body: bytes
    receipt: str | None


@dataclass(slots=True)
class _Transaction:
    messages: deque[_Message] = field(default_factory=deque)
    settlements: list[tuple[int, Outcome]] = field(default_factory=list)
    size: int = 0
    """The bytes that are accounted to it in ``Connection.memory``."""


class StompFrontEnd:
    """The STOMP state machine of one client. Implements ``translation.FrontEnd``."""

    def __init__(self, settings: StompSettings, connection: TranslatedConnection) -> None:
        self._settings = settings
        self._connection = connection
        self._parser = Parser(min(settings.max_body_bytes, MAX_UNAUTHENTICATED_BODY_BYTES))
        self._steps: Steps | None = None
        """The running handler."""
        self._frame: Frame | None = None
        """The frame of the running handler."""
        self._set_aside: list[tuple[Frame, int]] = []
        """The blocked SEND frames with their sizes. Each has one placeholder byte in the connection's input."""
        self._resumed: list[tuple[Frame, int]] = []
        """The postponed frames whose bytes are in the input again, in reverse order."""
        self._version = self._session = self._login = self._vhost = ""
        self._send_interval_s = self._receive_interval_s = 0.0
        self._confirms = OrderedConfirms()
        self._subscriptions: dict[str, _Subscription] = {}
        """The subscriptions by consumer tag."""
        self._cumulative_tags: dict[Consumer, deque[int]] = {}
        """The unacked delivery tags of subscriptions with ``ack:client``. They outlive an UNSUBSCRIBE."""
        self._uncommitted_queues: dict[Queue, int] = {}
        """The queues with uncommitted settlements of ended subscriptions, and the number of commits for each."""
        self._declared_queues: set[str] = set()
        self._was_returned = False
        self._transactions: dict[str, _Transaction] = {}
        self._transaction_bytes = self._accounted_bytes = 0
        connection.protocol = "STOMP"

    # Called by the connection.

    def handle_input(self, buf: bytes, start: int) -> int:
        connection = self._connection
        parser = self._parser
        if self._steps is None:
            if self._set_aside and not connection.set_aside_bytes:
                self._resumed += reversed(self._set_aside)
                self._set_aside.clear()
            frame, size = self._resumed[-1] if self._resumed else (parser.complete, parser.size)
            if frame is None:
                size = parser.feed(buf, start)
                self._account_memory()
                return size
            is_plain = "transaction" not in frame.headers
            is_send = is_plain and frame.command == "SEND" and bool(self._session)
            is_ordered = is_send or (
                self._set_aside and not (is_plain and frame.command in _UNORDERED_COMMANDS)
            )
            if is_ordered and not connection.may_publish():
                overhead = ITEM_OVERHEAD_BYTES + 100 * len(frame.headers)
                if not (is_send and connection.set_aside(b"\0", size + overhead)):
                    return 0
                self._set_aside.append((frame, size))
                return self._finish_frame(frame)
            self._steps = self._handle(frame)
            self._frame = frame
        if next(self._steps, True):
            return self._finish_frame(self._frame)
        self._account_memory()
        return 0

    def _finish_frame(self, frame: Frame | None) -> int:
        self._frame = self._steps = None
        if frame is self._parser.complete:
            self._parser.reset()
        elif self._resumed:
            self._resumed.pop()
        self._account_memory()
        return 1

    def next_heartbeat_at(self) -> float:
        return min(
            self._connection.last_received_at + (MAX_SILENT_HEARTBEATS * self._receive_interval_s or inf),
            self._connection.last_sent_at + (self._send_interval_s / 2 or inf),
        )

    def check_heartbeat(self, now: float) -> None:
        connection = self._connection
        if 0 < MAX_SILENT_HEARTBEATS * self._receive_interval_s <= now - connection.last_received_at:
            connection.drop(f"missed heartbeats from client, timeout: {self._receive_interval_s:g}s")
        elif 0 < self._send_interval_s / 2 <= now - connection.last_sent_at:
            connection.last_sent_at = now
            connection.write(HEARTBEAT)

    def on_deliveries(self, consumer: Consumer, first_tag: int, batch: Sequence[Delivery]) -> None:
        subscription = self._subscriptions.get(consumer.tag)
        if subscription is not None and subscription.is_cumulative:
            tags = self._cumulative_tags.setdefault(consumer, deque())
            tags.extend(range(first_tag, first_tag + len(batch)))
        common = {"subscription": consumer.tag[len(_ID_TAG) :]} if consumer.tag.startswith(_ID_TAG) else {}
        for tag, (_, is_redelivered, route, header, body) in enumerate(batch, first_tag):
            headers = {
                **common,
                "destination": destinations.format_destination(
                    *split_route(route), self._settings.topic_exchange
                ),
                "message-id": f"{consumer.tag}@@{self._session}@@{tag}",
                "redelivered": "true" if is_redelivered else "false",
                **from_content_header(header),
            }
            if self._version == "1.2" and not consumer.no_ack:
                headers["ack"] = headers["message-id"]
            self._connection.write(encode_frame("MESSAGE", headers, body))

    def on_confirms(self, first: int, last: int, is_acked: bool) -> None:
        self._confirms.on_confirms(first, last, is_acked)

    def on_returned(self) -> None:
        self._was_returned = True

    def on_canceled(self, consumer: Consumer) -> None:
        self._declared_queues.discard(self._subscriptions.pop(consumer.tag).queue)
        self._track_settlements(consumer)
        name = consumer.tag[len(_ID_TAG) :]
        detail = (
            f"The server has canceled a subscription.\nNo more messages will be delivered for '{name}'.\n"
        )
        self._write_error("Server cancelled subscription", detail, {"subscription": name})

    def on_error(self, error: AmqpError) -> None:
        name, _, detail = error.client_text.reveal().partition(" - ")
        message = name.lower()
        if isinstance(error, StompError):
            message = error.message
            detail = error.detail.reveal()
        elif self._version and not self._session:
            message = "Bad CONNECT"
            if error.code == Reply.ACCESS_REFUSED:
                detail = f"Access refused for user '{self._login}'"
            elif error.code == Reply.NOT_ALLOWED and "limit" not in detail:
                detail = f"Virtual host '{self._vhost}' access denied"
        frame = self._frame
        self._write_error(message, detail, _receipt_headers(frame.headers.get("receipt") if frame else None))

    def on_released(self) -> None:
        self._frame = self._steps = None
        self._set_aside = []
        self._resumed = []
        self._parser.reset()
        self._confirms.clear()
        self._transactions.clear()
        self._account_memory()

    # Frames.

    def _handle(self, frame: Frame) -> Steps:
        if not self._session and frame.command not in ("CONNECT", "STOMP"):
            # Any web page can send an HTTP request from the user's address, with frames in its body.
            if not (self._settings.has_implicit_connect and frame.command in _HANDLERS):
                raise StompError("Illegal command", "You must log in using CONNECT first")
            yield from self._log_in(frame, is_implicit=True)
        if self._version == "1.0":
            frame.headers = {name: value.lstrip() for name, value in frame.headers.items()}
        receipt = frame.headers.get("receipt")
        try:
            if receipt is not None and len(receipt) > MAX_RECEIPT_LENGTH:
                raise StompError("Invalid header", f"'receipt' exceeds {MAX_RECEIPT_LENGTH} characters.\n")
            if frame.command not in _HANDLERS:
                detail = quote('Could not interpret command "{command}"\n', command=ClientData(frame.command))
                raise StompError("Bad command", detail)
            yield from _HANDLERS[frame.command](self, frame) or ()
        except StompError as error:
            # As in RabbitMQ, the connection stays open, but not if a transaction could commit without this frame.
            if error.is_fatal or not self._session or frame.headers.get("transaction") in self._transactions:
                raise
            self._connection.broker.refused(self._connection, error)
            self._write_error(error.message, error.detail.reveal(), _receipt_headers(receipt))

    def _connect(self, frame: Frame) -> Steps:
        if self._session:
            raise StompError("Bad CONNECT", "The client is already connected", is_fatal=True)
        return self._log_in(frame, is_implicit=False)

    def _log_in(self, frame: Frame, *, is_implicit: bool) -> Steps:
        # A suspended generator keeps its variables, and only the frame and the credentials are charged.
        self._start_login(frame, is_implicit=is_implicit)
        yield

    def _start_login(self, frame: Frame, *, is_implicit: bool) -> None:
        headers = {} if is_implicit else frame.headers
        connection = self._connection
        settings = self._settings
        offered = {version.strip() for version in headers.get("accept-version", "1.0").split(",")}
        self._version = max(offered.intersection(VERSIONS), default="")
        if not self._version:
            raise StompError("Version mismatch", f"Supported versions are {','.join(VERSIONS)}\n")
        if self._version == "1.0":
            headers = {name: value.lstrip() for name, value in headers.items()}
        receive_ms, send_ms = _parse_heartbeats(headers.get("heart-beat", "0,0"))
        self._receive_interval_s = receive_ms / 1000
        self._send_interval_s = send_ms / 1000
        connection.tune(1, 0, ceil(min(filter(None, (receive_ms, send_ms)), default=0) / 1000))
        connection.protocol = f"{'Web ' if connection.is_websocket else ''}STOMP {self._version}"
        connection.set_client_properties({"product": "STOMP client"})
        password: str | None
        if "login" in headers:
            self._login = headers["login"]
            password = headers.get("passcode", "")
        elif settings.has_certificate_login and connection.certificate_user:
            self._login = connection.certificate_user
            password = None
        else:
            self._login = settings.default_user
            password = settings.default_password
        self._vhost = headers.get("host", settings.default_vhost)
        try:
            for name in (self._login, self._vhost):
                short_string(name, "strict")
        except ValueError:
            raise StompError("Bad CONNECT", "'login' and 'host' must be UTF-8 of at most 255 bytes") from None

        def on_open() -> None:
            self._session = f"session-{connection.settings.token()}"
            self._parser.max_body_bytes = min(settings.max_body_bytes, connection.settings.max_message_size)
            reply = {
                "version": self._version,
                "session": self._session,
                "heart-beat": f"{send_ms},{receive_ms}",
            }
            if not settings.hides_server_info:
                server = connection.broker.server_properties()
                product = f"{server.get('product_name')}/{server.get('product_version')}"
                # Clients such as stomp-php select their dialect by the word "RabbitMQ".
                reply["server"] = f"{product} (compatible with RabbitMQ)"
            if not is_implicit:
                connection.write(encode_frame("CONNECTED", reply))

        connection.log_in(self._login, password, self._vhost, on_open, [frame.headers, frame.body])

    def _disconnect(self, frame: Frame) -> Steps:
        connection = self._connection
        receipt = frame.headers.get("receipt")
        connection.suspend_deliveries()
        if receipt is not None:
            yield from self._wait_for_confirms(1)
            queues = [consumer.queue for consumer in connection.channel.consumers.values()]
            yield from self._wait_for_settlements([*self._uncommitted_queues, *queues])
        farewell = b"" if receipt is None else encode_frame("RECEIPT", _receipt_headers(receipt))
        connection.close_after_cleanup("DISCONNECT", farewell)

    # Publishing.

    def _send(self, frame: Frame) -> Steps:
        headers = frame.headers
        if "message-id" in headers:
            raise StompError("Invalid header", "'message-id' is not allowed on 'SEND'.\n")
        destination = self._parse_destination(frame)
        transaction = self._get_transaction(frame) if "transaction" in headers else None
        if headers.get("reply-to", "").startswith(_TEMP_QUEUE):
            tag = _ID_TAG + headers["reply-to"]
            if (replies := self._subscriptions.get(tag)) is None:
                yield from self._call(m.QueueDeclare(exclusive=True, auto_delete=True))
                replies = _Subscription(self._connection.channel.last_queue)
                yield from self._consume(m.BasicConsume(replies.queue, tag, no_ack=True), replies)
            headers["reply-to"] = replies.queue
        try:
            route = join_route(destination.exchange, destination.key)
            header = to_content_header(headers, len(frame.body))
        except ValueError as error:
            detail = quote("The message cannot be stored: {error}\n", error=ClientText.from_error(error))
            raise StompError("Invalid header", detail) from None
        message = _Message(route, header, frame.body, headers.get("receipt"))
        is_shared_queue = destination.prefix is Prefix.QUEUE
        is_remembered = is_shared_queue and destination.key in self._declared_queues
        if is_shared_queue and not is_remembered:
            yield from self._declare_shared_queue(destination.key, headers)
        if transaction is not None:
            yield from self._resolve_target(message)  # An error at the commit would leave it half done.
            transaction.messages.append(message)
            self._account_transaction_bytes(transaction, self._parser.size + len(header))
            return
        self._was_returned = False
        yield from self._publish(message, is_mandatory=is_remembered)
        if self._was_returned:  # The queue has been deleted since its declaration.
            yield from self._declare_shared_queue(destination.key, headers)
            yield from self._publish(message)
        self._write_receipt_after_confirms(self._confirms.published, message.receipt)

    def _resolve_target(self, message: _Message) -> Generator[None, None, Target]:
        """Wait until the node accepts publishes and has authorized ``message``, and return its destinations."""
        connection = self._connection
        for _ in range(MAX_AUTHORIZATION_WAITS):
            while not connection.may_publish():
                yield
            try:
                return connection.resolve(message.route, message.header, len(message.body))
            except AuthorizationPending as pending:
                pending.wait(partial(connection.stall(_do_nothing, connection.fail), None))
            yield
        raise access_refused("the message needs too many checks by the HTTP backend")

    def _publish(self, message: _Message, *, is_mandatory: bool = False) -> Steps:
        confirms = self._confirms
        if confirms.published - confirms.settled >= MAX_UNCONFIRMED:
            yield from self._wait_for_confirms(confirms.published + 1)
        target = yield from self._resolve_target(message)
        confirms.published += 1
        self._connection.publish(
            target, confirms.published, message.route, message.header, message.body, is_mandatory
        )
        if self._connection.is_released:
            yield

    def _write_receipt_after_confirms(self, first: int, receipt: str | None) -> None:
        """Answer a frame when the publishes from tag ``first`` on are confirmed, without stalling the input."""

        def done(is_confirmed: bool) -> None:
            if is_confirmed:
                self._write_receipt(receipt)
            else:
                error = _rejection_error()
                self._write_error(error.message, error.detail.reveal(), _receipt_headers(receipt))
                self._connection.drop(error.text)

        if receipt is not None:
            self._confirms.wait(first, done)

    def _wait_for_confirms(self, first: int) -> Steps:
        """Wait for the outcome of all publishes, and fail if one from tag ``first`` on is rejected."""
        resume = self._connection.stall(_do_nothing, self._connection.fail)
        self._confirms.wait(first, lambda is_confirmed: resume(None if is_confirmed else _rejection_error()))
        yield

    # Subscriptions.

    def _subscribe(self, frame: Frame) -> Steps:
        headers = frame.headers
        destination = self._parse_destination(frame)
        tag = _consumer_tag(frame)
        if tag in self._subscriptions:
            detail = quote("A subscription identified by '{tag}' already exists.", tag=ClientData(tag))
            raise StompError("Duplicated subscription identifier", detail, is_fatal=True)
        mode = headers.get("ack", "auto")
        prefetch = get_integer(headers, "prefetch-count")
        if mode not in ("auto", "client", "client-individual"):
            raise StompError(
                "Invalid header",
                quote(
                    "'ack' must be auto, client or client-individual, not '{mode}'.\n",
                    mode=ClientData(mode, "ack"),
                ),
            )
        if not 0 <= prefetch <= MAX_SHORT:
            raise StompError(
                "Invalid header",
                quote(
                    "'prefetch-count' must be 0 to {limit}, not {count}.\n",
                    limit=MAX_SHORT,
                    count=ClientData(str(prefetch), "prefetch-count"),
                ),
            )
        arguments = destinations.consumer_arguments(headers)
        queue = destination.key
        if destination.exchange:
            declare = destinations.subscription_queue(
                destination.key, headers, self._connection.settings.token()
            )
            queue = declare.queue
            yield from self._call(declare)
            yield from self._call(m.QueueBind(queue, destination.exchange, destination.key))
        elif destination.prefix is Prefix.QUEUE and (
            queue not in self._declared_queues or destinations.shared_queue(queue, headers).auto_delete
        ):
            yield from self._declare_shared_queue(queue, headers)
        consume = m.BasicConsume(queue, tag, no_ack=mode == "auto", arguments=arguments)
        subscription = _Subscription(queue, mode == "client", owns_queue=bool(destination.exchange))
        yield from self._consume(consume, subscription, prefetch, headers.get("receipt"))

    def _consume(
        self,
        method: m.BasicConsume,
        subscription: _Subscription,
        prefetch: int = 0,
        receipt: str | None = None,
    ) -> Steps:
        _validate(method)
        self._subscriptions[method.consumer_tag] = subscription
        self._connection.channel.set_prefetch(prefetch)
        # The first messages follow the reply at once, and the receipt must precede them.
        self._connection.call(method, lambda _: self._write_receipt(receipt))
        yield

    def _unsubscribe(self, frame: Frame) -> Steps:
        tag = _consumer_tag(frame)
        if tag not in self._subscriptions:
            detail = quote(
                "UNSUBSCRIBE must refer to an existing subscription.\n'{name}' not found.\n",
                name=ClientData(tag[len(_ID_TAG) :]),
            )
            raise StompError("No subscription found", detail)
        subscription = self._subscriptions.pop(tag)
        self._track_settlements(self._connection.channel.consumers[tag])
        yield from self._call(m.BasicCancel(tag))
        if subscription.owns_queue and destinations.is_durable(frame.headers):
            yield from self._call(m.QueueDelete(subscription.queue))
        self._write_receipt(frame.headers.get("receipt"))

    def _acknowledge(self, frame: Frame) -> None:
        """Handle ACK and NACK."""
        headers = frame.headers
        name = "id" if self._version == "1.2" else "message-id"
        if name not in headers:
            raise StompError("Missing header", f"'{frame.command}' must include the '{name}' header\n")
        prefix, _, number = headers[name].rpartition("@@")
        tag = parse_integer(number) or 0
        # Tags start at 1 on every connection, so an ID from before a reconnect could match another message.
        if not prefix.endswith(f"@@{self._session}") or tag not in self._connection.channel.unacked:
            detail = quote("'{id}' is not an unacknowledged message\n", id=ClientData(headers[name], name))
            raise StompError("Message not found", detail)
        outcome = Outcome.ACK
        if frame.command == "NACK":
            is_requeued = get_boolean(headers, "requeue", self._settings.requeues_nacked)
            outcome = Outcome.NACK if is_requeued else Outcome.REJECT
        if "transaction" in headers:
            transaction = self._get_transaction(frame)
            transaction.settlements.append((tag, outcome))
            self._account_transaction_bytes(transaction, 0)
        else:
            self._settle(tag, outcome)
        self._write_receipt(headers.get("receipt"))

    def _settle(self, tag: int, outcome: Outcome) -> Queue:
        """Settle an unacked delivery, and with ``ack:client`` the earlier ones of its subscription."""
        channel = self._connection.channel
        consumer, _ = channel.unacked[tag]
        tags = [tag]
        if (unacked := self._cumulative_tags.get(consumer)) is not None:
            tags = []
            while unacked and unacked[0] <= tag:
                tags.append(unacked.popleft())
            if not unacked:
                del self._cumulative_tags[consumer]
        channel.settle(channel.unacked.take_by_tags(tags), outcome)
        if channel.consumers.get(consumer.tag) is not consumer:
            self._track_settlements(consumer)
        return consumer.queue

    def _track_settlements(self, consumer: Consumer) -> None:
        """Make a DISCONNECT wait for the queue of an ended subscription until its settlements are committed."""
        queue = consumer.queue
        counts = self._uncommitted_queues

        def done(is_committed: bool) -> None:
            if is_committed and (remaining := counts.pop(queue) - 1):
                counts[queue] = remaining

        if not consumer.no_ack:
            counts[queue] = counts.get(queue, 0) + 1
            queue.commit_settlements(done)

    def _wait_for_settlements(self, queues: Iterable[Queue]) -> Steps:
        def done(resume: Callable[[AmqpError | None], None], is_committed: bool) -> None:
            resume(None if is_committed else precondition_failed("a queue failed to store an acknowledgment"))

        for queue in dict.fromkeys(queues):
            queue.commit_settlements(
                partial(done, self._connection.stall(_do_nothing, self._connection.fail))
            )
            yield

    # Transactions.

    def _begin(self, frame: Frame) -> None:
        name = _transaction_name(frame)
        if name in self._transactions:
            detail = quote("Transaction '{name}' has already begun\n", name=ClientData(name, "transaction"))
            raise StompError("Bad transaction", detail)
        transaction = self._transactions[name] = _Transaction()
        self._account_transaction_bytes(transaction, self._parser.size)
        self._write_receipt(frame.headers.get("receipt"))

    def _abort(self, frame: Frame) -> None:
        self._transaction_bytes -= self._get_transaction(frame).size
        del self._transactions[_transaction_name(frame)]
        self._write_receipt(frame.headers.get("receipt"))

    def _commit(self, frame: Frame) -> Steps:
        """Publish, then acknowledge. As in AMQP, a failure in between can duplicate messages but not lose them."""
        transaction = self._get_transaction(frame)
        first = self._confirms.published + 1
        while transaction.messages:
            message = transaction.messages.popleft()
            yield from self._publish(message)
            self._write_receipt_after_confirms(self._confirms.published, message.receipt)
            yield from self._yield_if_slice_is_over()
        yield from self._wait_for_confirms(first)
        queues = []
        for tag, outcome in transaction.settlements:
            if tag in self._connection.channel.unacked:  # A cumulative acknowledgment may have covered it.
                queues.append(self._settle(tag, outcome))
                yield from self._yield_if_slice_is_over()
        yield from self._wait_for_settlements(queues)
        self._abort(frame)  # Nothing is left to discard, so this only ends the transaction.

    def _get_transaction(self, frame: Frame) -> _Transaction:
        name = _transaction_name(frame)
        if name not in self._transactions:
            detail = quote("Invalid transaction identifier: '{name}'\n", name=ClientData(name, "transaction"))
            raise StompError("Bad transaction", detail)
        return self._transactions[name]

    def _account_transaction_bytes(self, transaction: _Transaction, size: int) -> None:
        transaction.size += size + ITEM_OVERHEAD_BYTES
        self._transaction_bytes += size + ITEM_OVERHEAD_BYTES

    def _yield_if_slice_is_over(self) -> Steps:
        if self._connection.broker.slice.is_over:
            self._connection.defer_input()
        yield

    # Helpers.

    def _parse_destination(self, frame: Frame) -> Destination:
        if "destination" not in frame.headers:
            raise StompError(
                "Missing destination", f"'{frame.command}' must include a 'destination' header\n"
            )
        return destinations.parse_destination(frame.headers["destination"], self._settings.topic_exchange)

    def _declare_shared_queue(self, name: str, headers: Headers) -> Steps:
        yield from self._call(destinations.shared_queue(name, headers))
        if len(self._declared_queues) >= MAX_DECLARED_QUEUES:
            self._declared_queues.clear()
        self._declared_queues.add(name)

    def _call(self, method: m.Method) -> Steps:
        _validate(method)
        self._connection.call(method, _do_nothing)
        yield

    def _account_memory(self) -> None:
        connection = self._connection
        size = 0 if connection.is_released else self._parser.size + self._transaction_bytes
        connection.memory += size - self._accounted_bytes
        self._accounted_bytes = size

    def _write_receipt(self, receipt: str | None) -> None:
        if receipt is not None:
            self._connection.write(encode_frame("RECEIPT", _receipt_headers(receipt)))

    def _write_error(self, message: str, detail: str, headers: Headers) -> None:
        headers = {"message": message, "content-type": "text/plain", "version": ",".join(VERSIONS), **headers}
        self._connection.write(encode_frame("ERROR", headers, detail.encode("utf-8", "replace")))


_HANDLERS: Final[dict[str, Callable[[StompFrontEnd, Frame], Steps | None]]] = {
    "CONNECT": StompFrontEnd._connect,
    "STOMP": StompFrontEnd._connect,
    "DISCONNECT": StompFrontEnd._disconnect,
    "SEND": StompFrontEnd._send,
    "SUBSCRIBE": StompFrontEnd._subscribe,
    "UNSUBSCRIBE": StompFrontEnd._unsubscribe,
    "ACK": StompFrontEnd._acknowledge,
    "NACK": StompFrontEnd._acknowledge,
    "BEGIN": StompFrontEnd._begin,
    "COMMIT": StompFrontEnd._commit,
    "ABORT": StompFrontEnd._abort,
}


def _parse_heartbeats(text: str) -> list[int]:
    """Return the intervals in milliseconds at which the client sends and expects data. 0 means never."""
    intervals = [parse_integer(part) for part in text.split(",", 2)]
    valid = [ms and max(ms, MIN_HEARTBEAT_MS) for ms in intervals if ms is not None and 0 <= ms < 2**32]
    if not len(valid) == len(intervals) == 2:
        data = ClientData(text, "heart-beat")
        detail = quote("'heart-beat' must be two numbers of milliseconds, not '{value}'", value=data)
        raise StompError("Bad CONNECT", detail)
    return valid


def _consumer_tag(frame: Frame) -> str:
    headers = frame.headers
    if "id" in headers:
        if headers["id"].startswith(_TEMP_QUEUE):
            raise StompError("Invalid id", f"{frame.command} 'id' may not start with {_TEMP_QUEUE}\n")
        return _ID_TAG + headers["id"]
    if destinations.is_durable(headers):
        raise StompError("Missing Header", "Header 'id' is required for durable subscriptions")
    if "destination" not in headers:
        raise StompError(
            "Missing destination or id", "UNSUBSCRIBE must include a 'destination' or 'id' header"
        )
    return _DESTINATION_TAG + headers["destination"]


def _transaction_name(frame: Frame) -> str:
    if "transaction" not in frame.headers:
        raise StompError("Missing transaction", f"'{frame.command}' must include a 'transaction' header\n")
    return frame.headers["transaction"]


def _validate(method: m.Method) -> None:
    """Apply the limits of AMQP's encoding to names and arguments, because the broker relies on them."""
    try:
        m.decode_method(m.encode(method))
    except ValueError as error:
        raise precondition_failed(ClientText.from_error(error)) from None


def _rejection_error() -> StompError:
    return StompError("Message rejected", "A queue is full or unavailable, and has rejected a message.\n")


def _receipt_headers(receipt: str | None) -> Headers:
    return {} if receipt is None else {"receipt-id": receipt}


def _do_nothing(*_: object) -> None:
    """Ignore a reply. The handler continues when the input resumes."""
