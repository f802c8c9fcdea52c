"""Node metrics, by the families of RabbitMQ's ``/metrics/detailed``. Counters reset on restart."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from brokers.embedded.engine.control.rows import Node
from brokers.embedded.http_api.prometheus.exposition import COUNTER, ExportedMetric

AMQP_LABELS: Final = {"protocol": "amqp091"}
AT_LEAST_ONCE: Final = "at_least_once"
"""The only dead-letter strategy: a message leaves its queue only after the target has stored it."""

NodeMetric = ExportedMetric[Node]


def _total(*names: str) -> Callable[[Node], float | None]:
    """Return a function that reads the node counter ``names[0]`` and subtracts the other named counters."""
    first, *others = names

    def value(node: Node) -> float | None:
        totals = node.totals
        return totals[first] - sum(totals[name] for name in others) if first in totals else None

    return value


def _counter(name: str, help: str, *names: str, labels: Mapping[str, str] | None = None) -> NodeMetric:
    return NodeMetric(name, help, _total(*names), COUNTER, labels or {})


def _disk_metric(name: str, help: str, value: Callable[[Node], float | None]) -> NodeMetric:
    """Define a gauge about disk damage. A missing value is 0, but nodes without damage statistics are omitted."""
    return NodeMetric(name, help, lambda node: None if node.damaged_records is None else value(node) or 0)


def _damage_counter(name: str, help: str, key: str) -> NodeMetric:
    return replace(_disk_metric(name, help, lambda node: node.damage_totals.get(key)), type=COUNTER)


def _global_counter(name: str, help: str, *names: str) -> NodeMetric:
    return _counter(f"global_messages_{name}_total", help, *names, labels=AMQP_LABELS)


NODE_FAMILIES: Final[Mapping[str, tuple[NodeMetric, ...]]] = {
    "alarms": (
        NodeMetric(
            "alarms_memory_used_watermark",
            "1 if a memory alarm is blocking publishers",
            lambda node: node.has_alarm("memory"),
        ),
        NodeMetric(
            "alarms_free_disk_space_watermark",
            "1 if a disk alarm is blocking publishers",
            lambda node: node.has_alarm("disk"),
        ),
        NodeMetric(
            "alarms_file_descriptor_limit",
            "1 if the file descriptor limit is reached",
            lambda node: (
                node.files >= node.files_limit if node.files is not None and node.files_limit else None
            ),
        ),
    ),
    "connection_churn_metrics": (
        _counter("connections_opened_total", "Connections opened", "connections_opened"),
        _counter("connections_closed_total", "Connections closed", "connections_closed"),
        _counter("channels_opened_total", "Channels opened", "channels"),
        _counter("channels_closed_total", "Channels closed", "channels_closed"),
        _counter("queues_declared_total", "Queue declarations, including redeclarations", "queues_declared"),
        _counter("queues_created_total", "Queues created", "queues_created"),
        _counter("queues_deleted_total", "Queues deleted", "queues_deleted"),
    ),
    "node_coarse_metrics": (
        NodeMetric("process_open_fds", "Open file descriptors", lambda node: node.files),
        NodeMetric("process_resident_memory_bytes", "Memory in use", lambda node: node.memory),
        NodeMetric(
            "disk_space_available_bytes", "Free disk space on the log's volume", lambda node: node.disk_free
        ),
    ),
    "node_metrics": (
        NodeMetric("process_max_fds", "Limit of open file descriptors", lambda node: node.files_limit),
        NodeMetric(
            "resident_memory_limit_bytes",
            "Memory high watermark",
            lambda node: node.memory_limit,
        ),
        NodeMetric(
            "disk_space_available_limit_bytes",
            "Free disk space low watermark",
            lambda node: node.disk_limit,
        ),
        NodeMetric(
            "erlang_uptime_seconds",
            "Node uptime (named for compatibility with RabbitMQ)",
            lambda node: node.uptime,
        ),
    ),
    "node_persister_metrics": (_counter("io_sync_ops_total", "Fsync calls on the log", "syncs"),),
    "auth_attempt_metrics": (
        NodeMetric(
            "auth_attempts_total",
            "Authentication attempts",
            lambda node: (
                node.totals["logins"] + node.totals["logins_failed"] if "logins" in node.totals else None
            ),
            COUNTER,
            AMQP_LABELS,
        ),
        _counter("auth_attempts_succeeded_total", "Logins", "logins", labels=AMQP_LABELS),
        _counter(
            "auth_attempts_failed_total",
            "Failed authentication attempts",
            "logins_failed",
            labels=AMQP_LABELS,
        ),
    ),
    "connection_coarse_metrics": (
        _counter("connection_incoming_bytes_total", "Bytes received from clients", "received"),
        _counter("connection_outgoing_bytes_total", "Bytes sent to clients", "sent"),
    ),
    "totals": (
        NodeMetric("connections", "Open connections", lambda node: node.connections),
        NodeMetric("channels", "Open channels", lambda node: node.channels),
        NodeMetric("consumers", "Consumers", lambda node: node.consumers),
    ),
    "global": (
        NodeMetric(
            "global_publishers",
            "Channels that have published messages",
            lambda node: node.publishers,
            labels=AMQP_LABELS,
        ),
        NodeMetric("global_consumers", "Consumers", lambda node: node.consumers, labels=AMQP_LABELS),
        _global_counter("received", "Messages received from publishers", "publish"),
        _global_counter(
            "received_confirm", "Messages received from publishers that expect confirms", "sequenced"
        ),
        _global_counter("confirmed", "Messages confirmed to publishers", "confirm"),
        _global_counter(
            "unroutable_returned", "Unroutable mandatory messages returned to publishers", "returned"
        ),
        _global_counter("unroutable_dropped", "Unroutable non-mandatory messages dropped", "unroutable"),
        _global_counter(
            "delivered_consume_auto_ack",
            "Messages delivered to consumers with automatic acknowledgment",
            "auto",
        ),
        _global_counter(
            "delivered_consume_manual_ack",
            "Messages delivered to consumers with manual acknowledgment",
            "deliver",
            "get",
            "auto",
        ),
        _global_counter(
            "delivered_get_auto_ack",
            "Messages fetched by basic.get with automatic acknowledgment",
            "get_auto",
        ),
        _global_counter(
            "delivered_get_manual_ack",
            "Messages fetched by basic.get with manual acknowledgment",
            "get",
            "get_auto",
        ),
        _global_counter("get_empty", "Calls of basic.get that returned no message", "get_empty"),
    ),
}
"""Family -> metrics. Metrics that RabbitMQ exports only in aggregate have our own family names."""

_QUEUE_TYPE_COUNTERS: Final = (
    ("routed", "Messages routed to queues", "published"),
    ("delivered", "Messages delivered to consumers", "delivered"),
    ("acknowledged", "Messages acknowledged by consumers", "acked"),
    ("redelivered", "Messages redelivered", "redelivered"),
)
_DEAD_LETTER_REASONS: Final = (
    ("expired", "Messages dead-lettered because their TTL expired"),
    ("maxlen", "Messages dead-lettered because the queue exceeded its max length"),
    ("rejected", "Messages dead-lettered because a consumer rejected them"),
    ("delivery_limit", "Messages dead-lettered because they exceeded the delivery limit"),
)


def queue_type_metrics(queue_type: str) -> tuple[NodeMetric, ...]:
    """Return the counters of a node's queue leaders for ``queue_type`` (quorum or classic)."""
    labels = {**AMQP_LABELS, "queue_type": f"rabbit_{queue_type}_queue"}
    dead_letter_labels = {"queue_type": labels["queue_type"], "dead_letter_strategy": AT_LEAST_ONCE}

    def reader(name: str) -> Callable[[Node], float | None]:
        return lambda node: node.queue_totals[queue_type].get(name)

    def total_dead_lettered(node: Node) -> float | None:
        counts = node.queue_totals[queue_type]
        return sum(counts.get(f"dead_lettered_{reason}", 0) for reason, _ in _DEAD_LETTER_REASONS)

    return (
        *(
            NodeMetric(f"global_messages_{name}_total", help, reader(count), COUNTER, labels)
            for name, help, count in _QUEUE_TYPE_COUNTERS
        ),
        *(
            NodeMetric(
                f"global_messages_dead_lettered_{reason}_total",
                help,
                reader(f"dead_lettered_{reason}"),
                COUNTER,
                dead_letter_labels,
            )
            for reason, help in _DEAD_LETTER_REASONS
        ),
        NodeMetric(
            "global_messages_dead_lettered_confirmed_total",
            "Dead-lettered messages confirmed by their target queues",
            total_dead_lettered,
            COUNTER,
            dead_letter_labels,
        ),
    )


CHANNEL_TOTALS: Final = (
    _counter("channel_messages_published_total", "Messages published on channels", "publish"),
    _counter("channel_messages_confirmed_total", "Messages confirmed on channels", "confirm"),
    _counter("channel_messages_unroutable_returned_total", "Unroutable messages returned", "returned"),
    _counter("channel_messages_unroutable_dropped_total", "Unroutable messages dropped", "unroutable"),
    _counter("channel_messages_delivered_total", "Deliveries with automatic acknowledgment", "auto"),
    _counter(
        "channel_messages_delivered_ack_total",
        "Deliveries with manual acknowledgment",
        "deliver",
        "get",
        "auto",
    ),
    _counter("channel_get_total", "Messages fetched with automatic acknowledgment", "get_auto"),
    _counter("channel_get_ack_total", "Messages fetched with manual acknowledgment", "get", "get_auto"),
    _counter("channel_get_empty_total", "Calls of basic.get that returned no message", "get_empty"),
    _counter("channel_messages_acked_total", "Messages acknowledged on channels", "ack"),
)
"""The predecessors of the global counters. The cluster operator's alerts and older dashboards use them."""

EXTRA_METRICS: Final = (
    NodeMetric("node_up", "1 if the node is running", lambda node: node.running),
    NodeMetric("node_draining", "1 if the node is being drained", lambda node: node.state == "draining"),
    NodeMetric("node_leaders", "Replicated queues that the node leads", lambda node: node.leaders),
    NodeMetric("node_replicas", "Queue replicas on the node", lambda node: node.replicas),
    NodeMetric("node_log_bytes", "Size of the log on disk", lambda node: node.disk_used),
    NodeMetric(
        "node_fsync_seconds",
        "Recent average fsync latency of the log",
        lambda node: None if node.fsync_ms is None else node.fsync_ms / 1000,
    ),
    NodeMetric(
        "node_loop_delay_seconds",
        "Event loop delay",
        lambda node: None if node.loop_delay_ms is None else node.loop_delay_ms / 1000,
    ),
    NodeMetric("node_cpu_ratio", "CPU usage (1 is one full core)", lambda node: node.cpu),
    NodeMetric("node_elections_total", "Elections started by the node", lambda node: node.elections, COUNTER),
    _counter("node_refusals_total", "Refused requests, and clients that the node has closed", "refusals"),
    _counter("node_evictions_total", "Connections and links that were closed to free memory", "evictions"),
    _counter(
        "node_direct_replies_dropped_total",
        "Direct replies that were or may have been dropped",
        "replies_dropped",
    ),
    _disk_metric(
        "node_disk_scan_progress_ratio",
        "Progress of the disk scan, or 0 if none runs",
        lambda node: node.scan_progress,
    ),
    _disk_metric(
        "node_disk_scan_finished_timestamp_seconds",
        "Time at which the last disk scan finished, or 0",
        lambda node: node.scan_finished_at,
    ),
    _damage_counter("node_disk_scanned_bytes_total", "Bytes verified by disk scans", "scanned_bytes"),
    _damage_counter("node_damaged_records_found_total", "Damaged log records found", "found"),
    _damage_counter("node_damaged_records_repaired_total", "Records repaired from a copy", "repaired"),
    _damage_counter(
        "node_damaged_records_discarded_total", "Damaged records that held only history", "discarded"
    ),
    NodeMetric(
        "node_unrepaired_records",
        "Damaged log records that are not repaired",
        lambda node: node.damaged_records,
    ),
    _disk_metric(
        "node_replicas_with_data_loss",
        "Replicas that need a record without an intact copy",
        lambda node: len(node.data_loss),
    ),
)
"""Metrics that have no RabbitMQ equivalent."""

VHOST_METRICS: Final[tuple[ExportedMetric[tuple[Node, str]], ...]] = (
    ExportedMetric(
        "vhost_memory_bytes",
        "Memory that the virtual host uses on the node. The name is empty for clients that have not logged in",
        lambda pair: pair[0].memory_by_vhost.get(pair[1], 0),
    ),
    ExportedMetric(
        "vhost_stored_bytes",
        "Message bytes in the queues that the node leads. max-bytes limits the sum of all nodes",
        lambda pair: pair[0].stored_by_vhost.get(pair[1], 0),
    ),
    ExportedMetric(
        "vhost_restrictions",
        "Queues whose publishers the node blocks without an alarm, plus 1 if max-bytes is reached",
        lambda pair: sum(item.vhost == pair[1] for item in pair[0].restrictions),
    ),
)
"""The metrics of a (node, virtual host) pair."""
