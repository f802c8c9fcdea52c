"""Collects the samples for one Prometheus scrape and encodes them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from math import inf
from operator import attrgetter
from typing import ClassVar, Final, Literal

from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric
from prometheus_client.utils import floatToGoString

from brokers.embedded.engine.control.rows import BucketCounts
from brokers.embedded.engine.control.statistics import PrometheusMetric

RABBITMQ_PREFIX: Final = "rabbitmq_"
DETAILED_PREFIX: Final = "rabbitmq_detailed_"
CONSOLE_PREFIX: Final = "mqconsole_"
"""The prefix of metrics that RabbitMQ does not have."""
GAUGE: Final = "gauge"
COUNTER: Final = "counter"
Labels = Mapping[str, str]
type Labeled[T] = Sequence[tuple[T, Labels]]
"""Objects, each with the labels that identify it."""


@dataclass(frozen=True, eq=False)
class ExportedMetric[T_contra]:
    """Defines a Prometheus metric: its name, its help text and how to read it from an object."""

    name: str
    help: str
    value: Callable[[T_contra], float | None]
    """Returns None if the value is unknown, in which case no sample is exported."""
    type: Literal["gauge", "counter"] = GAUGE
    labels: Labels = field(default_factory=dict)
    """Constant labels, added to the labels of each object."""
    prefix: str | None = None
    """Replaces the prefix that the endpoint gives to RabbitMQ's metrics."""

    def format_name(self, endpoint_prefix: str) -> str:
        return (self.prefix or endpoint_prefix) + self.name


@dataclass(frozen=True, eq=False)
class ExportedHistogram[T_contra]:
    """Defines a Prometheus histogram. ``bounds`` are the upper bounds of all buckets but the last."""

    type: ClassVar = "histogram"
    name: str
    help: str
    value: Callable[[T_contra], BucketCounts | None]
    bounds: Sequence[float]

    def format_name(self, endpoint_prefix: str) -> str:
        return endpoint_prefix + self.name


def export_statistic(field_name: str, declared: PrometheusMetric) -> ExportedMetric[object]:
    """Return the metric that a ``Statistic`` declares for the field ``field_name`` of a row."""
    is_own = declared.name.startswith(CONSOLE_PREFIX)
    if not (is_own or declared.name.startswith(RABBITMQ_PREFIX)):
        raise ValueError(
            f"the metric {declared.name!r} must start with {RABBITMQ_PREFIX} or {CONSOLE_PREFIX}"
        )
    return ExportedMetric(
        name=declared.name.removeprefix(CONSOLE_PREFIX if is_own else RABBITMQ_PREFIX),
        help=declared.help,
        value=attrgetter(field_name),
        type=COUNTER if declared.name.endswith("_total") else GAUGE,
        prefix=CONSOLE_PREFIX if is_own else None,
    )


def aggregate[T](
    metric: ExportedMetric[T], combine: Callable[[list[float]], float], *, empty: float | None = None
) -> ExportedMetric[Collection[T]]:
    """Return a metric that combines the known values of a group of objects. An empty group has ``empty``."""

    def value(objects: Collection[T]) -> float | None:
        known = [value for value in map(metric.value, objects) if value is not None]
        return combine(known) if known else None if objects else empty

    return ExportedMetric(metric.name, metric.help, value, metric.type, metric.labels, metric.prefix)


class Exposition:
    """A prometheus_client registry for one response. Families stay in insertion order."""

    def __init__(self) -> None:
        self._families: dict[str, Metric] = {}

    def add[T](self, prefix: str, metrics: Collection[ExportedMetric[T]], objects: Labeled[T]) -> None:
        """Add the value of each metric for each object, if it is known."""
        for obj, labels in objects:
            for metric in metrics:
                if (value := metric.value(obj)) is not None:
                    self.add_sample(
                        metric.format_name(prefix),
                        metric.help,
                        value,
                        {**labels, **metric.labels},
                        metric.type,
                    )

    def add_histograms[T](
        self, prefix: str, histograms: Collection[ExportedHistogram[T]], objects: Labeled[T]
    ) -> None:
        """Add each histogram of each object, if it has values."""
        for histogram in histograms:
            name = histogram.format_name(prefix)
            bounds = [*map(floatToGoString, (*histogram.bounds, inf))]
            for obj, labels in objects:
                if (buckets := histogram.value(obj)) is not None:
                    add = self._family(name, histogram.help, histogram.type).add_sample
                    valid = _escape_invalid_utf8(labels)
                    for bound, count in zip(bounds, accumulate(buckets.counts), strict=True):
                        add(f"{name}_bucket", {**valid, "le": bound}, count)
                    add(f"{name}_count", valid, sum(buckets.counts))
                    add(f"{name}_sum", valid, buckets.sum)

    def add_sample(self, name: str, help: str, value: float, labels: Labels, type: str = GAUGE) -> None:
        """Add one sample. The name of a counter must end with ``_total``."""
        self._family(name, help, type).add_sample(name, _escape_invalid_utf8(labels), value)

    def _family(self, name: str, help: str, type: str) -> Metric:
        if name not in self._families:
            self._families[name] = Metric(
                name.removesuffix("_total") if type == COUNTER else name, help, type
            )
        return self._families[name]

    def add_families(self, families: Iterable[Metric]) -> None:
        """Add families from another collector."""
        self._families.update({family.name: family for family in families})

    def collect(self) -> Iterator[Metric]:
        """Return the families, as the prometheus_client collector interface requires."""
        return iter(self._families.values())

    def encode(self, accept: str) -> tuple[bytes, str]:
        """Return the body in the format that the Accept header requests, and its content type."""
        encoder, content_type = choose_encoder(accept)
        return encoder(self), content_type


def _escape_invalid_utf8(labels: Labels) -> dict[str, str]:
    """Escape label values that are not valid UTF-8, so that one such name does not fail the whole scrape."""
    return {label: text.encode("utf-8", "backslashreplace").decode() for label, text in labels.items()}
