"""Fetches queues, and converts them to the queue objects of RabbitMQ's management API."""

from __future__ import annotations

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NO_QUORUM, TIMEOUT, ControlError, to_builtins
from brokers.embedded.engine.control.rows import EXPORTED_BOUNDS, Queue
from brokers.embedded.engine.control.waits import WAIT_ADVICE
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPE
from brokers.embedded.http_api.field_tables import table_from_control
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.projection import Document, count_ready, queue_properties, queue_statistics
from brokers.embedded.http_api.statistics import QueueStatistics


def fetch_queue(cluster: Gateway, vhost: str, name: str) -> Queue:
    """Return the leader's current statistics, or the last known ones if the leader cannot provide them."""
    try:
        return cluster.call(api.GetQueueAtLeader(vhost=vhost, name=name))
    except ControlError as error:
        if error.code not in (NO_QUORUM, TIMEOUT):
            raise
        return cluster.call(api.GetQueue(vhost=vhost, name=name))


def replicated_queues(snapshot: api.Snapshot) -> list[Queue]:
    """Return the queues that have a Raft group. That includes durable queues that were declared as classic."""
    return [queue for queue in snapshot.application_queues if queue.replicated]


def queue_document(queue: Queue, statistics: QueueStatistics | None) -> Document:
    """Return a queue as listings show it. Without ``statistics``, return only its properties."""
    declaration = queue.declaration
    document = queue_properties(queue) | {
        "internal": False,
        "internal_owner": False,
        "arguments": table_from_control(queue.arguments) | {QUEUE_TYPE: queue.declared_type},
        "effective_policy_definition": table_from_control(
            declaration.policy_definition if declaration else {}
        ),
    }
    for key in ("policy", "operator_policy"):
        if document[key] is None and statistics is not None:
            del document[key]
    if declaration is not None and declaration.type == "quorum":
        limit = declaration.delivery_limit
        document["delivery_limit"] = "unlimited" if limit is None else limit
    if reason := queue.waiting_for:
        document |= {"waiting_for": reason, "waiting_advice": WAIT_ADVICE.get(reason, "")}
    if queue.gate is not None:
        document["delivery_gate"] = to_builtins(queue.gate)
    if statistics is not None and queue.messages is not None:
        document |= queue_statistics(queue) | statistics.lengths([queue])
        if any(queue.counts.values()):
            document["message_stats"] = statistics.message_stats(queue)
        if duplicate_count := queue.counts.get("deduplicated"):
            document["messages_deduplicated"] = duplicate_count
        if percentiles := {
            measure: value for measure in EXPORTED_BOUNDS if (value := getattr(queue, measure))
        }:
            document["percentiles"] = to_builtins(percentiles)
    return document


def queue_totals(queue: Queue) -> Document:
    """Return a queue's total, ready and unacked message counts, for the ``enable_queue_totals`` query option."""
    if queue.messages is None:
        return {}
    totals = {
        "messages": queue.depth,
        "messages_ready": count_ready(queue),
        "messages_unacknowledged": queue.unacked,
    }
    if queue.scheduled is not None:
        totals["messages_scheduled"] = queue.scheduled
    return totals
