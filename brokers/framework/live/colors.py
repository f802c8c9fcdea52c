"""The color of each metric, which is the same in every chart.

A color is a CSS class. ``static/css/tokens.css`` defines its value in the light and the dark theme.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from itertools import chain, cycle
from typing import Final
from zlib import crc32


class Color(StrEnum):
    BLUE = "series-1"
    TEAL = "series-2"
    PURPLE = "series-3"
    AMBER = "series-4"
    RED = "series-5"
    GRAY = "series-6"
    PINK = "series-7"
    GREEN = "series-8"
    CYAN = "series-9"
    BROWN = "series-10"


METRIC_COLORS: Final[Mapping[str, Color]] = {
    "ready": Color.PURPLE,
    "unacked": Color.AMBER,
    "depth": Color.CYAN,
    "dead_letters": Color.RED,
    "publish_rate": Color.BLUE,
    "confirm_rate": Color.PINK,
    "deliver_rate": Color.TEAL,
    "ack_rate": Color.GREEN,
    "redeliver_rate": Color.AMBER,
    "dead_letter_rate": Color.RED,
    "expire_rate": Color.GRAY,
    "drop_rate": Color.CYAN,
    "unroutable_rate": Color.BROWN,
    "fsync_ms": Color.BLUE,
    "loop_delay_ms": Color.AMBER,
    "leaders": Color.BLUE,
    "replicas": Color.TEAL,
}
"""Metric name -> color, for the metrics that share a chart and therefore need different colors."""
# Red is left out because it suggests a failure, and marks the threshold in an alert's chart.
_DEFAULT_COLORS: Final = tuple(color for color in Color if color is not Color.RED)


def metric_color(metric: str) -> Color:
    """Return a metric's color. A metric that is not in ``METRIC_COLORS`` gets one derived from its name."""
    return METRIC_COLORS.get(metric) or _DEFAULT_COLORS[crc32(metric.encode()) % len(_DEFAULT_COLORS)]


def series_colors(metrics: Sequence[str]) -> list[Color]:
    """Return a color for each series of one chart, given the metric of each series.

    A series has its metric's color unless an earlier series has it, as when one metric is shown for several
    queues. It then gets an unused color. Colors repeat only when the palette is exhausted.
    """
    preferred = [metric_color(metric) for metric in metrics]
    spare = chain((color for color in Color if color not in preferred), cycle(Color))
    return [next(spare) if color in preferred[:index] else color for index, color in enumerate(preferred)]
