"""The adapter interface for client connections, channels and consumers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from brokers.adapters.listing import ALL, Listing, Query
from brokers.domain.errors import RequestRejected
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.frameworks import CELERY_CONSUMER_TAG, CELERY_CONTROL_SUFFIX, name_worker
from brokers.embedded.engine.control.rows import SLOW_AFTER_S as SLOW_AFTER_S
from brokers.embedded.engine.control.rows import STUCK_AFTER_S as STUCK_AFTER_S
from brokers.embedded.engine.control.rows import Channel, Client, ClientAction, Connection, Consumer
from brokers.embedded.engine.control.rows import ConnectionState as ConnectionState
from brokers.embedded.engine.control.rows import OmittedActions as OmittedActions
from brokers.embedded.engine.control.rows import RefusedData as RefusedData
from brokers.embedded.engine.control.traffic_rows import UNKNOWN_EXCHANGE as UNKNOWN_EXCHANGE
from brokers.embedded.engine.control.traffic_rows import BindingChange as BindingChange
from brokers.embedded.engine.control.traffic_rows import Publisher
from brokers.embedded.engine.control.traffic_rows import Route as Route
from brokers.embedded.engine.control.traffic_rows import RouteReport as RouteReport
from brokers.text.translatable import gettext_noop

REFUSALS_UNSUPPORTED: Final = gettext_noop("RabbitMQ reports refusals only in the logs of its nodes")


@dataclass(frozen=True, slots=True)
class Publishers:
    """The recent publishers of an exchange or a queue, the busiest first."""

    listing: Listing[Publisher] = field(default_factory=Listing)
    caveat: str = ""
    """Explains to the user which publishers are missing, or how the list was approximated."""
    is_approximate: bool = False
    """True if a queue's list may include clients that publish only to other queues."""


class Clients(ABC):
    """Lists and closes client connections.

    All methods raise ``ClusterError`` and its subclasses. Statistics are collected only on demand.
    """

    @abstractmethod
    def connections(self, query: Query = ALL) -> Listing[Connection]:
        """Return the connections of all nodes, sorted by node and age by default.

        ``query.state`` filters by connection state. ``query.search`` matches peer, name, user, vhost, product
        and ID. ``query.queue`` selects the publishers to that queue, if the cluster tracks them.
        """

    @abstractmethod
    def channels(self, query: Query = ALL) -> Listing[Channel]:
        """Return the channels of all nodes, optionally filtered by ``query.connection``."""

    @abstractmethod
    def consumers(self, query: Query = ALL) -> Listing[Consumer]:
        """Return the consumers of all nodes, filtered by the query's ``vhost``, ``queue`` and ``state``."""

    @abstractmethod
    def exchange_publishers(self, vhost: str, exchange: str) -> Publishers:
        """Return the clients that have recently published to an exchange."""

    @abstractmethod
    def queue_publishers(self, queue: QueueKey) -> Publishers:
        """Return the clients whose recent messages were routed to a queue, once for each exchange."""

    @abstractmethod
    def client(self, connection: str) -> Client:
        """Return a connection with its channels and consumers. Raises ``NotFound``."""

    @abstractmethod
    def close(self, connection: str, reason: str) -> None:
        """Close a connection with 320 CONNECTION_FORCED and ``reason``. Raises ``NotFound``."""

    def queue_events(self, since: float) -> Sequence[ClientAction]:
        """Return the actions of clients on queues, such as deletions, after the Unix time ``since``.

        A row with ``omitted`` is the summary of many actions. The result is empty if the cluster records none.
        """
        return ()

    def routes(self, cursor: Mapping[str, float]) -> RouteReport | None:
        """Return the traffic since the report that had ``cursor``, or None if the cluster does not count it.

        With an empty ``cursor``, the report has only a cursor. Callers do not affect each other.
        """
        return None

    def refused_data(self) -> Listing[RefusedData]:
        """Return the recent refusals with their client data, newest first. Needs ``report_refusals``."""
        raise RequestRejected(REFUSALS_UNSUPPORTED)

    def consumers_of(self, queue: QueueKey) -> Listing[Consumer]:
        """Return a queue's consumers, starting with the one that has the oldest unacked message.

        The ``name`` of a Celery worker's consumer is the name of the worker.
        """
        listing = self.consumers(
            Query(vhost=queue[0], queue=queue[1], sort="oldest_age", descending=True, count=ALL.count)
        )
        if all(row.name or not CELERY_CONSUMER_TAG.fullmatch(row.tag) for row in listing.rows):
            return listing
        control = self.consumers(replace(ALL, vhost=queue[0], search=CELERY_CONTROL_SUFFIX)).rows
        workers = {row.connection: name for row in control if (name := name_worker(row.queue))}
        rows = tuple(replace(row, name=row.name or workers.get(row.connection, "")) for row in listing.rows)
        return replace(listing, rows=rows)
