"""The SVG chart of an alert: its metric, its threshold and its state changes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from brokers.framework.live.charts import HEIGHT, WIDTH, Annotation, Axes


@dataclass(frozen=True, slots=True)
class AlertChart:
    """A line chart on a scale from zero to ``top``, split into ``segments`` at gaps in the data."""

    segments: Sequence[str]
    areas: Sequence[str]
    top: float
    threshold: float | None
    """The y coordinate of the threshold line."""
    annotations: Sequence[Annotation]
    start: float
    end: float
    width: int = WIDTH
    height: int = HEIGHT


def draw(
    at: Sequence[float],
    values: Sequence[float | None],
    start: float,
    end: float,
    *,
    threshold: float | None = None,
    annotations: Iterable[Annotation] = (),
) -> AlertChart | None:
    """Return the chart between the Unix times ``start`` and ``end``, or None if there is no data."""
    known_values = [value for value in values if value is not None]
    if not known_values or end <= start:
        return None
    top = _round_up(1.05 * max(*known_values, threshold or 0.0, 0.0))
    axes = Axes(start, end, top)
    segments, areas = zip(*map(axes.polyline, _split_at_gaps(at, values)), strict=True)
    height = None if threshold is None or not math.isfinite(threshold) else round(axes.y(threshold), 1)
    return AlertChart(list(segments), list(areas), top, height, axes.place(annotations), start, end)


def _split_at_gaps(
    at: Sequence[float], values: Sequence[float | None]
) -> Iterator[list[tuple[float, float]]]:
    for has_value, run in groupby(zip(at, values, strict=True), key=lambda point: point[1] is not None):
        if has_value:
            yield [(timestamp, value) for timestamp, value in run if value is not None]


def _round_up(value: float) -> float:
    """Round up to two significant digits (0.13, 46, 17,000). Return 1 for zero or less."""
    if value <= 0:
        return 1.0
    step = 10.0 ** (math.floor(math.log10(value)) - 1)
    return float(f"{math.ceil(value / step) * step:.2g}")
