"""``manage.py run``: the whole stack from an empty folder, and again."""

from __future__ import annotations

import re
import socket
import urllib.request
from pathlib import Path

import pika
import pytest

from brokers.engine.processes import running_nodes
from brokers.supervisor.home import HomeLock
from tests.cluster.harness import free_base, free_port
from tests.cluster.stack import Run
from tests.patience import PATIENCE


def test_run_stop_and_run_again(tmp_path: Path) -> None:
    home, amqp, http = tmp_path / "home", free_base(3), free_port()
    first = Run(home, amqp, http)
    try:
        text = first.wait_until_up()
        assert f"http://localhost:{http}/" in text
        assert f"amqp://guest:guest@localhost:{amqp}/" in text
        found = re.search(r"User +admin\n +Password +(\S{12,})  \(generated", text)
        assert found is not None
        password = found[1]
        with urllib.request.urlopen(f"http://127.0.0.1:{http}/", timeout=PATIENCE) as page:
            assert page.status == 200
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", amqp)) as connection:
            channel = connection.channel()
            channel.queue_declare("hello")
            channel.confirm_delivery()
            channel.basic_publish("", "hello", b"Hello World!")
            channel.queue_declare("kept", durable=True)
            channel.basic_publish("", "kept", b"still here")

        beside = Run(home, amqp, http)
        assert beside.process.wait(PATIENCE) == 1
        assert f"in use by process {first.process.pid} (mqconsole run)" in beside.printed.read_text()

        code, text = first.interrupt()
        assert (code, text.strip().splitlines()[-1]) == (0, "stopped")
        assert running_nodes(home) == {}
        assert HomeLock.holder(home) is None
        logs = b"".join(path.read_bytes() for path in (home / "logs").iterdir())
        assert password.encode() not in logs
        for name in ("web", "worker", "beat", "node1", "node2", "node3"):
            assert (home / "logs" / f"{name}.log").read_text().rstrip().endswith("--- exited with 0"), name
    finally:
        first.process.kill()

    again = Run(home, amqp, http)
    try:
        text = again.wait_until_up()
        assert password not in text
        assert f"the one in {home / 'admin-password'}" in text
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", amqp + 1)) as connection:
            assert connection.channel().basic_get("kept", auto_ack=True)[2] == b"still here"
        code, _ = again.interrupt()
        assert code == 0
    finally:
        again.process.kill()


def test_taken_ports_are_named_with_their_settings(tmp_path: Path) -> None:
    amqp = free_base(3)
    with socket.create_server(("127.0.0.1", 0)) as other, socket.create_server(("127.0.0.1", amqp + 2)):
        http = other.getsockname()[1]
        run = Run(tmp_path / "home", amqp, http)
        assert run.process.wait(PATIENCE) == 1
    text = run.printed.read_text()
    assert (
        f"127.0.0.1:{amqp + 2} (the AMQP port of node3) is in use by another program; set MQ_AMQP_PORT"
        in text
    )
    assert f"127.0.0.1:{http} (the console) is in use by another program; set MQ_HTTP_PORT" in text


@pytest.mark.parametrize(
    ("variable", "value", "text"), [("MQ_NODES", "99", "1 to 9 nodes"), ("MQ_NODES", "x", "'x'")]
)
def test_impossible_settings_are_named(tmp_path: Path, variable: str, value: str, text: str) -> None:
    run = Run(tmp_path / "home", free_base(3), free_port(), **{variable: value})
    assert run.process.wait(PATIENCE) == 1
    assert text in run.printed.read_text()
    assert variable in run.printed.read_text()
