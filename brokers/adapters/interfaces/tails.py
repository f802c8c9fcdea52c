"""The adapter interface for live tails, which sample passing messages without consuming them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from brokers.embedded.engine.control.message_rows import TailBatch as TailBatch
from brokers.embedded.engine.control.tail_rows import LEASE_S as LEASE_S

TailKind = Literal["queue", "exchange"]


@dataclass(frozen=True, slots=True)
class TailSource:
    """The queue or exchange to tail, and the search expression that its messages must match."""

    kind: TailKind
    vhost: str
    name: str
    search: str = ""


class Tail(ABC):
    """A live tail, which samples the messages that pass a queue or exchange without consuming them.

    Use it from one thread. It starts with the first ``read``, and must be read every ``LEASE_S``.
    """

    warnings: Sequence[str] = ()
    """The reasons why the last ``read`` could not see some messages, as sentences."""

    @abstractmethod
    def read(self) -> TailBatch:
        """Return a sample of the messages since the last call.

        Raises ``ClusterError``. The next call then starts the tail again.
        """

    @abstractmethod
    def close(self) -> None:
        """End the tail. If this raises ``ClusterError`` or is never called, the broker ends it."""
