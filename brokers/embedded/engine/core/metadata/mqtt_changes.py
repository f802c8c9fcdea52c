"""The changes of MQTT sessions. One ``commands.ChangeMqttSessions`` carries those of many clients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, ClassVar

from msgspec import Struct

from brokers.embedded.engine.cluster_format import FIRST_FORMAT
from brokers.embedded.engine.core.metadata import codec
from brokers.embedded.engine.core.metadata.mqtt import Exchanges, Session, Subscription


class SessionChange(Struct, frozen=True, array_like=True, tag_field="op"):
    """A change that is rejected with 405 unless ``connection`` is still the session's latest one.

    A delayed change, such as one from a partitioned node, therefore cannot affect a later connection.
    """

    SINCE_FORMAT: ClassVar[int] = FIRST_FORMAT
    vhost: str
    client_id: str
    connection: str


class Connect(SessionChange, frozen=True, tag="connect"):
    """Resume the client's session with the connection, user, expiry and will of ``session``, or create it."""

    session: Session
    is_clean_start: bool
    ended_at: int = 0
    """As in ``Disconnect``, for the connection that is taken over."""


class Disconnect(SessionChange, frozen=True, tag="disconnect"):
    has_will: bool = True
    expiry_s: int | None = None
    ended_at: int = 0
    """When the connection ended (ms), or 0 for the time of the command."""


class Subscribe(SessionChange, frozen=True, tag="subscribe"):
    """Add subscriptions, which replace those with the same filters, and remove others."""

    added: Sequence[Subscription] = ()
    removed_filters: Sequence[str] = ()
    wants_retained: bool = False


class SaveExchanges(SessionChange, frozen=True, tag="save_exchanges"):
    exchanges: Exchanges


class SaveRetainedFilters(SessionChange, frozen=True, tag="save_retained_filters"):
    checksums: tuple[int, ...]
    after: str = ""


class Expire(SessionChange, frozen=True, tag="expire"):
    """Apply a disconnected session's due will and expiry. A rebuilt session expires in ``adopted_expiry_s``."""

    adopted_expiry_s: int


class Delete(SessionChange, frozen=True, tag="delete"):
    """End the session."""


class ForgetWill(SessionChange, frozen=True, tag="forget_will"):
    """Record that the will of ``connection`` was published."""


if TYPE_CHECKING:
    AnySessionChange = SessionChange
else:
    AnySessionChange = codec.get_union(SessionChange)
