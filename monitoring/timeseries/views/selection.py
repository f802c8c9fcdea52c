"""Parses a series query: the subjects, metrics, time range and comparison period."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final
from urllib.parse import urlencode

from django.http import QueryDict
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy

from brokers.framework.ui.form_values import format_timestamp, parse_timestamp
from monitoring.alerts.views.rule_descriptions import SUBJECT_KIND_PLURALS
from monitoring.timeseries.metric import METRICS, Metric, Unit

RANGES: Final[Mapping[str, tuple[str | Promise, float]]] = {
    "5m": (lazy("5 min"), 300.0),
    "1h": (lazy("1 h"), 3600.0),
    "6h": (lazy("6 h"), 6 * 3600.0),
    "24h": (lazy("24 h"), 86_400.0),
    "7d": (lazy("7 d"), 7 * 86_400.0),
    "30d": (lazy("30 d"), 30 * 86_400.0),
    "1y": (lazy("1 y"), 365 * 86_400.0),
}
DEFAULT_RANGE: Final = "1h"
COMPARISON_PERIODS: Final[Mapping[str, tuple[str | Promise, int]]] = {
    "day": (lazy("yesterday"), 86_400),
    "week": (lazy("last week"), 7 * 86_400),
}
DEFAULT_METRICS: Final[Mapping[str, tuple[str, ...]]] = {
    "cluster": ("publish_rate", "deliver_rate", "depth"),
    "node": ("memory", "fsync_ms"),
    "queue": ("depth",),
    "console": ("heartbeat_age",),
}
"""The metrics shown if the query names none."""
MAX_SERIES: Final = 20
"""Maximum series in one chart. More cannot be distinguished."""
MAX_NAME_LENGTH: Final = 600
MIN_RANGE_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class SeriesQuery:
    """The subjects, metrics and time range to chart. ``range`` is empty if explicit times were given."""

    kind: str
    names: tuple[str, ...]
    metrics: tuple[Metric, ...]
    range: str
    start: float
    end: float
    compare: str = ""
    errors: tuple[str, ...] = ()

    @property
    def subjects(self) -> tuple[str, ...]:
        """The subject names. The cluster's own name is the empty string."""
        return ("",) if self.kind == "cluster" else self.names

    @property
    def comparison_offset_s(self) -> int:
        """The offset of the comparison period, or 0 if there is none."""
        return COMPARISON_PERIODS[self.compare][1] if self.compare else 0

    @property
    def omitted_count(self) -> int:
        """The number of series omitted because of ``MAX_SERIES``."""
        return max(0, len(self.subjects) * len(self.metrics) - MAX_SERIES)

    def by_unit(self) -> list[tuple[Unit, SeriesQuery]]:
        """Split the query by unit, so that each part fits on one scale."""
        order = list(dict.fromkeys(metric.unit for metric in self.metrics))
        ordered = sorted(self.metrics, key=lambda metric: order.index(metric.unit))
        groups = groupby(ordered, key=lambda metric: metric.unit)
        return [(unit, replace(self, metrics=tuple(metrics))) for unit, metrics in groups]

    def query(self, **changes: str) -> str:
        """Return the URL query string with ``changes`` applied. Empty parameters are omitted."""
        params = {"kind": self.kind, "compare": self.compare, **self._time_params(), **changes}
        if "range" in changes:
            params.pop("from", None)
            params.pop("to", None)
        pairs = [(name, value) for name, value in params.items() if value]
        pairs += [("of", name) for name in self.names] + [("metric", metric.name) for metric in self.metrics]
        return "?" + urlencode(pairs)

    def _time_params(self) -> dict[str, str]:
        if self.range:
            return {"range": self.range}
        return {"from": self.from_text, "to": self.to_text}

    @property
    def from_text(self) -> str:
        return format_timestamp(round(self.start))

    @property
    def to_text(self) -> str:
        return format_timestamp(round(self.end))


def parse_series_query(
    query: QueryDict, *, kind: str = "", names: Iterable[str] | None = None
) -> SeriesQuery:
    """Parse ``query``. Invalid values are replaced by defaults and reported in the result.

    Pass ``kind`` and ``names`` if the URL path determines them.
    """
    errors: list[str] = []
    kind = kind or query.get("kind", "") or "cluster"
    if kind not in SUBJECT_KIND_PLURALS:
        errors.append(_("Unknown subject kind: %(kind)s.") % {"kind": kind[:40]})
        kind = "cluster"
    if names is None:
        names = [name.strip()[:MAX_NAME_LENGTH] for name in query.getlist("of")]
    metrics = [METRICS[name] for name in dict.fromkeys(query.getlist("metric")) if name in METRICS]
    applicable = tuple(metric for metric in metrics if kind in metric.kinds)
    if not applicable:
        applicable = tuple(METRICS[name] for name in DEFAULT_METRICS[kind])
    range_name, start, end = _parse_time_range(query, errors)
    compare = query.get("compare", "")
    unique_names = tuple(dict.fromkeys(name for name in names if name)) if kind != "cluster" else ()
    return SeriesQuery(
        kind,
        unique_names[:MAX_SERIES],
        applicable,
        range_name,
        start,
        end,
        compare if compare in COMPARISON_PERIODS else "",
        tuple(errors),
    )


def _parse_time_range(query: QueryDict, errors: list[str]) -> tuple[str, float, float]:
    now = time.time()
    range_name = query.get("range", "")
    start, end = parse_time(query.get("from", "")), parse_time(query.get("to", ""))
    if start is None and end is None:
        if range_name and range_name not in RANGES:
            errors.append(_("Unknown time range: %(range)s.") % {"range": range_name[:20]})
        range_name = range_name if range_name in RANGES else DEFAULT_RANGE
        return range_name, now - RANGES[range_name][1], now
    end = now if end is None else end
    start = end - RANGES[DEFAULT_RANGE][1] if start is None else start
    if end - start < MIN_RANGE_S:
        errors.append(_("The end time must be after the start time. Showing the hour before the end time."))
        start = end - RANGES[DEFAULT_RANGE][1]
    return "", max(start, 0.0), end


def parse_time(text: str) -> float | None:
    """Parse a Unix timestamp or a browser's local date and time. Return None if it is invalid."""
    try:
        seconds = float(text)
    except ValueError:
        with suppress(ValueError):
            return parse_timestamp(text[:40])
        return None
    return seconds if math.isfinite(seconds) and 0 <= seconds < 1e11 else None
