"""Fetches queues, and converts them to the queue objects of RabbitMQ's management API."""

from __future__ import annotations

from typing import Any

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NO_QUORUM, TIMEOUT, ControlError
from brokers.embedded.engine.control.rows import EXPORTED_BOUNDS, Row, application_queues
from brokers.embedded.engine.control.waits import WAIT_ADVICE
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPE
from brokers.embedded.http_api.cluster_cache import QueueSample
from brokers.embedded.http_api.field_tables import table_from_control
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.rabbitmq_terms import storage_fields
from brokers.embedded.http_api.statistics import QueueStatistics


def fetch_queue(cluster: Gateway, vhost: str, name: str) -> Row:
    """Return the leader's current statistics, or the last known ones if the leader cannot provide them."""
    try:
        return cluster.call(api.GetQueueAtLeader(vhost=vhost, name=name))
    except ControlError as error:
        if error.code not in (NO_QUORUM, TIMEOUT):
            raise
        return cluster.call(api.GetQueue(vhost=vhost, name=name))


def replicated_queues(snapshot: Row) -> list[Row]:
    """Return the queues that have a Raft group. That includes durable queues that were declared as classic."""
    return [row for row in application_queues(snapshot) if row["type"] != "classic"]


def declaration(row: Row) -> Row:
    """Return a queue's declared properties (``QueueDeclaration``), or only its type until a leader reports them."""
    return row.get("declaration") or {"type": row["arguments"].get(QUEUE_TYPE, "classic")}


def voters(row: Row) -> tuple[list[str], list[str]]:
    """Return the nodes with a voting replica of a queue, and those among them whose replica is running."""
    replicas = [replica for replica in row["replicas"] if replica["role"] != "learner"]
    online = [replica["node"] for replica in replicas if replica["role"] in ("leader", "follower")]
    return [replica["node"] for replica in replicas], online


def queue_document(row: Row, statistics: QueueStatistics | None) -> dict[str, Any]:
    """Return a queue as listings show it. Without ``statistics``, return only its properties."""
    declared = declaration(row)
    members = [replica["node"] for replica in row["replicas"]]
    online = [replica["node"] for replica in row["replicas"] if replica["role"] not in ("down", "fenced")]
    document = {
        "name": row["name"],
        "vhost": row["vhost"],
        "type": declared["type"],
        "durable": row["durable"],
        "auto_delete": row["auto_delete"],
        "exclusive": row["exclusive"],
        "internal": False,
        "internal_owner": False,
        "arguments": table_from_control(row["arguments"]) | {QUEUE_TYPE: declared["type"]},
        "node": row["leader"] or next(iter(online + members), None),
        "state": _state(row["state"], bool(online)),
        "effective_policy_definition": table_from_control(declared.get("policy_definition", {})),
    }
    for key in ("policy", "operator_policy"):
        if row[key] is not None or statistics is None:
            document[key] = row[key]
    if declared["type"] != "classic":
        document |= {"leader": row["leader"], "members": members, "online": online}
    if declared["type"] == "quorum" and "delivery_limit" in declared:
        limit = declared["delivery_limit"]
        document["delivery_limit"] = "unlimited" if limit is None else limit
    if reason := row.get("waiting_for"):
        document |= {"waiting_for": reason, "waiting_advice": WAIT_ADVICE.get(reason, "")}
    if gate := row.get("gate"):
        document["delivery_gate"] = gate
    # As in RabbitMQ, the counts of an unavailable queue are omitted if they are unknown. They are not 0.
    if statistics is not None and row["messages"] is not None:
        document |= statistics.lengths([row]) | storage_fields(row)
        document["message_bytes"] = row["bytes"]
        if row["leader"]:
            document["consumers"] = row["consumers"]
            document["consumer_capacity"] = document["consumer_utilisation"] = (
                row["consumer_utilisation"] or 0
            )
        if any(row["counts"].values()):
            document["message_stats"] = statistics.message_stats(row)
        if duplicate_count := row["counts"].get("deduplicated"):
            document["messages_deduplicated"] = duplicate_count
        if percentiles := {measure: row[measure] for measure in EXPORTED_BOUNDS if row.get(measure)}:
            document["percentiles"] = percentiles
    return document


def queue_totals(row: Row) -> dict[str, int]:
    """Return a queue's total, ready and unacked message counts, for the ``enable_queue_totals`` query option."""
    if row["messages"] is None:
        return {}
    messages, ready, unacked, *_ = QueueSample.from_row(row)
    return {"messages": messages, "messages_ready": ready, "messages_unacknowledged": unacked}


def _state(state: str, has_online_replica: bool) -> str:
    """Convert a queue's state to RabbitMQ's name for it. A queue that is electing a leader counts as running."""
    if state == "no-quorum":
        return "minority" if has_online_replica else "down"
    return "crashed" if state == "fenced" else "running"
