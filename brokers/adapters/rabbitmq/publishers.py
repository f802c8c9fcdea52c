"""Lists the publishers of RabbitMQ's exchanges and queues.

RabbitMQ reports them only if ``management.rates_mode`` is ``detailed``. An exchange's ``incoming`` field then lists
channels, and a queue's lists exchanges.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from brokers.adapters.compat.rows import Row
from brokers.adapters.interfaces.clients import Publisher, Publishers
from brokers.adapters.listing import Listing, Query, paginate_rows
from brokers.adapters.rabbitmq.management import Management, expect_rabbitmq_response
from brokers.adapters.rabbitmq.rows import message_rate
from brokers.domain.types import QueueKey
from brokers.embedded.engine.core.metadata.authorization import DEFAULT_EXCHANGE_NAME
from brokers.text.translatable import gettext as _

MAX_EXCHANGE_REQUESTS: Final = 10
"""The maximum number of a queue's exchanges whose publishers are listed. Each takes an HTTP request."""
_TOP_PUBLISHERS_QUERY: Final = Query(sort="publish_rate", descending=True, count=200)


@expect_rabbitmq_response()
def exchange_publishers(api: Management, vhost: str, exchange: str) -> Publishers:
    """Return the connections that have published to an exchange."""
    if not _has_detailed_rates(api):
        return _unavailable()
    return Publishers(_read_publishers(api, vhost, [exchange]))


@expect_rabbitmq_response()
def queue_publishers(api: Management, queue: QueueKey) -> Publishers:
    """Return the publishers of the exchanges that have routed the most messages to a queue."""
    if not _has_detailed_rates(api):
        return _unavailable()
    incoming = api.get("queues", *queue).get("incoming") or []
    incoming.sort(key=lambda row: message_rate(row["stats"], "publish") or 0.0, reverse=True)
    exchanges = [row["exchange"]["name"] for row in incoming[:MAX_EXCHANGE_REQUESTS]]
    caveat = _(
        "RabbitMQ counts publishers by exchange. These clients publish to the exchanges that route the most "
        "messages to this queue, but their messages may go to other queues."
    )
    return Publishers(_read_publishers(api, queue[0], exchanges), caveat, is_approximate=True)


def _has_detailed_rates(api: Management) -> bool:
    return bool(api.get("overview", columns="rates_mode").get("rates_mode") == "detailed")


def _unavailable() -> Publishers:
    return Publishers(
        caveat=_("RabbitMQ reports publishers only with management.rates_mode = detailed in rabbitmq.conf.")
    )


def _read_publishers(api: Management, vhost: str, exchanges: Sequence[str]) -> Listing[Publisher]:
    channels: dict[tuple[str, str], list[Row]] = defaultdict(list)
    for exchange in exchanges:
        details = api.get("exchanges", vhost, exchange or DEFAULT_EXCHANGE_NAME)
        for row in details.get("incoming") or ():
            # The details of a channel that has just closed are empty.
            if connection := (row.get("channel_details") or {}).get("connection_name"):
                channels[details["name"], connection].append(row)
    return paginate_rows(
        [_sum_channels(vhost, *key, rows) for key, rows in channels.items()], _TOP_PUBLISHERS_QUERY
    )


def _sum_channels(vhost: str, exchange: str, connection: str, channels: Sequence[Row]) -> Publisher:
    details, stats = channels[0]["channel_details"], [channel["stats"] for channel in channels]
    return Publisher(
        connection,
        details.get("node", ""),
        details.get("user", ""),
        vhost,
        connection.partition(" -> ")[0],
        exchange,
        published=sum(row.get("publish", 0) for row in stats),
        publish_rate=sum(message_rate(row, "publish") or 0.0 for row in stats),
        unroutable=sum(row.get("drop_unroutable", 0) + row.get("return_unroutable", 0) for row in stats),
    )
