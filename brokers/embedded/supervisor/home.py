"""Exclusive use of MQ_HOME: its lock, port checks, and cleanup after a killed supervisor."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import json
import os
import signal
import socket
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Self

import msgspec

from brokers.embedded.engine.config import ClusterConfig, check_home_format, cluster_bind_addresses
from brokers.embedded.engine.node.listeners import addresses
from brokers.embedded.engine.node.listeners.protocol_ports import local_ports
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.private_files import make_home_private
from brokers.system.files import rename_durably

AMQP_HOST_SETTINGS: Final = "MQ_HOST or MQ_AMQP_LISTEN"

_MAX_LOCK_ATTEMPTS: Final = 20
_LOCK_RETRY_INTERVAL_S: Final = 0.05


class HomeError(Exception):
    """MQ_HOME or a port is unavailable. The message gives the reason and the remedy."""


@dataclass(frozen=True, slots=True)
class Layout:
    """This machine's requested data directory, node count, AMQP port and host, for ``ClusterConfig.ensure``."""

    home: Path
    nodes: int | None
    amqp_port: int | None
    host: str | None


def set_data_aside(home: Path) -> Path:
    """Rename the cluster directory of ``home``, whose nodes must have stopped, and return its new path."""
    target = home / f"removed-{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}"
    rename_durably(home / "cluster", target)
    return target


@dataclass(frozen=True, slots=True)
class LockHolder:
    """The process that holds the lock, and its command (``run``, ``cluster``, ``cluster run``)."""

    pid: int
    command: str


class HomeLock:
    """An exclusive lock on MQ_HOME. The kernel releases it when the last holding process exits."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    @classmethod
    def acquire(cls, home: Path, command: str) -> Self:
        """Lock ``home``.

        Raises HomeError if it is already locked or not writable, and ConfigError if it has an unsupported format.
        """
        check_home_format(home)
        try:
            make_home_private(home, is_recursive=True)
            descriptor = os.open(_lock_path(home), os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise HomeError(
                f"cannot use {home}: {error.strerror}. Set MQ_HOME to a writable directory."
            ) from error
        for _ in range(_MAX_LOCK_ATTEMPTS):
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if cls.holder(home) is not None:
                    os.close(descriptor)
                    raise HomeError(_in_use_message(home)) from None
                # Another process was only probing the lock, or the holder has just exited.
                time.sleep(_LOCK_RETRY_INTERVAL_S)
        else:
            os.close(descriptor)
            raise HomeError(f"{home} was in use a moment ago; try again")
        lock = cls(descriptor)
        lock.claim(command)
        return lock

    def claim(self, command: str) -> None:
        """Record this process as the lock holder. It may have inherited the lock from its parent."""
        text = json.dumps(asdict(LockHolder(os.getpid(), command))) + "\n"
        os.ftruncate(self.descriptor, 0)
        os.pwrite(self.descriptor, text.encode(), 0)

    def release(self) -> None:
        """Close this process's descriptor for the lock."""
        os.close(self.descriptor)

    @staticmethod
    def holder(home: Path) -> LockHolder | None:
        """Return the holder of the lock on ``home``, or None if it is unlocked."""
        try:
            descriptor = os.open(_lock_path(home), os.O_RDWR)
        except FileNotFoundError:
            return None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _read_holder(descriptor)
        finally:
            os.close(descriptor)
        return None


def _lock_path(home: Path) -> Path:
    return home / "lock"


def _read_holder(descriptor: int) -> LockHolder:
    try:
        return msgspec.json.decode(os.pread(descriptor, 4096, 0), type=LockHolder)
    except msgspec.DecodeError:
        # The holder has acquired the lock but not yet recorded itself.
        return LockHolder(0, "unknown")


def _in_use_message(home: Path) -> str:
    holder = HomeLock.holder(home) or LockHolder(0, "unknown")
    foreground_hint = f"stop it with Ctrl-C in its terminal, or run: kill {holder.pid}"
    hint = {
        "cluster": f"stop it with: mqconsole cluster stop --data {home}",
        "cluster run": foreground_hint,
        "run": foreground_hint,
        "console run": foreground_hint,
    }.get(holder.command, "wait for it to finish")
    return (
        f"{home} is in use by process {holder.pid} (mqconsole {holder.command}); {hint}. A second instance "
        "needs its own MQ_HOME, MQ_AMQP_PORT and MQ_HTTP_PORT"
    )


@dataclass(frozen=True, slots=True)
class Port:
    """A port that must be free, with its purpose and the setting that changes it."""

    host: str
    number: int
    purpose: str
    setting: str
    host_settings: str = AMQP_HOST_SETTINGS


def cluster_ports(config: ClusterConfig) -> list[Port]:
    """Return the ports that this machine's nodes will listen on."""
    setting = "MQ_AMQP_PORT (--amqp-port)"
    clients = addresses.from_environment(config.host).plain
    return [
        Port(host, number, f"the {purpose} port of {node.name}", setting, host_settings)
        for node in config.local_nodes
        for hosts, number, purpose, host_settings in (
            (clients, node.amqp, "AMQP", AMQP_HOST_SETTINGS),
            (cluster_bind_addresses(config.host), node.peer, "cluster", "MQ_HOST or MQ_CLUSTER_LISTEN"),
        )
        for host in hosts
    ] + [
        Port(
            host, port.number, port.purpose, port.type.variable, f"{port.type.variable}, {AMQP_HOST_SETTINGS}"
        )
        for port in local_ports(config)
        for host in port.hosts
    ]


def check_ports(ports: Iterable[Port]) -> None:
    """Raise HomeError if any port is unavailable, listing each one and the setting that changes it."""
    problems = []
    for port in ports:
        with socket.socket(socket.AF_INET6 if ":" in port.host else socket.AF_INET) as probe:
            # Match the listeners' options, so that connections in TIME_WAIT do not block the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if probe.family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            try:
                probe.bind((port.host, port.number))
            except OSError as error:
                if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    problems.append(
                        f"{port.host} is not an address of this machine; change {port.host_settings}"
                    )
                    continue
                if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                    raise
                reason = "in use by another program" if error.errno == errno.EADDRINUSE else "not permitted"
                problems.append(f"{port.host}:{port.number} ({port.purpose}) is {reason}; set {port.setting}")
    if problems:
        raise HomeError("\n".join(dict.fromkeys(problems)))


async def terminate_orphaned_nodes(config: ClusterConfig, grace_period_s: float = 15.0) -> None:
    """Stop nodes whose supervisor was killed: SIGTERM, then SIGKILL after the grace period.

    The kernel has already sent one SIGTERM. Raises HomeError if a node survives SIGKILL because it is stuck
    in the kernel.
    """
    loop = asyncio.get_running_loop()
    for signal_number, seconds in ((signal.SIGTERM, grace_period_s), (signal.SIGKILL, 5.0)):
        running = running_nodes(config.home)
        for pid in running.values():
            os.kill(pid, signal_number)
        deadline = loop.time() + seconds
        while running and loop.time() < deadline:
            await asyncio.sleep(0.05)
            running = running_nodes(config.home)
        if not running:
            return
    raise HomeError(f"nodes from a previous run did not exit: {running}; stop them before starting again")
