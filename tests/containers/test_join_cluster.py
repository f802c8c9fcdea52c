"""Clusters that entry points and init jobs form with ``join_cluster``. See docs/guides/cluster-formation.md."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.containers.podman import Container, Podman
from tests.timeouts import until

pytestmark = pytest.mark.slow

COOKIE = {"RABBITMQ_ERLANG_COOKIE": "the cookie of this test"}
HOSTS = ("mq1", "mq2", "mq3")
READY = "Server startup complete"
MESSAGES = [str(number) for number in range(20)]
DEFINITIONS = {
    "users": [{"name": "guest", "password": "guest", "tags": ["administrator"]}],
    "vhosts": [{"name": "/"}],
    "permissions": [{"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
    "queues": [{"name": "orders", "vhost": "/", "durable": True, "auto_delete": False, "arguments": {}}],
}
# The image includes py-amqp, for Celery.
PUBLISH_SCRIPT = f"""
import amqp
with amqp.Connection("127.0.0.1", confirm_publish=True) as connection:
    channel = connection.channel()
    channel.queue_declare("orders", durable=True, auto_delete=False)
    for body in {MESSAGES}:
        channel.basic_publish(amqp.Message(body, delivery_mode=2), routing_key="orders")
"""
DRAIN_SCRIPT = """
import amqp
with amqp.Connection("127.0.0.1") as connection:
    channel = connection.channel()
    while (message := channel.basic_get("orders", no_ack=True)) is not None:
        print(message.body)
"""
SEED_SCRIPT = """
rabbitmq-server &
rabbitmqctl stop_app; rabbitmqctl force_reset; rabbitmqctl start_app
echo provisioned; wait
"""
RESTARTING_SCRIPT = """
rabbitmq-server -detached
rabbitmqctl stop_app; rabbitmqctl reset; rabbitmqctl join_cluster rabbit@mq1
rabbitmqctl stop
echo provisioned; exec rabbitmq-server
"""
BACKGROUND_SCRIPT = """
rabbitmq-server &
rabbitmqctl stop_app; rabbitmqctl join_cluster --ram rabbit@mq1; rabbitmqctl start_app
rabbitmqctl set_policy ha-all . '{"ha-mode": "all"}'
rabbitmqctl await_online_nodes 3
rabbitmqctl cluster_status | grep -q rabbit@mq2
echo provisioned; wait
"""
INIT_JOB_SCRIPT = """
for host in mq2 mq3; do
    for command in stop_app reset "join_cluster rabbit@mq1" start_app; do rabbitmqctl -n rabbit@$host $command; done
done
rabbitmqctl -n rabbit@mq1 await_online_nodes 3
rabbitmq-diagnostics -n rabbit@mq2 check_port_connectivity
rabbitmq-plugins -n rabbit@mq3 is_enabled rabbitmq_management
"""


@pytest.fixture(autouse=True)
def _remove_containers(podman: Podman) -> Iterator[None]:
    yield
    podman.remove_containers()


def start(podman: Podman, image: str, host: str, script: str = "", *options: str, **env: str) -> Container:
    command = ("bash", "-ec", script) if script else ()
    return podman.start(host, image, *command, env=COOKIE | env, options=[f"--hostname={host}", *options])


def signal_supervisors(number: signal.Signals, *nodes: Container) -> None:
    """Signal the child of each container's init process. ``podman kill`` would stop only that init process."""
    for node in nodes:
        init_pid = node.inspect()["State"]["Pid"]
        supervisor_pid, *_ = Path(f"/proc/{init_pid}/task/{init_pid}/children").read_text().split()
        os.kill(int(supervisor_pid), number)


def wait_for_voters(node: Container, count: int) -> None:
    def has_voters() -> bool:
        result = node.exec("rabbitmq-queues", "quorum_status", "orders", "--formatter=json", check=False)
        states = [row["Raft State"] for row in json.loads(result.stdout or "[]")]
        return sorted(states) == ["follower"] * (count - 1) + ["leader"]

    until(has_voters, f"the queue has {count} voters")


def test_entry_points_form_a_cluster_that_survives_their_repetition(
    podman: Podman, image: str, tmp_path: Path
) -> None:
    definitions = tmp_path / "definitions.json"
    definitions.write_text(json.dumps(DEFINITIONS))
    definitions.chmod(0o644)
    # The seed starts last.
    second = start(podman, image, "mq2", RESTARTING_SCRIPT, MQ_CONSOLE_MODE="off")
    third = start(podman, image, "mq3", BACKGROUND_SCRIPT, MQ_CONSOLE_MODE="off")
    third.wait_for_log("asking mq1")
    mount = f"--volume={definitions}:/definitions.json"
    seed = start(
        podman, image, "mq1", SEED_SCRIPT, mount, MQ_CONSOLE_MODE="off", MQ_DEFINITIONS="/definitions.json"
    )
    nodes = seed, second, third
    for node in nodes:
        node.wait_for_log("provisioned")
    wait_for_voters(third, 3)
    third.exec("python", "-c", PUBLISH_SCRIPT)

    podman.run("kill", *HOSTS)
    podman.run("wait", *HOSTS)
    podman.run("start", *HOSTS)
    for node in nodes:
        node.wait_for_log("provisioned", 2)
    assert "this node was not reset" in second.logs()
    wait_for_voters(third, 3)
    podman.run("kill", "mq1")
    assert second.exec("python", "-c", DRAIN_SCRIPT).stdout.split() == MESSAGES


def test_a_node_that_lost_its_volume_joins_again_when_its_messages_were_consumed(
    podman: Podman, image: str
) -> None:
    seed, second, third = (start(podman, image, host, MQ_CONSOLE_MODE="off") for host in HOSTS)
    for node in (second, third):
        node.wait_for_log(READY)
        node.exec("rabbitmqctl", "join_cluster", "rabbit@mq1")
    second.exec("python", "-c", PUBLISH_SCRIPT)
    wait_for_voters(second, 3)
    seed.remove()
    signal_supervisors(signal.SIGSTOP, second, third)  # They would ask the new node to join at once.
    seed = start(podman, image, "mq1", MQ_CONSOLE_MODE="off")
    seed.wait_for_log(READY)
    seed.exec("python", "-c", PUBLISH_SCRIPT)
    signal_supervisors(signal.SIGCONT, second, third)
    second.wait_for_log("holds messages in queue 'orders'")
    assert seed.exec("python", "-c", DRAIN_SCRIPT).stdout.split() == MESSAGES
    wait_for_voters(seed, 3)
    assert seed.exec("python", "-c", DRAIN_SCRIPT).stdout.split() == MESSAGES


def test_an_init_job_forms_a_cluster_and_a_forgotten_node_joins_again(podman: Podman, image: str) -> None:
    seed, second, third = (start(podman, image, host) for host in HOSTS)
    for node in (seed, second):
        node.wait_for_log(READY)
        node.exec("python", "-c", PUBLISH_SCRIPT)
    refusal = second.exec("rabbitmqctl", "join_cluster", "rabbit@mq1", check=False)
    assert refusal.returncode == 69
    assert "holds messages in queue 'orders'" in refusal.stderr

    job = start(podman, image, "job", INIT_JOB_SCRIPT)
    assert job.wait() == 0, job.logs()
    assert "rabbit@mq2: warning: this node holds messages in queue 'orders'" in job.logs()
    wait_for_voters(seed, 3)

    third.exec("rabbitmqctl", "stop_app")
    seed.exec("rabbitmqctl", "forget_cluster_node", "rabbit@mq3")
    wait_for_voters(seed, 2)
    third.exec("bash", "-ec", "rabbitmqctl reset; rabbitmqctl start_app")
    assert "orders" not in third.exec("rabbitmqctl", "list_queues").stdout
    third.wait_for_log("Ctrl-C")  # The console also runs on the new data.
    third.exec("rabbitmqctl", "join_cluster", "rabbit@mq2")
    wait_for_voters(seed, 3)
    podman.run("kill", "mq1")
    assert third.exec("python", "-c", DRAIN_SCRIPT).stdout.split() == MESSAGES
