"""Counts the messages that clients publish through this node, by exchange and by publisher.

The counters are looked up when a route is resolved, and the cached target increments them directly. Rates, expiry
and all other bookkeeping happen in ``PublishTraffic.sample``.
See docs/design/monitoring.md#statistics-of-the-broker.
"""

from __future__ import annotations

import heapq
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, DEFAULT_EXCHANGE, QueueInfo

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import ClientConnection
    from brokers.embedded.engine.core.metadata.state import MetadataState
    from brokers.embedded.engine.core.metadata.vhost import VHost

SAMPLE_INTERVAL_S: Final = 5.0
"""The time over which rates are averaged. It equals RabbitMQ's default statistics interval."""
FLOW_IDLE_TIMEOUT_S: Final = 300.0
FLOW_WEIGHT: Final = 32
"""The memory of a flow, in queue references (8 bytes each). Each of its queues adds one."""
MAX_PUBLISHER_WEIGHT: Final = 1024 * FLOW_WEIGHT
MAX_NODE_WEIGHT: Final = 50_000 * FLOW_WEIGHT
RESERVED_WEIGHT: Final = 8 * FLOW_WEIGHT
"""An open connection may use this weight even if other publishers have exhausted ``MAX_NODE_WEIGHT``."""
MAX_REPORTED_EXCHANGES: Final = 20
"""The maximum length of ``PublishTraffic.unroutable_exchanges``, which every statistics report contains."""
UNROUTABLE_SAMPLES: Final = 6
"""The number of samples over which unroutable messages are averaged, so that a single one raises an alert."""

_REPLY_QUEUE: Final = re.compile(r"^amq[._]|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_group_of = attrgetter("group")

RouteOutcome = Literal["routed", "diverted", "unroutable", "returned", "late_reply"]
"""``diverted``: only an alternate exchange has matched. ``returned``: unroutable, and the publisher was told.
``late_reply``: the reply queue does not exist.
"""


def classify_unroutable(connection: ClientConnection, exchange: str, key: str) -> RouteOutcome | None:
    """Return the outcome of a message that matches no queue, or None if that is normal.

    It is normal for MQTT topics, for Celery's events and control messages, and for the management API, which
    reports the result to its caller.
    """
    if connection.client_id is not None or connection.is_direct:
        return None
    if exchange == DEFAULT_EXCHANGE:
        return "late_reply" if _REPLY_QUEUE.search(key) else "unroutable"
    return None if is_celery_control(exchange) else "unroutable"


def is_celery_control(exchange: str) -> bool:
    """Return whether the exchange carries Celery's events or control messages."""
    return exchange == "celeryev" or exchange.endswith(".pidbox")


class ExchangeCounters:
    """Counts the messages that were published to one exchange."""

    __slots__ = (
        "_sampled",
        "definition",
        "dropped",
        "extra_copies",
        "name",
        "rates",
        "returned",
        "routed",
        "unexpected",
    )

    def __init__(self, name: str, definition: object) -> None:
        self.name = name
        self.definition = definition
        """Distinguishes the exchange from a later one with the same name."""
        self.routed = 0
        self.extra_copies = 0
        """The copies beyond the first of the messages that were routed to several queues."""
        self.dropped = 0
        self.returned = 0
        self.unexpected = 0
        """The unroutable messages since the last sample, without late replies and normal ones."""
        self.rates: tuple[float, ...] = (0.0, 0.0, 0.0, 0.0)
        """The rates per second of ``totals``."""
        self._sampled = self.totals

    @property
    def totals(self) -> tuple[int, int, int, int]:
        """The messages in, out (once for each queue, as in RabbitMQ), dropped and returned."""
        routed = self.routed
        dropped = self.dropped
        returned = self.returned
        return routed + dropped + returned, routed + self.extra_copies, dropped, returned

    @property
    def has_dropped_recently(self) -> bool:
        """True if a message was dropped in the last sample or since then."""
        return bool(self.rates[2]) or self.dropped != self._sampled[2]

    def sample(self, seconds: float) -> None:
        totals = self.totals
        if totals != self._sampled or self.rates[0]:
            self.rates = tuple(
                round((now - before) / seconds, 2) for now, before in zip(totals, self._sampled, strict=True)
            )
            self._sampled = totals


class PublishFlow:
    """The count and rate of a *flow*: one publisher's messages through one exchange to one set of queues."""

    __slots__ = ("exchange", "idle_s", "key", "outcome", "published", "queues", "rate", "sampled")

    def __init__(
        self, exchange: ExchangeCounters, queues: tuple[int, ...], outcome: RouteOutcome | None
    ) -> None:
        self.exchange = exchange
        self.outcome = outcome
        """None if the messages were unroutable, and that is normal."""
        self.key = ""
        """The routing key that was last resolved to this flow."""
        self.queues = queues
        """The Raft group IDs of the queues. Empty if the messages were unroutable."""
        self.published = 0
        self.sampled = 0
        self.rate = 0.0
        self.idle_s = 0.0

    @property
    def weight(self) -> int:
        return FLOW_WEIGHT + len(self.queues)

    def sample(self, seconds: float) -> None:
        increase = self.published - self.sampled
        self.sampled = self.published
        self.rate = increase / seconds
        self.idle_s = 0.0 if increase else self.idle_s + seconds


class ClosedConnections(NamedTuple):
    """Represents a user's closed connections from one host as one publisher. Some clients connect per message."""

    vhost: str
    user: str
    host: str


class PublisherFlows(dict[tuple[ExchangeCounters, tuple[int, ...], RouteOutcome | None], PublishFlow]):
    """One publisher's ``PublishFlow`` counters. Their total ``weight`` is limited, to bound memory use."""

    __slots__ = ("consumed", "weight")

    def __init__(self) -> None:
        super().__init__()
        self.weight = 0
        self.consumed: tuple[str, ...] = ()
        """Some of the queues from which the publisher consumed at the last sample."""


class PublishTraffic:
    """A node's publish statistics: by exchange, and by *flow* (publisher, exchange and destination queues).

    Exchange counters are always exact. Flows are limited for each publisher and for the node; beyond the limits,
    messages are not attributed to their publisher. ``on_sample`` receives a connection's flows before they are
    sampled, and when it closes.
    """

    def __init__(self, on_sample: Callable[[ClientConnection, PublisherFlows], None]) -> None:
        self._on_sample = on_sample
        self.unroutable_rate = 0.0
        self.unroutable_exchanges: list[tuple[str, str]] = []
        """The virtual hosts and names of the exchanges with the highest rates of unroutable messages."""
        self._unroutable: deque[dict[tuple[str, str], float]] = deque(maxlen=UNROUTABLE_SAMPLES)
        self._exchanges: dict[tuple[str, str], ExchangeCounters] = {}
        self._publishers: dict[ClientConnection | ClosedConnections, PublisherFlows] = {}
        self._weight = 0
        self._overflow_age_s = FLOW_IDLE_TIMEOUT_S
        self._untracked: set[ClientConnection] = set()
        """The connections whose cached routes may count in flows that were not recorded."""

    @property
    def is_incomplete(self) -> bool:
        """True if a limit has recently prevented the recording of a flow."""
        return self._overflow_age_s < FLOW_IDLE_TIMEOUT_S or bool(self._untracked)

    def counters(self, vhost: VHost, exchange: str) -> ExchangeCounters:
        """Return the counters of an exchange, creating them at its first message."""
        definition = _get_exchange_definition(vhost, exchange)
        counters = self._exchanges.get((vhost.name, exchange))
        if counters is None or counters.definition is not definition:
            counters = self._exchanges[vhost.name, exchange] = ExchangeCounters(exchange, definition)
        return counters

    def find(self, state: MetadataState, vhost: str, exchange: str) -> ExchangeCounters | None:
        """Return the counters of an exchange, or None if it does not exist or has received no message."""
        counters = self._exchanges.get((vhost, exchange))
        virtual_host = state.vhosts.get(vhost)
        if counters is None or virtual_host is None:
            return None
        return counters if counters.definition is _get_exchange_definition(virtual_host, exchange) else None

    def exchange_keys(self) -> list[tuple[str, str]]:
        """Return the virtual hosts and names of the exchanges that may have counters."""
        return list(self._exchanges)

    def flow(
        self,
        connection: ClientConnection,
        vhost: VHost,
        exchange: str,
        key: str,
        queues: Sequence[QueueInfo],
        outcome: RouteOutcome | None,
    ) -> PublishFlow:
        """Return the flow that counts the connection's messages from ``exchange`` to ``queues``."""
        flow = self._flow(connection, self.counters(vhost, exchange), tuple(map(_group_of, queues)), outcome)
        flow.key = key
        return flow

    def _flow(
        self,
        publisher: ClientConnection | ClosedConnections,
        exchange: ExchangeCounters,
        queues: tuple[int, ...],
        outcome: RouteOutcome | None,
    ) -> PublishFlow:
        flows = self._publishers.get(publisher) or PublisherFlows()
        flow = flows.get((exchange, queues, outcome))
        if flow is None:
            flow = PublishFlow(exchange, queues, outcome)
            weight = flow.weight
            max_weight = MAX_PUBLISHER_WEIGHT
            if self._weight + weight > MAX_NODE_WEIGHT:
                max_weight = 0 if isinstance(publisher, ClosedConnections) else RESERVED_WEIGHT
            if flows.weight + weight > max_weight:
                self._overflow_age_s = 0.0
                if not isinstance(publisher, ClosedConnections):
                    self._untracked.add(publisher)
                return flow
            self._publishers[publisher] = flows
            flows[exchange, queues, outcome] = flow
            flows.weight += weight
            self._weight += weight
        return flow

    def publishers(self) -> list[ClientConnection | ClosedConnections]:
        return list(self._publishers)

    def flows_of(self, publisher: ClientConnection | ClosedConnections) -> list[PublishFlow]:
        """Return the flows of a publisher that have carried a message."""
        flows = self._publishers.get(publisher)
        return [flow for flow in flows.values() if flow.published] if flows else []

    def on_connection_closed(self, connection: ClientConnection) -> None:
        """Add the flows of a connection to those of the user's other closed connections from the same host."""
        self._untracked.discard(connection)
        flows = self._publishers.pop(connection, None)
        if flows is None:
            return
        self._on_sample(connection, flows)
        self._weight -= flows.weight
        host = connection.peer.partition(" -> ")[0].rsplit(":", 1)[0]
        closed = ClosedConnections(connection.vhost, connection.user, host)
        for key, flow in flows.items():
            merged = self._flow(closed, *key)
            merged.idle_s = min(merged.idle_s, flow.idle_s) if merged.published else flow.idle_s
            merged.published += flow.published
            merged.sampled += flow.sampled
            merged.rate += flow.rate

    def sample(self, state: MetadataState, seconds: float) -> Iterator[None]:
        """Compute the rates over the last ``seconds``, and discard idle flows and deleted exchanges' counters.

        The generator yields after each exchange and each publisher, so that the caller can do other work.
        """
        latest: dict[tuple[str, str], float] = {}
        for key in self.exchange_keys():
            counters = self.find(state, *key)
            if counters is None:
                del self._exchanges[key]
            else:
                counters.sample(seconds)
                if counters.unexpected and key[0] != CONSOLE_VHOST:
                    latest[key] = counters.unexpected / seconds
                counters.unexpected = 0
            yield
        self._unroutable.append(latest)
        unroutable: dict[tuple[str, str], float] = {}
        for rates in self._unroutable:
            for key, rate in rates.items():
                unroutable[key] = unroutable.get(key, 0.0) + rate / len(self._unroutable)
            yield
        self.unroutable_rate = round(sum(unroutable.values(), 0.0), 2)
        self.unroutable_exchanges = heapq.nlargest(MAX_REPORTED_EXCHANGES, unroutable, unroutable.__getitem__)
        self._overflow_age_s += seconds
        for publisher in self.publishers():
            if (flows := self._publishers.get(publisher)) is not None:
                self._sample_flows(state, publisher, flows, seconds)
            yield
        # Idle flows have expired since the last overflow, so there may be room for the missing ones.
        while self._untracked and self._overflow_age_s >= FLOW_IDLE_TIMEOUT_S:
            self._untracked.pop().routes.clear()
            yield

    def _sample_flows(
        self,
        state: MetadataState,
        publisher: ClientConnection | ClosedConnections,
        flows: PublisherFlows,
        seconds: float,
    ) -> None:
        if not isinstance(publisher, ClosedConnections):
            self._on_sample(publisher, flows)
        weight_before = flows.weight
        for key, flow in list(flows.items()):
            flow.sample(seconds)
            if flow.idle_s and (
                flow.idle_s >= FLOW_IDLE_TIMEOUT_S or self._is_obsolete(state, publisher, flow)
            ):
                del flows[key]
                flows.weight -= flow.weight
        if flows.weight == weight_before:
            return
        self._weight -= weight_before - flows.weight
        if not flows:
            del self._publishers[publisher]
        if not isinstance(publisher, ClosedConnections):
            publisher.routes.clear()  # A cached target would keep counting in its discarded flow.

    def _is_obsolete(
        self, state: MetadataState, publisher: ClientConnection | ClosedConnections, flow: PublishFlow
    ) -> bool:
        """Return whether the flow's exchange or its only queue, such as an RPC reply queue, was deleted."""
        if len(flow.queues) == 1 and flow.queues[0] not in state.by_group:
            return True
        return self._exchanges.get((publisher.vhost, flow.exchange.name)) is not flow.exchange


def _get_exchange_definition(vhost: VHost, exchange: str) -> object:
    return vhost if exchange == DEFAULT_EXCHANGE else vhost.exchanges.get(exchange)
