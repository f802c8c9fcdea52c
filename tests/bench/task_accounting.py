"""Rows of the browsing benchmark for Celery tasks.

Two cores cannot run real workers at the target rate. A client therefore sends the messages and events that Celery
builds, and the collector then catches up on them.
"""

from __future__ import annotations

import json
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from statistics import median
from typing import TYPE_CHECKING, Final

from celery import Celery

from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from tests.bench.orders import FLAGS_OFFSET, PLACEHOLDER, VARIANTS, publish_pipelined
from tests.bench.rawclient import RawClient, body_frames, method, publish_head

if TYPE_CHECKING:
    from brokers import models
    from brokers.features.celery_tasks.follower import Follower

QUEUE: Final = "tasks"
ROUND_TASKS: Final = 50_000
"""The tasks whose events wait at the same time. They fit in the event stream."""
WINDOW: Final = 2000
TRACEBACK: Final = '  File "/srv/shop/tasks.py", line 42, in charge\n    gateway.charge(order)\n' * 12
_CONTENT_HEADER: Final = 2


def _template(exchange: str, key: str, properties: BasicProperties, content: object) -> list[bytes]:
    body = json.dumps(content).encode()
    head = publish_head(exchange, key, encode_header(properties, len(body))[FLAGS_OFFSET:], len(body))
    return (head + body_frames(body)).split(PLACEHOLDER.encode())


def _list_templates(failing_variants: int) -> tuple[list[list[bytes]], list[list[bytes]]]:
    """Return the frames of a task and of its events for each variant, split at the task's ID."""
    task = Celery(set_as_current=False).amqp.as_task_v2(PLACEHOLDER, "shop.charge", (4711,), {"amount": 25})
    properties = BasicProperties("application/json", "utf-8", task.headers, 2, correlation_id=PLACEHOLDER)
    common = {"uuid": PLACEHOLDER, "hostname": "celery@bench", "pid": 1, "clock": 1, "utcoffset": 0}
    common["timestamp"] = time.time()
    starts = [{"type": "task-received", **common}, {"type": "task-started", **common}]
    starts[0] |= {"name": "shop.charge", "args": "(4711,)", "kwargs": "{'amount': 25}", "retries": 0}
    failed = {"type": "task-failed", **common, "exception": "TimeoutError()", "traceback": TRACEBACK}
    succeeded = {"type": "task-succeeded", **common, "result": "None", "runtime": 0.001}
    event_properties = BasicProperties("application/json", "utf-8", {"hostname": "celery@bench"}, 1)
    events = [
        _template(
            "celeryev",
            "task.multi",
            event_properties,
            [*starts, failed if number < failing_variants else succeeded],
        )
        for number in range(VARIANTS)
    ]
    return [_template("", QUEUE, properties, task.body)] * VARIANTS, events


def _consume(port: int, count: int) -> None:
    client = RawClient(port)
    with client.socket:
        client.consume(QUEUE, WINDOW)
        received = 0
        while received < count:
            if new := sum(kind == _CONTENT_HEADER for kind, _ in client.frames()):
                received += new
                client.socket.sendall(method(60, 80, struct.pack(">QB", received, True)))
        client.declare(QUEUE)  # The reply shows that the broker has processed the acks.


def _run_round(port: int, follower: Follower, numbers: range, failing_variants: int) -> float:
    """Send and consume tasks, and return the tasks per second at which the collector then processes them."""
    from brokers import models
    from brokers.features.celery_tasks.checkpoint import Checkpoint

    tasks, events = _list_templates(failing_variants)
    publish_pipelined(port, QUEUE, tasks, numbers, WINDOW)
    _consume(port, len(numbers))
    publish_pipelined(port, QUEUE, events, numbers, WINDOW)
    started_at = time.time()
    while Checkpoint.load(models.TaskSubscription.objects.get()).read_until < started_at:
        follower.process_batch()
    return len(numbers) / (time.time() - started_at)


def follow_tasks(row: models.Cluster, port: int, count: int, failures: int) -> Iterator[tuple[str, float]]:
    """Yield the collector's rate for ``count`` tasks that succeed, and then for ``failures`` that fail."""
    from brokers.features.celery_tasks import follower
    from brokers.framework.db import leases

    row.adapter().topology().declare_queue("/", QUEUE)
    subscription = row.task_subscriptions.create(vhost="/")
    token = leases.acquire(row.task_subscriptions.all(), follower.LEASE_DURATION)
    with closing(follower.Follower(subscription, token)) as reader:
        reader.connect()
        rounds = [range(first, min(count, first + ROUND_TASKS)) for first in range(0, count, ROUND_TASKS)]
        yield "succeed", median(_run_round(port, reader, numbers, 0) for numbers in rounds)
        yield "fail", _run_round(port, reader, range(count, count + failures), VARIANTS)
