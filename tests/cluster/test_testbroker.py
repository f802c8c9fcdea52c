"""``mqconsole testbroker`` serves as soon as it has printed its URLs, and leaves nothing behind."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import httpx
import pika
import pytest

from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.application_tests import run_documented_recipe
from tests.timeouts import WAIT_TIMEOUT_S, until

COMMAND: Final = (sys.executable, "-m", "mqconsole", "testbroker")
WRAPPER: Final = ("sh", "-c", '"$@"; exit', "sh")
"""Like uvx, it runs the command as its child."""


class Brokers:
    """Starts commands that have their own temporary directory, which also identifies their processes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[subprocess.Popen[bytes]] = []

    def spawn(self, *command: str, **variables: str) -> subprocess.Popen[bytes]:
        env = {**os.environ, "TMPDIR": str(self.directory), **variables}
        process = subprocess.Popen(
            command, cwd=PROJECT_ROOT, env=env, stdout=subprocess.PIPE, start_new_session=True
        )
        self.started.append(process)
        return process

    def find_processes(self) -> list[int]:
        pids = []
        for path in Path("/proc").glob("[0-9]*/environ"):
            with suppress(OSError):  # The process has exited, or belongs to another user.
                if f"TMPDIR={self.directory}".encode() in path.read_bytes().split(b"\0"):
                    pids.append(int(path.parent.name))
        return pids

    def wait_until_removed(self) -> None:
        until(lambda: not self.find_processes(), "all processes have exited")
        assert list(self.directory.iterdir()) == []


@pytest.fixture
def brokers(tmp_path: Path) -> Iterator[Brokers]:
    brokers = Brokers(tmp_path / "tmp")
    brokers.directory.mkdir()
    yield brokers
    for pid in brokers.find_processes():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for process in brokers.started:
        with process:
            process.kill()


def read_urls(process: subprocess.Popen[bytes]) -> dict[str, str]:
    assert process.stdout is not None
    urls: dict[str, str] = json.loads(process.stdout.readline())
    return urls


def check_amqp(url: str) -> None:
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        assert channel.queue_declare("orders", durable=True).method.message_count == 0
        channel.basic_publish("", "orders", b"order", mandatory=True)


def find_supervisor(command: subprocess.Popen[bytes]) -> int:
    return int(subprocess.check_output(["ps", "-o", "pid=", "--ppid", str(command.pid)]))


def test_concurrent_brokers_serve_at_once_and_ignore_other_settings(brokers: Brokers, tmp_path: Path) -> None:
    (tmp_path / "rabbitmq.conf").write_text("default_user = other")
    settings = {
        "MQ_HOME": str(tmp_path / "home"),
        "MQ_AMQP_PORT": "tcp://mq:5672",
        "MQ_DEFAULT_PASSWORD_FILE": "/missing",
        "RABBITMQ_CONFIG_FILE": str(tmp_path / "rabbitmq.conf"),
    }
    processes = [brokers.spawn(*COMMAND, "--protocols", "mqtt", "stomp", **settings) for _ in range(3)]

    for process in processes:
        urls = read_urls(process)
        check_amqp(urls["amqp"])
        assert httpx.get(urls["management"] + "queues/%2F/orders", trust_env=False).status_code == 200
        for protocol, request, response in (
            ("mqtt", b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01c", b"\x20\x02\x00\x00"),
            ("stomp", b"CONNECT\nlogin:guest\npasscode:guest\n\n\0", b"CONNECTED"),
        ):
            url = urlsplit(urls[protocol])
            with socket.create_connection((url.hostname, url.port or 0), WAIT_TIMEOUT_S) as client:
                client.sendall(request)
                assert client.recv(len(response), socket.MSG_WAITALL) == response

    for process in processes:
        process.terminate()
        assert process.communicate(timeout=WAIT_TIMEOUT_S)[0] == b""
        assert process.returncode == 0
    assert brokers.find_processes() == []
    assert list(brokers.directory.iterdir()) == []
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize("is_ready", [False, True])
def test_signal_for_the_process_group_removes_everything(
    brokers: Brokers, stop_signal: int, is_ready: bool
) -> None:
    process = brokers.spawn(*COMMAND)
    if is_ready:
        read_urls(process)
    else:
        until(lambda: list(brokers.directory.glob("*/logs/node1.log")), "the node is starting")
    os.killpg(process.pid, stop_signal)
    brokers.wait_until_removed()


def test_killed_parent_removes_everything(brokers: Brokers) -> None:
    parent = brokers.spawn(*WRAPPER, *COMMAND)
    read_urls(parent)
    parent.kill()
    brokers.wait_until_removed()


def test_closed_pipe_removes_everything_behind_a_wrapper(brokers: Brokers) -> None:
    wrapper = brokers.spawn(*WRAPPER, *COMMAND)
    read_urls(wrapper)
    assert wrapper.stdout is not None
    wrapper.stdout.close()
    brokers.wait_until_removed()


def test_killed_supervisor_fails_the_command(brokers: Brokers) -> None:
    process = brokers.spawn(*COMMAND)
    read_urls(process)
    os.kill(find_supervisor(process), signal.SIGKILL)
    assert process.wait(WAIT_TIMEOUT_S) == 1
    brokers.wait_until_removed()


def test_next_command_removes_the_data_of_a_killed_one(brokers: Brokers) -> None:
    killed = brokers.spawn(*COMMAND)
    read_urls(killed)
    supervisor = find_supervisor(killed)
    killed.send_signal(signal.SIGSTOP)
    os.kill(supervisor, signal.SIGKILL)
    killed.kill()
    until(lambda: not brokers.find_processes(), "all processes have exited")
    (abandoned,) = brokers.directory.iterdir()

    read_urls(brokers.spawn(*COMMAND))

    assert not abandoned.exists()


def test_broker_outlives_the_thread_that_started_it_and_a_killed_node(brokers: Brokers) -> None:
    def start() -> dict[str, str]:
        return read_urls(brokers.spawn(*COMMAND))

    def is_serving() -> bool:
        with suppress(pika.exceptions.AMQPConnectionError):
            check_amqp(urls["amqp"])
            return True
        return False

    with ThreadPoolExecutor() as pool:
        urls = pool.submit(start).result()
    (home,) = brokers.directory.iterdir()
    os.kill(running_nodes(home)["node1"], signal.SIGKILL)
    until(lambda: "restarted" in (home / "logs" / "supervisor.log").read_text(), "the node has restarted")
    until(is_serving, "the node serves on the same port")


def test_documented_fixture_runs_a_celery_task(brokers: Brokers, tmp_path: Path) -> None:
    launcher = tmp_path / "mqconsole"
    launcher.write_text(f'#!/bin/sh\ncd "{PROJECT_ROOT}" && exec "{sys.executable}" -m mqconsole "$@"\n')
    launcher.chmod(0o755)
    run_documented_recipe(launcher, tmp_path / "application", TMPDIR=str(brokers.directory))
    assert brokers.find_processes() == []
    assert not list(brokers.directory.glob("mqconsole-*"))
