"""Message statistics in RabbitMQ's format: each value ``x`` comes with ``x_details``, which holds its rate."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.overview_rows import Traffic
from brokers.embedded.engine.control.rows import Queue, QueueKey
from brokers.embedded.http_api.cluster_cache import SAMPLE_INTERVAL_S, LengthHistory, QueueSample
from brokers.embedded.http_api.errors import bad_request
from brokers.embedded.http_api.messages import Request

Counters = Mapping[str, Sequence[float]]
"""The total and the rate per second of each counter."""

_LENGTHS: Final = ("messages", "messages_ready", "messages_unacknowledged")
_CHURN: Final = {
    "connection_created": "connections_opened",
    "connection_closed": "connections_closed",
    "channel_created": "channels",
    "channel_closed": "channels_closed",
    "queue_declared": "queues_declared",
    "queue_created": "queues_created",
    "queue_deleted": "queues_deleted",
}
_MESSAGE_STATS: Final = {
    "publish": ("publish",),
    "confirm": ("confirm",),
    "return_unroutable": ("returned",),
    "drop_unroutable": ("unroutable",),
    "deliver_get": ("deliver",),
    "deliver": ("deliver", "auto", "get"),
    "deliver_no_ack": ("auto",),
    "get": ("get", "get_auto"),
    "get_no_ack": ("get_auto",),
    "get_empty": ("get_empty",),
    "ack": ("ack",),
}
"""Each statistic is the first of its node counters minus the others."""
_NO_SAMPLE: Final = QueueSample()


def with_rates(counters: Mapping[str, Sequence[float | None]]) -> dict[str, Any]:
    """Return ``{x: total, x_details: {"rate": rate}}`` for each counter. Typed clients reject a null rate."""
    document: dict[str, Any] = {}
    for name, (total, rate) in counters.items():
        document[name] = total
        document[f"{name}_details"] = {"rate": round(float(rate or 0), 1)}
    return document


class QueueStatistics:
    """Builds the lengths and message statistics of queues, with the samples that a request asks for."""

    def __init__(self, query: Mapping[str, str], history: LengthHistory, now: float) -> None:
        self._now = now
        older = [sample for sample in history if sample[0] <= now - SAMPLE_INTERVAL_S]
        self._baseline = older[-1] if older else None
        self._length_samples = _select_samples(query, "lengths", history, now)
        self._counter_samples = _select_samples(query, "msg_rates", history, now)

    @classmethod
    def for_request(cls, request: Request) -> QueueStatistics:
        return cls(request.query, request.cluster.history(), time.time())

    def lengths(self, rows: Collection[Queue]) -> dict[str, Any]:
        """Return the summed lengths of queues. As in RabbitMQ, the rates are 0 until there is an older sample."""
        current = _sum(map(QueueSample.from_queue, rows))
        keys = [row.key for row in rows]
        # A new queue is briefly "electing". That alone must not hide a backlog from monitoring.
        if any(row.messages is None and (row.state != "electing" or not current.messages) for row in rows):
            return {}
        before = current
        seconds = 1.0
        if self._baseline is not None:
            before = _sum_of(self._baseline[1], keys)
            seconds = self._now - self._baseline[0]
        document = with_rates(
            {name: (current[i], (current[i] - before[i]) / seconds) for i, name in enumerate(_LENGTHS)}
        )
        _add_samples(document, _LENGTHS, self._length_samples, keys)
        return document

    def message_stats(self, queue: Queue) -> dict[str, Any]:
        """Return the counters of a queue since its leader was elected."""
        sample = QueueSample.from_queue(queue)
        counters = {
            "publish": (sample.publish, queue.publish_rate),
            "deliver_get": (sample.deliver_get, queue.deliver_rate),
            "ack": (sample.ack, queue.ack_rate),
            "redeliver": (sample.redeliver, queue.redeliver_rate),
        }
        document = with_rates(counters)
        _add_samples(document, counters, self._counter_samples, [queue.key])
        return with_deliver(document)


def with_deliver(stats: dict[str, Any]) -> dict[str, Any]:
    """Copy ``deliver_get`` to ``deliver`` in queue or channel statistics: the broker does not count them apart."""
    return stats | {"deliver": stats["deliver_get"], "deliver_details": stats["deliver_get_details"]}


def _sum(samples: Iterable[QueueSample]) -> QueueSample:
    values = list(samples)
    return values[0] if len(values) == 1 else QueueSample(*map(sum, zip(*values, strict=True)))


def _sum_of(samples: Mapping[QueueKey, QueueSample], keys: Iterable[QueueKey]) -> QueueSample:
    return _sum(samples.get(key, _NO_SAMPLE) for key in keys)


def _select_samples(
    query: Mapping[str, str], prefix: str, history: LengthHistory, now: float
) -> LengthHistory | None:
    """Return the samples for ``PREFIX_age`` and ``PREFIX_incr``, newest first, or None if none are requested."""
    texts = query.get(f"{prefix}_age"), query.get(f"{prefix}_incr")
    if texts[0] is None or texts[1] is None:
        return None
    try:
        age_s = int(texts[0])
        step_s = int(texts[1])
    except ValueError:
        age_s = step_s = 0
    if not (0 < age_s < 2**31 and 0 < step_s < 2**31):
        raise bad_request(f"{prefix}_age and {prefix}_incr must be positive numbers of seconds, not {texts}")
    first_in_step = {at // step_s * step_s: samples for at, samples in reversed(history) if at >= now - age_s}
    return list(first_in_step.items())


def _add_samples(
    document: dict[str, Any], names: Iterable[str], history: LengthHistory | None, keys: Sequence[QueueKey]
) -> None:
    if history is None:
        return
    sums = [(at, _sum_of(samples, keys)) for at, samples in history]
    for name in names:
        values = [getattr(sample, name) for _, sample in sums]
        details = document[f"{name}_details"]
        details["samples"] = [
            {"sample": value, "timestamp": int(at * 1000)}
            for (at, _), value in zip(sums, values, strict=True)
        ]
        if values:
            seconds = sums[0][0] - sums[-1][0]
            details["avg"] = sum(values) / len(values)
            details["avg_rate"] = (values[0] - values[-1]) / seconds if seconds else 0.0


def _add_counters(parts: Iterable[Counters]) -> defaultdict[str, list[float]]:
    totals: defaultdict[str, list[float]] = defaultdict(lambda: [0, 0.0])
    for counters in parts:
        for name, (total, rate) in counters.items():
            totals[name][0] += total
            totals[name][1] += rate
    return totals


def churn_rates(traffic: Iterable[Traffic]) -> dict[str, Any]:
    """Return RabbitMQ's ``churn_rates`` (such as connections opened and closed), summed over the nodes."""
    totals = _add_counters(node.churn for node in traffic)
    return with_rates({name: totals[counter] for name, counter in _CHURN.items()})


def _vhost_counters(traffic: Iterable[Traffic], vhosts: Collection[str]) -> Counters:
    return _add_counters(node.vhosts[name] for node in traffic for name in vhosts if name in node.vhosts)


def message_stats(
    traffic: Iterable[Traffic], vhosts: Collection[str], queues: Collection[Queue]
) -> dict[str, Any]:
    """Return the summed ``message_stats`` of virtual hosts. ``queues`` are the queues in them."""
    totals = _vhost_counters(traffic, vhosts)
    stats = {
        # Rates are rounded, so their difference can be slightly negative.
        name: [max(0, totals[first][i] - sum(totals[other][i] for other in others)) for i in (0, 1)]
        for name, (first, *others) in _MESSAGE_STATS.items()
    }
    stats["redeliver"] = [
        sum(row.counts.get("redelivered", 0) for row in queues),
        sum(row.redeliver_rate or 0 for row in queues),
    ]
    return with_rates(stats)


def vhost_statistics(request: Request, vhosts: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return the message totals, byte counters and ``message_stats`` to merge into each virtual host's document."""
    if request.flag("disable_stats"):
        return {name: {} for name in vhosts}
    queues: defaultdict[str, list[Queue]] = defaultdict(list)
    for row in request.cluster.snapshot().application_queues:
        queues[row.vhost].append(row)
    traffic = request.cluster.call(api.GetTraffic())
    statistics = QueueStatistics.for_request(request)
    documents = {}
    for name in vhosts:
        counters = _vhost_counters(traffic, [name])
        documents[name] = {
            **statistics.lengths(queues[name]),
            **with_rates({"recv_oct": counters["received"], "send_oct": counters["sent"]}),
            "message_stats": message_stats(traffic, [name], queues[name]),
        }
    return documents
