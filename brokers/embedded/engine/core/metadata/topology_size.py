"""Limits the total size of the topology, because a listing of all virtual hosts is one control message.

The size of a resource estimates its largest row in any listing. The limits are checked when a command is
applied, so concurrent declarations cannot exceed them. They do not depend on the order of the declarations, so
the definitions of a cluster can always be imported into an empty one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.messages.table_values import arguments_to_json, to_compact_json
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, Binding, Exchange, QueueInfo
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPE

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.parameters import Parameter
    from brokers.embedded.engine.core.metadata.policies import Policy
    from brokers.embedded.engine.core.metadata.state import MetadataState
    from brokers.embedded.engine.core.metadata.vhost import VHost

MAX_VHOST_BYTES = 64 << 20
MAX_CLUSTER_BYTES = 128 << 20
"""The max size of the whole topology. With its statistics, it must fit in ``protocol.MAX_LINE_BYTES``."""
RESERVED_VHOST_BYTES = 1 << 20
"""This much of each virtual host does not count toward the cluster's limit, up to a quarter of that limit."""
MAX_USER_ROOM_FACTOR = 8
"""One user's MQTT sessions may be this many times as large as the topology space left for other users."""
QUEUE_BYTES = 1400
EXCHANGE_BYTES = 400
BINDING_BYTES = 100
POLICY_BYTES = 150
"""The usual size of a row without its names and its table."""
WORD_BYTES = 400
UNCHARGED_WORDS = 8
"""Added for each word of a binding key after the first few, because each word is a node of a topic trie."""
VALUE_BYTES = 16
"""Added for each value of a table, because small values need far more time and memory than their JSON suggests."""
MEMORY_PER_ROW_BYTE = 3
QUEUE_MEMORY_BYTES = 18_000
BINDING_MEMORY_BYTES = 1500
"""The memory that a queue and a binding need in addition to their rows, as measured on an idle node."""


def measure_resource(resource: QueueInfo | Exchange | Binding) -> int:
    """Return the size of a queue, exchange or binding in bytes, without its policies."""
    if isinstance(resource, Binding):
        names = resource.vhost, resource.source, resource.destination, resource.routing_key
        word_bytes = WORD_BYTES * max(0, resource.routing_key.count(".") + 1 - UNCHARGED_WORDS)
        return BINDING_BYTES + len(to_compact_json(names)) + word_bytes + _measure_table(resource.arguments)
    size = len(to_compact_json((resource.vhost, resource.name)))
    if isinstance(resource, Exchange):
        return EXCHANGE_BYTES + size + _measure_table(resource.arguments)
    # An export adds the type, which must not make the imported queue larger. The row always contains it.
    arguments = {key: value for key, value in resource.arguments.items() if key != QUEUE_TYPE}
    # The queue's default binding has its name twice.
    return QUEUE_BYTES + 2 * size + _measure_table(arguments)


def measure_policies(vhost: str, *policy_tables: Mapping[str, Policy]) -> tuple[int, int]:
    """Return the total size of the policies, and the size that they can add to each queue or exchange.

    The largest policy of each table counts for every resource, so that no pattern needs to be matched.
    """
    total = per_resource = 0
    for policies in policy_tables:
        total += sum(POLICY_BYTES + policy.size + policy.pattern_size for policy in policies.values())
        total += len(policies) * len(to_compact_json(vhost))
        per_resource += max((policy.size for policy in policies.values()), default=0)
    return total, per_resource


def measure_policy(policy: Policy) -> int:
    """Return the size that a policy adds to the row of a resource to which it applies."""
    return len(to_compact_json(policy.name)) + _measure_table(policy.definition)


def measure_parameter(parameter: Parameter | None) -> int:
    """Return the size of a parameter, or 0 for None. The row of its link is about as large as a queue's."""
    if parameter is None:
        return 0
    return QUEUE_BYTES + 2 * len(to_compact_json((parameter.vhost, parameter.name, parameter.value)))


def _measure_table(table: Mapping[str, object]) -> int:
    if not table:
        return 0
    text = to_compact_json(arguments_to_json(table))
    # Rows repeat some settings, such as the dead letter exchange. Every value follows one of these characters.
    return 2 * len(text) + VALUE_BYTES * sum(map(text.count, ",[{"))


def check_growth(
    state: MetadataState,
    vhost: VHost,
    added_bytes: int,
    action: str,
    user: str = "",
    is_essential: bool = False,
) -> None:
    """Raise ``AmqpError`` 406 if ``vhost``, or its MQTT sessions of ``user``, may not grow by ``added_bytes``.

    The console's virtual host is exempt, so that the console keeps working in a full cluster. So is a standby,
    which adds the definitions that its primary has admitted before it removes the old ones. Growth that
    ``is_essential`` for an existing session is refused only if the user itself has filled most of the topology.
    """
    if added_bytes <= 0 or vhost.name == CONSOLE_VHOST or state.site.role == "standby":
        return
    user_bytes = vhost.mqtt.size_by_user.get(user, 0) + added_bytes if user else 0
    if is_essential and user_bytes <= max(RESERVED_VHOST_BYTES, MAX_VHOST_BYTES // 2):
        return
    sizes = [
        other.size + added_bytes if other is vhost else other.size for other in state.application_vhosts()
    ]
    reserved = min(MAX_CLUSTER_BYTES // 4, sum(min(size, RESERVED_VHOST_BYTES) for size in sizes))
    vhost_room = MAX_VHOST_BYTES - vhost.size - added_bytes
    cluster_room = MAX_CLUSTER_BYTES + reserved - sum(sizes)
    is_reserved = vhost.size + added_bytes <= RESERVED_VHOST_BYTES and reserved < MAX_CLUSTER_BYTES // 4
    if vhost_room < 0:
        scope = f"vhost '{vhost.name}'"
        limit = MAX_VHOST_BYTES
    elif cluster_room < 0 and not is_reserved:
        scope = "the cluster"
        limit = MAX_CLUSTER_BYTES
    elif user_bytes > max(
        RESERVED_VHOST_BYTES,
        MAX_USER_ROOM_FACTOR * (2 if is_essential else 1) * min(vhost_room, cluster_room),
    ):
        raise errors.precondition_failed(
            f"cannot {action}: the MQTT sessions of user '{user}' would take {user_bytes} bytes of the topology, "
            "and leave too little to other users; end sessions, or remove subscriptions or wills"
        )
    else:
        return
    raise errors.precondition_failed(
        f"cannot {action}: the topology of {scope} would exceed its size limit of {limit >> 20} MiB; "
        "delete queues, exchanges or bindings, or use smaller arguments and policies"
    )
