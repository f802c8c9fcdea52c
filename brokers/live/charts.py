"""Charts as SVG, drawn by the server: the same partial at load and live.

The browser's charts (static/js/charts.js, uPlot) take the exact values from the same SVG where the reader wants
to look closer; without script it stays as it is.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from brokers.live.history import SPAN, STEP, RecentSamples, Sample

WIDTH: Final = 600
HEIGHT: Final = 100
_GAP: Final = 1.6 * STEP
"""Further apart than this, a value held between two samples instead of moving evenly."""


@dataclass(frozen=True, slots=True)
class Line:
    """One curve: its name, its CSS class, its newest value and its points in SVG's notation."""

    name: str | Promise
    css: str
    latest: float | None
    points: str
    area: str
    values: str = ""
    """The exact numbers at the chart's ``times``."""


@dataclass(frozen=True, slots=True)
class Annotation:
    """Something that happened within the chart's time, and where to read about it. ``at``: seconds since 1970."""

    at: float
    text: str
    href: str = ""
    tone: str = ""
    """"operation"; or of an event: "", "warn" or "bad"."""
    x: float = 0.0


@dataclass(frozen=True, slots=True)
class Chart:
    """A few curves over one time line, on one scale from zero to ``top``."""

    title: str
    unit: str
    lines: Sequence[Line]
    top: float
    width: int = WIDTH
    height: int = HEIGHT
    minutes: int = round(SPAN / 60)
    end: float = 0.0
    """The right edge, in seconds since 1970."""
    times: str = ""
    """Seconds before the right edge."""
    marks: Sequence[Annotation] = ()

    def marked(self, marks: Iterable[Annotation]) -> Chart:
        """The same with more ``marks``; those outside of its time are left out."""
        shown = (
            replace(mark, x=round(_x(mark.at, self.end), 1))
            for mark in marks
            if 0 <= self.end - mark.at <= SPAN
        )
        return replace(self, marks=(*self.marks, *shown))

    @property
    def middle(self) -> float:
        """The value at half height."""
        return self.top / 2


Curve = tuple[str | Promise, str, Callable[[Sample], float]]
"""Name, CSS class, and which of a sample's numbers."""

DEPTH: Final[Sequence[Curve]] = (
    (_("ready"), "line-ready", lambda sample: sample.ready),
    (_("unacknowledged"), "line-unacked", lambda sample: sample.unacked),
)
RETAINED: Final[Sequence[Curve]] = ((_("retained"), "line-ready", lambda sample: sample.ready),)
"""Of a stream."""
RATES: Final[Sequence[Curve]] = (
    (_("published"), "line-publish", lambda sample: sample.publish),
    (_("delivered"), "line-deliver", lambda sample: sample.deliver),
)


def chart(
    title: str,
    unit: str,
    curves: Sequence[Curve],
    history: RecentSamples | None,
    now: float,
    *,
    end: float = 0.0,
    marks: Iterable[Annotation] = (),
) -> Chart:
    """The last minutes of ``history`` up to ``now`` (seconds on the history's time line).

    ``end`` is the same moment in seconds since 1970.
    """
    samples = list(history or ())
    picked = (pick(sample) for sample in samples for _, _, pick in curves)
    top = _round_up(max((value for value in picked if not math.isnan(value)), default=0.0))
    lines = []
    times = ""
    for name, css, pick in curves:
        held = list(_held(samples, pick, now))
        points = [(_x(at, now), _y(value, top)) for at, value in held if not math.isnan(value)]
        path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        area = f"{points[0][0]:.1f},{HEIGHT} {path} {points[-1][0]:.1f},{HEIGHT}" if points else ""
        times = " ".join(f"{now - at:.1f}" for at, _ in held)
        values = " ".join(f"{value:.6g}" for _, value in held)
        last = pick(samples[-1]) if samples else math.nan
        lines.append(Line(name, css, None if math.isnan(last) else last, path, area, values))
    return Chart(title, unit, lines, top, end=round(end, 1), times=times).marked(marks)


def _held(
    samples: Sequence[Sample], pick: Callable[[Sample], float], now: float
) -> Iterable[tuple[float, float]]:
    left = now - SPAN
    before: tuple[float, float] | None = None
    for at, value in ((sample.at, pick(sample)) for sample in samples):
        if before is not None and at > left:
            if before[0] < left:
                yield left, before[1]
            if at - before[0] > _GAP and at - STEP > left:
                yield at - STEP, before[1]
        if at >= left:
            yield at, value
        before = (at, value)
    if before is not None:
        if before[0] < left:
            yield left, before[1]
        yield now, before[1]


def _x(at: float, now: float) -> float:
    return WIDTH * (1 - (now - at) / SPAN)


def _y(value: float, top: float) -> float:
    return HEIGHT * (1 - value / top)


def _round_up(value: float) -> float:
    """The next number that reads well on an axis: 10, 20, 50, 100, 200, 500 ..."""
    if value <= 10:
        return 10.0
    power = 10.0 ** math.floor(math.log10(value))
    return next(step * power for step in (1, 2, 5, 10) if value <= step * power * 1.0001)
