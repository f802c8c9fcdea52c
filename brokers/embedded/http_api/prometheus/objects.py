"""Connection, channel and exchange metrics, by the families of RabbitMQ's ``/metrics/detailed``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from brokers.embedded.engine.control.definition_rows import ExchangeRow
from brokers.embedded.engine.control.rows import Channel, Connection
from brokers.embedded.http_api.prometheus.exposition import COUNTER, ExportedMetric

ConnectionMetric = ExportedMetric[Connection]
ChannelMetric = ExportedMetric[Channel]
ExchangeMetric = ExportedMetric[ExchangeRow]

CONNECTION_FAMILIES: Final[Mapping[str, tuple[ConnectionMetric, ...]]] = {
    "connection_coarse_metrics": (
        ConnectionMetric(
            "connection_incoming_bytes_total",
            "Bytes received from the client",
            lambda connection: connection.received_bytes,
            COUNTER,
        ),
        ConnectionMetric(
            "connection_outgoing_bytes_total",
            "Bytes sent to the client",
            lambda connection: connection.sent_bytes,
            COUNTER,
        ),
    ),
    "connection_metrics": (
        ConnectionMetric(
            "connection_channels", "Open channels on the connection", lambda connection: connection.channels
        ),
    ),
}

CHANNEL_FAMILIES: Final[Mapping[str, tuple[ChannelMetric, ...]]] = {
    "channel_metrics": (
        ChannelMetric("channel_consumers", "Consumers on the channel", lambda channel: channel.consumers),
        ChannelMetric(
            "channel_messages_unacked",
            "Messages delivered but not yet acknowledged",
            lambda channel: channel.unacked,
        ),
        ChannelMetric(
            "channel_messages_unconfirmed",
            "Messages published but not yet confirmed",
            lambda channel: channel.unconfirmed,
        ),
        ChannelMetric(
            "consumer_prefetch",
            "Prefetch limit per consumer (0 means unlimited)",
            lambda channel: channel.prefetch,
        ),
        ChannelMetric(
            "channel_prefetch",
            "Prefetch limit shared by the channel's consumers (0 means unlimited)",
            lambda channel: channel.shared_prefetch,
        ),
    ),
}

EXCHANGE_FAMILIES: Final[Mapping[str, tuple[ExchangeMetric, ...]]] = {
    "exchange_metrics": (
        ExchangeMetric(
            "exchange_messages_published_total",
            "Messages published to the exchange",
            lambda exchange: exchange.published,
            COUNTER,
        ),
        ExchangeMetric(
            "exchange_messages_unroutable_dropped_total",
            "Unroutable non-mandatory messages dropped",
            lambda exchange: exchange.dropped,
            COUNTER,
        ),
        ExchangeMetric(
            "exchange_messages_unroutable_returned_total",
            "Unroutable mandatory messages returned to publishers",
            lambda exchange: exchange.returned,
            COUNTER,
        ),
    ),
}
