"""Rows of the control API for the traffic of exchanges and for publishers."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

EXCHANGE_STATISTICS: Final = (
    "published",
    "published_out",
    "dropped",
    "returned",
    "publish_rate",
    "publish_out_rate",
    "drop_rate",
    "return_rate",
)
"""The statistics among the fields of ``Exchange``."""
ExchangeTraffic = tuple[str, str, int, int, int, int, float, float, float, float]
"""The virtual host and the name of an exchange, and its ``EXCHANGE_STATISTICS``."""


def exchange_statistics(values: Iterable[float]) -> dict[str, Any]:
    """Return an exchange's statistics by field name, from ``values`` in the order of ``EXCHANGE_STATISTICS``."""
    return dict(zip(EXCHANGE_STATISTICS, values, strict=True))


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
