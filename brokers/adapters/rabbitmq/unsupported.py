"""The console features that are unavailable on RabbitMQ, with the reasons and the CLI commands to use instead."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from brokers.adapters.compat.releases import (
    DEFAULT_QUEUE_TYPE_SINCE,
    REPLICA_API_SINCE,
    STREAM_RESTART_SINCE,
    parse_release,
)
from brokers.adapters.interfaces.clients import REFUSALS_UNSUPPORTED
from brokers.adapters.interfaces.messages import SCHEDULE_UNSUPPORTED
from brokers.domain.types import Capability
from brokers.text.translatable import gettext_noop as _

TRANSFER_UNSUPPORTED: Final = _(
    "RabbitMQ's management API cannot transfer the leadership of a single queue. Let the console run RabbitMQ's "
    "commands (Settings, Clusters), or use Rebalance to spread all leaders"
)
LOGS_UNSUPPORTED: Final = _(
    "RabbitMQ's management API does not provide logs. On the node, run: rabbitmq-diagnostics log_tail"
)
UNSUPPORTED_REASONS: Final[Mapping[Capability, str]] = {
    "archive": _(
        "RabbitMQ does not report which messages were settled (acked, rejected or expired), so "
        "continuous archiving is unavailable. A backup contains all messages published to "
        "streams and to queues with message history enabled"
    ),
    "control_traffic": _(
        "RabbitMQ cannot pause a queue, and has no delivery rate limits, circuit breakers or message groups. "
        "To stop deliveries, stop the consumers"
    ),
    "schedule_messages": SCHEDULE_UNSUPPORTED,
    "demo": _("The demo runs only on the embedded cluster. Switch to that cluster to start it."),
    "drill": _(
        "A drill deliberately kills a queue's leader, which RabbitMQ's management API cannot do. Let the "
        "console run RabbitMQ's commands (Settings, Clusters)"
    ),
    "limit_stored_bytes": _(
        "RabbitMQ has no virtual host limit max-bytes. Limit each queue with a max-length-bytes policy instead."
    ),
    "pause_link": _(
        "RabbitMQ cannot pause a shovel or federation link. Delete it, and create it again later."
    ),
    "test_link": _("RabbitMQ cannot test a connection. Save the shovel or upstream, and check its state."),
    "mqtt": _("RabbitMQ's management API does not list MQTT sessions or retained messages."),
    "standby": _("Only the embedded cluster can have a standby site."),
    "tail_queue": _(
        "RabbitMQ cannot show the messages that enter a queue without consuming them. Open an exchange that is "
        "bound to the queue, and use its live tail."
    ),
    "report_replica_lag": _("RabbitMQ does not report replica lag"),
    "report_node_load": _("RabbitMQ does not report the CPU and disk load of its nodes"),
    "read_node_logs": LOGS_UNSUPPORTED,
    "report_refusals": REFUSALS_UNSUPPORTED,
    "repair_disk": _("RabbitMQ cannot scan its disks or salvage a damaged queue"),
    "transfer_leadership": TRANSFER_UNSUPPORTED,
    "drain": _(
        "RabbitMQ's management API cannot drain a node. Let the console run RabbitMQ's commands (Settings, "
        "Clusters), or run this on the node: rabbitmq-upgrade drain"
    ),
    "automatic_balance": _(
        "RabbitMQ does not rebalance leaders automatically. Rebalance after a node returns."
    ),
    **dict.fromkeys(
        ("change_nodes", "add_local_node"),
        _(
            "To add a RabbitMQ node, run this on the new node: rabbitmqctl join_cluster NODE. To remove one, "
            "run this on another node: rabbitmqctl forget_cluster_node NODE"
        ),
    ),
    "restart_node": _(
        "Restart and upgrade RabbitMQ nodes on their own machines, for example with: systemctl restart "
        "rabbitmq-server"
    ),
}
_REPLICA_CHANGES_UNSUPPORTED: Final = _(
    "The management API of this RabbitMQ release cannot change replicas. On a node, run: rabbitmq-queues "
    "add_member (or delete_member) --vhost VHOST QUEUE NODE"
)

SHOVEL_DISABLED: Final = _(
    "The shovel plugin is not enabled on this cluster. On each node, run: "
    "rabbitmq-plugins enable rabbitmq_shovel rabbitmq_shovel_management"
)

STREAM_PEEK_UNSUPPORTED: Final = _("Peeking is not supported for streams. View the stream's history instead")
_REPLICAS_QUORUM_ONLY: Final = _("RabbitMQ's management API can change replicas only for quorum queues")
_TRANSFER_REPLICATED_ONLY: Final = _("RabbitMQ can transfer leadership only for quorum queues and streams")
_NO_LEADER_PROCESS: Final = _("Only a quorum queue's leader can be killed separately. Kill its node instead.")
_STREAM_TRANSFER_UNSUPPORTED: Final = _(
    "Transferring the leadership of a stream requires RabbitMQ 3.12 or later"
)
_DEFAULT_QUEUE_TYPE: Final = _("Setting the default queue type requires RabbitMQ 3.13 or later.")
_CLI_CAPABILITIES: Final = frozenset({"transfer_leadership", "drain", "drill"})
FULLY_CAPABLE_RELEASE: Final = "4.0"
"""A release that has every version-dependent capability."""


def unsupported_for_release(
    release: str, *, commands: bool = False, shovels: bool = False
) -> Mapping[Capability, str]:
    """Return the console features that are unavailable on a RabbitMQ ``release`` ("3.10.8"), with the reasons.

    ``commands`` and ``shovels`` indicate whether the CLI tools and the shovel plugin are available.
    """
    reasons = {
        name: reason
        for name, reason in UNSUPPORTED_REASONS.items()
        if not (commands and name in _CLI_CAPABILITIES)
    }
    if not shovels:
        reasons["shovel"] = SHOVEL_DISABLED
    if parse_release(release) < DEFAULT_QUEUE_TYPE_SINCE:
        reasons["default_queue_type"] = _DEFAULT_QUEUE_TYPE
    if parse_release(release) < REPLICA_API_SINCE:
        return {**reasons, "change_replicas": _REPLICA_CHANGES_UNSUPPORTED}
    return reasons


def unsupported_for_queue_type(queue_type: str, release: str, *, commands: bool) -> Mapping[Capability, str]:
    """Return the console features that are unavailable for queues of ``queue_type``, with the reasons."""
    if queue_type == "quorum":
        return {}
    reasons: dict[Capability, str] = {
        "change_replicas": _REPLICAS_QUORUM_ONLY,
        "kill_leader": _NO_LEADER_PROCESS,
    }
    if queue_type != "stream":
        return {**reasons, "transfer_leadership": _TRANSFER_REPLICATED_ONLY}
    reasons["peek"] = STREAM_PEEK_UNSUPPORTED
    if commands and parse_release(release) < STREAM_RESTART_SINCE:
        return {**reasons, "transfer_leadership": _STREAM_TRANSFER_UNSUPPORTED}
    return reasons
