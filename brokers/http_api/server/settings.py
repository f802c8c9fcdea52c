"""The ``MQ_MANAGEMENT_*`` and ``MQ_PROMETHEUS_*`` settings, and the listeners that follow from them."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Self
from urllib.parse import urlsplit

from brokers.engine.config import ClusterConfig, ConfigError, NodeConfig, offset_port
from brokers.engine.environment import bool_setting, is_container, list_setting
from brokers.engine.hosts import MAX_PORT
from brokers.engine.node.listeners.addresses import ListenAddresses, parse_listen_addresses
from brokers.engine.node.listeners.tls import VERIFY_MODES, TlsSettings, parse_versions
from brokers.http_api.console.upstream import ConsoleAddress

DEFAULT_MAX_BODY_BYTES: Final = 20_000_000
"""The default of RabbitMQ's ``management.http.max_body_size``."""
PROMETHEUS_OFFSET: Final = 10_020
IPV6_LOOPBACK: Final = "::1"

_ALL_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104  not bound
_MAX_BODY_BYTES: Final = 1 << 40
_PATH_PREFIX: Final = re.compile(r"(/[\w~-][\w.~-]*)*", re.ASCII)


class Service(Enum):
    """The protocol of a listener. The value is the setting that changes its port."""

    HTTP = "MQ_MANAGEMENT_PORT"
    HTTPS = "MQ_MANAGEMENT_TLS_PORT"
    PROMETHEUS = "MQ_PROMETHEUS_PORT"

    @property
    def protocol(self) -> str:
        """RabbitMQ's name of the protocol in lists of listeners."""
        return "http/prometheus" if self is Service.PROMETHEUS else self.name.lower()


@dataclass(frozen=True, slots=True)
class Listener:
    """One listening socket. Startup fails if it ``is_required`` and cannot be bound."""

    node: str
    service: Service
    host: str
    port: int
    is_required: bool

    @property
    def purpose(self) -> str:
        name = "Prometheus" if self.service is Service.PROMETHEUS else f"management {self.service.name}"
        return f"the {name} port of {self.node}"


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of one machine.

    ``ports`` has the configured port of the first node for each service: None for the default, or 0 to disable it.
    """

    ports: Mapping[Service, int | None]
    hosts: Mapping[Service, tuple[str, ...]]
    tls: TlsSettings | None
    path_prefix: str
    max_body_bytes: int
    has_per_object_metrics: bool
    serves_console: bool = True
    console: ConsoleAddress | None = None
    """The console to proxy to instead of this machine's own."""
    is_container: bool = False

    @classmethod
    def parse(cls, environment: Mapping[str, str], host: str) -> Self:
        """Parse the settings of the machine whose cluster address is ``host``. Raises ``ConfigError``."""
        amqp = parse_listen_addresses(environment, host)
        management = _parse_hosts(environment, "MQ_MANAGEMENT_LISTEN") or amqp
        prometheus = _parse_hosts(environment, "MQ_PROMETHEUS_LISTEN") or amqp
        hosts = {
            Service.HTTP: management.plain,
            Service.HTTPS: management.tls,
            Service.PROMETHEUS: prometheus.plain,
        }
        ports = {service: _parse_number(environment, service.value, 0, MAX_PORT) for service in Service}
        tls = _parse_tls(environment)
        if tls is None:
            if ports[Service.HTTPS]:
                raise ConfigError(
                    "MQ_MANAGEMENT_TLS_PORT requires a certificate; set MQ_MANAGEMENT_TLS_CERT and "
                    "MQ_MANAGEMENT_TLS_KEY, or MQ_TLS_CERT and MQ_TLS_KEY"
                )
            ports[Service.HTTPS] = 0
        max_body_bytes = _parse_number(environment, "MQ_MANAGEMENT_MAX_BODY_BYTES", 1, _MAX_BODY_BYTES)
        console_url = environment.get("MQ_CONSOLE_URL", "").strip()
        return cls(
            ports,
            hosts,
            tls,
            _parse_path_prefix(environment),
            max_body_bytes or DEFAULT_MAX_BODY_BYTES,
            bool_setting("MQ_PROMETHEUS_PER_OBJECT", environment=environment),
            serves_console=console_url != "none",
            console=None if console_url in ("", "none") else _parse_console_url(console_url),
            is_container=is_container(environment),
        )

    def publishes(self, console: ConsoleAddress) -> bool:
        """Return whether other machines may use ``console``. It is never opened to them without a setting."""
        return self.is_container or console == self.console or console.host in _ALL_ADDRESSES

    def listeners(self, config: ClusterConfig) -> list[Listener]:
        """Return the listeners of this machine's nodes. Raises ``ConfigError`` if required ports conflict."""
        used = {
            port: f"the {name} port of {node.name}"
            for node in config.local_nodes
            for name, port in (("AMQP", node.amqp), ("cluster", node.peer))
        }
        listeners: list[Listener] = []
        for service in Service:
            for node in config.local_nodes:
                if (port := self.port(config, node, service)) is None:
                    continue
                first, *others = self._bind_addresses(node, service, port)
                if port not in used and 1 <= port <= MAX_PORT:
                    used[port] = first.purpose
                    listeners += [first, *others]
                elif first.is_required:
                    problem = f"is also {used[port]}" if port in used else f"is outside 1..{MAX_PORT}"
                    raise ConfigError(
                        f"{first.purpose} would be {port}, which {problem}; change {service.value}"
                    )
        return listeners

    def port(self, config: ClusterConfig, node: NodeConfig, service: Service) -> int | None:
        """Return the port on which ``node`` offers ``service``, or None if the service is disabled.

        TLS ports count down from the first node's, because the plain ports follow directly above it.
        """
        first = min(config.local_nodes, key=lambda local: local.amqp)
        base, distance = self.ports[service], node.amqp - first.amqp
        if base == 0:
            return None
        if service is Service.HTTPS:
            return (base or first.management - 1) - distance
        if base is not None:
            return base + distance
        if service is Service.PROMETHEUS:
            return offset_port(node.amqp, PROMETHEUS_OFFSET)
        # TLS on the default port replaces plain HTTP.
        return None if self.ports[Service.HTTPS] == first.management else node.management

    def url(self, config: ClusterConfig) -> str | None:
        """Return the URL of the first node's API for local clients, or None if the API is disabled."""
        for service in (Service.HTTP, Service.HTTPS):
            if (port := self.port(config, config.local_nodes[0], service)) is not None:
                return f"{service.protocol}://localhost:{port}{self.path_prefix}/api/"
        return None

    def _bind_addresses(self, node: NodeConfig, service: Service, port: int) -> Iterator[Listener]:
        hosts = self.hosts[service]
        is_required = service is not Service.PROMETHEUS or self.ports[service] is not None
        for host in hosts:
            yield Listener(node.name, service, host, port, is_required)
        if "::" not in hosts and IPV6_LOOPBACK not in hosts:
            # "localhost" may resolve to either family, but the machine may have no IPv6.
            yield Listener(node.name, service, IPV6_LOOPBACK, port, is_required=False)


def _parse_number(environment: Mapping[str, str], name: str, low: int, high: int) -> int | None:
    text = environment.get(name, "").strip()
    if not text:
        return None
    if not (text.isascii() and text.isdigit() and low <= int(text) <= high):
        raise ConfigError(f"{name} must be a number from {low} to {high}, not {text!r}")
    return int(text)


def _parse_hosts(environment: Mapping[str, str], name: str) -> ListenAddresses | None:
    entries = [entry for part in environment.get(name, "").split(",") if (entry := part.strip(" []"))]
    for entry in entries:
        try:
            ip_address(entry)
        except ValueError:
            raise ConfigError(
                f"{name} must list IP addresses of this machine, such as 0.0.0.0,:: (all) or 10.0.0.5, "
                f"not {entry!r}"
            ) from None
    return parse_listen_addresses({"MQ_AMQP_LISTEN": ",".join(entries)}) if entries else None


def _parse_path_prefix(environment: Mapping[str, str]) -> str:
    text = environment.get("MQ_MANAGEMENT_PATH_PREFIX", "").strip()
    prefix = f"/{text.strip('/')}".removesuffix("/")
    if not _PATH_PREFIX.fullmatch(prefix):
        raise ConfigError(f"MQ_MANAGEMENT_PATH_PREFIX must be a URL path such as /rabbitmq, not {text!r}")
    return prefix


def _parse_console_url(text: str) -> ConsoleAddress:
    problem = ConfigError(
        f"MQ_CONSOLE_URL must be none or the console's address, such as http://console:8000, not {text!r}; "
        "to redirect browsers to a public or HTTPS URL, set MQ_BASE_URL instead"
    )
    try:
        url = urlsplit(text)
        port = url.port or 80
        host = (url.hostname or "").encode("idna").decode()
    except ValueError:
        raise problem from None
    if url.scheme != "http" or not host or url.path.strip("/") or url.query or url.username:
        raise problem
    return ConsoleAddress(host, port)


def _parse_tls(environment: Mapping[str, str]) -> TlsSettings | None:
    cert, key = environment.get("MQ_MANAGEMENT_TLS_CERT"), environment.get("MQ_MANAGEMENT_TLS_KEY")
    verify = environment.get("MQ_MANAGEMENT_TLS_VERIFY")
    if bool(cert) != bool(key):
        raise ConfigError("set both MQ_MANAGEMENT_TLS_CERT and MQ_MANAGEMENT_TLS_KEY, or neither")
    if not cert:
        # A listener that is enabled by the AMQP settings must not admit clients that those settings exclude.
        cert, key = environment.get("MQ_TLS_CERT"), environment.get("MQ_TLS_KEY")
        verify = verify or environment.get("MQ_TLS_VERIFY")
    if not cert or not key:
        return None
    ca = environment.get("MQ_MANAGEMENT_TLS_CA") or environment.get("MQ_TLS_CA")
    mode = VERIFY_MODES.get(verify or ("optional" if ca else "none"))
    if mode is None:
        raise ConfigError(f"MQ_MANAGEMENT_TLS_VERIFY must be none, optional or required, not {verify!r}")
    if mode != ssl.CERT_NONE and not ca:
        raise ConfigError(f"client certificates are {verify}, but no CA is set; set MQ_MANAGEMENT_TLS_CA")

    def variable(option: str) -> str:
        """Return the management API's own variable for ``option`` if it is set, or that of AMQP."""
        own = f"MQ_MANAGEMENT_TLS_{option}"
        return own if environment.get(own) else f"MQ_TLS_{option}"

    return TlsSettings(
        Path(cert),
        Path(key),
        Path(ca) if ca else None,
        mode,
        login_from="",
        port=0,
        versions=parse_versions(variable("VERSIONS"), environment),
        ciphers=list_setting(variable("CIPHERS"), (), (), environment),
        key_password=environment.get(variable("KEY_PASSWORD"), ""),
        prefix=variable("CERT").removesuffix("TLS_CERT"),
    )
