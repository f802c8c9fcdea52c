"""The declaration of a statistic, from which every interface derives its name for that statistic.

A field of a row becomes a statistic by its annotation: ``Annotated[int | None, Statistic(...)]``. See
docs/internals/developing-statistics.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Literal, get_type_hints

Unit = Literal[
    "messages", "messages/s", "bytes", "bytes/s", "seconds", "ms", "share", "count", "count/s", "flag", "entries",
    "days",
]  # fmt: skip
"""``flag`` is 0 or 1. ``share`` is a ratio, usually from 0.0 to 1.0."""
Worst = Literal["max", "min"]


def gettext_noop(text: str) -> str:
    """Mark ``text`` for the console's translations. The engine cannot use Django's function of this name."""
    return text


@dataclass(frozen=True, slots=True)
class Series:
    """The console's stored history of a statistic, which charts and alert rules use."""

    code: int
    """Identifies the metric in stored data. It must never be reused: see ``monitoring.timeseries.metric``."""
    title: str
    """The label in English, marked with ``gettext_noop``."""
    unit: Unit
    name: str = ""
    """The metric's name, if it differs from that of the field."""
    worst: Worst = "max"
    """The extreme that is stored with the mean when the history is downsampled."""
    is_age: bool = False
    """True if the value grows by one per second."""


@dataclass(frozen=True, slots=True)
class PrometheusMetric:
    name: str
    """The full name. It starts with ``rabbitmq_`` if RabbitMQ has the metric, and otherwise with ``mqconsole_``.

    A name that ends with ``_total`` is a counter.
    """
    help: str
    families: tuple[str, ...] = ("queue_metrics",)
    """The values of ``/metrics/detailed?family=`` that select it."""


@dataclass(frozen=True, slots=True)
class Statistic:
    """The interfaces that show a numeric field. The REST API shows every field, under its own name."""

    rabbitmq_names: tuple[str, ...] = ()
    """The keys in the management API's documents, which are also the columns of ``rabbitmqctl``."""
    prometheus: tuple[PrometheusMetric, ...] = ()
    series: Series | None = None
    total: Literal["sum", "max"] | None = None
    """The way in which the values of several objects combine, or None if they have no meaningful total."""
    source: str = ""
    """The property of the row that these interfaces show instead of the field."""


@cache
def list_statistics(row_type: type) -> Mapping[str, Statistic]:
    """Return the statistics that ``row_type`` declares, by the attribute with their value, in field order."""
    return {
        marker.source or name: marker
        for name, annotation in get_type_hints(row_type, include_extras=True).items()
        for marker in getattr(annotation, "__metadata__", ())
        if isinstance(marker, Statistic)
    }
