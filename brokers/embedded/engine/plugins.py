"""The RabbitMQ plugins whose features are built in. Those that admit no clients are always enabled."""

from collections.abc import Container, Iterable
from typing import Final

EVENT_EXCHANGE_PLUGIN: Final = "rabbitmq_event_exchange"
"""Listing it in ``enabled_plugins`` opens the event exchange to users without a monitoring tag."""
BUILT_IN_PLUGINS: Final = (
    "rabbitmq_auth_backend_cache",
    "rabbitmq_auth_backend_http",
    "rabbitmq_auth_backend_oauth2",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    EVENT_EXCHANGE_PLUGIN,
    "rabbitmq_exchange_federation",
    "rabbitmq_federation",
    "rabbitmq_federation_common",
    "rabbitmq_federation_management",
    "rabbitmq_federation_prometheus",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_message_deduplication",
    "rabbitmq_peer_discovery_common",
    "rabbitmq_peer_discovery_k8s",
    "rabbitmq_prometheus",
    "rabbitmq_queue_federation",
    "rabbitmq_shovel",
    "rabbitmq_shovel_management",
    "rabbitmq_shovel_prometheus",
    "rabbitmq_web_dispatch",
)
"""``rabbitmq_sharding`` is absent: its exchange type ``x-modulus-hash`` is built in, but its policies are not."""
PROTOCOL_PLUGINS: Final = ("rabbitmq_mqtt", "rabbitmq_web_mqtt", "rabbitmq_stomp", "rabbitmq_web_stomp")
"""The plugins for MQTT and STOMP. They open ports, so they are disabled by default."""
ACCESS_PLUGINS: Final = {
    "rabbitmq_management": ("rabbitmq*_management", "rabbitmq_top", "rabbitmq_tracing"),
    "rabbitmq_prometheus": ("rabbitmq*_prometheus",),
    **{name: (name,) for name in BUILT_IN_PLUGINS if "_auth_" in name},
}
"""The built-in plugins that open a port or a login, each with the patterns of the plugins that enable it."""
TRUST_STORE_PLUGIN: Final = "rabbitmq_trust_store"
"""Restricts TLS clients to a list of certificates. It is not available."""


def affects_authentication(plugin: str) -> bool:
    """Return whether ``plugin`` decides which clients may log in, so that it is not safe to ignore."""
    return "_auth_" in plugin or plugin == TRUST_STORE_PLUGIN


def protocols_of(plugins: Container[str]) -> list[str]:
    """Return ``MQ_PROTOCOLS`` for ``plugins``. As in RabbitMQ, a WebSocket plugin enables the TCP plugin too."""
    return [
        name.removeprefix("rabbitmq_")
        for name in PROTOCOL_PLUGINS
        if name in plugins or name.replace("_", "_web_") in plugins
    ]


def active_plugins(listeners: Iterable[str]) -> list[str]:
    """Return the plugins of a node that has listeners with these protocols, such as ``http/web-mqtt``."""
    names = {f"rabbitmq_{part.replace('-', '_')}" for listener in listeners for part in listener.split("/")}
    return sorted({*BUILT_IN_PLUGINS, *names.intersection(PROTOCOL_PLUGINS)})
