"""``mqconsole cluster rotate`` replaces credentials under traffic, on one machine and on several."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pika
import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient, Disconnected, endpoints_of, watch
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.credentials import Credential
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.rotation import RotationFailed, Rotator, rotate
from tests.cluster.harness import Cluster, Control, free_base_port, free_port
from tests.cluster.machines import Machine, Machines, require_namespaces
from tests.cluster.stack import RunProcess
from tests.cluster.test_machines import wait_for_nodes
from tests.cluster.traffic import Traffic
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow


def manage(home: Path, *arguments: str) -> str:
    result = subprocess.run(
        [sys.executable, "manage.py", *arguments],
        cwd=PROJECT_ROOT,
        env={**os.environ, "MQ_HOME": str(home)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )
    assert not result.returncode, result.stdout + result.stderr
    return result.stdout


def log_in(port: int, password: str) -> pika.BlockingConnection:
    credentials = pika.PlainCredentials(CONSOLE_USER, password)
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, credentials=credentials))


def start_traffic(ports: list[int]) -> Traffic:
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", ports[0])) as connection:
        connection.channel().queue_declare("orders", durable=True)
    traffic = Traffic("orders")
    traffic.window = 5
    for port in ports:
        traffic.consume([port])
        traffic.publish([port])
    wait_for_confirms(traffic)
    return traffic


def wait_for_confirms(traffic: Traffic) -> None:
    target = traffic.confirmed() + 50
    until(lambda: traffic.confirmed() > target, "messages are confirmed")


def interrupt(home: Path, credential: Credential, after: int) -> None:
    """Run a rotation that stops after a number of calls to nodes."""

    class Interrupted(Rotator):
        calls = 0

        def _call(self, name: str, step: api.RotationStep[Any]) -> Any:
            if step.method not in ("rotation_status", "rotation_note"):
                self.calls += 1
            if self.calls > after:
                raise KeyboardInterrupt
            return super()._call(name, step)

    with pytest.raises(KeyboardInterrupt):
        Interrupted(home, credential, print).run()


def test_the_old_secret_and_password_stop_working_and_traffic_continues(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster().start()
    config = cluster.config
    traffic = start_traffic([node.amqp for node in config.nodes])
    old_secret = config.secret()
    old_password = config.console_password()
    intruder = log_in(config.nodes[1].amqp, old_password)

    async def rotate_while_watching() -> None:
        async with (
            asyncio.timeout(WAIT_TIMEOUT_S),
            aclosing(watch(endpoints_of(config), old_secret)) as stolen,
            aclosing(EmbeddedCluster(config.home).watch()) as console,
        ):
            assert not isinstance(await anext(stolen), Disconnected)
            assert (await anext(console)).full
            assert "Verified" in await asyncio.to_thread(manage, config.home, "cluster", "rotate", "secret")
            while not isinstance(await anext(stolen), Disconnected):
                pass
            while not (change := await anext(console)).full:
                assert not change.lost

    asyncio.run(rotate_while_watching())
    with pytest.raises(ControlError, match="does not know this cluster's secret"):
        cluster.control.call("ping")
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="password was rotated"):
        intruder.sleep(WAIT_TIMEOUT_S)
    for node in config.nodes:
        with pytest.raises(pika.exceptions.ProbableAuthenticationError):
            log_in(node.amqp, old_password)
        log_in(node.amqp, config.console_password()).close()
    wait_for_confirms(traffic)
    traffic.finish().check()
    stored = b"".join(path.read_bytes() for path in config.folder.rglob("*.json"))
    assert old_secret.hex().encode() not in stored
    assert "Nothing to rotate" in manage(config.home, "cluster", "rotate", "certificates")


def test_a_rotation_is_refused_while_a_node_is_down_and_can_be_interrupted(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster().start()
    config = cluster.config
    used = {config.secret()}
    cluster.kill("node2")
    with pytest.raises(RotationFailed, match=r"was not rotated.*node2"):
        rotate(config.home, Credential.SECRET, print)
    assert not any(map(config.rotation, Credential))
    cluster.start_node("node2")
    cluster.wait_until_complete()
    for calls in (1, 4, 7, 10):
        interrupt(config.home, Credential.SECRET, calls)
        used.add(config.secret())
        cluster.control = Control.from_config(config)
        cluster.restart("node2")
        cluster.wait_until_complete()
    rotate(config.home, Credential.SECRET, print)
    for secret in used:
        with pytest.raises(ControlError):
            ControlClient(endpoints_of(config), secret).call("ping")


def test_a_later_rotation_supersedes_an_earlier_one(make_cluster: Callable[..., Cluster]) -> None:
    home = make_cluster(nodes=1).start().config.home
    earlier, later = (Rotator(home, Credential.SECRET, print) for _ in range(2))
    earlier._step(api.RotationBegin(*earlier._rotation, "1" * 64))
    later._step(api.RotationBegin(*later._rotation, "2" * 64))
    for step in (api.RotationActivate, api.RotationRetire):
        with pytest.raises(RotationFailed, match="another rotation"):
            earlier._step(step(*earlier._rotation))


SHORTEN_AUDIT_INTERVAL_SCRIPT = """
from django_celery_beat.models import IntervalSchedule, PeriodicTask
task = PeriodicTask.objects.get(name="export audit head")
task.interval = IntervalSchedule.objects.create(every=1, period="seconds")
task.save()
"""


def test_the_console_follows_a_rotation_without_a_restart(tmp_path: Path, migrated: Path) -> None:
    home = tmp_path / "home"
    home.mkdir()
    shutil.copy(migrated, home / "console.sqlite3")
    stack = RunProcess(home, free_base_port(1), free_port(), MQ_NODES="1")
    try:
        stack.wait_until_up()
        log = home / "logs" / "services.log"
        until(lambda: " ready." in log.read_text(), "the worker is connected")
        for credential in ("console-password", "secret"):
            manage(home, "cluster", "rotate", credential)
        start = len(log.read_text())
        manage(home, "shell", "--command", SHORTEN_AUDIT_INTERVAL_SCRIPT)
        # Beat sends this task and the worker runs it, so both have logged in with the new password.
        until(lambda: "audit head" in log.read_text()[start:], "the periodic audit task runs")
        assert "; restarting in " not in (home / "logs" / "supervisor.log").read_text()
        events = manage(home, "audit", "export", "--json")
        assert events.count("credentials.rotation-finished") == 3
        assert stack.interrupt()[0] == 0
    finally:
        stack.process.kill()


TRAFFIC = """
import django, json, os, sys
os.environ["DJANGO_SETTINGS_MODULE"] = "mqconsole.settings"
django.setup()
from tests.cluster.test_rotation import start_traffic, wait_for_confirms
traffic = start_traffic([5672])
print("running", flush=True)
sys.stdin.read()
wait_for_confirms(traffic)
print(json.dumps(traffic.finish().check()))
"""


def test_machines_rotate_their_certificates_and_secret_under_traffic(tmp_path: Path) -> None:
    require_namespaces()
    with Machines(tmp_path) as machines:
        first, second, third = machines.all
        first.run_nodes(MQ_HOST=first.address, MQ_NODES="2", MQ_ZONE="rack-1")
        second.join(first)
        everywhere = [f"{first.address}:5672", f"{first.address}:5673", f"{second.address}:5672"]
        wait_for_nodes(first, second, addresses=everywhere)
        stolen = Machine(third.namespace, third.address, tmp_path / "stolen")
        (stolen.home / "cluster").mkdir(parents=True)

        def steal(*names: str) -> None:
            for name in names:
                shutil.copy(second.home / "cluster" / name, stolen.home / "cluster")

        steal("cluster.json", "secret", "machine.key", "machine.pem")
        stolen.manage("cluster", "status")
        invitation = first.manage("cluster", "invite").partition("JOIN=")[2].strip()
        command = first.command("-c", TRAFFIC)
        with subprocess.Popen(
            command, env=first.environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as traffic:
            assert traffic.stdout is not None
            assert traffic.stdout.readline() == "running\n"
            for credential in (Credential.CERTIFICATES, Credential.SECRET):
                # Only the first machine has switched to the new value when the second one restarts.
                with first.inside():
                    interrupt(first.home, credential, 7 if credential is Credential.CERTIFICATES else 4)
                second.stop()
                second.run_nodes()
                wait_for_nodes(first, second, addresses=everywhere)
                assert "Verified" in second.manage("cluster", "rotate", credential)
                # Give the thief everything that is current, except the credential that was rotated.
                steal("cluster.json", *(["machine.key"] if credential is Credential.SECRET else []))
                with pytest.raises(AssertionError, match="no node responded"):
                    stolen.manage("cluster", "status")
            assert json.loads(traffic.communicate(timeout=WAIT_TIMEOUT_S)[0])["confirmed"]

        with pytest.raises(AssertionError, match="invitation was already used"):
            third.run_nodes("--join", invitation)
        first.stop()
        first.run_nodes()
        third.join(second)
        wait_for_nodes(*machines.all, addresses=[*everywhere, f"{third.address}:5672"])
        assert "Verified" in third.manage("cluster", "rotate", "certificates")
        with third.inside():
            nodes = ControlClient.from_config(ClusterConfig.load(third.home)).call("snapshot")["nodes"]
        assert [node["zone"] for node in nodes[:2]] == ["rack-1", "rack-1"]
