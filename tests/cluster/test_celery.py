"""Celery on the embedded cluster: retries, ETA tasks, chords, remote control, RPC results, and failover."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest
from celery import chord, group

from brokers.embedded.supervisor.child import terminate_with_parent
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

APP = """
import os

from celery import Celery

app = Celery("app", set_as_current=False)
app.conf.update(
    broker_url=os.environ["TEST_BROKER"],
    result_backend=os.environ["TEST_BACKEND"],
    broker_connection_retry_on_startup=True,
    broker_transport_options={"confirm_publish": True},
    task_acks_late=True,
    task_default_queue=os.environ["TEST_QUEUE"],
    worker_prefetch_multiplier=1,
    worker_cancel_long_running_tasks_on_connection_loss=False,
)


@app.task
def add(x, y):
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True, max_retries=5)
def third_time_lucky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries
"""
WORKER_READY_TIMEOUT_S = 60.0
RESULT_TIMEOUT_S = WAIT_TIMEOUT_S


class Worker:
    """A Celery worker process, plus the same app loaded in this process to send it tasks."""

    def __init__(self, cluster: Cluster, folder: Path, queue: str, backend: str) -> None:
        folder.mkdir()
        (folder / "results").mkdir()
        self.path = folder / f"{queue}_app.py"
        self.path.write_text(APP)
        urls = [f"amqp://guest:guest@127.0.0.1:{node.amqp}//" for node in cluster.config.nodes]
        self._settings = {
            "TEST_BROKER": ";".join(urls),
            "TEST_BACKEND": backend.format(folder=folder / "results"),
            "TEST_QUEUE": queue,
        }
        self.name = f"{queue}@test"
        self.log = folder / "worker.log"
        self.app = self._load()
        # Use one process. With two, a slow one can overwrite the other's result with "retry".
        command = ["-m", "celery", "-A", self.path.stem, "worker", "-n", self.name, "-c", "1", "-l", "INFO"]
        inherited_env = {key: value for key, value in os.environ.items() if key != "DJANGO_SETTINGS_MODULE"}
        with self.log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, *command],
                cwd=folder,
                env={**inherited_env, **self._settings},
                stdout=output,
                stderr=subprocess.STDOUT,
                preexec_fn=terminate_with_parent(),
            )

    def _load(self) -> ModuleType:
        with pytest.MonkeyPatch.context() as patch:
            for key, value in self._settings.items():
                patch.setenv(key, value)
            spec = importlib.util.spec_from_file_location(self.path.stem, self.path)
            assert spec is not None
            assert spec.loader is not None
            module = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
        return module

    def responds_to_ping(self) -> bool:
        assert self.process.poll() is None, self.log.read_text()
        replies = self.app.app.control.inspect(timeout=1.0).ping() or {}
        return replies.get(self.name) == {"ok": "pong"}

    def stop(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(WAIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


@pytest.fixture(scope="module")
def celery_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("celery") / "home") as cluster:
        yield cluster.start()


def run_worker(cluster: Cluster, folder: Path, queue: str, backend: str) -> Iterator[Worker]:
    worker = Worker(cluster, folder, queue, backend)
    try:
        cluster.wait_for(worker.responds_to_ping, "celery inspect ping is answered", WORKER_READY_TIMEOUT_S)
        yield worker
    except BaseException:
        print(worker.log.read_text())
        raise
    finally:
        worker.stop()


@pytest.fixture(scope="module")
def worker(celery_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    """A worker with the file result backend."""
    yield from run_worker(
        celery_cluster, tmp_path_factory.mktemp("worker") / "files", "work", "file://{folder}"
    )


@pytest.fixture
def rpc_worker(celery_cluster: Cluster, tmp_path: Path) -> Iterator[Worker]:
    """A worker with the RPC result backend."""
    yield from run_worker(celery_cluster, tmp_path / "rpc", "rpcwork", "rpc://")


def test_retries(worker: Worker) -> None:
    assert worker.app.third_time_lucky.delay().get(timeout=RESULT_TIMEOUT_S) == 2


def test_tasks_with_countdown_are_executed(worker: Worker) -> None:
    late = group(worker.app.add.s(i, i).set(countdown=1) for i in range(20)).apply_async()
    assert late.get(timeout=RESULT_TIMEOUT_S) == [2 * i for i in range(20)]


def test_chords(worker: Worker) -> None:
    tasks = chord([worker.app.add.s(i, 1) for i in range(10)], worker.app.total.s())
    assert tasks.apply_async().get(timeout=RESULT_TIMEOUT_S) == sum(range(10)) + 10


def test_remote_control(worker: Worker) -> None:
    inspect = worker.app.app.control.inspect([worker.name], timeout=WAIT_TIMEOUT_S, limit=1)
    assert inspect.ping() == {worker.name: {"ok": "pong"}}
    assert f"{worker.path.stem}.add" in inspect.registered()[worker.name]
    assert inspect.stats()[worker.name]["pool"]["max-concurrency"] == 1
    [queue] = inspect.active_queues()[worker.name]
    assert queue["name"] == "work"


def test_rpc_results_arrive_while_many_eta_tasks_wait(rpc_worker: Worker) -> None:
    """With more ETA tasks than its prefetch limit, the worker raises the limit of a running consumer."""
    tomorrow = [rpc_worker.app.add.apply_async((i, i), countdown=86_400) for i in range(20)]
    results = [rpc_worker.app.add.delay(i, i) for i in range(20)]
    assert [result.get(timeout=RESULT_TIMEOUT_S) for result in results] == [2 * i for i in range(20)]
    assert not any(result.ready() for result in tomorrow)


def test_worker_and_producer_survive_leader_kill(worker: Worker, celery_cluster: Cluster) -> None:
    cluster = celery_cluster
    leader = cluster.leader("work")
    before = [worker.app.add.delay(i, i) for i in range(20)]
    cluster.kill(leader)
    after = [worker.app.add.delay(i, i) for i in range(20)]
    for results in (before, after):
        assert [result.get(timeout=RESULT_TIMEOUT_S) for result in results] == [2 * i for i in range(20)]
    cluster.restart(leader)
    cluster.wait_for(
        worker.responds_to_ping, "celery inspect ping is answered after the failover", WORKER_READY_TIMEOUT_S
    )
