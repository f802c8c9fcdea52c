"""Run operations on RabbitMQ while its nodes are killed or stopped, and restarted.

Each operation must either succeed with all its guarantees, or fail with an error that explains the remaining
steps. Runs are seeded; ``--seed`` and ``--seeds`` replace the regression seeds.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, Final

import pika
import pytest

from brokers import adapters
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.histories import HistoryLimits
from brokers.domain.errors import ClusterError, RequestRejected
from brokers.features.moves import shovels
from brokers.features.moves.planning import MOVE_PREFIX
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import REFERENCE, RabbitCluster
from tests.peers.clients import require_rabbitmq
from tests.peers.operation_runner import VHOST, Trial
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

NODES: Final = 3
MESSAGES: Final = 2000
OTHER_VHOST: Final = "away"
"""A second virtual host, for move destinations and for operations that block all clients."""


@pytest.fixture(scope="module")
def thread() -> Iterator[Executor]:
    """A thread that outlives the cluster: processes die with the thread that started them (PR_SET_PDEATHSIG)."""
    with ThreadPoolExecutor(1) as pool:
        yield pool


@pytest.fixture(scope="module")
def rabbit(thread: Executor, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RabbitCluster]:
    """A dedicated RabbitMQ cluster."""
    require_rabbitmq(REFERENCE)
    with RabbitCluster(tmp_path_factory.mktemp("chaos"), NODES, management=True) as cluster:
        yield cluster


@contextmanager
def faults(thread: Executor, rabbit: RabbitCluster, rng: random.Random) -> Iterator[None]:
    """Stop and restart one node at a time. All nodes are running on exit."""
    stop_event = threading.Event()

    def restart_nodes() -> None:
        while not stop_event.wait(rng.uniform(3, 10)):
            number = rng.randrange(NODES)
            signal_number = rng.choice((signal.SIGKILL, signal.SIGTERM))
            log(f"sending {signal_number.name} to node {number}")
            rabbit.stop_node(number, signal_number)
            time.sleep(rng.uniform(0, 6))
            rabbit.restart_node(number)
            log(f"node {number} is ready")

    future = thread.submit(restart_nodes)
    try:
        yield
    finally:
        stop_event.set()
        future.result()


class Chaos:
    """Runs operations for one seed. ``plain`` is the same cluster, configured without CLI commands."""

    def __init__(self, rabbit: RabbitCluster, row: Cluster, plain: Cluster) -> None:
        self.row = row
        self.plain = plain
        self.adapter = row.adapter()
        self.missing: list[str] = []
        self._port = rabbit.ports[0]

    def trial(self, name: str, vhost: str = VHOST) -> Trial:
        """Return a helper that declares and inspects the queue ``name``."""
        return Trial(name, self.row, self.plain, self._port, vhost=vhost)

    def run_operation(self, kind: str, **params: Any) -> Operation:
        """Start an operation as soon as its plan allows, and return it when it has finished."""
        row = self.row
        last_error = ""

        def try_start() -> Operation | None:
            nonlocal last_error
            try:
                plan = OPERATION_TYPES[kind].plan(row, row.adapter(), params)
                if plan.refusal:
                    raise RequestRejected(plan.refusal)
            except ClusterError as error:
                if str(error) != last_error:
                    log(f"{kind} cannot start: {error}")
                last_error = str(error)
                time.sleep(1)
                return None
            return runner.start(OPERATION_TYPES[kind], row, plan, created_by=None)

        operation = until(try_start, f"{kind} can start")
        deadline = time.monotonic() + 2 * WAIT_TIMEOUT_S
        while operation.state in Operation.OPEN_STATES:
            assert time.monotonic() < deadline, f"{kind} did not finish: {operation.step}"
            if not worker.run_slice(operation.pk):
                time.sleep(0.1)
            operation.refresh_from_db()
        log(f"{kind}: {operation.state}, {operation.error or operation.step}")
        assert operation.state == Operation.State.DONE or operation.error or operation.problems
        return operation

    def is_healthy(self) -> bool:
        """Return whether all nodes and leaders are up. The management API may recover later than AMQP."""
        try:
            snapshot = self.adapter.snapshot()
        except ClusterError:
            return False
        missing = [node.name for node in snapshot.nodes if not node.running]
        missing += [f"{queue.name} ({queue.type})" for queue in snapshot.queues if not queue.led]
        if missing != self.missing:
            self.missing = missing
            log(f"stopped nodes and leaderless queues: {missing}")
        return not missing


def log(text: str) -> None:
    """Print a timestamped line to help diagnose a failure."""
    print(time.strftime("%X"), text, flush=True)


def fill(trial: Trial, exchange: str = "") -> None:
    """Publish numbered messages."""
    properties = pika.BasicProperties(delivery_mode=2)
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", trial.port, trial.vhost)
    ) as connection:
        channel = connection.channel()
        for number in range(MESSAGES):
            if number == MESSAGES - 1:
                # queues preserve order, so confirming the last message covers all
                channel.confirm_delivery()
            channel.basic_publish(exchange, trial.kind, str(number).encode(), properties, mandatory=True)


def message_numbers(trial: Trial, name: str = "") -> list[int]:
    """Return the numbers of all messages in a queue without removing them."""
    with trial.channel() as channel:
        count = channel.queue_declare(name or trial.kind, passive=True).method.message_count
        # without this, quorum queues deliver at most 2,000 unacked messages
        channel.basic_qos(prefetch_count=count)
        received = [int(body) for _, _, body in islice(channel.consume(name or trial.kind), count)]
        channel.cancel()
    return received


Scenario = Callable[[Chaos], Iterator[None]]
"""A generator with three phases: set up, run the operation during node failures, and verify after recovery."""


def failover_scenario(chaos: Chaos) -> Iterator[None]:
    trial = chaos.trial("fails-over")
    trial.declare()
    fill(trial)
    yield
    chaos.run_operation("failover", vhost=VHOST, name=trial.kind, target=None)
    yield
    assert sorted(message_numbers(trial)) == list(range(MESSAGES))
    assert len(chaos.adapter.queue(*trial.queue).replicas) == NODES


def stream_restart_scenario(chaos: Chaos) -> Iterator[None]:
    trial = chaos.trial("restarts")
    trial.declare(queue_type="stream")
    fill(trial)
    yield
    chaos.run_operation("failover", vhost=VHOST, name=trial.kind, target=None)
    yield
    assert chaos.adapter.queue(*trial.queue).leader
    until(lambda: trial.count() == MESSAGES, "the stream has all messages")


def drain_scenario(chaos: Chaos) -> Iterator[None]:
    yield
    node = chaos.adapter.snapshot().nodes[1].name
    chaos.run_operation("drain", node=node)
    chaos.run_operation("undrain", node=node)
    yield
    states = ["running"] * NODES  # any node may answer, and some learn of the change later
    until(lambda: [member.state for member in chaos.adapter.snapshot().nodes] == states, "all nodes are back")


def replay_scenario(chaos: Chaos) -> Iterator[None]:
    trial = chaos.trial("replays")
    trial.bind()
    trial.declare("copies")
    histories = chaos.adapter.histories()
    browser = chaos.adapter.browser()
    assert histories is not None
    histories.enable(trial.queue, HistoryLimits(100 << 20, 3600))
    fill(trial, trial.kind)
    until(
        lambda: browser.bound(trial.queue, MessageSelection(history=True)).end == MESSAGES,
        "the history has all messages",
    )
    yield
    operation = chaos.run_operation("replay", vhost=VHOST, name=trial.kind, to_queue="copies")
    yield
    if operation.state == Operation.State.DONE:
        assert set(message_numbers(trial, "copies")) == set(range(MESSAGES))


def move_scenario(chaos: Chaos) -> Iterator[None]:
    trial = chaos.trial("moves")
    trial.declare()
    fill(trial)
    yield
    operation = chaos.run_operation(
        "move-queue",
        vhost=VHOST,
        name=trial.kind,
        to_cluster=chaos.plain.slug,
        to_vhost=OTHER_VHOST,
        accept_risks=["alteration"],
    )
    yield
    moved = message_numbers(chaos.trial(trial.kind, OTHER_VHOST))
    assert {*moved, *message_numbers(trial)} == set(range(MESSAGES))
    if operation.state == Operation.State.DONE:
        assert len(moved) >= MESSAGES
    users = [
        user.name for user in chaos.adapter.administration().users() if user.name.startswith(MOVE_PREFIX)
    ]
    assert not users or users[0] in operation.error


def conversion_scenario(chaos: Chaos) -> Iterator[None]:
    trial = chaos.trial("changes", OTHER_VHOST)  # avoids disconnecting the other scenarios
    trial.declare(queue_type="classic")
    fill(trial)
    yield
    params: dict[str, Any] = {"queues": [[OTHER_VHOST, trial.kind]]}
    if chaos.run_operation("convert-to-quorum", **params).state != Operation.State.DONE:
        chaos.run_operation("convert-to-quorum", **params)
    yield
    if chaos.adapter.queue(*trial.queue).type != "quorum":
        chaos.run_operation("convert-to-quorum", **params)
    assert chaos.adapter.queue(*trial.queue).type == "quorum"
    assert set(message_numbers(trial)) == set(
        range(MESSAGES)
    )  # a classic queue forgets acks when its node is killed


SCENARIOS: Final[tuple[Scenario, ...]] = (
    failover_scenario,
    stream_restart_scenario,
    drain_scenario,
    replay_scenario,
    move_scenario,
    conversion_scenario,
)


def test_operations_finish_during_node_failures(
    db: None,
    thread: Executor,
    rabbit: RabbitCluster,
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    fuzz_seed: int,
) -> None:
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 1.0)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setenv("PATH", f"{rabbit.commands(tmp_path / 'bin')}:{os.environ['PATH']}")
    options = {"urls": rabbit.urls, "user": "guest", "password": "guest"}
    fields = {"kind": adapters.RABBITMQ, "settings": options}
    plain = Cluster.objects.create(slug="plain", name="P", **fields)
    fields["settings"] = {**options, "commands": {"by": "local"}}
    chaos = Chaos(rabbit, Cluster.objects.create(slug="shop", name="S", **fields), plain)
    administration = chaos.adapter.administration()
    for vhost in (VHOST, OTHER_VHOST):
        administration.set_vhost(vhost)
        administration.set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=vhost))
    rng = random.Random(fuzz_seed)
    scenarios = [scenario(chaos) for scenario in rng.sample(SCENARIOS, len(SCENARIOS))]
    for scenario in scenarios:
        next(scenario)
    with faults(thread, rabbit, rng):
        for scenario in scenarios:
            next(scenario)
    until(chaos.is_healthy, "all nodes respond and all queues have a leader")
    for scenario in scenarios:
        assert next(scenario, None) is None
    for vhost in (VHOST, OTHER_VHOST):
        administration.delete_vhost(vhost)
