"""A cluster on three machines that join by invitation, and the loss of machines."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from brokers.embedded.supervisor.forced_recovery import invitation_reports
from tests.cluster.machines import INVITATION_PREFIX, Machine, Machines, require_namespaces
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

PUBLISH_SCRIPT = """
import pika, sys
first, last = map(int, sys.argv[1:])
channel = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", 5672, stack_timeout=240)).channel()
channel.confirm_delivery()
channel.queue_declare("orders", durable=True)
for number in range(first, last):
    channel.basic_publish("", "orders", str(number).encode(), mandatory=True)
"""
DRAIN_SCRIPT = """
import pika
channel = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", 5672, stack_timeout=240)).channel()
while (delivery := channel.basic_get("orders", auto_ack=True))[0] is not None:
    print(delivery[2].decode())
"""
WAIT_FOR_STATES_SCRIPT = """
import json, sys, time
from pathlib import Path
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.client import ControlClient
control = ControlClient.from_config(ClusterConfig.load(Path(sys.argv[1])))
wanted = json.loads(sys.argv[2])
while {node["amqp"]: node["state"] for node in control.call("snapshot")["nodes"]} != wanted:
    time.sleep(0.1)
"""


def run(machine: Machine, program: str, *arguments: object) -> list[str]:
    """Run a Python script on a machine and return its output lines."""
    command = machine.command("-c", program, *map(str, arguments))
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
    assert not result.returncode, result.stderr
    return result.stdout.splitlines()


def wait_for_nodes(*machines: Machine, addresses: list[str]) -> None:
    """Wait until each machine reports exactly the nodes at ``addresses``, all running."""
    for machine in machines:
        run(machine, WAIT_FOR_STATES_SCRIPT, machine.home, json.dumps(dict.fromkeys(addresses, "running")))


def test_machines_join_and_cluster_survives_machine_loss(tmp_path: Path) -> None:
    require_namespaces()
    with Machines(tmp_path) as machines:
        first, second, third = machines.all
        first.run_nodes(MQ_NODES="1")  # The cluster starts on loopback.
        run(first, PUBLISH_SCRIPT, 0, 100)
        first.stop()
        first.run_nodes(MQ_HOST=first.address)

        invitation = first.manage("cluster", "invite").partition(INVITATION_PREFIX)[2].strip()
        second.start("manage.py", "cluster", "run", "--join", "-", stdin=invitation)
        second.wait_for("the cluster is ready")
        third.join(second)
        all_addresses = [f"{machine.address}:5672" for machine in machines.all]
        wait_for_nodes(*machines.all, addresses=all_addresses)
        audited = [report["machine"] for report in invitation_reports(first.home)]
        assert audited == [first.address, second.address]
        replicas_pattern = re.compile(
            r"node1 (leader|follower), node2 (leader|follower), node3 (leader|follower)$"
        )
        until(
            lambda: replicas_pattern.search(first.manage("cluster", "status")), "the queue is on all machines"
        )

        stolen = first.home.with_name("stolen")
        first.home.rename(stolen)
        first.destroy()
        run(second, PUBLISH_SCRIPT, 100, 200)
        first.join(third)  # A new machine with the old one's address.
        wait_for_nodes(second, addresses=all_addresses)

        with pytest.raises(AssertionError, match="no node responded"):
            Machine(first.namespace, first.address, stolen).manage("cluster", "status")
        recover = ("cluster", "recover", "--yes", "--lost", "node2", "node4")
        with pytest.raises(AssertionError, match="node2 is still running"):
            third.manage(*recover)

        # Now lose two machines at once.
        first.destroy()
        second.destroy()
        assert "Queue 'orders' in '/' resumes from node3: messages published since 20" in third.manage(
            *recover
        )
        first.join(third)
        assert run(first, DRAIN_SCRIPT) == [str(number) for number in range(200)]


BACKUP_WITH_RUNNING_OPERATION_SCRIPT = """
from datetime import timedelta
from django.core.management import call_command
from django.utils import timezone
from brokers.models import Cluster, Operation
from mqconsole.accounts.models import User
User.objects.create_user("night.shift")
kinds = "pause-queue-many", "purge-many"
for kind in kinds:
    Operation.objects.create(
        kind=kind, cluster=Cluster.objects.get(), params={"queues": [["/", "orders"]]}, state="running",
        lease="another process", leased_until=timezone.now() + timedelta(minutes=1),
    )
call_command("console_database", "backup")
# Only the backup may contain them: the first console would run them itself once the leases expire.
Operation.objects.filter(kind__in=kinds).update(state="cancelled")
"""
CHECK_RESTORED_SCRIPT = """
import time
from brokers.models import Operation
from mqconsole.accounts.models import User
print(*User.objects.values_list("username", flat=True))
assert Operation.objects.get(kind="purge-many").state == "failed"
while Operation.objects.get(kind="pause-queue-many").state != "paused":
    time.sleep(0.1)
"""


def test_cluster_expands_to_three_machines_and_console_survives_loss_of_first(
    tmp_path: Path, migrated: Path
) -> None:
    require_namespaces()
    with Machines(tmp_path) as machines:
        first, second, third = machines.all
        for machine in machines.all:
            machine.settings = {
                "MQ_BACKUPS": str(tmp_path / "backups"),
                "MQ_BACKUP_KEY": "a backup key for tests",
            }
        first.home.mkdir()
        shutil.copy(migrated, first.home / "console.sqlite3")
        first.run_console(MQ_HOST=first.address, MQ_NODES="3")
        second.join(first)
        third.join(first)
        first.manage("operate", "consolidate-nodes")
        all_addresses = [f"{machine.address}:5672" for machine in machines.all]
        wait_for_nodes(second, addresses=all_addresses)

        shell = ("shell", "--verbosity", "0", "--command")
        first.manage(*shell, BACKUP_WITH_RUNNING_OPERATION_SCRIPT)
        third.stop()
        third.run_console(until="only nodes run here")

        machines.set_all_links(first, loss=1.0)
        second.stop()
        second.manage("console_database", "restore")
        second.run_console()
        run(third, PUBLISH_SCRIPT, 0, 100)
        # A purge that was running at backup time must not be repeated on newer messages.
        assert second.manage(*shell, CHECK_RESTORED_SCRIPT).split() == ["admin", "night.shift"]

        machines.set_all_links(first)
        log = first.home / "logs" / "supervisor.log"
        until(lambda: "only nodes run here" in log.read_text(), "the first console steps down")
        first.stop()
        first.run_console(until="only nodes run here")
        wait_for_nodes(third, addresses=all_addresses)
        assert len(run(third, DRAIN_SCRIPT)) == 100

        second.stop()
        second.run_nodes()
        first.stop()
        first.manage("console_database", "take-over")
        first.run_console()
