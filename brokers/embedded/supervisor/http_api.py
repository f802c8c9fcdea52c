"""Run the process that serves the management API and the Prometheus metrics of this machine's nodes."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Final
from urllib.parse import urljoin

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.http_api import PROCESS_NAME
from brokers.embedded.http_api.console.upstream import REMOTE_CONSOLE_FILE
from brokers.embedded.http_api.server.settings import IPV6_LOOPBACK, Listener, Service, Settings
from brokers.embedded.supervisor.child import WITHOUT_CONSOLE_SECRETS, Child, ProcessSpec, python_command
from brokers.embedded.supervisor.home import AMQP_HOST_SETTINGS, HomeError, Port, check_ports
from brokers.embedded.supervisor.supervisor import StartFailed, Supervisor, last_lines
from brokers.system.environment import env
from brokers.system.files import write_atomically

STARTUP_TIMEOUT_S: Final = 60.0
GRACE_PERIOD_S: Final = 5.0

_POLL_INTERVAL_S: Final = 0.1
_PROBE_TIMEOUT_S: Final = 1.0


def process_spec(config: ClusterConfig, console: Port | None = None) -> ProcessSpec:
    """Return the spec of the HTTP API process, which proxies to ``console`` but gets none of its secrets."""
    options = (
        () if console is None else ("--console-host", console.host, "--console-port", str(console.number))
    )
    return ProcessSpec(
        name=PROCESS_NAME,
        argv=python_command("-m", "brokers.embedded.http_api", "--home", str(config.home), *options),
        env={**WITHOUT_CONSOLE_SECRETS, "MQ_DEFAULT_PASSWORD": None},
        grace_period_s=GRACE_PERIOD_S,
    )


def url(config: ClusterConfig) -> str | None:
    """Return the URL of the first node's management API, or None if it is disabled."""
    return Settings.parse(os.environ, config.host).url(config)


def console_url(config: ClusterConfig) -> str | None:
    """Return the URL at which the first node's management port serves this machine's console, if it does."""
    api_url = url(config)
    return urljoin(api_url, "/") if api_url and env.MQ_CONSOLE_URL is None else None


def record_remote_console(config: ClusterConfig, host: str) -> None:
    """Make the management ports name the console's machine, or in a container, relay browsers to it."""
    node = next((node for node in config.nodes if node.host == host), None)
    port = Settings.parse(os.environ, config.host).port(config, node, Service.HTTP) if node else None
    if env.MQ_CONSOLE_URL is None:
        address = f"{host} {port if port and env.MQ_CONTAINER else 0}"
        write_atomically(config.home / REMOTE_CONSOLE_FILE, address.encode())


def required_ports(config: ClusterConfig) -> list[Port]:
    """Return the ports that the HTTP API process needs to start. Raises ``ConfigError`` for invalid settings."""
    return [_port(listener) for listener in _listeners(config) if listener.is_required]


def is_listening(config: ClusterConfig) -> bool:
    """Return whether all required ports accept connections."""
    try:
        for port in required_ports(config):
            socket.create_connection((port.host, port.number), _PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


async def start(supervisor: Supervisor, config: ClusterConfig, console: Port | None = None) -> Child:
    """Start the HTTP API process, and warn about optional ports that are in use. Raises StartFailed."""
    (config.home / REMOTE_CONSOLE_FILE).unlink(missing_ok=True)
    optional = (item for item in _listeners(config) if not item.is_required and item.host != IPV6_LOOPBACK)
    try:
        check_ports(map(_port, optional))
    except HomeError as error:
        supervisor.report(f"warning: Prometheus metrics are not served on every port: {error}")
    return await supervisor.start(process_spec(config, console))


async def wait_until_listening(child: Child, config: ClusterConfig) -> None:
    """Wait until the process has opened its ports. Raises StartFailed with the end of its log."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + STARTUP_TIMEOUT_S
    while not await asyncio.to_thread(is_listening, config):
        if child.crash_count:
            raise StartFailed(f"{PROCESS_NAME} exited during startup:{last_lines(child)}")
        if loop.time() > deadline:
            raise StartFailed(
                f"{PROCESS_NAME} did not open its ports within {STARTUP_TIMEOUT_S:g} s:{last_lines(child)}"
            )
        await asyncio.sleep(_POLL_INTERVAL_S)


def _listeners(config: ClusterConfig) -> list[Listener]:
    return Settings.parse(os.environ, config.host).listeners(config)


def _port(listener: Listener) -> Port:
    variable = "MQ_PROMETHEUS_LISTEN" if listener.service is Service.PROMETHEUS else "MQ_MANAGEMENT_LISTEN"
    host_settings = variable if env.text(variable) else AMQP_HOST_SETTINGS
    return Port(listener.host, listener.port, listener.purpose, listener.service.value, host_settings)
