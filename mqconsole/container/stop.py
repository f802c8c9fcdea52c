"""``rabbitmqctl stop`` and ``shutdown``, with which entry point scripts end a server that they have provisioned."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from brokers.embedded.ctl.errors import ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.registry import commands
from mqconsole import paths


def register_commands() -> None:
    """Add ``rabbitmqctl stop`` and ``shutdown`` in a container.

    Elsewhere, systemd or ``mqconsole cluster`` stops the server.
    """
    commands.add("stop", "[<pidfile>]")(stop)
    commands.add("shutdown", "[--wait]")(stop)


def stop(cli: Invocation) -> None:
    """Stop this container's server, and wait until it has exited."""
    from brokers.embedded.supervisor.home import HomeLock  # Imported on demand, to keep health checks fast.

    home = paths.data_dir()
    if "node" in cli.options or cli.remote_host:  # After a reset, the server has no node to look up.
        cli.require_local_node()
    holder = HomeLock.holder(home)
    if holder is None or not _is_mqconsole(holder.pid):
        raise failure(ExitCode.UNAVAILABLE, f"No server for {home} is running in this container.")
    cli.announce(f"Stopping and halting node {cli.display_name} ...")
    with suppress(ProcessLookupError):
        os.kill(holder.pid, signal.SIGTERM)
    cli.wait_until(
        lambda: HomeLock.holder(home) != holder,
        failure(
            ExitCode.TEMPORARY_FAILURE, f"Process {holder.pid} has not exited within {cli.timeout_s} seconds."
        ),
    )


def _is_mqconsole(pid: int) -> bool:
    # If another container uses the volume, its PID belongs to an unrelated process here.
    try:
        return b"mqconsole" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError:
        return False
