"""Server-rendered SVG charts, shown without JavaScript and until the browser's chart has loaded."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from brokers.framework.live.charts import HEIGHT, WIDTH, Annotation, Axes, round_up
from monitoring.timeseries.views.lines import SeriesLine, format_value
from monitoring.timeseries.views.selection import SeriesQuery


@dataclass(frozen=True, slots=True)
class Curve:
    """The SVG paths of one series, with gaps where there is no data."""

    line: SeriesLine
    path: str
    earlier: str


@dataclass(frozen=True, slots=True)
class SvgChart:
    """Curves that share a time axis and a scale from zero to ``top``."""

    curves: Sequence[Curve]
    top: str
    middle: str
    marks: Sequence[Annotation]
    start: float
    end: float
    width: int = WIDTH
    height: int = HEIGHT

    @property
    def empty(self) -> bool:
        """True if the time range has no data."""
        return not any(curve.path for curve in self.curves)


def draw(lines: Sequence[SeriesLine], query: SeriesQuery, marks: Sequence[Annotation]) -> SvgChart:
    """Draw ``lines``, which must share a unit, over the time range of ``query``."""
    max_value = max((value for line in lines for value in _known_values(line)), default=0.0)
    top = _round_up(max_value, binary=bool(lines) and lines[0].metric.unit in ("bytes", "bytes/s"))
    if top > 1 or (lines and lines[0].metric.unit in ("count", "messages", "entries")):
        top = 2 * math.ceil(top / 2)  # The middle of the axis is labeled with a whole number.
    axes = Axes(query.start, query.end, top)
    curves = [
        Curve(
            line,
            _path(line.points.at, line.points.values, axes),
            "" if line.earlier is None else _path(line.points.at, line.earlier.values, axes),
        )
        for line in lines
    ]
    metric = lines[0].metric if lines else None
    return SvgChart(
        curves,
        format_value(top, metric) if metric is not None else "",
        format_value(top / 2, metric) if metric is not None else "",
        [replace(mark, x=round(axes.x(mark.at), 1)) for mark in marks],
        query.start,
        query.end,
    )


def _known_values(line: SeriesLine) -> Iterator[float]:
    for values in (line.points.values, line.earlier.values if line.earlier is not None else ()):
        yield from (value for value in values if value is not None)


def _path(at: Sequence[float], values: Sequence[float | None], axes: Axes) -> str:
    parts = []
    is_in_segment = False
    for timestamp, value in zip(at, values, strict=False):
        if value is None:
            is_in_segment = False
            continue
        point = f"{axes.x(timestamp):.1f} {axes.y(value):.1f}"
        # Start with a tiny horizontal line, so that an isolated value shows as a dot.
        parts.append(f"L{point}" if is_in_segment else f"M{point}h0.1")
        is_in_segment = True
    return "".join(parts)


def _round_up(value: float, *, binary: bool) -> float:
    if value <= 0:
        return 1.0
    return float(2 ** math.ceil(math.log2(value))) if binary else round_up(value)
