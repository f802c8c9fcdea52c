"""``mqconsole run``: start and stop one machine's nodes and console processes."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final
from urllib.parse import quote

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess
from brokers.embedded.engine.node.listeners import addresses, tls
from brokers.embedded.engine.node.listeners.addresses import client_address
from brokers.embedded.engine.node.listeners.protocol_ports import local_ports
from brokers.embedded.supervisor import console_host, http_api
from brokers.embedded.supervisor.archiver import supervise_archiver
from brokers.embedded.supervisor.console import CONTAINER_STOP_TIMEOUT_S, ConsoleProcesses
from brokers.embedded.supervisor.console_host import ConsoleElsewhere
from brokers.embedded.supervisor.formation import run_machine
from brokers.embedded.supervisor.home import (
    HomeError,
    HomeLock,
    Layout,
    Port,
    check_ports,
    terminate_orphaned_nodes,
)
from brokers.embedded.supervisor.nodes import broker_ports, maintain_nodes, start_broker
from brokers.embedded.supervisor.supervisor import StartFailed, StopRequested, Supervisor, run_together
from brokers.system.environment import env

TAKEOVER_POLL_INTERVAL_S: Final = 10.0
"""Interval between checks whether another machine has taken over the console."""
INITIAL_CONSOLE_BACKOFF_S: Final = 5.0
MAX_CONSOLE_BACKOFF_S: Final = 300.0
"""The max delay between attempts to start the console. Each takes seconds of CPU time from the broker."""


@dataclass(frozen=True, slots=True)
class Options:
    """Settings from the environment. None leaves that setting of an existing cluster unchanged."""

    home: Path
    nodes: int | None
    amqp_port: int | None
    host: str | None
    web: Port
    demo: bool = False
    """Start the demo shop once the console is running."""


def run_stack(options: Options, report: Callable[[str], None]) -> None:
    """Run the broker nodes, the web server and the services until a stop signal arrives.

    Raises ConfigError, HomeError or StartFailed if startup fails, after stopping any started processes.
    """
    lock = HomeLock.acquire(options.home, "run")
    try:
        layout = Layout(options.home, options.nodes, options.amqp_port, options.host)
        asyncio.run(run_machine(layout, report, partial(_run, options)))
    finally:
        lock.release()


async def _run(options: Options, supervisor: Supervisor, config: ClusterConfig) -> None:
    stack = _Stack(options, config, supervisor)
    console_task: asyncio.Future[None] | None = None
    try:
        async with supervise_archiver(supervisor, config.home):
            if env.MQ_CONSOLE_MODE == "off":
                await supervisor.until_stopped(stack.start_broker(None))
                supervisor.report(
                    "running only the broker and the management API: the console is off, so alerts and "
                    "scheduled backups do not run"
                )
            elif env.MQ_CONTAINER:
                await supervisor.until_stopped(stack.start_broker(options.web))
                console_task = supervisor.watch("running the console", stack.run_console_with_retries())
            else:
                await supervisor.until_stopped(stack.start())
                console_task = supervisor.watch("checking for a takeover", stack.follow_console_host())
            await maintain_nodes(supervisor, config)
    except StopRequested:
        supervisor.report("stopped before startup completed")
    finally:
        if console_task is not None:
            console_task.cancel()
            await asyncio.wait([console_task])
        # Stop the nodes last and all at once, or each would transfer its leaderships to the next.
        await stack.console.stop(CONTAINER_STOP_TIMEOUT_S if env.MQ_CONTAINER else None)
        await supervisor.stop()
        supervisor.report("stopped")


class _Stack:
    def __init__(self, options: Options, config: ClusterConfig, supervisor: Supervisor) -> None:
        self._options = options
        self._config = config
        self._supervisor = supervisor
        self._is_exclusive = False
        self._remote_host = ""
        self._build = "unknown"
        variables = {"MQ_AMQP_PORT": str(config.local_nodes[0].amqp)}
        self._create_console = partial(ConsoleProcesses, supervisor, config.home, options.web, variables)
        self.console = self._create_console()

    async def start(self) -> None:
        """Start the nodes, and the console unless another machine runs it."""
        await self._prepare(self._options.web)
        await run_together(self._start_nodes(self._options.web), self.console.load())
        await self._start_console()

    async def start_broker(self, console: Port | None) -> None:
        """Start only the nodes and the management API, which forwards browsers to ``console``."""
        await self._prepare()
        await self._start_nodes(console)

    async def run_console_with_retries(self) -> None:
        """Start the console beside a broker that already has clients, and try again after any failure."""
        backoff_s = INITIAL_CONSOLE_BACKOFF_S
        while True:
            try:
                check_ports([self._options.web])
                await self._start_console()
                await self.follow_console_host()
                return
            except Exception as error:
                is_expected = isinstance(error, ConfigError | HomeError | StartFailed)
                self._supervisor.report(
                    "warning: the console failed to start. The broker keeps running, without alerts and "
                    f"scheduled backups. Retrying in {backoff_s:g} s. The cause: "
                    f"{error if is_expected else traceback.format_exc()}"
                )
            await self.console.stop()
            self.console = self._create_console()
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, MAX_CONSOLE_BACKOFF_S)

    async def _prepare(self, *other_ports: Port) -> None:
        await terminate_orphaned_nodes(self._config)
        check_ports([*broker_ports(self._config), *other_ports])
        names = ", ".join(node.name for node in self._config.local_nodes)
        self._supervisor.report(f"starting {names}; data and logs are in {self._config.home}")

    async def _start_console(self) -> None:
        settings = await self.console.load()
        self._is_exclusive = console_host.is_exclusive(self._config.home, settings.database)
        if self._is_exclusive:
            try:
                await asyncio.to_thread(console_host.claim, self._config.home, settings.tasks_queue)
            except ConsoleElsewhere as conflict:
                await self._defer_to(conflict)
                return
            except ControlError as error:
                raise StartFailed(f"cannot determine which machine runs the console: {error}") from error
        else:
            console_host.remove_token(self._config.home)
        console_host.cancel_takeover(self._config.home)
        await self.console.start()
        has_demo = self._options.demo and await self._start_demo()
        self._supervisor.report_unlogged(self._banner(has_demo))

    async def _defer_to(self, conflict: ConsoleElsewhere) -> None:
        if conflict.host != self._remote_host:
            self._remote_host = conflict.host
            self._supervisor.report(str(conflict))
            await self.console.stop()
            try:
                http_api.record_remote_console(ClusterConfig.load(self._config.home), conflict.host)
            except (OSError, ConfigError) as error:
                self._supervisor.report(f"warning: the management port cannot lead to the console: {error}")

    async def _start_nodes(self, console: Port | None) -> None:
        self._build = await start_broker(self._supervisor, self._config, console)
        if console is not None:
            self._supervisor.report("the cluster is ready; preparing the console")

    async def _start_demo(self) -> bool:
        """Return whether the demo started. If not, the console keeps running so that the user can fix the cause."""
        self._supervisor.report("starting the demo")
        try:
            await self.console.run_command("demo", "start")
        except StartFailed as failure:
            self._supervisor.report(str(failure))
            return False
        return True

    async def follow_console_host(self) -> None:
        """Stop the local console if another machine has taken over, and lead browsers to that machine."""
        while self._is_exclusive:
            await asyncio.sleep(TAKEOVER_POLL_INTERVAL_S)
            try:
                await asyncio.to_thread(console_host.check, self._config.home)
            except ConsoleElsewhere as error:
                await self._defer_to(error)
            except ControlError, ConfigError:
                continue  # without a reachable majority, a takeover cannot be detected

    def _banner(self, has_demo: bool) -> str:
        first, *others = self._config.local_nodes
        amqp_note = (
            f" (any node accepts clients; the others listen on {_format_amqp_ports(others)})"
            if others
            else ""
        )
        external_address = client_address(self._config, first)
        if external_address != f"{LOOPBACK}:{first.amqp}":
            amqp_note += f"\n             {external_address} from other machines"
            if "guest" in env.MQ_LOOPBACK_USERS:
                amqp_note += ", as a user other than guest"
        api_url = http_api.url(self._config)
        api = f"  HTTP API   {api_url} (RabbitMQ's management API, for broker users)\n" if api_url else ""
        demo = "  Demo       sign in and follow the eight steps on the overview page\n"
        return (
            f"\n{self.console.format_banner(http_api.console_url(self._config))}"
            f"  AMQP       {_amqp_url(self._config, first)}{amqp_note}\n"
            f"{''.join(_format_protocol_ports(self._config))}{api}{demo if has_demo else ''}"
            f"  Engine     {self._build}\n"
            "  Stop       Ctrl-C\n"
        )


def _amqp_url(config: ClusterConfig, node: NodeConfig) -> str:
    """Return the URL for local clients, with a placeholder instead of a configured password."""
    access = DefaultAccess.from_environment()
    password = "guest" if access.user and access.password == "guest" else "PASSWORD"  # noqa: S105  The default.
    vhost = "" if access.vhost == "/" else quote(access.vhost, safe="")
    tls_settings = tls.from_environment(config, node)
    is_tls = tls_settings is not None and addresses.from_environment(config.host).requires_tls
    scheme, port = ("amqps", tls_settings.port) if tls_settings and is_tls else ("amqp", node.amqp)
    return f"{scheme}://{quote(access.user or 'USER', safe='')}:{password}@localhost:{port}/{vhost}"


def _format_protocol_ports(config: ClusterConfig) -> Iterator[str]:
    for kind, ports in groupby(local_ports(config), lambda port: port.type):
        yield f"  {kind.label:10} port {', '.join(str(port.number) for port in ports)}\n"


def _format_amqp_ports(nodes: list[NodeConfig]) -> str:
    return ", ".join(str(node.amqp) for node in nodes)
