"""Server-rendered SVG charts, used both for the initial page and for live updates.

The interactive charts (static/js/charts.js, uPlot) read the exact values from the same SVG. Without
JavaScript, the SVG is shown as is.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from brokers.framework.live.colors import metric_color
from brokers.framework.live.history import SAMPLE_INTERVAL_S, WINDOW_S, RecentSamples, Sample

WIDTH: Final = 600
HEIGHT: Final = 100
MIN_Y_AXIS_LIMIT: Final = 10.0
_MAX_INTERPOLATION_GAP_S: Final = 1.6 * SAMPLE_INTERVAL_S
"""Across a longer gap between samples, the value is drawn as constant instead of interpolated."""


@dataclass(frozen=True, slots=True)
class Line:
    """One curve: its name, CSS class, latest value, and points in SVG notation."""

    name: str | Promise
    css: str
    latest: float | None
    points: str
    area: str
    values: str = ""
    """The curve's exact values, separated by spaces, one for each entry of ``Chart.times``."""


@dataclass(frozen=True, slots=True)
class Annotation:
    """An event marked on a chart, with an optional link. ``at`` is in seconds since the epoch."""

    at: float
    text: str
    href: str = ""
    tone: str = ""
    """The marker's color class: "operation", or an event's severity ("", "warn" or "bad")."""
    x: float = 0.0


class Axes(NamedTuple):
    """Maps the times from ``start`` to ``end``, and the values from zero to ``top``, to SVG coordinates."""

    start: float
    end: float
    top: float

    def x(self, at: float) -> float:
        return min(float(WIDTH), max(0.0, WIDTH * (at - self.start) / (self.end - self.start)))

    def y(self, value: float) -> float:
        return HEIGHT * (1 - max(0.0, value) / self.top)

    def polyline(self, series: Sequence[tuple[float, float]]) -> tuple[str, str]:
        """Return the SVG points of a line through (time, value) pairs, and those of the area below it."""
        if not series:
            return "", ""
        line = " ".join(f"{self.x(at):.1f},{self.y(value):.1f}" for at, value in series)
        return line, f"{self.x(series[0][0]):.1f},{HEIGHT} {line} {self.x(series[-1][0]):.1f},{HEIGHT}"

    def place(self, marks: Iterable[Annotation]) -> list[Annotation]:
        """Return the ``marks`` that fall within the time range, with their ``x``."""
        return [
            replace(mark, x=round(self.x(mark.at), 1)) for mark in marks if self.start <= mark.at <= self.end
        ]


@dataclass(frozen=True, slots=True)
class Chart:
    """Curves that share a time axis and a value axis from zero to ``top``."""

    title: str
    unit: str
    lines: Sequence[Line]
    top: float
    width: int = WIDTH
    height: int = HEIGHT
    minutes: int = round(WINDOW_S / 60)
    end: float = 0.0
    """The time at the right edge, in seconds since the epoch."""
    times: str = ""
    """The time of each value, in seconds before the right edge."""
    marks: Sequence[Annotation] = ()

    def with_annotations(self, marks: Iterable[Annotation]) -> Chart:
        """Return a copy that also has the ``marks`` within the chart's time range."""
        visible = Axes(self.end - WINDOW_S, self.end, self.top).place(marks)
        return replace(self, marks=(*self.marks, *visible))

    @property
    def middle(self) -> float:
        """The value at the middle of the vertical axis."""
        return self.top / 2


Curve = tuple[str | Promise, str, Callable[[Sample], float]]
"""A curve's label, the metric that determines its color, and a function that extracts its value from a sample."""

DEPTH_CURVES: Final[Sequence[Curve]] = (
    (_("ready"), "ready", lambda sample: sample.ready),
    (_("unacknowledged"), "unacked", lambda sample: sample.unacked),
)
RETAINED_CURVES: Final[Sequence[Curve]] = ((_("retained"), "ready", lambda sample: sample.ready),)
"""The curve of a stream's depth chart, which shows retained instead of ready messages."""
RATE_CURVES: Final[Sequence[Curve]] = (
    (_("published"), "publish_rate", lambda sample: sample.publish),
    (_("delivered"), "deliver_rate", lambda sample: sample.deliver),
)


def build_chart(
    title: str,
    unit: str,
    curves: Sequence[Curve],
    history: RecentSamples | None,
    now: float,
    *,
    end: float = 0.0,
    marks: Iterable[Annotation] = (),
) -> Chart:
    """Build a chart of the last minutes of a queue's or cluster's metric samples.

    ``now`` is the right edge on the samples' monotonic clock, and ``end`` is the same time in seconds since the
    epoch.
    """
    samples = list(history or ())
    all_values = (get_value(sample) for sample in samples for _, _, get_value in curves)
    top = round_up(max((MIN_Y_AXIS_LIMIT, *(value for value in all_values if not math.isnan(value)))))
    axes = Axes(now - WINDOW_S, now, top)
    lines = []
    times = ""
    for name, metric, get_value in curves:
        series = list(_step_series(samples, get_value, now))
        path, area = axes.polyline([(at, value) for at, value in series if not math.isnan(value)])
        times = " ".join(f"{now - at:.1f}" for at, _ in series)
        values = " ".join(f"{value:.6g}" for _, value in series)
        last = get_value(samples[-1]) if samples else math.nan
        lines.append(Line(name, metric_color(metric), None if math.isnan(last) else last, path, area, values))
    return Chart(title, unit, lines, top, end=round(end, 1), times=times).with_annotations(marks)


def _step_series(
    samples: Sequence[Sample], get_value: Callable[[Sample], float], now: float
) -> Iterable[tuple[float, float]]:
    window_start = now - WINDOW_S
    previous: tuple[float, float] | None = None
    for at, value in ((sample.at, get_value(sample)) for sample in samples):
        if previous is not None and at > window_start:
            if previous[0] < window_start:
                yield window_start, previous[1]
            if at - previous[0] > _MAX_INTERPOLATION_GAP_S and at - SAMPLE_INTERVAL_S > window_start:
                yield at - SAMPLE_INTERVAL_S, previous[1]
        if at >= window_start:
            yield at, value
        previous = (at, value)
    if previous is not None:
        if previous[0] < window_start:
            yield window_start, previous[1]
        yield now, previous[1]


def round_up(value: float) -> float:
    """Round a positive value up to a convenient axis maximum: 1, 2, 5, 10, 20, 50 and so on."""
    power = 10.0 ** math.floor(math.log10(value))
    return next(step * power for step in (1, 2, 5, 10) if value <= step * power * 1.0001)
