"""The ports of MQTT and STOMP, over TCP and WebSocket, with and without TLS.

See docs/guides/protocol-listeners.md.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from brokers.embedded.engine.config import ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.hosts import MAX_PORT, with_loopback
from brokers.embedded.engine.node.listeners import tls
from brokers.embedded.engine.node.listeners.addresses import parse_listen_addresses
from brokers.system.environment import Environment


class ListenerType(NamedTuple):
    """One kind of port. ``name`` is RabbitMQ's name in lists of listeners."""

    protocol: str
    """An item of ``MQ_PROTOCOLS``."""
    name: str
    variable: str
    default_port: int
    default_step: int
    """The distance between the default ports of a machine's nodes. Most defaults are next to another port."""

    @property
    def front_end(self) -> str:
        return self.protocol.removeprefix("web_")

    @property
    def is_websocket(self) -> bool:
        return self.protocol != self.front_end

    @property
    def is_tls(self) -> bool:
        return "_TLS_" in self.variable

    @property
    def label(self) -> str:
        prefix = "Web " if self.is_websocket else ""
        suffix = " TLS" if self.is_tls else ""
        return f"{prefix}{self.front_end.upper()}{suffix}"


LISTENER_TYPES: Final = (
    ListenerType("mqtt", "mqtt", "MQ_MQTT_PORT", 1883, 1),
    ListenerType("mqtt", "mqtt/ssl", "MQ_MQTT_TLS_PORT", 8883, 1),
    ListenerType("web_mqtt", "http/web-mqtt", "MQ_WEB_MQTT_PORT", 15675, 100),
    ListenerType("web_mqtt", "https/web-mqtt", "MQ_WEB_MQTT_TLS_PORT", 15676, 100),
    ListenerType("stomp", "stomp", "MQ_STOMP_PORT", 61613, 100),
    ListenerType("stomp", "stomp/ssl", "MQ_STOMP_TLS_PORT", 61614, 100),
    ListenerType("web_stomp", "http/web-stomp", "MQ_WEB_STOMP_PORT", 15674, 100),
    ListenerType("web_stomp", "https/web-stomp", "MQ_WEB_STOMP_TLS_PORT", 15673, 100),
)


@dataclass(frozen=True, slots=True)
class ProtocolPort:
    """A port of one node."""

    node: str
    type: ListenerType
    hosts: tuple[str, ...]
    number: int

    @property
    def purpose(self) -> str:
        return f"the {self.type.label} port of {self.node}"


def protocol_ports(
    config: ClusterConfig, me: NodeConfig, environment: Mapping[str, str] = os.environ
) -> list[ProtocolPort]:
    """Return the MQTT and STOMP ports of all nodes on the machine of ``me``. Raise ``ConfigError``."""
    env = Environment(environment)
    amqp = parse_listen_addresses(environment, config.host)
    nodes = [node for node in config.nodes if node.host == me.host]
    first = min(nodes, key=lambda node: node.amqp)
    used = {first.management: f"the management port of {first.name}"}
    ports = []
    for kind in LISTENER_TYPES:
        addresses, base = getattr(env, kind.variable) or ((), None)
        # A TLS port that is open by default must not widen the addresses that were chosen for the protocol.
        addresses = addresses or (getattr(env, kind.variable.replace("_TLS", "")) or ((), None))[0]
        is_enabled = kind.protocol in env.MQ_PROTOCOLS
        is_available = bool(env.MQ_TLS_CERT) if kind.is_tls else not amqp.requires_tls
        if base is None and is_enabled and is_available:
            base = kind.default_port
        if not base:
            continue
        if not is_available:
            problem = "requires MQ_TLS_CERT" if kind.is_tls else "is not encrypted, but MQ_AMQP_PLAIN is no"
            raise ConfigError(
                f"the {kind.label} port {base} {problem}; change that, or unset {kind.variable}"
            )
        step = kind.default_step if is_enabled and base == kind.default_port else 1
        hosts = with_loopback(addresses) if addresses else amqp.tls if kind.is_tls else amqp.plain
        ports += [
            ProtocolPort(node.name, kind, hosts, base + step * (node.amqp - first.amqp)) for node in nodes
        ]
    for node in nodes if ports else ():
        used |= {node.amqp: f"the AMQP port of {node.name}", node.peer: f"the cluster port of {node.name}"}
        if (settings := tls.from_environment(config, node, environment)) is not None:
            used[settings.port] = f"the AMQP TLS port of {node.name}"
    for port in ports:
        if port.number in used or port.number > MAX_PORT:
            problem = f"also {used[port.number]}" if port.number in used else f"above {MAX_PORT}"
            raise ConfigError(
                f"{port.purpose} would be {port.number}, which is {problem}; change {port.type.variable}"
            )
        used[port.number] = port.purpose
    return ports


def local_ports(config: ClusterConfig, environment: Mapping[str, str] = os.environ) -> list[ProtocolPort]:
    """Return the MQTT and STOMP ports of this machine's nodes. Raise ``ConfigError``."""
    return protocol_ports(config, config.local_nodes[0], environment) if config.local_nodes else []
