"""Consumes the task events of each followed virtual host in the collector, and stores aggregates and failures."""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing
from dataclasses import replace
from datetime import timedelta
from typing import Final

import msgspec
from django.db import DatabaseError, connection, transaction

from brokers.adapters.amqp.client import AmqpClient
from brokers.domain.console_queues import TASK_EVENT_QUEUE_PREFIX
from brokers.domain.errors import ClusterError
from brokers.features.celery_tasks.events import RunReceiver, TaskRun
from brokers.features.celery_tasks.lookup import QueueFinder
from brokers.features.celery_tasks.records import MAX_FAILURES, load_statistics
from brokers.features.celery_tasks.statistics import GapCause
from brokers.framework.db import leases
from brokers.models import FailedTask, TaskSubscription
from brokers.system import clock

logger = logging.getLogger(__name__)

LEASE_DURATION: Final = timedelta(seconds=60)
POLL_INTERVAL_S: Final = 2.0
SAVE_INTERVAL_S: Final = 5.0
MAX_RECONNECT_DELAY_S: Final = 30.0
PREFETCH: Final = 100
MAX_QUEUE_MESSAGES: Final = 50_000
MAX_QUEUE_BYTES: Final = 32 << 20
MAX_BATCH_RUNS: Final = 10_000
MAX_BATCH_BYTES: Final = 16 << 20
"""The events that are read per ``SAVE_INTERVAL_S``. This limits the collector's memory and its CPU time."""


def follow_task_events() -> AbstractContextManager[None]:
    """Follow all subscriptions in background threads for the duration of the ``with`` block."""
    subscriptions = TaskSubscription.objects.select_related("cluster").defer("statistics")
    return leases.run_in_background(
        subscriptions, _serve, POLL_INTERVAL_S, lambda row: row.cluster.connection_key
    )


def _serve(subscription: TaskSubscription, stop: threading.Event) -> None:
    """Follow one subscription while this process holds its lease. The caller retries when this returns."""
    rows = TaskSubscription.objects.filter(pk=subscription.pk)
    try:
        if token := leases.acquire(rows, LEASE_DURATION):
            try:
                Follower(subscription, token, stop).run()
            finally:
                leases.release(rows, token)
    except (DatabaseError, TaskSubscription.DoesNotExist) as error:
        logger.warning("Cannot store the %s: %s", subscription, error)
    finally:
        connection.close()


class Follower:
    """Follows one virtual host until ``stop`` is set or the lease ``token`` is lost."""

    def __init__(self, subscription: TaskSubscription, token: str, stop: threading.Event) -> None:
        self._subscription = subscription
        self._token = token
        self._stop = stop
        self._cluster = subscription.cluster.adapter()
        self._receiver = RunReceiver()
        self._finder = QueueFinder(self._cluster, subscription.vhost)
        self._statistics = load_statistics(subscription)
        self._failed_ids = set(subscription.failures.values_list("task_id", flat=True))
        self._reconnect_delay_s = 1.0
        self._located_id = 0

    def run(self) -> None:
        vhost = self._subscription.vhost
        while not self._stop.is_set():
            try:
                # A login to a deleted virtual host would count as a refused connection.
                self._cluster.topology().exchange(vhost, "amq.topic")
                connect = self._cluster.connector(vhost=vhost, connection_name="mqconsole task events")
                with closing(connect()) as client:
                    queue = self.subscribe(client)
                    while not self._stop.is_set():
                        self.process_batch(client, queue)
            except ClusterError as error:
                if self._reconnect_delay_s < MAX_RECONNECT_DELAY_S:
                    logger.warning("Cannot follow the %s, will retry: %s", self._subscription, error)
                self._renew(error=str(error))
                self._stop.wait(self._reconnect_delay_s)
                self._reconnect_delay_s = min(MAX_RECONNECT_DELAY_S, 2 * self._reconnect_delay_s)

    def subscribe(self, client: AmqpClient) -> str:
        """Declare and consume an event queue, and return its name."""
        queue = TASK_EVENT_QUEUE_PREFIX + secrets.token_hex(6)
        exchange = self._receiver.exchange
        client.declare_exchange(exchange.name, exchange.type, {})
        # The queue ends with this connection and drops its oldest events, so it never holds up a worker.
        limits = {"x-max-length": MAX_QUEUE_MESSAGES, "x-max-length-bytes": MAX_QUEUE_BYTES}
        client.declare(queue, {**limits, "x-overflow": "drop-head"}, is_exclusive=True)
        client.bind(queue, exchange.name, self._receiver.routing_key)
        client.consume(queue, PREFETCH)
        self._save("disconnected")
        return queue

    def process_batch(self, client: AmqpClient, queue: str) -> None:
        count, size = self._read_batch(client)
        # Consumers are not told of drops. The queue can have been full only if this much has passed through it.
        total = count + len(client.buffered) + client.count(queue)[0]
        usage = max(total / MAX_QUEUE_MESSAGES, total * size / max(1, count) / MAX_QUEUE_BYTES)
        self._save("overflow" if usage >= 0.9 else None)
        self._locate_failures()
        self._reconnect_delay_s = 1.0

    def _read_batch(self, client: AmqpClient) -> tuple[int, int]:
        """Read events for ``SAVE_INTERVAL_S``. Return the number of messages and their size in bytes."""
        deadline = clock.monotonic() + SAVE_INTERVAL_S
        count = 0
        size = 0
        tags: list[int] = []
        while (remaining_s := deadline - clock.monotonic()) > 0 and not self._stop.is_set():
            if size >= MAX_BATCH_BYTES or len(self._receiver.runs) >= MAX_BATCH_RUNS:
                self._stop.wait(remaining_s)
            elif message := client.next(min(1.0, remaining_s)):
                self._receiver.feed(message.properties.content_type, message.body)
                count += 1
                size = size + len(message.body)
                tags.append(message.tag)
                if len(tags) >= PREFETCH // 2:
                    client.ack(tags)
                    tags.clear()
        client.ack(tags)
        return count, size

    def _save(self, gap_cause: GapCause | None) -> None:
        runs, self._receiver.runs = self._receiver.runs, []
        self._statistics.advance(time.time(), gap_cause)
        self._statistics.ignored_count += self._receiver.ignored_count
        self._receiver.ignored_count = 0
        self._finder.start_batch(runs)
        failures: dict[str, FailedTask] = {}
        recovered_ids: set[str] = set()
        # All runs are assigned first, because that has priority over the searches for single failures.
        for run, queues in [(run, self._finder.list_candidates(run)) for run in runs]:
            if not queues:
                self._statistics.ignored_count += 1
                continue
            self._statistics.add(queues[0], run)
            if run.outcome == "failed":
                failures[run.id] = self._build_failure(run, queues)
                recovered_ids.discard(run.id)
            elif run.outcome == "succeeded" and (run.id in self._failed_ids or run.id in failures):
                recovered_ids.add(run.id)
        stored = self._subscription.failures
        with transaction.atomic():
            if not self._renew(statistics=msgspec.to_builtins(self._statistics), error=""):
                return
            if failures:
                # A task that fails again gets a new ID, so that a retry in progress does not select it again.
                stored.filter(task_id__in=failures.keys() & self._failed_ids).delete()
                FailedTask.objects.bulk_create(list(failures.values())[-MAX_FAILURES:], batch_size=500)
                for newest_excess in stored.values_list("pk", flat=True)[MAX_FAILURES : MAX_FAILURES + 1]:
                    stored.filter(pk__lte=newest_excess).delete()
                self._failed_ids = set(stored.values_list("task_id", flat=True))
            stored.filter(task_id__in=recovered_ids).update(state=FailedTask.State.SUCCEEDED)

    def _locate_failures(self) -> None:
        """Use the rest of the batch's time to find the queues of failures that arrived in a burst."""
        uncertain = self._subscription.failures.filter(other_queues__isnull=False).order_by("pk")
        while self._finder.has_time and (failure := uncertain.filter(pk__gt=self._located_id).first()):
            self._located_id = failure.pk
            if original := self._finder.search(TaskRun(failure.task_id), failure.queues):
                uncertain.filter(pk=failure.pk).update(queue=original.queue, other_queues=None)

    def _build_failure(self, run: TaskRun, queues: Sequence[str]) -> FailedTask:
        if (len(queues) > 1 or not run.args) and (original := self._finder.search(run, queues)):
            queues = [original.queue]
            task = original.task
            run = replace(run, name=task.name, args=task.args or "", kwargs=task.kwargs or "")
        fields = ("name", "args", "kwargs", "retries", "worker", "exception_type", "exception", "traceback")
        return FailedTask(
            subscription=self._subscription,
            queue=queues[0],
            other_queues=queues[1:] or None,
            task_id=run.id,
            **{field: getattr(run, field) for field in fields},
        )

    def _renew(self, **changes: object) -> bool:
        rows = TaskSubscription.objects.filter(pk=self._subscription.pk)
        if not (is_held := leases.renew(rows, LEASE_DURATION, self._token, **changes)):
            self._stop.set()
        return is_held
