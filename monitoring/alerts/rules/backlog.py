"""Explains a queue's growth from its inflow, its consumption rate and the consumers it needs."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final, TypedDict

from monitoring.timeseries.live import MAX_WAIT_S

FORECAST_HORIZON_S: Final = 86_400.0
"""A queue that will not reach its length limit within this time gets no forecast."""


class Backlog(TypedDict, total=False):
    """An analysis of why a queue is growing. Unknown values are omitted. The keys are stored in the database.

    Rates are in messages per second.
    """

    inflow: float
    outflow: float
    consumers: int
    processing_time_s: float
    """The processing time per message and consumer, in seconds."""
    consumers_needed: int
    """The number of additional consumers needed to match the inflow."""
    ready: int
    wait: float
    """The estimated wait time of a new message, in seconds."""
    full_at: float
    """The Unix time at which the queue will reach its length limit."""


def analyze_backlog(values: Mapping[str, float], growth: float, at: float) -> Backlog:
    """Estimate a queue's rates, extra consumers needed and when it will be full. ``growth`` is in messages/s."""
    ready, wait = values.get("ready", 0.0), values.get("wait", MAX_WAIT_S)
    consume_rate = ready / wait if 0 < wait < MAX_WAIT_S else 0.0
    analysis = Backlog(inflow=growth + consume_rate, outflow=consume_rate, ready=int(ready))
    if "consumers" in values:
        analysis["consumers"] = consumers = int(values["consumers"])
        if consume_rate and consumers:
            analysis["processing_time_s"] = consumers / consume_rate
            analysis["consumers_needed"] = max(1, math.ceil(round(growth * consumers / consume_rate, 1)))
    if consume_rate:
        analysis["wait"] = wait
    limit_ratio = values.get("limit_share", 0.0)
    if (
        0 < limit_ratio < 1
        and growth > 0
        and (time_left_s := ready * (1 / limit_ratio - 1) / growth) < FORECAST_HORIZON_S
    ):
        analysis["full_at"] = at + time_left_s
    return analysis
