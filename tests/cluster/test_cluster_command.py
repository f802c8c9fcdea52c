"""``manage.py cluster`` and its supervisor, with real nodes."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pika
import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.background import start_in_background, stop_in_background
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.home import HomeLock
from tests.cluster.harness import free_base_port
from tests.timeouts import WAIT_TIMEOUT_S, until


class ClusterCommand:
    """Runs ``manage.py cluster`` for one home directory."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.port = free_base_port(5)

    def __call__(self, *args: str, data: bool = True) -> subprocess.CompletedProcess[str]:
        # The database cannot be opened, which proves that these commands do not need it.
        env = {**os.environ, "MQ_HOME": str(self.home), "DATABASE_URL": "sqlite:////nowhere/at/all"}
        command = [sys.executable, "manage.py", "cluster", *args]
        if data:
            command += ["--data", str(self.home)]
        return subprocess.run(
            command,
            cwd=PROJECT_ROOT,
            env=env,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )

    def start(self, nodes: int | None = None) -> None:
        """Do the equivalent of ``cluster start`` in this process, which saves a few seconds."""
        start_in_background(self.home, nodes, self.port)

    def status(self) -> dict[str, Any]:
        """Return the parsed output of ``cluster status --json``."""
        result = self("status", "--json")
        assert result.returncode in (0, 2, 3), result.stderr
        status: dict[str, Any] = json.loads(result.stdout)
        return status

    def nodes(self) -> dict[str, dict[str, Any]]:
        """Return the nodes in the cluster snapshot, by name."""
        client = ControlClient.from_config(ClusterConfig.load(self.home))
        return {row["name"]: row for row in client.call("snapshot")["nodes"]}

    def messages(self, queue: str) -> int:
        """Return the number of messages in ``queue``."""
        client = ControlClient.from_config(ClusterConfig.load(self.home))
        return int(client.call("queue", {"vhost": "/", "name": queue})["messages"])


@pytest.fixture
def command(tmp_path: Path) -> Iterator[ClusterCommand]:
    command = ClusterCommand(tmp_path / "home")
    yield command
    stop_in_background(command.home)
    holder = HomeLock.holder(command.home)
    if holder is not None:
        os.kill(holder.pid, signal.SIGKILL)
        pytest.fail(f"the supervisor {holder.pid} outlived 'cluster stop'")


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie is not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def states(status: dict[str, Any]) -> dict[str, str]:
    return {node["name"]: node["state"] for node in status["nodes"]}


def test_cluster_start_status_stop_and_restart(command: ClusterCommand) -> None:
    started = command("start", "--nodes", "3", "--amqp-port", str(command.port))
    assert started.returncode == 0, started.stderr
    assert f"node3 on 127.0.0.1:{command.port + 2}" in started.stdout
    assert f"http://localhost:{command.port + 10_000}/api/" in started.stdout
    whoami = f"http://127.0.0.1:{command.port + 10_002}/api/whoami"
    assert httpx.get(whoami, auth=("guest", "guest"), trust_env=False).json()["name"] == "guest"
    status = command.status()
    assert states(status) == {"node1": "running", "node2": "running", "node3": "running"}
    assert [set(node) for node in status["nodes"]] == [{"name", "pid", "amqp", "state"}] * 3
    assert [node["amqp"] for node in status["nodes"]] == [f"127.0.0.1:{command.port + i}" for i in range(3)]
    pids = [node["pid"] for node in status["nodes"]]
    assert all(map(is_alive, pids))

    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", command.port)) as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True)
        channel.confirm_delivery()
        channel.basic_publish("", "orders", b"one", pika.BasicProperties(delivery_mode=2))
    until(lambda: command.messages("orders") == 1, "the message is counted")
    (queue,) = command.status()["queues"]
    assert queue["messages"] == 1
    assert set(queue) == {"vhost", "name", "leader", "replicas", "messages"}
    assert queue["vhost"] == "/"
    assert queue["name"] == "orders"
    assert [set(replica) for replica in queue["replicas"]] == [{"node", "role", "lag"}] * 3
    leaders = [replica["node"] for replica in queue["replicas"] if replica["role"] == "leader"]
    assert leaders == [queue["leader"]]

    result = command("stop")
    assert result.returncode == 0
    assert result.stdout.strip() == "The cluster has stopped."
    assert not any(map(is_alive, pids))
    down = command("status", "--json")
    assert down.returncode == 3
    assert states(json.loads(down.stdout)) == {"node1": "down", "node2": "down", "node3": "down"}

    # The node count and port are omitted, because they are stored with the cluster.
    start_in_background(command.home, None, None)
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", command.port + 2)) as connection:
        assert connection.channel().basic_get("orders", auto_ack=True)[2] == b"one"


def test_a_killed_node_is_started_again(command: ClusterCommand) -> None:
    command.start(nodes=1)
    pid = command.nodes()["node1"]["pid"]
    os.kill(pid, signal.SIGKILL)

    until(lambda: running_nodes(command.home).get("node1", pid) != pid, "node1 has a new PID")
    command.start()  # This only waits for the running cluster.
    assert command.nodes()["node1"]["state"] == "running"
    assert "node1 was killed by SIGKILL" in (command.home / "logs" / "supervisor.log").read_text()


def test_start_is_idempotent_and_rejects_different_node_count(command: ClusterCommand) -> None:
    with pytest.MonkeyPatch.context() as patch:  # The environment supplies the omitted options.
        patch.setenv("MQ_NODES", "1")
        patch.setenv("MQ_AMQP_PORT", str(command.port))
        assert command("start", data=False).returncode == 0
    assert [node["amqp"] for node in command.nodes().values()] == [f"127.0.0.1:{command.port}"]
    pids = [node["pid"] for node in command.nodes().values()]
    command.start()
    assert [node["pid"] for node in command.nodes().values()] == pids
    result = command("start", "--nodes", "5")
    assert result.returncode == 1
    assert "a cluster of 1 node" in result.stderr
    assert "stop it before changing these settings" in result.stderr


@pytest.mark.slow
def test_killed_supervisor_stops_its_nodes_and_next_start_works(command: ClusterCommand) -> None:
    command.start(nodes=1)
    pids = [node["pid"] for node in command.nodes().values()]
    holder = HomeLock.holder(command.home)
    assert holder is not None
    os.kill(holder.pid, signal.SIGKILL)
    until(lambda: HomeLock.holder(command.home) is None, "the supervisor has exited")
    command.start()
    assert not any(map(is_alive, pids))
    assert {node["state"] for node in command.nodes().values()} == {"running"}


def test_port_in_use_is_reported_and_nothing_is_left_running(command: ClusterCommand) -> None:
    with socket.create_server(("127.0.0.1", command.port + 1)):
        result = command("start", "--amqp-port", str(command.port))
    assert result.returncode == 1
    assert f"127.0.0.1:{command.port + 1} (the AMQP port of node2) is in use" in result.stderr
    assert "MQ_AMQP_PORT" in result.stderr
    assert HomeLock.holder(command.home) is None


@pytest.mark.slow
def test_crash_looping_node_is_reported_with_its_log(command: ClusterCommand) -> None:
    command.start(nodes=1)
    stop_in_background(command.home)
    data = command.home / "cluster" / "node1"
    data.rename(data.with_name("aside"))
    data.write_text("a file where a folder must be")
    result = command("start")
    assert result.returncode == 1
    assert "node1 keeps crashing" in result.stderr
    assert "node1.log" in result.stderr
    assert HomeLock.holder(command.home) is None


@pytest.mark.slow
def test_start_does_not_list_a_node_that_cannot_start(command: ClusterCommand) -> None:
    command.start(3)
    stop_in_background(command.home)
    segment = max((command.home / "cluster" / "node3" / "log").glob("*.log"))
    segment.unlink()
    segment.mkdir()
    started = command("start")
    assert started.returncode == 0, started.stderr
    assert "node2 on" in started.stdout
    assert "node3 on" not in started.stdout
    assert "node3 is not serving" in started.stdout


def test_status_reports_missing_cluster(command: ClusterCommand) -> None:
    result = command("status", "--json")
    assert result.returncode == 3
    assert json.loads(result.stdout) == {"nodes": [], "queues": []}
    assert "there is no cluster in" in result.stderr
    assert "No cluster is running in" in command("stop").stdout
