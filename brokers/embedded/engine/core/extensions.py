"""The points at which MQTT and the standby extend a queue. The queue layers import neither of them.

An ordinary queue has no index and no copier, so none of this is on the path of its messages.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import ConfirmSink
    from brokers.embedded.engine.core.metadata.topology import QueueInfo
    from brokers.embedded.engine.core.queue.consumers import ConsumerState
    from brokers.embedded.engine.core.queue.delivery import Dispatcher
    from brokers.embedded.engine.core.queue.settings import QueueSettings
    from brokers.embedded.engine.core.queue.state import QueueState
    from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import ExpiryAndLimits
    from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
    from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy

RECIPIENT: Final = "x-mqtt-recipient"
"""The message header and the consumer argument that name a recipient."""

type LeaderFactory = Callable[[QueueInfo | None, QueueState], tuple[type[QueueLeader], list[bytes]]]
"""Returns the class of a queue's next leader, and the entries that must be applied before it may start."""


def encode_recipient(value: object) -> bytes:
    return value.encode("utf-8", "surrogateescape") if isinstance(value, str) else b""


class QueueExtension(Protocol):
    """Adapts the queues that it recognizes. A node calls it for every queue."""

    def adapt_settings(self, info: QueueInfo, settings: QueueSettings) -> QueueSettings: ...
    def on_proxy_created(self, info: QueueInfo, proxy: QueueProxy) -> None: ...
    def on_leader_started(self, info: QueueInfo, leader: QueueLeader) -> None: ...


class RecipientIndex(Protocol):
    """Replaces a leader's round-robin dispatch: a consumer gets only the messages of its recipient."""

    cursor: int

    @property
    def is_behind(self) -> bool: ...
    @property
    def has_postponed(self) -> bool: ...
    def memory_bytes(self) -> int: ...
    def configure(self, settings: QueueSettings) -> None: ...
    def add_consumer(self, consumer: ConsumerState) -> None: ...
    def remove_consumer(self, consumer: ConsumerState) -> None: ...
    def is_shared(self, key: bytes) -> bool: ...
    def activate(self, key: bytes) -> None: ...
    def on_returned(self, first: int, end: int) -> None: ...
    def remove(self, position: int) -> None: ...
    def start_iteration(
        self, is_out_of_time: Callable[[], bool], now: int, withhold: Callable[[int, int], None]
    ) -> None: ...
    def next(
        self, ceiling: int, can_send_to: Callable[[int], bool]
    ) -> tuple[ConsumerState, int, int] | None: ...
    def enforce_limits(self, limits: ExpiryAndLimits, dispatcher: Dispatcher, done: bool) -> bool: ...
    def ignores_queue_ttl(self, header: bytes) -> bool: ...
    def is_retried_if_rejected(self, header: bytes) -> bool: ...


class PublishCopier(Protocol):
    """Takes over a proxy's publishes, and adds one copy of a message for each of its recipients."""

    @property
    def has_work(self) -> bool: ...
    def resume(self) -> None: ...
    def has_recipient(self, route: bytes, header: bytes) -> bool: ...
    def add(
        self,
        sink: ConfirmSink | None,
        tag: int,
        route: bytes,
        header: bytes,
        body: bytes | memoryview,
        unique_keys: Sequence[bytes] = (),
        reached: set[str] | None = None,
        is_retry: bool = False,
    ) -> None: ...
