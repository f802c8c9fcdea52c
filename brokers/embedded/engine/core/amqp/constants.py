"""Protocol constants (AMQP 0-9-1, sections 1.2 and 4.2), connection states and connection settings."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Final

PROTOCOL_HEADER: Final = b"AMQP\x00\x00\x09\x01"
AMQP_1_0_HEADERS: Final = (b"AMQP\x00\x01\x00\x00", b"AMQP\x02\x01\x00\x00", b"AMQP\x03\x01\x00\x00")
"""The headers of AMQP 1.0 itself, of its TLS layer and of its SASL layer (sections 2.2, 5.2.1 and 5.3.1)."""
AMQP_1_0_REFUSAL: Final = (
    "AMQP 1.0 is not supported; use an AMQP 0-9-1 client, "
    "such as spring-boot-starter-rabbitmq in Spring Boot 4.2"
)

FRAME_METHOD: Final = 1
FRAME_HEADER: Final = 2
FRAME_BODY: Final = 3
FRAME_HEARTBEAT: Final = 8
FRAME_END: Final = 0xCE

FRAME_OVERHEAD: Final = 8
"""Octets of a frame that are not payload: type, channel, size and the end octet."""

FRAME_MIN_SIZE: Final = 4096
"""The frame size that every peer must accept."""

MAX_SILENT_HEARTBEATS: Final = 3
"""An AMQP or STOMP client, or a link's broker, is dropped after this many heartbeat timeouts without input.

The specification says two. RabbitMQ checks once per timeout, so it allows two to three, and clients that
block during a job depend on that.
"""

CLASS_CONNECTION: Final = 10
CLASS_BASIC: Final = 60

ACK_TIMEOUT_MARKER: Final = "timed out"
"""RabbitMQ's wording in a consumer timeout error. Only this text distinguishes it from other 406 errors."""

DIRECT_REPLY_TO: Final = "amq.rabbitmq.reply-to"
"""The pseudo-queue of direct reply-to: https://www.rabbitmq.com/docs/direct-reply-to."""


class Reply(IntEnum):
    """AMQP reply codes. Each reply text starts with the name of its code."""

    CONTENT_TOO_LARGE = 311
    NO_ROUTE = 312
    NO_CONSUMERS = 313
    CONNECTION_FORCED = 320
    INVALID_PATH = 402
    ACCESS_REFUSED = 403
    NOT_FOUND = 404
    RESOURCE_LOCKED = 405
    PRECONDITION_FAILED = 406
    FRAME_ERROR = 501
    SYNTAX_ERROR = 502
    COMMAND_INVALID = 503
    CHANNEL_ERROR = 504
    UNEXPECTED_FRAME = 505
    RESOURCE_ERROR = 506
    NOT_ALLOWED = 530
    NOT_IMPLEMENTED = 540
    INTERNAL_ERROR = 541


CHANNEL_CODES: Final = frozenset({311, 312, 313, 403, 404, 405, 406})
"""Codes that close the channel only ("soft errors"); all others close the connection."""
BROKER_CODES: Final = frozenset({Reply.CONNECTION_FORCED, Reply.RESOURCE_ERROR, Reply.INTERNAL_ERROR})
"""Codes that report the broker's own action or condition; all others report a client's error."""

MAX_SHORT: Final = 65535
"""The largest ``channel_max`` and ``heartbeat`` that ``connection.tune`` can carry."""
MAX_FRAME_BYTES: Final = 1 << 20
"""The largest configurable ``frame_max``. Each connection may buffer one frame outside of the memory accounting."""
AMQP_PROTOCOL: Final = "AMQP 0-9-1"
MAX_MESSAGE_BYTES: Final = 128 << 20
"""The largest configurable message size. A message is replicated, backed up and redriven in one piece."""
RABBITMQ_MAX_MESSAGE_BYTES: Final = 16 << 20
"""RabbitMQ's default, which even the smallest node accepts."""
EXTERNAL = "EXTERNAL"
"""The SASL mechanism for clients whose TLS certificate identifies a user (RFC 4422, appendix A)."""
ALL_MECHANISMS: Final = ("PLAIN", "AMQPLAIN", EXTERNAL)


class ConnectionState(Enum):
    """Connection states, named as in RabbitMQ's error texts and management API."""

    HEADER = "header"
    """Waiting for the protocol header."""
    STARTING = "starting"
    TUNING = "tuning"
    OPENING = "opening"
    RUNNING = "running"
    CLOSING = "closing"
    """The server is closing the connection and waits only for the client's ``close-ok``."""
    CLOSED = "closed"


@dataclass(frozen=True, slots=True)
class ConnectionSettings:
    """Connection limits in bytes and timeouts in seconds, following RabbitMQ's defaults where it has them."""

    token: Callable[[], str]
    """Generates an unpredictable string for server-generated consumer tags."""
    frame_max: int = 131072
    """The largest frame offered to clients, 0 for no limit."""
    channel_max: int = 2047
    """The maximum number of open channels per connection. 0 means no limit."""
    heartbeat: int = 60
    """The proposed heartbeat timeout, which the client may override. 0 proposes no heartbeats."""
    handshake_frame_max: int = 8192
    """The largest frame accepted before ``connection.tune-ok``. It has to hold the password or token."""
    handshake_timeout: float = 10.0
    close_timeout: float = 30.0
    """The time that an authenticated client has to send ``close-ok``, or to read the output before ours."""
    silent_close_delay: float = 3.0
    """The delay before closing a connection that sent invalid frames or a wrong password."""
    mechanisms: tuple[str, ...] = ALL_MECHANISMS
    """The SASL mechanisms with which applications may log in."""
    requires_tls: bool = False
    """True if applications may log in only over TLS."""
    max_message_size: int = MAX_MESSAGE_BYTES
    max_consumers: int = 10_000
    """The maximum number of consumers per channel."""
    max_backlog_bytes: int = 1024 * 1024
    """The bytes of frames queued behind unanswered methods above which the connection stops reading."""
