"""The reads that may be stale, for pages and alerts. Operations get only the confirmed reads of ``Cluster``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from brokers.domain.types import ClusterUpdate, Queue

_is_forbidden = ContextVar("is_forbidden", default=False)


@contextmanager
def forbid_statistics() -> Iterator[None]:
    """Make reads of statistics raise ``RuntimeError``, while an operation is planned, run or verified."""
    token = _is_forbidden.set(True)
    try:
        yield
    finally:
        _is_forbidden.reset(token)


def _check_allowed() -> None:
    if _is_forbidden.get():
        raise RuntimeError("An operation read statistics, which may be stale. Use the Cluster interface.")


class Statistics(ABC):
    """The view of any responding node. It needs no majority, and can lack queues or have outdated counts."""

    def latest_snapshot(self) -> ClusterUpdate:
        _check_allowed()
        return self._latest_snapshot()

    def latest_queue(self, vhost: str, name: str) -> Queue:
        """Return the last reported state of a queue. Raises ``NotFound``."""
        _check_allowed()
        return self._latest_queue(vhost, name)

    @abstractmethod
    def _latest_snapshot(self) -> ClusterUpdate: ...

    @abstractmethod
    def _latest_queue(self, vhost: str, name: str) -> Queue: ...

    @abstractmethod
    def watch(self) -> AsyncGenerator[ClusterUpdate]:
        """Yield the state of all nodes and queues, then their changes indefinitely, at most a few per second.

        If the cluster becomes unreachable, yields ``ClusterUpdate(lost=...)``, retries with backoff, and
        resumes with a full update. It never ends or raises for that reason.
        """

    def watch_adaptively(self, is_displayed: Callable[[], bool]) -> AsyncGenerator[ClusterUpdate]:
        """Watch the cluster, at a lower cost and with up to 0.5 s of delay while ``is_displayed()`` is false."""
        return self.watch()
