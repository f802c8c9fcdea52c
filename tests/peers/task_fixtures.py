"""A followed virtual host on each type of cluster, and real Celery workers. Import the fixtures that you use."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.features.celery_tasks import follower, runs
from brokers.features.celery_tasks.reader import TaskReader
from brokers.features.celery_tasks.tasks import Task
from brokers.framework.db import leases
from brokers.framework.operations import worker
from brokers.models import Cluster, TaskSubscription
from mqconsole.paths import SOURCE_ROOT
from tests.peers.operation_runner import Trial
from tests.timeouts import until

VHOST: Final = "failed-tasks"
LEDGER_WORKER: Final = "celery -A tests.peers.ledger_celery_app worker -E"
Follow = Callable[[Callable[[], object]], object]


@pytest.fixture(params=["embedded", pytest.param("rabbitmq", marks=pytest.mark.slow)])
def trial(
    request: pytest.FixtureRequest, db: None, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Trial]:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(runs, "MIN_SILENCE_S", 1.0)
    monkeypatch.setattr(follower, "INSPECTION_INTERVAL_S", 1.0)
    if request.param == "embedded":
        config = request.getfixturevalue("nodes").config
        settings.MQ_HOME = config.home
        port = config.nodes[0].amqp
        options = {}
    else:
        rabbit = request.getfixturevalue("rabbit")
        port = rabbit.ports[0]
        settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
        options = rabbit.options
    row = Cluster.objects.create(slug="c", name="C", kind=request.param, settings=options)
    administration = row.adapter().administration()
    administration.set_vhost(VHOST, "", [])
    administration.set_permission(
        PermissionRow(user="guest", vhost=VHOST, configure=".*", write=".*", read=".*")
    )
    trial = Trial("retry-tasks", row, row, port, vhost=VHOST)
    trial.run("follow-tasks", vhost=VHOST)
    yield trial
    administration.delete_vhost(VHOST)


@contextmanager
def connect_follower() -> Iterator[follower.Follower]:
    """Yield a follower of the only subscription, which continues from the stored checkpoint."""
    rows = TaskSubscription.objects.all()
    token = leases.acquire(rows, follower.LEASE_DURATION) or rows.get().lease
    with closing(follower.Follower(rows.get(), token)) as reader:
        reader.connect()
        yield reader


@pytest.fixture
def follow_until(trial: Trial) -> Follow:
    """Return a function that starts a follower in this thread, and runs it until a condition holds."""

    def follow(condition: Callable[[], object]) -> object:
        with connect_follower() as reader:
            return until(lambda: reader.process_batch() and condition(), "the events are processed")

    follow(lambda: True)
    return follow


def create_reader(row: Cluster, vhost: str = VHOST) -> TaskReader:
    return TaskReader(row, vhost, [queue for queue in row.adapter().status().queues if queue.vhost == vhost])


def load_calls(trial: Trial, task_id: str) -> list[Task]:
    return create_reader(trial.row).load([task_id]).get(task_id, [])


def broker_url(trial: Trial) -> str:
    return f"amqp://guest:guest@127.0.0.1:{trial.port}/{VHOST}"


@contextmanager
def run_worker(directory: Path, arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a prefork worker in a process group of its own. Options in ``arguments`` override the defaults."""
    start, _, options = arguments.partition(" worker")
    log = directory / "log"
    ready_count = log.read_text().count(" ready.") if log.exists() else 0
    defaults = "-c 1 --without-mingle --without-gossip --heartbeat-interval 1 -l info -f log"
    command = [sys.executable, "-m", *f"{start} worker {defaults} {options}".split()]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(SOURCE_ROOT), **variables}
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdout=subprocess.DEVNULL, start_new_session=True
    ) as process:
        try:
            until(
                lambda: log.exists() and log.read_text().count(" ready.") > ready_count, "the worker is ready"
            )
            yield process
        finally:
            kill_worker(process)


def kill_worker(process: subprocess.Popen[bytes]) -> None:
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class LedgerEntry(NamedTuple):
    event: str
    task_id: str
    at: float
    label: str


def list_ledger_entries(directory: Path) -> list[LedgerEntry]:
    path = directory / "ledger"
    lines = [line.split(" ", 3) for line in path.read_text().splitlines()] if path.exists() else []
    return [LedgerEntry(event, task_id, float(at), label) for event, task_id, at, label in lines]


def read_ledger(directory: Path, event: str) -> list[str]:
    """Return the labels of the runs for which the application has recorded ``event``."""
    return [entry.label for entry in list_ledger_entries(directory) if entry.event == event]
