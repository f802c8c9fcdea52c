"""Machines that form a cluster from ``MQ_PEERS``, lose volumes, are cloned, and are removed and return."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import app_requests
from brokers.embedded.engine.control.api import Survivor
from brokers.embedded.engine.control.app_requests import AppRequest
from brokers.embedded.engine.control.client import ControlClient, Endpoint, client_tls
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from brokers.embedded.supervisor.health import Unhealthy, check_live, check_ready
from tests.cluster.machines import Machine, Machines, require_namespaces
from tests.cluster.test_machines import DRAIN_SCRIPT, PUBLISH_SCRIPT, run
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

READY = "the cluster is ready"
NAMES = ["mq-0", "mq-1", "mq-2"]


class Pod:
    """A machine that runs ``mqconsole cluster run`` under the name ``mq-<number>.mq.test``."""

    def __init__(self, machine: Machine, number: int, folder: Path) -> None:
        self.machine = machine
        self.host = f"mq-{number}.mq.test"
        self._folder = folder
        self._output = folder / f"output-{number}"
        self.process: subprocess.Popen[bytes]

    def _command(self, *arguments: str) -> list[str]:
        *enter, python = self.machine.command()
        # ``ip netns exec`` creates a mount namespace, so the host's file stays as it is.
        with_hosts = ("sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(self._folder / "hosts"))
        return [*enter, *with_hosts, python, "-m", "mqconsole", "cluster", *arguments]

    def run_command(self, *arguments: str) -> None:
        subprocess.run(
            self._command(*arguments),
            cwd=PROJECT_ROOT,
            env=self.machine.environment(),
            check=True,
            timeout=WAIT_TIMEOUT_S,
        )

    def start(self, **settings: str) -> None:
        defaults = {
            "MQ_HOST": self.host,
            "MQ_PEERS": ",".join(f"{name}.mq.test" for name in NAMES),
            "MQ_JOIN_SECRET_FILE": str(self._folder / "secret"),
            "MQ_MANAGEMENT_PORT": "0",
        }
        with self._output.open("wb") as output:
            self.process = subprocess.Popen(
                self._command("run"),
                cwd=PROJECT_ROOT,
                env=self.machine.environment(**defaults | settings),
                stdout=output,
                stderr=subprocess.STDOUT,
                preexec_fn=terminate_with_parent(),
            )

    @property
    def output(self) -> str:
        return self._output.read_text()

    def is_ready(self) -> bool:
        try:
            with self.machine.inside():
                return bool(check_ready(self.machine.home))
        except Unhealthy:
            return False

    def wait_for(self, text: str) -> None:
        until(lambda: self.process.poll() is not None or text in self.output, text)
        assert text in self.output

    def expect_refusal(self, text: str) -> None:
        assert self.process.wait(WAIT_TIMEOUT_S) != 0
        assert text in self.output

    def kill(self) -> None:
        self.machine.halt()
        self.process.wait(WAIT_TIMEOUT_S)

    def lose_volume(self) -> None:
        self.kill()
        shutil.rmtree(self.machine.home)

    @property
    def config(self) -> ClusterConfig:
        return ClusterConfig.load(self.machine.home)

    def call(self, method: str, **params: Any) -> Any:
        config = self.config
        endpoint = Endpoint(self.host, "127.0.0.1", config.local_nodes[0].peer)
        with self.machine.inside():
            client = ControlClient([endpoint], config.secret(), client_tls(config))
            return client.call(method, params, timeout=WAIT_TIMEOUT_S)

    def wait_for_members(self, names: list[str], replicas: int | None = None) -> None:
        """Wait until exactly the nodes ``names`` run, and the queue has that many voting ``replicas``."""

        def is_settled() -> bool:
            try:
                snapshot = self.call("snapshot")
            except ControlError:
                return False
            states = {node["name"]: node["state"] for node in snapshot["nodes"]}
            roles = [
                replica["role"]
                for queue in snapshot["queues"]
                for replica in queue["replicas"]
                if queue["name"] == "orders"
            ]
            has_replicas = replicas is None or sorted(roles) == ["follower"] * (replicas - 1) + ["leader"]
            return states == dict.fromkeys(names, "running") and has_replicas

        until(is_settled, f"the members are {names}")


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[list[Pod]]:
    require_namespaces()
    with Machines(tmp_path, 4) as machines:
        pods = [Pod(machine, number, tmp_path) for number, machine in enumerate(machines.all)]
        records = [f"{pod.machine.address} {pod.host}" for pod in pods]
        records += [f"{pod.machine.address} all.mq.test" for pod in pods[:3]]
        (tmp_path / "hosts").write_text("\n".join(["127.0.0.1 localhost", *records, ""]))
        (tmp_path / "secret").write_text("a secret for all machines\n")
        yield pods


def test_cluster_forms_and_replaces_lost_volumes(pods: list[Pod], tmp_path: Path) -> None:
    first, second, third, _ = pods
    (tmp_path / "wrong").write_text("a secret of another cluster")
    third.start(MQ_JOIN_SECRET_FILE=str(tmp_path / "wrong"))
    second.start()
    for pod in (second, third):
        pod.wait_for("different join secrets")
    second.wait_for("waiting for mq-0.mq.test")
    assert check_live(second.machine.home)
    with pytest.raises(Unhealthy, match="waiting for mq-0"):
        check_ready(second.machine.home)
    second.process.terminate()
    assert second.process.wait(WAIT_TIMEOUT_S) == 0

    shutil.copy(tmp_path / "secret", tmp_path / "wrong")
    second.start()
    first.start()
    third.wait_for(READY)
    run(third.machine, PUBLISH_SCRIPT, 0, 20)
    first.wait_for_members(NAMES, replicas=3)
    assert {pod.config.founders for pod in (first, second, third)} == {(1, 2, 3)}

    first.lose_volume()
    first.start()
    first.wait_for("joined the cluster as mq-0")
    second.wait_for_members(NAMES, replicas=3)

    for pod in (second, third):
        pod.lose_volume()
    for pod in (second, third):
        pod.start()
    third.wait_for("on mq-0.mq.test, run 'mqconsole cluster recover --lost mq-1 mq-2'")
    first.machine.manage("cluster", "recover", "--lost", "mq-1", "mq-2", "--yes")
    first.wait_for_members(NAMES, replicas=3)
    third.wait_for(READY)
    assert run(third.machine, DRAIN_SCRIPT) == [str(number) for number in range(20)]


def test_join_cluster_forms_a_cluster_and_replaces_a_seed_that_lost_its_volume(pods: list[Pod]) -> None:
    first, second, third, _ = pods

    def start(pod: Pod) -> None:
        pod.start(
            **{"MQ_PEERS": "", "MQ_JOIN_SECRET_FILE": "", "MQ_CONTAINER": "yes", "MQ_NODES": "1"},
            **{"RABBITMQ_ERLANG_COOKIE": "cookie", "MQ_PROMETHEUS_PORT": "0"},
        )

    def join(pod: Pod, seed: Pod) -> str:
        pod.wait_for(READY)
        with pod.machine.inside():
            request = AppRequest("join_cluster", seed.host, WAIT_TIMEOUT_S)
            return "\n".join(app_requests.send(app_requests.local_client(pod.machine.home), request).notes)

    for pod in (first, second, third):
        start(pod)
    first.wait_for(READY)
    run(first.machine, PUBLISH_SCRIPT, 0, 20)
    with pytest.raises(ControlError, match="holds messages in queue 'orders'"):
        join(first, second)
    for pod in (second, third):
        assert "was moved" in join(pod, first)
    first.wait_for_members(["node1", "mq-1", "mq-2"], replicas=3)

    first.lose_volume()
    start(first)
    first.wait_for(READY)
    assert "belong to different clusters" in join(second, first)
    join(first, second)
    second.wait_for_members(NAMES, replicas=3)
    assert run(first.machine, DRAIN_SCRIPT) == [str(number) for number in range(20)]


def test_clones_are_refused_and_a_removed_machine_returns(pods: list[Pod]) -> None:
    first, second, third, spare = pods
    for pod in (first, second, third):
        pod.start(MQ_PEERS="all.mq.test", MQ_CLUSTER_SIZE="3")
    third.wait_for(READY)
    first.wait_for_members(NAMES)

    third.kill()
    shutil.copytree(third.machine.home, spare.machine.home)
    spare.start()
    spare.expect_refusal("belongs to mq-2.mq.test, which is another machine")
    third.start()
    third.wait_for(READY)
    boot = third.call("survivors")["boot"]
    spare.start(MQ_HOST=third.host)
    spare.expect_refusal("another process already runs as mq-2")
    assert READY not in spare.output
    assert third.call("survivors")["boot"] == boot

    shutil.rmtree(spare.machine.home)
    ClusterConfig.ensure(spare.machine.home, 1)
    spare.start()
    spare.expect_refusal("is not a volume of the peers' cluster")

    spare.lose_volume()
    spare.start()
    spare.wait_for(READY)
    first.wait_for_members([*NAMES, "mq-3"])
    first.call("remove_node", node="mq-3")

    spare.wait_for("removed from the cluster; stop")
    (old_data,) = spare.machine.home.glob("removed-*")
    assert json.loads((old_data / "cluster.json").read_text())["host"] == spare.host
    spare.kill()
    spare.start()
    spare.wait_for("was just removed from the cluster")
    spare.kill()
    spare.start(MQ_REJOIN_DELAY="0")
    spare.wait_for("joined the cluster as mq-3")
    assert spare.config.local_nodes[0].id == 5


DELAY_SCRIPT = """
import pika
channel = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", stack_timeout=240)).channel()
channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
channel.queue_bind("orders", "later")
channel.confirm_delivery()
channel.basic_publish("later", "", b"due", pika.BasicProperties(delivery_mode=2, headers={"x-delay": 3_600_000}))
"""


def test_replacement_inherits_the_cluster_state_and_shrink_keeps_it(pods: list[Pod], tmp_path: Path) -> None:
    first, second, third, _ = pods
    definitions = tmp_path / "definitions.json"
    guest = {"name": "guest", "password": "guest", "tags": []}
    permission = {"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}
    definitions.write_text(json.dumps({"users": [guest], "permissions": [permission]}))
    settings = {"MQ_DEFINITIONS": str(definitions), "MQ_DEFINITIONS_SKIP_IF_UNCHANGED": "yes"}
    for pod in (first, second, third):
        pod.start(**settings)
    until(lambda: all(pod.is_ready() for pod in (first, second, third)), "all are ready")
    run(first.machine, PUBLISH_SCRIPT, 0, 20)
    run(first.machine, DELAY_SCRIPT)
    first.run_command("rotate", "console-password")

    third.lose_volume()
    third.start(**settings)
    until(third.is_ready, "the replacement is ready")
    replicas = [Survivor(*row) for row in third.call("survivors")["survivors"]]
    assert len(replicas) == 3
    assert all(replica.node in replica.voters for replica in replicas)
    assert third.config.console_password() == first.config.console_password()
    assert third.config.inherited_files() in [pod.config.inherited_files() for pod in (first, second)]

    third.run_command("shrink", "--keep", third.host)
    third.wait_for_members(["mq-2"], replicas=1)
    assert third.call("waiting", vhost="/", name="later")["messages"] == 1
    assert run(third.machine, DRAIN_SCRIPT) == [str(number) for number in range(20)]


def test_all_addresses_of_one_name_are_asked_even_without_a_size(pods: list[Pod]) -> None:
    pods[0].start(MQ_PEERS="all.mq.test")
    pods[0].wait_for("founded only when all peers answer")


def test_single_node_grows_into_a_cluster(pods: list[Pod]) -> None:
    first, second, third, _ = pods
    first.start(MQ_PEERS="", MQ_HOST="127.0.0.1", MQ_NODES="1")
    first.wait_for(READY)
    run(first.machine, PUBLISH_SCRIPT, 0, 20)
    first.kill()
    for pod in (first, second, third):
        pod.start()
    first.wait_for_members(["node1", "mq-1", "mq-2"], replicas=3)

    # The nodes that a forced recovery gave up have a majority of their own, and must not start.
    for pod in (second, third):
        pod.kill()
    first.run_command("recover", "--lost", "mq-1", "mq-2", "--yes")
    for pod in (second, third):
        pod.start()
    for pod in (second, third):
        pod.wait_for(READY)
        assert pod.output.index("was removed from the cluster") < pod.output.index("joined the cluster")
    first.wait_for_members(["node1", "mq-1", "mq-2"], replicas=3)

    first.lose_volume()
    first.start()
    second.wait_for_members(NAMES, replicas=3)
    first.kill()
    first.start(MQ_PEERS="", MQ_NODES="1")
    first.wait_for(READY)
    assert run(first.machine, DRAIN_SCRIPT) == [str(number) for number in range(20)]


def test_admission_is_repeated_if_the_response_was_not_saved(pods: list[Pod], tmp_path: Path) -> None:
    first, second, *_ = pods
    second.start(MQ_PEERS=first.host)
    second.wait_for("waiting for mq-0.mq.test")
    second.kill()
    shutil.copytree(second.machine.home, tmp_path / "applicant")
    first.start(MQ_PEERS=first.host)
    first.wait_for(READY)

    # A directory in place of the secret makes the process fail between the admission and saving cluster.json.
    (second.machine.home / "cluster" / "secret").mkdir()
    second.start(MQ_PEERS=first.host)
    second.expect_refusal("secret")
    assert first.call("cluster_info")["nodes"] == {"mq-0": True, "mq-1": False}
    (second.machine.home / "cluster" / "secret").rmdir()
    second.start(MQ_PEERS=first.host)
    second.wait_for(READY)
    assert second.config.local_nodes[0].id == 2

    # The same key on a volume without the node's votes must not become that node again.
    second.lose_volume()
    shutil.copytree(tmp_path / "applicant", second.machine.home)
    second.start(MQ_PEERS=first.host)
    second.wait_for("applying with a new key")


def test_remote_guest_is_refused(pods: list[Pod]) -> None:
    pods[0].start(MQ_LOOPBACK_USERS="none")
    pods[0].expect_refusal("guest must not connect from other machines")
