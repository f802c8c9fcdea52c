"""Lists the publishers of RabbitMQ's exchanges and queues.

RabbitMQ reports them only if ``management.rates_mode`` is ``detailed``. An exchange's ``incoming`` field then lists
channels, and a queue's lists exchanges.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from brokers.adapters.interfaces.clients import Publisher, Publishers
from brokers.adapters.listing import Listing, Query, paginate_rows
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.responses import count_of
from brokers.adapters.statistics import total
from brokers.domain.types import QueueKey
from brokers.embedded.engine.core.metadata.authorization import DEFAULT_EXCHANGE_NAME
from brokers.text.translatable import gettext as _

MAX_EXCHANGE_REQUESTS: Final = 10
"""The maximum number of a queue's exchanges whose publishers are listed. Each takes an HTTP request."""
_TOP_PUBLISHERS_QUERY: Final = Query(sort="publish_rate", descending=True, count=200)


def exchange_publishers(api: Management, vhost: str, exchange: str) -> Publishers:
    """Return the connections that have published to an exchange."""
    if not _has_detailed_rates(api):
        return _unavailable()
    return Publishers(_read_publishers(api, vhost, [exchange]))


def queue_publishers(api: Management, queue: QueueKey) -> Publishers:
    """Return the publishers of the exchanges that have routed the most messages to a queue."""
    if not _has_detailed_rates(api):
        return _unavailable()
    incoming = api.get(responses.QueuePublishers, "queues", *queue).incoming
    by_rate = sorted(incoming, key=lambda row: row.stats.publish_rate or 0.0, reverse=True)
    exchanges = [row.exchange.name for row in by_rate[:MAX_EXCHANGE_REQUESTS]]
    caveat = _(
        "RabbitMQ counts publishers by exchange. These clients publish to the exchanges that route the most "
        "messages to this queue, but their messages may go to other queues."
    )
    return Publishers(_read_publishers(api, queue[0], exchanges), caveat, is_approximate=True)


def _has_detailed_rates(api: Management) -> bool:
    return api.get(responses.Overview, "overview").rates_mode == "detailed"


def _unavailable() -> Publishers:
    return Publishers(
        caveat=_("RabbitMQ reports publishers only with management.rates_mode = detailed in rabbitmq.conf.")
    )


def _read_publishers(api: Management, vhost: str, exchanges: Sequence[str]) -> Listing[Publisher]:
    channels: dict[tuple[str, str], list[responses.IncomingChannel]] = defaultdict(list)
    for exchange in exchanges:
        details = api.get(responses.ExchangePublishers, "exchanges", vhost, exchange or DEFAULT_EXCHANGE_NAME)
        for row in details.incoming:
            # The details of a channel that has just closed are empty.
            if connection := row.channel_details.connection_name:
                channels[details.name, connection].append(row)
    return paginate_rows(
        [_sum_channels(vhost, *key, rows) for key, rows in channels.items()], _TOP_PUBLISHERS_QUERY
    )


def _sum_channels(
    vhost: str, exchange: str, connection: str, channels: Sequence[responses.IncomingChannel]
) -> Publisher:
    details = channels[0].channel_details
    stats = [channel.stats for channel in channels]
    return Publisher(
        connection,
        details.node,
        details.user,
        vhost,
        connection.partition(" -> ")[0],
        exchange,
        published=total(count_of(row.publish) for row in stats),
        publish_rate=total(row.publish_rate for row in stats),
        unroutable=total(
            count_of(count) for row in stats for count in (row.drop_unroutable, row.return_unroutable)
        ),
    )
