"""Connections, channels and consumers of the fake cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from brokers.adapters.interfaces.clients import (
    Channel,
    Client,
    Clients,
    Connection,
    Consumer,
    Publishers,
    RefusedData,
)
from brokers.adapters.listing import ALL, Listing, Query, paginate_rows
from brokers.domain.errors import NotFound
from brokers.domain.types import QueueKey


def connection(number: int, **fields: object) -> Connection:
    """Return a connection with plausible metrics and the ID ``c<number>``."""
    base = Connection(
        id=f"c{number}",
        node=f"node{1 + number % 3}",
        user="guest",
        vhost="/",
        peer=f"127.0.0.1:{40_000 + number}",
        name=f"app-{number}",
        product="pika",
        version="1.3.2",
        platform="Python 3.11",
        mechanism="PLAIN",
        heartbeat=60,
        connected_at=time.time() - 3600,
        channels=1,
        consumers=1,
        unacked=3,
        received_bytes=1_000_000,
        sent_bytes=2_000_000,
        receive_rate=2048.0,
        send_rate=4096.0,
        publish_rate=10.0,
        deliver_rate=12.0,
        ack_rate=12.0,
    )
    return replace(base, **fields)  # type: ignore[arg-type]  # the caller names Connection's fields


def channel(parent: Connection, number: int = 1, **fields: object) -> Channel:
    """Return a channel of the connection ``parent``."""
    base = Channel(
        parent.id,
        number,
        parent.node,
        parent.user,
        parent.vhost,
        parent.peer,
        prefetch=10,
        consumers=1,
        unacked=3,
    )
    return replace(base, **fields)  # type: ignore[arg-type]  # the caller names Channel's fields


def consumer(parent: Connection, queue: str, tag: str = "ctag1", **fields: object) -> Consumer:
    """Return a healthy consumer on channel 1 of the connection ``parent``."""
    base = Consumer(
        parent.id,
        1,
        tag,
        parent.node,
        parent.user,
        parent.vhost,
        queue,
        parent.peer,
        name=parent.name,
        prefetch=10,
        outstanding=3,
        delivered=1000,
        acked=997,
        deliver_rate=12.0,
        ack_rate=12.0,
        last_ack_age=0.1,
        oldest_age=0.1,
    )
    return replace(base, **fields)  # type: ignore[arg-type]  # the caller names Consumer's fields


class FakeClients(Clients):
    """Serves the rows that a test adds. ``closed`` records each closed connection and the reason."""

    def __init__(self, check_available: Callable[[], None]) -> None:
        self.all_connections: list[Connection] = []
        self.all_channels: list[Channel] = []
        self.all_consumers: list[Consumer] = []
        self.publishers = Publishers()
        self.refusals: list[RefusedData] = []
        self.closed: list[tuple[str, str]] = []
        self._check_available = check_available

    def add(self, *items: Connection | Channel | Consumer) -> None:
        for item in items:
            if isinstance(item, Connection):
                self.all_connections.append(item)
            elif isinstance(item, Channel):
                self.all_channels.append(item)
            else:
                self.all_consumers.append(item)

    def refused_data(self) -> Listing[RefusedData]:
        self._check_available()
        return Listing(self.refusals, len(self.refusals))

    def connections(self, query: Query = ALL) -> Listing[Connection]:
        self._check_available()
        return paginate_rows(self.all_connections, query)

    def channels(self, query: Query = ALL) -> Listing[Channel]:
        self._check_available()
        return paginate_rows(self.all_channels, query)

    def consumers(self, query: Query = ALL) -> Listing[Consumer]:
        self._check_available()
        return paginate_rows(self.all_consumers, query)

    def exchange_publishers(self, vhost: str, exchange: str) -> Publishers:
        self._check_available()
        return self.publishers

    def queue_publishers(self, queue: QueueKey) -> Publishers:
        self._check_available()
        return self.publishers

    def client(self, connection: str) -> Client:
        self._check_available()
        match = next((row for row in self.all_connections if row.id == connection), None)
        if match is None:
            raise NotFound(f"there is no connection {connection!r}")
        return Client(
            match,
            tuple(row for row in self.all_channels if row.connection == connection),
            tuple(row for row in self.all_consumers if row.connection == connection),
        )

    def close(self, connection: str, reason: str) -> None:
        closed_id = self.client(connection).connection.id
        self.closed.append((connection, reason))
        self.all_connections = [row for row in self.all_connections if row.id != closed_id]
        self.all_channels = [row for row in self.all_channels if row.connection != closed_id]
        self.all_consumers = [row for row in self.all_consumers if row.connection != closed_id]
