from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor import daemon
from brokers.embedded.supervisor.home import (
    HomeError,
    HomeLock,
    LockHolder,
    Port,
    check_ports,
)
from brokers.embedded.supervisor.nodes import broker_ports


@pytest.mark.parametrize("command", ["run", "cluster run"])
def test_home_lock_is_exclusive(tmp_path: Path, command: str) -> None:
    home = tmp_path / "var"
    assert HomeLock.holder(home) is None
    lock = HomeLock.acquire(home, command)
    assert HomeLock.holder(home) == LockHolder(os.getpid(), command)
    with pytest.raises(
        HomeError, match=rf"in use by process {os.getpid()} \(mqconsole {command}\); stop it with Ctrl-C"
    ):
        HomeLock.acquire(home, "cluster")
    lock.release()
    assert HomeLock.holder(home) is None
    HomeLock.acquire(home, "cluster").release()


def test_lock_is_inherited_by_child_process(tmp_path: Path) -> None:
    lock = HomeLock.acquire(tmp_path, "cluster")
    child = subprocess.Popen(
        [sys.executable, "-c", "input()"], stdin=subprocess.PIPE, pass_fds=[lock.descriptor]
    )
    lock.release()
    assert HomeLock.holder(tmp_path) is not None
    child.communicate(b"\n")
    assert HomeLock.holder(tmp_path) is None


def test_unwritable_home_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(HomeError, match="Set MQ_HOME to a writable directory"):
        HomeLock.acquire(tmp_path / "file", "run")


def test_join_fails_when_port_is_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the node would become a member that cannot start, with ports that cannot be changed."""
    monkeypatch.setattr(daemon, "normalize_host", str)
    with socket.create_server(("127.0.0.2", 0)) as other, pytest.raises(HomeError, match="set MQ_AMQP_PORT"):
        daemon.join(tmp_path, "127.0.0.3:1/name.secret", *other.getsockname())


def test_port_in_use_error_names_its_setting() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        number = other.getsockname()[1]
        with pytest.raises(
            HomeError, match=rf"127.0.0.1:{number} \(the console\) is in use.*set MQ_HTTP_PORT"
        ):
            check_ports([Port("127.0.0.1", number, "the console", "MQ_HTTP_PORT")])
    check_ports([Port("127.0.0.1", number, "the console", "MQ_HTTP_PORT")])


def test_every_port_of_every_node_is_checked(tmp_path: Path) -> None:
    ports = broker_ports(ClusterConfig.ensure(tmp_path, nodes=2, amqp_port=7000))
    assert [port.number for port in ports] == [7000, 27000, 7001, 27001, 17000, 17001]


def test_running_nodes_are_found_by_command_line(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-c",
        "print(flush=True); input()",
        "brokers.embedded.engine.node_main",
        "--home",
        str(tmp_path),
        "--name",
        "node1",
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        # Wait for output: right after the fork, the kernel does not report the new command line yet.
        assert node.stdout is not None
        node.stdout.readline()
        assert running_nodes(tmp_path) == {"node1": node.pid}
        assert running_nodes(tmp_path / "another") == {}
        node.communicate(b"\n")
    assert running_nodes(tmp_path) == {}
