"""Rows of the control API for the traffic of exchanges and for publishers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

EXCHANGE_STATISTICS: Final = (
    *("published", "published_out", "dropped", "returned"),
    *("publish_rate", "publish_out_rate", "drop_rate", "return_rate"),
)
"""The statistics among the fields of ``Exchange``.

A row of ``exchange_traffic_here`` is a list of the virtual host, the exchange's name and these values.
"""


@dataclass(frozen=True, slots=True)
class Publisher:
    """The messages that one client has recently published to one exchange.

    If ``connection`` is empty, the row sums the closed connections of ``user`` from the host ``peer``.
    """

    connection: str
    node: str
    user: str
    vhost: str
    peer: str
    exchange: str
    name: str = ""
    """The name that the client gave its connection."""
    published: int | None = None
    publish_rate: float | None = None
    unroutable: int | None = None
    """The number of ``published`` messages that were dropped or returned."""
