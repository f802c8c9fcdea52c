"""Start and stop a cluster in the background. A daemon, called the keeper, supervises its node processes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.log_files import log_dir
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor import http_api
from brokers.embedded.supervisor.child import PROJECT_ROOT, describe_exit, python_command
from brokers.embedded.supervisor.formation import forms_from_peers
from brokers.embedded.supervisor.home import HomeError, HomeLock, check_ports, terminate_orphaned_nodes
from brokers.embedded.supervisor.host_change import check_host_change
from brokers.embedded.supervisor.nodes import (
    NODE_GRACE_PERIOD_S,
    QUORUM_TIMEOUT_S,
    STRAGGLER_TIMEOUT_S,
    are_all_nodes_ready,
    broker_ports,
    has_quorum,
)
from brokers.embedded.supervisor.supervisor import StartFailed
from brokers.system.directories import create_directory

_POLL_INTERVAL_S: Final = 0.1


def start_in_background(
    home: Path, nodes: int | None, amqp_port: int | None, host: str | None = None
) -> ClusterConfig:
    """Start a cluster and return its configuration once it has a quorum and its management API listens.

    The remaining nodes get a short grace period. If the cluster is already running, this only waits for it.

    Raises:
        ConfigError: If the configuration is invalid.
        HomeError: If ``home`` or a port is in use, or the running cluster has other settings.
        StartFailed: If the nodes do not start. The message includes the end of the log.
    """
    holder = HomeLock.holder(home)
    if holder is not None and holder.command == "cluster":
        joined = _wait_for_running(home, nodes, amqp_port)
        if joined is not None:
            return joined
    if forms_from_peers(home):
        raise ConfigError("MQ_PEERS needs a process that stays in the foreground; use: mqconsole cluster run")
    lock = HomeLock.acquire(home, "cluster")
    try:
        check_host_change(home, host)
        config = ClusterConfig.ensure(home, nodes, amqp_port, host)
        asyncio.run(terminate_orphaned_nodes(config))
        check_ports(broker_ports(config))
        log = log_dir(config.home) / "keeper.log"
        create_directory(log.parent)
        with log.open("wb") as output:
            keeper = subprocess.Popen(
                python_command(
                    "-m",
                    "brokers.embedded.supervisor.daemon",
                    "--home",
                    str(config.home),
                    "--lock",
                    str(lock.descriptor),
                ),
                cwd=PROJECT_ROOT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=[lock.descriptor],
            )
    finally:
        # The keeper inherited the open file description, so it still holds the lock.
        lock.release()
    try:
        if not (_wait_until_ready(config, lambda: keeper.poll() is None) and _wait_for_api(config, keeper)):
            log_text = log.read_text(encoding="utf-8", errors="replace").strip()
            raise StartFailed(
                log_text or f"the keeper process {describe_exit(keeper.wait())} without any output"
            )
    except BaseException:
        _terminate(keeper)
        raise
    return config


def stop_in_background(home: Path) -> bool:
    """Stop the background cluster and wait for it to exit. Return False if none was running.

    Raises HomeError if another command is using ``home`` or the supervising daemon does not exit.
    """
    holder = HomeLock.holder(home)
    if holder is None:
        return _stop_orphaned_nodes(home)
    if holder.command != "cluster":
        raise HomeError(
            f"{home} is in use by process {holder.pid} (mqconsole {holder.command}); stop it with Ctrl-C in "
            f"its terminal, or run: kill {holder.pid}"
        )
    for seconds in (NODE_GRACE_PERIOD_S + 5.0, 10.0):
        # A second SIGTERM makes the keeper kill any hung children.
        os.kill(holder.pid, signal.SIGTERM)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if HomeLock.holder(home) is None:
                return True
            time.sleep(_POLL_INTERVAL_S)
    raise HomeError(f"the keeper (process {holder.pid}) did not exit; see {log_dir(home) / 'supervisor.log'}")


def _wait_for_running(home: Path, nodes: int | None, amqp_port: int | None) -> ClusterConfig | None:
    """Wait for a cluster that another command started. Return None if its supervising daemon exits."""
    config = ClusterConfig.load(home)
    local_nodes = config.local_nodes
    if nodes not in (None, len(local_nodes)) or amqp_port not in (None, local_nodes[0].amqp):
        raise HomeError(
            f"a cluster of {len(local_nodes)} nodes starting at port {local_nodes[0].amqp} is already "
            f"running in {home}; stop it before changing these settings"
        )
    return config if _wait_until_ready(config, lambda: HomeLock.holder(home) is not None) else None


def _wait_until_ready(config: ClusterConfig, is_keeper_alive: Callable[[], bool]) -> bool:
    """Wait for a quorum, then briefly for the other nodes. Return False if the supervising daemon exits."""
    client = ControlClient.from_config(config)
    deadline = time.monotonic() + QUORUM_TIMEOUT_S + STRAGGLER_TIMEOUT_S
    straggler_deadline = None
    while straggler_deadline is None or time.monotonic() < straggler_deadline:
        try:
            snapshot = client.send(api.GetSnapshot(), timeout=2.0)
        except ControlError as error:
            # The nodes are still starting. The keeper exits if they fail to start.
            status = error.text
        else:
            if are_all_nodes_ready(snapshot):
                return is_keeper_alive()
            if straggler_deadline is None and has_quorum(snapshot):
                straggler_deadline = time.monotonic() + STRAGGLER_TIMEOUT_S
            status = "the nodes respond but have no quorum"
        if not is_keeper_alive():
            return False
        if straggler_deadline is None and time.monotonic() > deadline:
            raise StartFailed(f"{status}; see {log_dir(config.home)}")
        time.sleep(_POLL_INTERVAL_S)
    return is_keeper_alive()


def _wait_for_api(config: ClusterConfig, keeper: subprocess.Popen[bytes]) -> bool:
    """Wait until the management API listens. Return False if the supervising daemon exits, as on its timeout."""
    while keeper.poll() is None:
        if http_api.is_listening(config):
            return True
        time.sleep(_POLL_INTERVAL_S)
    return False


def _terminate(keeper: subprocess.Popen[bytes]) -> None:
    if keeper.poll() is None:
        keeper.terminate()
        try:
            keeper.wait(NODE_GRACE_PERIOD_S + 5.0)
        except subprocess.TimeoutExpired:
            keeper.kill()
            keeper.wait()


def _stop_orphaned_nodes(home: Path) -> bool:
    if not ClusterConfig.path(home).exists():
        return False
    config = ClusterConfig.load(home)
    running = running_nodes(home)
    asyncio.run(terminate_orphaned_nodes(config))
    return bool(running)
