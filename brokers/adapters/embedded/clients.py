"""Lists the embedded cluster's connections, channels and consumers, through its nodes' control API."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeVar

from brokers.adapters.embedded.calls import ControlCalls
from brokers.adapters.interfaces.clients import (
    Channel,
    Client,
    ClientAction,
    Clients,
    Connection,
    Consumer,
    Publisher,
    Publishers,
)
from brokers.adapters.listing import ALL, Listing, Query
from brokers.adapters.types import QueueKey
from brokers.engine.control.rows import parse_row
from brokers.utils.translatable import gettext as _

LISTING_TIMEOUT_S: Final = 10.0
"""The timeout for listing clients. It exceeds the 6 seconds that a node waits for the lists of its peers."""

Row = TypeVar("Row")


class EmbeddedClients(ControlCalls, Clients):
    """Lists and closes client connections through the control API.

    The management API would lose per-consumer statistics and paging on the nodes (docs/decisions/0094).
    """

    def connections(self, query: Query = ALL) -> Listing[Connection]:
        return self._listing("list_connections", Connection, query)

    def channels(self, query: Query = ALL) -> Listing[Channel]:
        return self._listing("list_channels", Channel, query)

    def consumers(self, query: Query = ALL) -> Listing[Consumer]:
        return self._listing("list_consumers", Consumer, query)

    def _listing(self, method: str, row_type: type[Row], query: Query) -> Listing[Row]:
        response = self._call(method, query.as_params(), timeout=LISTING_TIMEOUT_S)
        return Listing(
            [parse_row(row_type, row) for row in response["rows"]], response["total"], response["silent"]
        )

    def exchange_publishers(self, vhost: str, exchange: str) -> Publishers:
        return self._publishers({"vhost": vhost, "exchange": exchange})

    def queue_publishers(self, queue: QueueKey) -> Publishers:
        return self._publishers({"vhost": queue[0], "queue": queue[1]})

    def _publishers(self, params: dict[str, str]) -> Publishers:
        response = self._call("publishers", params, timeout=LISTING_TIMEOUT_S)
        rows = [parse_row(Publisher, row) for row in response["rows"]]
        caveat = _("Some publishers may be missing, because clients use more routes than a node tracks.")
        return Publishers(
            Listing(rows, response["total"], response["silent"]), caveat if response["is_incomplete"] else ""
        )

    def queue_events(self, since: float) -> Sequence[ClientAction]:
        response = self._call("client_acts", {"since": int(since)})
        return [parse_row(ClientAction, row) for row in response["rows"]]

    def client(self, connection: str) -> Client:
        response = self._call("client", {"id": connection}, timeout=LISTING_TIMEOUT_S)
        return Client(
            parse_row(Connection, response["connection"]),
            tuple(parse_row(Channel, row) for row in response["channels"]),
            tuple(parse_row(Consumer, row) for row in response["consumers"]),
        )

    def close(self, connection: str, reason: str) -> None:
        self._call("close_connection", {"id": connection, "reason": reason}, timeout=LISTING_TIMEOUT_S)
