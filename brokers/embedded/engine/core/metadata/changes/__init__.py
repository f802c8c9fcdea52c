"""The functions that apply metadata commands, keyed by ``op``.

Each function validates everything before it modifies the state, so a rejected command has no effect. It
raises ``AmqpError`` to reject the command, and otherwise returns a JSON result and a list of events. A large
removal takes several commands (see ``metadata.budget``).

These functions must be deterministic across releases and Python versions, so they check only existence and
ownership. The proposing node validates exchange types, regular expressions and password hashes. If replicas
on different versions disagreed about those here, their states would diverge permanently.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from brokers.embedded.engine.core.metadata.changes import access, cluster, mqtt, parameters, standby, topology
from brokers.embedded.engine.core.metadata.changes.standby import Change as Change
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.global_parameters import CLUSTER_NAME
from brokers.embedded.engine.core.metadata.site import LOCAL_VHOSTS

_DEFINITION_CHANGES: Mapping[str, Change] = {
    "set_global_parameter": cluster.set_global_parameter,
    "delete_global_parameter": cluster.delete_global_parameter,
    "set_vhost": access.set_vhost,
    "set_tracing": access.set_tracing,
    "set_deletion_protection": access.set_deletion_protection,
    "delete_vhost": access.delete_vhost,
    "set_user": access.set_user,
    "set_user_limits": access.set_user_limits,
    "delete_user": access.delete_user,
    "set_permissions": access.set_permissions,
    "clear_permissions": access.clear_permissions,
    "set_topic_permissions": access.set_topic_permissions,
    "clear_topic_permissions": access.clear_topic_permissions,
    "set_policy": access.set_policy,
    "delete_policy": access.delete_policy,
    "set_vhost_limits": access.set_vhost_limits,
    "set_parameter": parameters.set_parameter,
    "delete_parameter": parameters.delete_parameter,
    "pause_link": parameters.pause_link,
    "restart_link": parameters.restart_link,
    "set_link_checkpoint": parameters.set_link_checkpoint,
    "declare_exchange": topology.declare_exchange,
    "delete_exchange": topology.delete_exchange,
    "bind": topology.bind,
    "unbind": topology.unbind,
    "declare_queue": topology.declare_queue,
    "delete_queue": topology.delete_queue,
}
CHANGES: Mapping[str, Change] = {
    "bootstrap": cluster.bootstrap,
    "raise_format": cluster.raise_format,
    "add_node": cluster.add_node,
    "remove_node": cluster.remove_node,
    "give_up_nodes": cluster.give_up_nodes,
    "node_started": cluster.node_started,
    "node_gone": cluster.node_gone,
    "node_lost": cluster.node_lost,
    "set_drain": cluster.set_drain,
    "set_automatic_balance": cluster.set_automatic_balance,
    "update_archive": cluster.update_archive,
    "delete_queues_of_connection": topology.delete_queues_of_connection,
    "set_replicas": topology.set_replicas,
    "assign_link": parameters.assign_link,
    "change_mqtt_sessions": mqtt.change_sessions,
    "change_site": standby.change_site,
    "replicate": partial(standby.replicate, _DEFINITION_CHANGES),
    **_DEFINITION_CHANGES,
}


def is_replicated_change(command: Command) -> bool:
    """Return whether ``command`` changes definitions that a standby takes only from its primary."""
    if command.get("op") not in _DEFINITION_CHANGES or str(command.get("vhost")) in LOCAL_VHOSTS:
        return False
    return not (str(command["op"]).endswith("_global_parameter") and command.get("name") == CLUSTER_NAME)
