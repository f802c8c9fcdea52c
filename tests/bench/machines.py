"""Either broker on three machines (network namespaces) with one node each. Requires root."""

from __future__ import annotations

import os
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.api import GetSnapshot
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.supervisor.child import terminate_with_parent
from brokers.embedded.supervisor.nodes import are_all_nodes_ready
from tests.bench import builds, rabbitmq
from tests.bench.deployments import Deployment, Node
from tests.bench.results import BUILDS
from tests.cluster.machines import Machine, Machines
from tests.timeouts import until

AMQP_PORT: Final = 5672
CLOSED_PORT: Final = 9
ROUND_TRIP_MS: Final = 1.5
CALIBRATION_ROUNDS: Final = 3
RABBITMQ_OUTPUT: Final = "output"
MTU_BYTES: Final = 65_000
"""The network is emulated in a process, so large packets leave more CPU time for the brokers."""


@contextmanager
def on_machines(broker: str) -> Iterator[Deployment]:
    """Run three nodes with a round-trip time of ``ROUND_TRIP_MS``. Clients run on their node's machine."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as home,
        Machines(Path(home), mtu=MTU_BYTES, label=broker[0]) as machines,
    ):
        round_trip_ms = _calibrate(machines)
        first, *others = machines.all
        if broker in BUILDS:
            for machine in machines.all:
                machine.settings |= builds.environment(broker)
            first.run_nodes(MQ_HOST=first.address, MQ_NODES="1")
            for other in others:
                other.join(first)
        else:
            for machine in machines.all:
                start_rabbitmq(machine, [] if machine is first else [first, machine])
        nodes = [Node(AMQP_PORT, machine.pids, machine.inside) for machine in machines.all]
        deployment = Deployment(nodes, round_trip_ms=round_trip_ms)
        if broker in BUILDS:
            deployment.wait_until_ready = lambda: until(
                lambda: all(sees_all_nodes(machine, broker) for machine in machines.all),
                "all nodes are running",
            )
        deployment.wait_until_ready()
        yield deployment


def _calibrate(machines: Machines) -> float:
    """Set the delay of all links, less the time that the switch adds, and return the round-trip time in ms."""
    delay_ms = round_trip_ms = 0.0
    for _ in range(CALIBRATION_ROUNDS):
        delay_ms = max(0.0, delay_ms + (ROUND_TRIP_MS - round_trip_ms) / 2)
        for machine in machines.all:
            machines.set_all_links(machine, delay=delay_ms / 1000)
        with machines.all[0].inside():
            round_trip_ms = statistics.median(time_refusal_ms(machines.all[1]) for _ in range(100))
    return round_trip_ms


def time_refusal_ms(target: Machine) -> float:
    """Return the time from a SYN to the RST of a closed port, which is one round trip."""
    with socket.socket() as probe:
        started_at = time.perf_counter()
        probe.connect_ex((target.address, CLOSED_PORT))
        return (time.perf_counter() - started_at) * 1000


def sees_all_nodes(machine: Machine, build: str) -> bool:
    config = ClusterConfig.load(machine.home)
    with machine.inside(), suppress(ControlError):  # The caller tries again.
        control = ControlClient.from_config(config)
        node = config.local_nodes[0].name
        builds.verify(control, node, build)
        return are_all_nodes_ready(control.send(GetSnapshot(), node=node))
    return False


def start_rabbitmq(
    machine: Machine, members: Sequence[Machine], settings: Sequence[str] = ()
) -> subprocess.Popen[bytes]:
    """Start or restart a node, with additional lines for ``rabbitmq.conf``, and wait until it is ready."""
    process = spawn_rabbitmq(machine, members, settings)
    wait_for_rabbitmq(machine)
    return process


def spawn_rabbitmq(
    machine: Machine, members: Sequence[Machine], settings: Sequence[str] = ()
) -> subprocess.Popen[bytes]:
    """Like ``start_rabbitmq``, but return at once."""
    home = machine.home
    home.mkdir(parents=True, exist_ok=True)
    cookie = home / ".erlang.cookie"
    cookie.write_text("machines")
    cookie.chmod(0o400)
    config_key = "cluster_formation.classic_config.nodes"
    lines = [f"{config_key}.{at} = rabbit@{member.address}" for at, member in enumerate(members, 1)]
    (home / "rabbitmq.conf").write_text("\n".join([*lines, *settings, ""]))
    environment = {
        "HOME": str(home),
        "PATH": rabbitmq.REFERENCE.search_path,
        "RABBITMQ_NODENAME": f"rabbit@{machine.address}",
        "RABBITMQ_USE_LONGNAME": "true",
        "RABBITMQ_MNESIA_BASE": str(home),
        "RABBITMQ_LOG_BASE": str(home),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "plugins"),
        "RABBITMQ_CONF_ENV_FILE": str(home / "env"),
        "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
        "ERL_CRASH_DUMP": str(home / "erl_crash.dump"),
    }
    with machine.inside(), (home / RABBITMQ_OUTPUT).open("wb") as output:
        return subprocess.Popen(
            [str(rabbitmq.REFERENCE.scripts / "rabbitmq-server")],
            env={**os.environ, **environment, **machine.settings},
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            preexec_fn=terminate_with_parent(),
        )


def wait_for_rabbitmq(machine: Machine) -> None:
    until(
        lambda: rabbitmq.STARTUP_MESSAGE in (machine.home / RABBITMQ_OUTPUT).read_text(errors="replace"),
        f"RabbitMQ starts on {machine.address}",
    )
