"""``mqconsole run``: start and stop one machine's nodes and console processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess
from brokers.embedded.engine.node.listeners import addresses, tls
from brokers.embedded.engine.node.listeners.addresses import client_address
from brokers.embedded.supervisor import console_host, http_api
from brokers.embedded.supervisor.console import CONTAINER_STOP_TIMEOUT_S, ConsoleProcesses, ConsoleSettings
from brokers.embedded.supervisor.console_host import ConsoleElsewhere
from brokers.embedded.supervisor.formation import Layout, run_machine
from brokers.embedded.supervisor.home import HomeLock, Port, check_ports, terminate_orphaned_nodes
from brokers.embedded.supervisor.nodes import broker_ports, follow_membership, start_broker
from brokers.embedded.supervisor.supervisor import StartFailed, StopRequested, Supervisor
from brokers.environment import env

TAKEOVER_POLL_INTERVAL_S: Final = 10.0
"""Interval between checks whether another machine has taken over the console."""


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
    """Run the broker nodes, the web server and the background workers until a stop signal arrives.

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
    takeover_watcher: asyncio.Task[None] | None = None
    try:
        if await supervisor.until_stopped(stack.start()):
            takeover_watcher = asyncio.create_task(stack.stop_console_on_takeover())
        await follow_membership(supervisor, config)
    except StopRequested:
        supervisor.report("stopped before startup completed")
    finally:
        if takeover_watcher is not None:
            takeover_watcher.cancel()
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
        variables = {"MQ_AMQP_PORT": str(config.local_nodes[0].amqp)}
        self.console = ConsoleProcesses(supervisor, config.home, options.web, variables)

    async def start(self) -> bool:
        """Start the nodes, and the console unless another machine runs it. Return whether it started."""
        report = self._supervisor.report
        await terminate_orphaned_nodes(self._config)
        web = self._options.web
        check_ports([*broker_ports(self._config), web])
        names = ", ".join(node.name for node in self._config.local_nodes)
        report(f"starting {names}; data and logs are in {self._config.home}")
        settings = await self._load_console_during(self._start_broker())
        self._is_exclusive = console_host.is_exclusive(self._config.home, settings.database)
        if self._is_exclusive:
            try:
                await asyncio.to_thread(console_host.claim, self._config.home, settings.tasks_queue)
            except ConsoleElsewhere as conflict:
                report(str(conflict))
                await self.console.stop()
                return False
            except ControlError as error:
                raise StartFailed(f"cannot determine which machine runs the console: {error}") from error
        else:
            console_host.remove_token(self._config.home)
        console_host.cancel_takeover(self._config.home)
        await self.console.start()
        has_demo = self._options.demo and await self._start_demo()
        self._supervisor.report_unlogged(self._banner(has_demo))
        return True

    async def _start_broker(self) -> None:
        await start_broker(self._supervisor, self._config, self._options.web)
        self._supervisor.report("the cluster is ready; preparing the console")

    async def _load_console_during(self, work: Coroutine[Any, Any, None]) -> ConsoleSettings:
        """Run ``work`` while the console loads. A failure of either cancels the other."""
        tasks = asyncio.create_task(work), asyncio.create_task(self.console.load())
        try:
            _, settings = await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        return settings

    async def _start_demo(self) -> bool:
        """Return whether the demo started. If not, the console keeps running so that the user can fix the cause."""
        self._supervisor.report("starting the demo")
        try:
            await self.console.run_command("demo", "start")
        except StartFailed as failure:
            self._supervisor.report(str(failure))
            return False
        return True

    async def stop_console_on_takeover(self) -> None:
        """Stop the local console if another machine took over while this one was partitioned."""
        while self._is_exclusive:
            await asyncio.sleep(TAKEOVER_POLL_INTERVAL_S)
            try:
                await asyncio.to_thread(console_host.check, self._config.home)
            except ConsoleElsewhere as error:
                self._supervisor.report(str(error))
                await self.console.stop()
                return
            except (ControlError, ConfigError):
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
        demo = "  Demo       sign in and follow the seven steps on the overview page\n"
        return (
            f"\n{self.console.format_banner(http_api.console_url(self._config))}"
            f"  AMQP       {_amqp_url(self._config, first)}{amqp_note}\n"
            f"{api}{demo if has_demo else ''}"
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


def _format_amqp_ports(nodes: list[NodeConfig]) -> str:
    return ", ".join(str(node.amqp) for node in nodes)
