"""The queue simulation of the alert catalog reports what a real broker with real clients does."""

from __future__ import annotations

import time
from typing import Any, Final

import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.clients import Consumer
from brokers.domain.types import Queue
from monitoring.diagnosis.causes import History, diagnose
from monitoring.timeseries.live import queue_values
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.console.alerts.catalog.model import Load, QueueSpec, create_models, phases

pytestmark = pytest.mark.slow

DURATION_S: Final = 20
RATE: Final = 10
SPECS: Final = (
    QueueSpec("hung", phases(Load(RATE, consumers=2, hung=2))),
    QueueSpec("hung-without-prefetch", phases(Load(RATE, consumers=1, prefetch=0, hung=1))),
    QueueSpec("gone", phases(Load(RATE, consumers=0))),
    QueueSpec("slow", phases(Load(RATE, consumers=2, task_s=1))),
    QueueSpec("polled", phases(Load(RATE, consumers=0, get=RATE // 2))),
    QueueSpec("rejecting", phases(Load(RATE, consumers=1, reject=1)), dead_letter_to="failed"),
    QueueSpec("failed", phases(Load(0, consumers=0))),
    QueueSpec("delay", phases(Load(RATE, consumers=0)), ttl_s=8, dead_letter_to="target"),
    QueueSpec("target", phases(Load(0, consumers=1))),
)
TOLERANCES: Final = {
    **dict.fromkeys(("ready", "unacked"), 3 * RATE),
    **dict.fromkeys(
        ("publish_rate", "deliver_rate", "ack_rate", "expire_rate", "dead_letter_rate"), RATE / 3
    ),
    "redeliver_rate": 0,
    "consumers": 0,
    "oldest_age": 7,  # The broker rounds it down to five seconds.
}


def subscribe(channel: Any, spec: QueueSpec, is_hung: bool) -> None:
    load = spec.load(0)
    busy_until = 0.0

    def handle(_: object, method: Any, properties: object, body: bytes) -> None:
        nonlocal busy_until
        busy_until = max(busy_until, time.monotonic()) + load.task_s
        settle = channel.basic_reject if load.reject else channel.basic_ack
        if not is_hung:
            # The second argument is ``requeue`` or ``multiple``.
            delay_s = max(0.0, busy_until - time.monotonic())
            channel.connection.call_later(delay_s, lambda: settle(method.delivery_tag, False))

    channel.basic_qos(prefetch_count=load.prefetch)
    channel.basic_consume(spec.name, handle)


def declare(channel: Any, spec: QueueSpec) -> None:
    arguments: dict[str, object] = {"x-message-ttl": 1000 * spec.ttl_s} if spec.ttl_s else {}
    if spec.dead_letter_to:
        arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": spec.dead_letter_to}
    channel.queue_declare(spec.name, durable=True, arguments=arguments)


def summarize(queue: Queue, consumers: list[Consumer]) -> tuple[object, ...]:
    """Return the conclusions of the rules and the diagnosis."""
    values = queue_values(queue, 3)
    cause = diagnose(queue, consumers, History(), 0).cause
    return (
        cause,
        queue.dead_letter_reason,
        queue.is_delay_queue,
        "backlog" in values,
        "failure_share" in values,
    )


def test_the_model_agrees_with_the_broker(cluster: Cluster) -> None:
    # A leader change would restart the statistics.
    cluster.control.call("set_automatic_balance", {"on": False})
    adapter = EmbeddedCluster(cluster.config.home)
    models = create_models("/", SPECS)
    with channel_on(cluster, "node1") as channel:
        for spec in SPECS:
            declare(channel, spec)
            for number in range(spec.load(0).consumers):
                subscribe(channel.connection.channel(), spec, number < spec.load(0).hung)
        started = time.monotonic()
        for at in range(DURATION_S):
            for spec, model in zip(SPECS, models, strict=True):
                model.advance(at)
                for _ in range(int(spec.load(at).publish)):
                    channel.basic_publish("", spec.name, b"")
                for _ in range(spec.load(at).get):
                    if method := channel.basic_get(spec.name)[0]:
                        channel.basic_ack(method.delivery_tag)
            channel.connection.sleep(max(0.0, started + at + 1 - time.monotonic()))
        queues = {queue.name: queue for queue in adapter.snapshot().queues}
        consumers = adapter.clients().consumers().rows
    cluster.control.call("set_automatic_balance", {"on": True})
    differences = []
    for model in models:
        simulated = model.queue()
        real = queues[simulated.name]
        differences += [
            (real.name, name, getattr(real, name), getattr(simulated, name))
            for name, tolerance in TOLERANCES.items()
            if abs((getattr(real, name) or 0) - (getattr(simulated, name) or 0)) > tolerance
        ]
        conclusions = summarize(real, [row for row in consumers if row.queue == real.name])
        if conclusions != (expected := summarize(simulated, model.consumers())):
            differences.append((real.name, "conclusions", conclusions, expected))
    assert not differences
