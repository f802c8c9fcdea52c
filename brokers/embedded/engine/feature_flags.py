"""The feature flags that the management API and the command line tools report."""

from typing import Final

FEATURE_FLAGS: Final = {
    "detailed_queues_endpoint": "The endpoint /api/queues/detailed",
    "feature_flags_v2": "Feature flags are the same on all nodes",
    "implicit_default_bindings": "Bindings of the default exchange are implicit",
    "maintenance_mode_status": "Nodes can be drained for maintenance",
    "quorum_queue": "Queues of type quorum",
    "quorum_queue_non_voters": "A new replica does not vote until it has caught up",
    "rabbit_exchange_type_local_random": "Exchanges of type x-local-random",
    "rabbitmq_4.0.0": "The behavior of RabbitMQ 4.0",
    "rabbitmq_4.1.0": "The behavior of RabbitMQ 4.1",
    "rabbitmq_4.2.0": "The behavior of RabbitMQ 4.2",
    "stream_queue": "Queues of type stream",
    "user_limits": "Connection and channel limits for users",
    "virtual_host_metadata": "Descriptions and tags of virtual hosts",
}
"""RabbitMQ's flags for the features that this broker has. Clients check them, and they cannot be disabled."""
