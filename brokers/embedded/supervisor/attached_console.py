"""``mqconsole console run``: run the console on a machine without nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.control.protocol import ATTACH_INTERVAL_S, ControlError
from brokers.embedded.engine.log_files import log_dir
from brokers.embedded.supervisor import console_host
from brokers.embedded.supervisor.amqp_tunnel import AmqpTunnel
from brokers.embedded.supervisor.archiver import supervise_archiver
from brokers.embedded.supervisor.attach import Attachment, is_attached
from brokers.embedded.supervisor.console import ConsoleProcesses
from brokers.embedded.supervisor.console_host import ConsoleElsewhere
from brokers.embedded.supervisor.discovery import in_daemon_thread
from brokers.embedded.supervisor.health import CONSOLE_COMMAND
from brokers.embedded.supervisor.health_socket import serve_probes
from brokers.embedded.supervisor.home import HomeLock, Port, check_ports
from brokers.embedded.supervisor.stack import TAKEOVER_POLL_INTERVAL_S
from brokers.embedded.supervisor.supervisor import StartFailed, StopRequested, Supervisor, run_together
from brokers.system.environment import env

DATABASE_READY: Final = "the database accepts connections"
"""The output of ``ping_database`` if it could connect."""
RETRY_INTERVAL_S: Final = 1.0


def run_console(home: Path, web: Port, report: Callable[[str], None]) -> None:
    """Run the console until a stop signal arrives. Raises ConfigError, HomeError or StartFailed."""
    lock = HomeLock.acquire(home, CONSOLE_COMMAND)
    try:
        attachment = Attachment(home, is_following=True)
        check_ports([web])
        asyncio.run(_run(home, web, attachment, report))
    finally:
        lock.release()


async def _run(home: Path, web: Port, attachment: Attachment, report: Callable[[str], None]) -> None:
    supervisor = Supervisor(log_dir(home), report)
    supervisor.handle_signals()
    console = _AttachedConsole(supervisor, home, web, attachment)
    try:
        await console.tunnel.start()
        async with (
            serve_probes(home, supervisor.report),
            supervise_archiver(supervisor, home),  # This may be the only machine with the store.
        ):
            await supervisor.until_stopped(console.run())
    except StopRequested:
        pass  # This is the only way in which the console ends without an error.
    finally:
        await console.processes.stop()
        await console.tunnel.close()  # Last, so that the worker can acknowledge its tasks.
        supervisor.report("stopped")
        supervisor.close()


class _AttachedConsole:
    def __init__(self, supervisor: Supervisor, home: Path, web: Port, attachment: Attachment) -> None:
        self.processes = ConsoleProcesses(supervisor, home, web)
        self.tunnel = AmqpTunnel(home, supervisor.report)
        self._supervisor = supervisor
        self._home = home
        self._attachment = attachment
        self._has_config = asyncio.Event()
        self._has_tried_claim = asyncio.Event()

    async def run(self) -> None:
        """Start the console and follow the cluster until canceled. Raises StartFailed."""
        await run_together(self._follow_cluster(), self._serve())

    async def _follow_cluster(self) -> None:
        last_status = ""
        while True:
            try:
                config = await in_daemon_thread(self._attachment.refresh)
                status = f"attached to the cluster of {', '.join(sorted(node.name for node in config.nodes))}"
            except ConfigError as error:
                status = f"waiting for the cluster: {error}"
            if status != last_status:
                self._supervisor.report(last_status := status)
            # The configuration of an earlier run is enough to show that all nodes are down.
            if is_attached(self._home):
                self._has_config.set()
            await asyncio.sleep(ATTACH_INTERVAL_S if self._has_config.is_set() else RETRY_INTERVAL_S)

    async def _serve(self) -> None:
        settings = await self.processes.load()
        await self._has_config.wait()
        if not console_host.is_exclusive(self._home, settings.database):
            console_host.remove_token(self._home)
            self._warn_about_local_state()
            self.tunnel.is_enabled = True
            await self._start_processes()
            return
        console_host.ensure_token(self._home)
        await run_together(self._hold_claim(settings.tasks_queue), self._start_after_claim())

    async def _start_after_claim(self) -> None:
        await self._has_tried_claim.wait()
        await self._start_processes()

    async def _start_processes(self) -> None:
        status = (await self.processes.run_command("manage", "ping_database")).rpartition("\n")[2]
        if status != DATABASE_READY:
            self._supervisor.report(status)
            # One process retries, because each new one would add three lines to a container's log.
            await self.processes.run_command("manage", "ping_database", "--wait")
            self._supervisor.report(DATABASE_READY)
        await self.processes.start()
        self._supervisor.report_unlogged(f"\n{self.processes.format_banner()}  Stop       Ctrl-C\n")

    async def _hold_claim(self, tasks_queue: str) -> None:
        """Register as the cluster's only console with SQLite. Raise StartFailed if another is, or takes over.

        Without a majority, the owner is unknown. The console then starts to show the outage, but its tunnel stays
        closed, so that it cannot take another console's tasks when the majority returns.
        """
        try:
            while not self.tunnel.is_enabled:
                try:
                    if self._attachment.has_majority:
                        await in_daemon_thread(lambda: console_host.claim(self._home, tasks_queue))
                        console_host.cancel_takeover(self._home)
                        self.tunnel.is_enabled = True
                except (ControlError, ConfigError) as error:
                    self._supervisor.report(f"cannot determine yet which machine runs the console: {error}")
                self._has_tried_claim.set()
                await asyncio.sleep(RETRY_INTERVAL_S)
            while True:
                await asyncio.sleep(TAKEOVER_POLL_INTERVAL_S)
                try:
                    await in_daemon_thread(lambda: console_host.check(self._home))
                except ControlError, ConfigError:
                    continue  # Without a reachable majority, a takeover cannot be detected.
        except ConsoleElsewhere as conflict:
            raise StartFailed(
                f"the cluster's console runs on {conflict.host}, and only one console can use SQLite. To move it "
                "here, stop it there and run 'mqconsole console_database restore' or 'take-over' with this "
                "MQ_HOME. To run several consoles, set DATABASE_URL."
            ) from conflict

    def _warn_about_local_state(self) -> None:
        for setting, subject in (("MQ_SECRET_KEY", "the key of stored secrets"), ("MQ_BACKUPS", "backups")):
            if not env.text(setting):
                self._supervisor.report(
                    f"warning: {setting} is not set, so {self._home} holds {subject}; keep that directory, "
                    "or set the variable to the same value for all consoles"
                )
