"""Machines that return with another address or name keep their identity and their messages."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.supervisor import console_host
from tests.cluster.machines import Machine, Machines, require_namespaces
from tests.cluster.test_machines import DRAIN_SCRIPT, PUBLISH_SCRIPT, run, wait_for_nodes
from tests.timeouts import until

pytestmark = pytest.mark.slow


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    require_namespaces()
    with Machines(tmp_path) as network:
        for machine in network.all:
            machine.hosts_file = tmp_path / "hosts"
            machine.settings["RESOLV_MULTI"] = "on"  # Return every address of a name.
        set_names(network.all[0], {})
        yield network.all


def set_names(machine: Machine, addresses: Mapping[str, list[str]]) -> None:
    """Set the names that all machines resolve."""
    assert machine.hosts_file is not None
    lines = [f"{address} {name}\n" for name, listed in addresses.items() for address in listed]
    machine.hosts_file.write_text("".join(["127.0.0.1 localhost\n", *lines]))


def restart(machine: Machine, **environment: str) -> None:
    machine.halt()
    machine.start("manage.py", "cluster", "run", **environment)


def wait_for_hosts(machines: list[Machine], hosts: list[str], restarted: Machine | None = None) -> None:
    """Wait until all nodes run at ``hosts``, after a restart of all machines or only of ``restarted``."""

    def stored(machine: Machine) -> list[str]:
        return [
            node.host for node in sorted(ClusterConfig.load(machine.home).nodes, key=lambda node: node.id)
        ]

    until(lambda: all(stored(machine) == hosts for machine in machines), f"cluster.json has {hosts}")
    for machine in [restarted] if restarted else machines:
        machine.wait_for("the cluster is ready")
    wait_for_nodes(*machines, addresses=[f"{host}:5672" for host in hosts])


def node_log(machine: Machine) -> str:
    name = ClusterConfig.load(machine.home).local_nodes[0].name
    return (machine.home / "logs" / f"{name}.log").read_text()


def test_cluster_recovers_when_ip_addresses_change(machines: list[Machine]) -> None:
    first, second, third = machines
    first.run_nodes(MQ_HOST=first.address, MQ_NODES="1", MQ_ZONE="rack-1")
    second.join(first)
    third.join(first)
    run(first, PUBLISH_SCRIPT, 0, 50)
    with first.inside():
        console_host.claim(first.home, "tasks")

    # The others dial the first node, so they depend on its announcement.
    first.halt()
    first.change_address("10.77.0.11")
    restart(first, MQ_HOST=first.address)
    wait_for_hosts(machines, ["10.77.0.11", "10.77.0.2", "10.77.0.3"], first)

    # No stored address works, and there is no majority.
    hosts = ["10.92.0.1", "10.92.0.2", "10.92.0.3"]
    for machine, address in zip(machines, hosts, strict=True):
        machine.halt()
        machine.change_address(address)
    for machine in machines:
        restart(machine, MQ_HOST=machine.address, MQ_PEERS=",".join(hosts))
    wait_for_hosts(machines, hosts)
    run(second, PUBLISH_SCRIPT, 50, 100)

    # Each machine gets the previous address of another one.
    hosts = [*hosts[1:], hosts[0]]
    for machine, address in zip(machines, hosts, strict=True):
        machine.halt()
        machine.change_address(address)
    for machine in machines:
        restart(machine, MQ_HOST=machine.address)
    wait_for_hosts(machines, hosts)

    assert run(third, DRAIN_SCRIPT) == [str(number) for number in range(100)]
    with third.inside():
        control = ControlClient.from_config(ClusterConfig.load(third.home))
        assert control.call("console_host")["host"] == first.address
        zones = {node["name"]: node["zone"] for node in control.call("snapshot")["nodes"]}
    assert zones == {"node1": "rack-1", "node2": "", "node3": ""}


def test_names_follow_new_addresses_and_a_copy_displaces_no_member(machines: list[Machine]) -> None:
    first, second, third = machines
    first.run_nodes(MQ_HOST="mq1", MQ_NODES="1")  # The name does not resolve yet.
    set_names(first, {"mq1": [first.address], "mq2": [second.address], "mq3": [third.address]})
    second.settings["MQ_HOST"] = "mq2"
    second.join(first)
    third.join(second)
    run(first, PUBLISH_SCRIPT, 0, 50)
    restart(third, MQ_HOST="mq3")
    names = ["mq1", "mq2", "mq3"]
    wait_for_hosts(machines, names, third)

    for number, machine in enumerate(machines, 1):
        machine.halt()
        machine.change_address(f"10.92.0.{number + 10}")
    # Each name also lists an address that drops packets, and one that belongs to another member.
    set_names(
        first,
        {
            name: ["10.92.0.1", machines[index - 1].address, machines[index].address]
            for index, name in enumerate(names)
        },
    )
    for machine in machines:
        restart(machine)
    wait_for_hosts(machines, names)
    run(second, PUBLISH_SCRIPT, 50, 100)

    third.destroy()
    shutil.copytree(second.home / "cluster", third.home / "cluster")
    restart(third, MQ_HOST=third.address)
    third.wait_for("node2 is still running on mq2")
    # The copy may have missed the original when it started, so the other machines check too.
    ClusterConfig.ensure(third.home, host=third.address)
    restart(third)
    until(lambda: "refusing the move of node2" in node_log(first), "the copy is refused")
    assert "its machine still answers at mq2" in node_log(first)
    assert ClusterConfig.load(first.home).node("node2").host == "mq2"
    assert run(second, DRAIN_SCRIPT) == [str(number) for number in range(100)]
