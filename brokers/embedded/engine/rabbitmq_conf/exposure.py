"""Keeps closed the ports and logins that RabbitMQ would not offer with the same files.

Only an ``MQ_`` variable opens more. ``tests/exposure`` compares the result with RabbitMQ.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from brokers.embedded.engine.config import LOOPBACK
from brokers.embedded.engine.node.listeners.protocol_ports import LISTENER_TYPES
from brokers.embedded.engine.plugins import ACCESS_PLUGINS
from brokers.embedded.engine.rabbitmq_conf.formation import read_shell_lines
from brokers.embedded.engine.rabbitmq_conf.rules import Context
from brokers.embedded.engine.rabbitmq_conf.sources import Sources
from brokers.system.environment import Environment

ORIGIN: Final = "closed as in RabbitMQ"
_HTTP_SERVICES: Final = {
    "management": ("The management port, which also serves the console,", 15672, ("PORT", "TLS_PORT")),
    "prometheus": ("The Prometheus port", 15692, ("PORT",)),
}
_SHELL_SETTING: Final = re.compile(
    r"\b(?:RABBITMQ_)?(NODE_IP_ADDRESS|NODE_PORT|DEFAULT_(?:USER|PASS)|ENABLED_PLUGINS(?:_FILE)?"
    r"|(?:ADVANCED_)?CONFIG_FILES?|SERVER_\w+_ARGS(?==.*-(?:rabbit|config)))="
)


def close_listeners(context: Context, sources: Sources, derived: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that close the ports which the files (``derived``) do not ask for."""
    env = context.env
    closed = {}
    if "MQ_TLS_CERT" in derived:  # In RabbitMQ, a certificate alone opens no port.
        kinds = [kind for kind in LISTENER_TYPES if kind.is_tls and "MQ_PROTOCOLS" in derived]
        closed = {kind.variable: "0" for kind in kinds}
        if not env.MQ_MANAGEMENT_TLS_CERT:
            closed["MQ_MANAGEMENT_TLS_PORT"] = "0"
        if not (env.MQ_AMQP_LISTEN or env.MQ_AMQPS_PORT or "MQ_AMQPS_PORT" in derived):
            closed["MQ_AMQPS_LISTEN"] = LOOPBACK
        closed = {name: value for name, value in closed.items() if name not in derived}
    is_amqp_remote = any(not address.is_loopback for address, _ in Environment(derived).MQ_AMQP_LISTEN)
    for service, (label, port, suffixes) in _HTTP_SERVICES.items():
        plugin = f"rabbitmq_{service}"
        prefix = f"MQ_{service.upper()}_"
        listen = f"{prefix}LISTEN"
        ports = [prefix + suffix for suffix in suffixes]
        if context.find(*ACCESS_PLUGINS[plugin]) or env.text(listen):
            continue
        is_requested = any(getattr(env, name) for name in ports)
        if sources.has_plugin_list:
            closed |= dict.fromkeys(ports, "0")
        elif is_amqp_remote and not (env.MQ_CONTAINER or listen in derived or is_requested):
            closed[listen] = LOOPBACK  # It would follow the addresses that the files give to AMQP.
        else:
            continue
        if not any(map(env.text, ports)) and (service == "management" or context.find(f"{service}.*")):
            context.warnings[plugin] = (
                f"{label} is closed to other machines, because {plugin} is not enabled. To open it, add that "
                f"plugin to enabled_plugins, or set {ports[0]}={port}"
            )
    return {name: value for name, value in closed.items() if not env.text(name)}


def find_unenforced(context: Context, sources: Sources, derived: Mapping[str, str]) -> Iterator[str]:
    """Describe the settings with which RabbitMQ may refuse clients that this broker would accept."""
    env = context.env
    for plugin, variable, keys, word in (
        ("rabbitmq_auth_mechanism_ssl", "MQ_AUTH_MECHANISMS", ("auth_mechanisms.*",), "EXTERNAL"),
        (
            "rabbitmq_auth_backend_http",
            "MQ_AUTH_BACKENDS",
            ("auth_backends.*", "auth_cache.cached_*"),
            "http",
        ),
        (
            "rabbitmq_auth_backend_oauth2",
            "MQ_AUTH_BACKENDS",
            ("auth_backends.*", "auth_cache.cached_*"),
            "oauth",
        ),
        ("rabbitmq_management", "MQ_DEFINITIONS", ("management.load_definitions",), ""),
    ):
        # RabbitMQ's image enables no login plugin. MQ_PEERS marks the Helm chart, which has no list of plugins.
        is_known = sources.has_plugin_list or ("_auth_" in plugin and env.MQ_CONTAINER and not env.MQ_PEERS)
        if is_known and variable in derived and not context.find(*ACCESS_PLUGINS[plugin]):
            for entry in context.find(*keys):
                if word in entry.value and word in derived[variable]:
                    yield f"{entry} requires the plugin {plugin}, as in RabbitMQ. Enable it, or remove the key."
    for path in sources.unread_files:
        for name in _SHELL_SETTING.findall("\n".join(read_shell_lines(path))):
            if not env.values.get(f"RABBITMQ_{name}"):
                yield f"{name} ({path}) is not read, and may restrict access. Set the variable RABBITMQ_{name}."
    if {"rabbitmq.conf", "rabbitmq.config"} <= {path.name for path in sources.files}:
        yield "RabbitMQ ignores rabbitmq.conf next to rabbitmq.config. Remove one of them."
    # RabbitMQ does not apply ssl_options to WebSockets, so the certificates of that CA are no logins there.
    for name in ("MQTT", "STOMP") if Environment(derived).MQ_TLS_VERIFY not in ("", "none") else ():
        port = f"MQ_WEB_{name}_TLS_PORT"
        login = f"MQ_{name}_CERT_LOGIN"
        if derived.get(port, "0") != "0" and derived.get(login) == "yes":
            yield (
                f"{name.lower()}.ssl_cert_login would also apply to secure WebSockets, with the CA of ssl_options. "
                f"To allow that, set {login}=yes."
            )
