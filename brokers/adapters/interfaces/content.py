"""The adapter interface for backup and restore: exports and imports definitions and the raw messages of queues."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import ClassVar

from brokers.domain.content import (
    BatchPosition,
    Chunk,
    Definitions,
    DelayedExchange,
    OpenedQueue,
    PositionRanges,
    SourceKey,
    TimeIndex,
)
from brokers.domain.definition_items import Item, Omission
from brokers.domain.types import Queue


class Content(ABC):
    """Reads and writes definitions and messages for backups.

    All methods raise ``ClusterError`` and its subclasses.
    """

    max_concurrent_batches: ClassVar[int] = 4
    max_batch_messages: ClassVar[int] = 4096
    is_write_idempotent: ClassVar[bool] = True
    """True if the broker deduplicates a repeated ``write``. If False, a retry duplicates the messages."""
    pauses_restored_links: ClassVar[bool] = False
    """True if imported shovels and upstreams are paused. They can then wait for a user to enter a password."""
    converts_mqtt_sessions: ClassVar[bool] = False
    """True if the cluster stores MQTT sessions as subscriptions. A queue with a session's name is then ordinary."""

    @abstractmethod
    def definitions(self) -> tuple[str, Definitions]:
        """Return the cluster's ID and its definitions."""

    def list_unknown_sections(self) -> list[str]:
        """Return the sections of the broker's export that have entries, and that ``definitions`` omits."""
        return []

    def adapt_definitions(self, definitions: Definitions) -> Definitions:
        """Convert another cluster's definitions to the form that this cluster stores."""
        return definitions

    def for_own_definitions(self) -> Content:
        """Return an adapter that skips the checks of RabbitMQ's links, for definitions that mqconsole exported."""
        return self

    def convert_sessions(self, definitions: Definitions, ordinary: Iterable[Item] = ()) -> Definitions:
        """Convert the MQTT sessions in RabbitMQ's ``definitions`` to the form that this cluster stores.

        The queues in ``ordinary`` and those that the cluster has stay unchanged, with their bindings.
        """
        return definitions

    @abstractmethod
    def import_definitions(self, definitions: Definitions) -> list[Omission]:
        """Create the missing queues, exchanges, users and so on, and return the rejected ones."""

    def unsupported(self, items: Iterable[Item]) -> Iterable[Omission]:
        """Return the items and settings that an import is known to reject or drop. Changes nothing."""
        return ()

    def exports(self, item: Item) -> bool:
        """Return whether a definitions export includes this queue or exchange. Transient ones may be omitted."""
        return True

    def readable_queues(self, queues: Iterable[Queue]) -> list[Queue]:
        """Return the ``queues`` whose messages can be backed up, with the nodes to read them from."""
        return [queue for queue in queues if queue.replicated]

    def may_omit_bindings(self, queue: Queue) -> bool:
        """Return whether ``definitions`` can lack the bindings of ``queue`` in its current state."""
        return False

    def skip_reason(self, queue: Queue) -> str:
        """Return why a queue's messages cannot be backed up, or an empty string if the user needs no warning."""
        if queue.exclusive:
            queue_kind = "exclusive"
        elif queue.auto_delete:
            queue_kind = "auto-delete"
        else:
            queue_kind = "not durable"
        return (
            f"The queue is {queue_kind}: its messages are held in one node's memory and are lost "
            "when that node stops."
        )

    def time_index(self, queue: SourceKey, cut: int) -> TimeIndex:
        """Map arrival times up to Unix time ``cut`` to message offsets, for restoring a time range.

        The result is empty if the backup holds only the queue's current messages, without history.
        """
        return ()

    @abstractmethod
    def delayed_exchanges(self) -> list[DelayedExchange]:
        """Return all delayed exchanges."""

    @abstractmethod
    def open(self, node: str, queues: Sequence[SourceKey]) -> list[OpenedQueue]:
        """Start a backup of ``queues`` on ``node``: list their current messages and delay compaction."""

    @abstractmethod
    def end_positions(
        self, node: str, queues: Mapping[SourceKey, str]
    ) -> dict[SourceKey, tuple[str, int] | None]:
        """Given the identities of queues that ``node`` leads, return the current ones and the next offsets.

        A deleted queue has None.
        """

    @abstractmethod
    def hold(self, node: str, positions: Mapping[str, int]) -> None:
        """Prevent ``node`` from compacting the messages of each queue identity from a given offset on.

        This keeps them readable for a running backup, and lasts for two more minutes.
        """

    @abstractmethod
    def read(self, node: str, queue: SourceKey, identity: str, runs: PositionRanges, skip: int) -> Chunk:
        """Read the next portion of a queue's messages from ``node`` for a backup. ``runs`` are offset ranges."""

    @abstractmethod
    def write(self, queue: SourceKey, data: bytes, place: BatchPosition, mark: str | None) -> tuple[int, int]:
        """Restore encoded messages to a queue, and return the accepted and rejected message counts after commit.

        ``mark`` becomes the ``x-restored-from`` header. Messages in a delayed exchange wait for the rest of
        their delay. Raises ``TemporarilyUnavailable`` and ``OutcomeUnknown``; retrying the same batch is safe
        if ``is_write_idempotent``.
        """
