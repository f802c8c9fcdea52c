"""Connections, channels, consumers and publishers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, Self

from msgspec import Struct

from brokers.embedded.engine.control.api.base import (
    LISTING_TIMEOUT_S,
    Command,
    Event,
    Integer,
    VhostCommand,
    declare,
)
from brokers.embedded.engine.control.listing import Listing, Query
from brokers.embedded.engine.control.overview_rows import Traffic
from brokers.embedded.engine.control.protocol import Params
from brokers.embedded.engine.control.rows import (
    Channel,
    Client,
    ClientAction,
    Connection,
    Consumer,
    RefusedData,
)
from brokers.embedded.engine.control.traffic_rows import ExchangeTraffic, NodeRoutes, Publisher, RouteReport

ClientKind = Literal["connections", "channels", "consumers"]
ActiveConsumer = tuple[int, int, int]
"""The Raft group of a queue, and the node and the handle of its single active consumer."""


class ClientsQuery[Result](Command[Result]):
    """A listing whose parameters are the fields of a ``Query``."""

    query: Query = Query()

    @classmethod
    def from_params(cls, params: Params) -> Self:
        return super().from_params({**params, "query": params})

    def to_params(self) -> Params:
        params = super().to_params()
        return {**params.pop("query", {}), **params}


@declare("list_connections", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class ListConnections(ClientsQuery[Listing[Connection]]):
    """Return a page of connections. With ``queue``, list only that queue's publishers."""


@declare("list_channels", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class ListChannels(ClientsQuery[Listing[Channel]]):
    """Return a page of channels."""


@declare("list_consumers", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class ListConsumers(ClientsQuery[Listing[Consumer]]):
    """Return a page of consumers."""


@declare("clients_here", "read", "called node", works_in_minority=True)
class ClientsHere(ClientsQuery[Listing[Any]]):
    """Return the node's part of one of the three listings."""

    kind: ClientKind = "consumers"
    active: Sequence[ActiveConsumer] = ()


@declare("active_consumers_here", "read", "called node", works_in_minority=True)
class ActiveConsumersHere(Command[list[ActiveConsumer]]):
    """Return the single active consumers of the queues that the node leads."""


@dataclass(frozen=True, slots=True)
class ClientBatch:
    rows: list[Any]
    """The ``ClientDetails`` of the requested ``kind``. Nodes pass them on without decoding them."""
    next: dict[str, int]
    silent: list[str]


@dataclass(frozen=True, slots=True)
class LocalClientBatch:
    rows: list[Any]
    last: int | None


class ClientDetailsQuery[Result](Command[Result]):
    kind: ClientKind
    vhost: str = ""
    user: str = ""
    address: str = ""
    id: str = ""
    queue: str = ""
    after: Mapping[str, Integer] = {}


@declare("client_details", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class ListClientDetails(ClientDetailsQuery[ClientBatch]):
    """List clients with the fields that the management API needs. Pass ``next`` as ``after`` until it is empty."""


@declare("client_details_here", "read", "called node", works_in_minority=True)
class ClientDetailsHere(ClientDetailsQuery[LocalClientBatch]):
    """Return the node's part of ``client_details``."""


@declare("client", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class GetClient(Command[Client]):
    """Return a connection with its channels and consumers."""

    id: str


@declare("close_connection", "write", event=Event("closed", "connection", ("id",), is_metadata=False))
class CloseConnection(Command[None]):
    """Close a connection with reply code 320."""

    id: str
    reason: str = "closed by an operator"


class ClientActions(Struct, frozen=True):
    rows: list[ClientAction]


@declare("client_acts", "read", works_in_minority=True)
class ListClientActions(Command[ClientActions]):
    """Return the recent actions of clients on queues, and the commands that had an ``actor``."""

    since: Integer


@declare("client_acts_here", "read", "called node", works_in_minority=True)
class ClientActionsHere(Command[list[ClientAction]]):
    """Return the node's part of ``client_acts``."""

    since: Integer


@declare("refused_data", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class ListRefusedData(Command[Listing[RefusedData]]):
    """Return the recent refusals, newest first, with the parts of messages that their errors have quoted."""

    SINCE_FORMAT: ClassVar[int] = 19


@declare("refused_data_here", "read", "called node", works_in_minority=True)
class RefusedDataHere(Command[list[RefusedData]]):
    """Return the node's part of ``refused_data``."""

    SINCE_FORMAT: ClassVar[int] = 19


class PublisherList(Struct, frozen=True):
    rows: list[Publisher]
    total: int
    is_incomplete: bool
    silent: list[str]


@declare("publishers", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class ListPublishers(VhostCommand[PublisherList]):
    """List the busiest publishers of the ``queue``, or else of the ``exchange``."""

    exchange: str = ""
    queue: str | None = None


@declare("publishers_here", "read", "called node", works_in_minority=True)
class PublishersHere(ListPublishers):
    """Return the node's part of ``publishers``."""


@declare("routes", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class GetRoutes(Command[RouteReport]):
    """Return the routes and the binding changes since the report that had the ``cursor``."""

    SINCE_FORMAT: ClassVar[int] = 19

    cursor: Mapping[str, float]


@declare("routes_here", "read", "called node", works_in_minority=True)
class RoutesHere(Command[NodeRoutes]):
    """Return the node's part of ``routes``."""

    SINCE_FORMAT: ClassVar[int] = 19

    cursor: Mapping[str, float]


@declare("traffic", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class GetTraffic(Command[list[Traffic]]):
    """Return the client counters of each reachable node."""


@declare("traffic_here", "read", "called node", works_in_minority=True)
class TrafficHere(Command[Traffic]):
    """Return the node's part of ``traffic``."""


@declare("exchange_traffic_here", "read", "called node", works_in_minority=True)
class ExchangeTrafficHere(Command[list[ExchangeTraffic]]):
    """Return the node's counters of the ``exchanges``, each given as ``[vhost, name]``, or of all."""

    exchanges: Sequence[tuple[str, str]] | None = None
