"""Exchange metrics, with the names and the family of RabbitMQ's ``/metrics/detailed``."""

from __future__ import annotations

from typing import Final

from brokers.engine.control.definition_rows import Exchange
from brokers.http_api.prometheus.exposition import COUNTER, ExportedMetric

EXCHANGE_FAMILY: Final = "exchange_metrics"
EXCHANGE_METRICS: Final = (
    ExportedMetric[Exchange](
        "exchange_messages_published_total",
        "Messages published to the exchange",
        lambda exchange: exchange.published,
        COUNTER,
    ),
    ExportedMetric[Exchange](
        "exchange_messages_unroutable_dropped_total",
        "Unroutable non-mandatory messages dropped",
        lambda exchange: exchange.dropped,
        COUNTER,
    ),
    ExportedMetric[Exchange](
        "exchange_messages_unroutable_returned_total",
        "Unroutable mandatory messages returned to publishers",
        lambda exchange: exchange.returned,
        COUNTER,
    ),
)
