"""``manage.py run``: starting the full stack without data, and restarting it."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import urllib.request
from pathlib import Path

import httpx
import pika
import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.home import HomeLock
from tests.cluster.harness import free_base_port, free_port
from tests.cluster.stack import RunProcess
from tests.timeouts import WAIT_TIMEOUT_S, until


def assert_nothing_is_exposed(home: Path) -> None:
    """Check the queues, file modes and command lines of a new installation."""
    config = ClusterConfig.load(home)
    control = ControlClient.from_config(config)
    until(lambda: any(row["consumers"] for row in control.call("snapshot")["queues"]), "the worker starts")
    # Remote control and events would each have their own queues.
    queues = [(row["vhost"], row["name"]) for row in control.call("snapshot")["queues"]]
    assert queues == [("amq.console", "mqconsole")]

    assert [path for path in (home, *home.rglob("*")) if path.lstat().st_mode & 0o077] == []
    command_lines = subprocess.run(["ps", "-eww", "-o", "args"], capture_output=True, text=True, check=True)
    generated = [(home / name).read_text().strip() for name in ("secret-key", "admin-password")]
    for secret in ("CANARY of the", config.console_password(), config.secret().hex(), *generated):
        assert secret not in command_lines.stdout


def test_run_stop_and_run_again(tmp_path: Path) -> None:
    home = tmp_path / "home"
    amqp = free_base_port(3)
    http = free_port()
    (home / "exports").mkdir(parents=True)
    (home / "exports" / "world-readable").touch()
    for path in (home, *home.rglob("*")):
        path.chmod(0o755)
    umask = os.umask(0)
    try:
        first = RunProcess(home, amqp, http, MQ_BACKUP_KEY="CANARY of the backup key")
    finally:
        os.umask(umask)
    try:
        text = first.wait_until_up()
        assert f"http://localhost:{http}/" in text
        assert f"amqp://guest:guest@localhost:{amqp}/" in text
        match = re.search(r"User +admin\n +Password +(\S{12,})  \(generated", text)
        assert match is not None
        password = match[1]
        with urllib.request.urlopen(f"http://127.0.0.1:{http}/", timeout=WAIT_TIMEOUT_S) as page:
            assert page.status == 200
        api = f"http://localhost:{ClusterConfig.load(home).nodes[0].management}/"
        assert f"HTTP API   {api}api/" in text
        assert httpx.get(api, follow_redirects=True, trust_env=False).url.path == "/login/"
        assert_nothing_is_exposed(home)
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", amqp)) as connection:
            channel = connection.channel()
            channel.queue_declare("hello")
            channel.confirm_delivery()
            channel.basic_publish("", "hello", b"Hello World!")
            channel.queue_declare("kept", durable=True)
            channel.basic_publish("", "kept", b"still here")

        events = (home / "logs" / "supervisor.log").read_text()
        running = set(re.findall(r"(\S+) started \(pid", events)) - set(re.findall(r"(\S+) stopped", events))
        assert running == {"node1", "node2", "node3", "http-api", "web", "services"}

        concurrent = RunProcess(home, amqp, http)
        assert concurrent.process.wait(WAIT_TIMEOUT_S) == 1
        assert f"in use by process {first.process.pid} (mqconsole run)" in concurrent.output_path.read_text()

        code, text = first.interrupt()
        assert code == 0
        assert text.strip().splitlines()[-1] == "stopped"
        assert running_nodes(home) == {}
        assert HomeLock.holder(home) is None
        logs = b"".join(path.read_bytes() for path in (home / "logs").iterdir())
        assert password.encode() not in logs
        for name in ("web", "services", "node1", "node2", "node3"):
            assert (home / "logs" / f"{name}.log").read_text().rstrip().endswith("--- exited with 0"), name
    finally:
        first.process.kill()

    restarted = RunProcess(home, amqp, http)
    try:
        text = restarted.wait_until_up()
        assert password not in text
        assert f"see {home / 'admin-password'}" in text
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", amqp + 1)) as connection:
            assert connection.channel().basic_get("kept", auto_ack=True)[2] == b"still here"
        code, _ = restarted.interrupt()
        assert code == 0
    finally:
        restarted.process.kill()


@pytest.mark.slow
def test_ports_in_use_are_reported_with_their_settings(tmp_path: Path) -> None:
    amqp = free_base_port(3)
    with socket.create_server(("127.0.0.1", 0)) as other, socket.create_server(("127.0.0.1", amqp + 2)):
        http = other.getsockname()[1]
        run = RunProcess(tmp_path / "home", amqp, http)
        assert run.process.wait(WAIT_TIMEOUT_S) == 1
    text = run.output_path.read_text()
    assert (
        f"127.0.0.1:{amqp + 2} (the AMQP port of node3) is in use by another program; set MQ_AMQP_PORT"
        in text
    )
    assert f"127.0.0.1:{http} (the console) is in use by another program; set MQ_HTTP_PORT" in text
