"""Rewrites the messages and bindings that cross a federation link, in RabbitMQ's wire format."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from brokers.embedded.engine.core.amqp.properties import (
    HEADER,
    USER_ID,
    decode_selected_headers,
    property_offset,
)
from brokers.embedded.engine.core.amqp.table import Int64, Table, encode_field, encode_table, short_string
from brokers.embedded.engine.core.messages.dead_lettering import array_values, rewrite_header
from brokers.embedded.engine.core.messages.table_values import Arguments
from brokers.embedded.engine.core.routing.federation import BOUND_FROM, RECEIVED_FROM, has_visited
from brokers.embedded.engine.core.routing.router import BCC, CC
from brokers.embedded.engine.core.routing.tables import X_MATCH


@dataclass(frozen=True)
class Location:
    """An exchange at one end of a link. ``cluster_name`` is None if the broker does not report one."""

    cluster_name: str | None
    vhost: str
    exchange: str


class ExchangeHop:
    """The step between two federated exchanges.

    ``uri`` must not contain credentials. ``own_names`` are all names by which other brokers may know this cluster.
    """

    def __init__(
        self, uri: str, upstream: Location, downstream: Location, max_hops: int, own_names: Collection[str]
    ) -> None:
        self.upstream = upstream
        self.downstream = downstream
        self._max_hops = max_hops
        self._own_names = own_names
        entry: Table = {"uri": uri, "exchange": upstream.exchange, "vhost": upstream.vhost}
        if upstream.cluster_name is not None:
            entry["cluster-name"] = upstream.cluster_name
        self._entries = {flag: encode_table({**entry, "redelivered": flag}) for flag in (False, True)}

    def forward_header(self, header: bytes, is_redelivered: bool) -> bytes | None:
        """Return the content header to publish, or None if the message has visited this broker or hit max-hops."""
        path = decode_selected_headers(header, (RECEIVED_FROM,)).get(RECEIVED_FROM)
        if isinstance(path, list):
            is_loop = any(has_visited(path, name, self.downstream.vhost) for name in self._own_names)
            if is_loop or len(path) >= self._max_hops:
                return None
        field = prepend_hop(header, RECEIVED_FROM, self._entries[is_redelivered])
        return rewrite_header(header, {RECEIVED_FROM: field})

    def propagate_binding(self, arguments: Arguments, suffix: str) -> Table | None:
        """Return the upstream arguments for a downstream binding, or None if no message could use the binding.

        ``suffix`` identifies the link's internal exchange. Brokers further upstream must be able to tell the
        bindings of an old one from those of its replacement.
        """
        path = arguments.get(BOUND_FROM)
        hops = self._max_hops
        if not isinstance(path, list):
            path = []
        match path:
            case [{"hops": int(previous_hops)}, *_]:
                hops = min(hops, previous_hops - 1)
        if hops < 1 or has_visited(path, self.upstream.cluster_name, self.upstream.vhost):
            return None
        here = self.downstream
        label = f"{here.vhost}:{here.exchange} {suffix}"
        entry = {"cluster-name": here.cluster_name, "vhost": here.vhost, "exchange": label, "hops": hops}
        propagated = {**arguments, BOUND_FROM: [entry, *path]}
        if arguments.get(X_MATCH) == "all-with-x":
            # The path would become a condition that no message meets. The downstream checks the x- headers.
            propagated[X_MATCH] = "all"
        return propagated


def record_queue_hop(
    header: bytes, uri: str, queue: str, route: tuple[str, str], is_redelivered: bool
) -> bytes:
    """Return the content header of a message that leaves the upstream ``queue`` for a federated queue.

    ``route`` is the delivery's exchange and routing key. The path has one entry per queue, with a count of visits.
    """
    headers = decode_selected_headers(header, (RECEIVED_FROM, CC))
    added: Table = {"x-original-cc": headers[CC]} if CC in headers else {}
    earlier = []
    visits = 0
    if isinstance(path := headers.get(RECEIVED_FROM), list):
        # The lengths differ only if a publisher has sent the header twice.
        for hop, encoded in zip(path, _split_path(header, RECEIVED_FROM), strict=False):
            if not isinstance(hop, dict) or (hop.get("uri"), hop.get("queue")) != (uri, queue):
                earlier.append(encoded)
            elif isinstance(count := hop.get("visit-count"), int):
                visits = min(count, 2**62)
    else:
        added["x-original-exchange"], added["x-original-routing-key"] = route
    entry = {"uri": uri, "queue": queue, "redelivered": is_redelivered, "visit-count": Int64(visits + 1)}
    fields = {name: encode_field(name, value) for name, value in added.items()}
    fields[RECEIVED_FROM] = _join_path(RECEIVED_FROM, encode_table(entry), earlier)
    # On the default exchange, these headers would copy the message to other queues.
    return rewrite_header(header, fields, frozenset({CC, BCC}))


def remove_user_id(header: bytes) -> bytes:
    if (start := property_offset(header, USER_ID)) is None:
        return header
    *fixed, flags = HEADER.unpack_from(header)
    end = start + 1 + header[start]
    return HEADER.pack(*fixed, flags & ~USER_ID) + header[HEADER.size : start] + header[end:]


def prepend_hop(header: bytes, name: str, table: bytes) -> bytes:
    """Return the encoded array field ``name`` of ``header``, with the encoded ``table`` as its first entry."""
    return _join_path(name, table, _split_path(header, name))


def _split_path(header: bytes, name: str) -> list[bytes]:
    """Return the encoded entries of a path. Decoding them would lose the types of their numbers."""
    return [header[start:end] for start, end in array_values(header, name.encode())]


def _join_path(name: str, table: bytes, earlier: Iterable[bytes]) -> bytes:
    content = b"".join((b"F", table, *earlier))
    return short_string(name) + b"A" + len(content).to_bytes(4, "big") + content
