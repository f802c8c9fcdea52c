"""Failed tasks of real Celery workers are listed and retried, on both types of cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pika
import pytest

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.domain.errors import RequestRejected
from brokers.features.celery_tasks import follower, operations
from brokers.features.celery_tasks.records import TaskRecords
from brokers.framework.db import leases
from brokers.framework.operations import worker
from brokers.models import Cluster, FailedTask, TaskSubscription
from mqconsole.paths import SOURCE_ROOT
from tests.peers.failing_celery_app import create_app
from tests.peers.operation_runner import Trial
from tests.timeouts import until

pytestmark = pytest.mark.slow

VHOST = "failed-tasks"
Follow = Callable[[Callable[[], object]], object]


@pytest.fixture(params=["embedded", "rabbitmq"])
def trial(
    request: pytest.FixtureRequest, db: None, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Trial]:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(follower, "SAVE_INTERVAL_S", 0.2)
    monkeypatch.setattr(operations, "PLAN_TIMEOUT_S", 60)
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


@pytest.fixture
def follow_until(trial: Trial) -> Iterator[Follow]:
    """Yield a function that runs a connected follower in this thread until a condition holds."""
    rows = TaskSubscription.objects.all()
    reader = follower.Follower(rows.get(), leases.acquire(rows, follower.LEASE_DURATION), threading.Event())
    with closing(trial.adapter.connector(vhost=VHOST)()) as client:
        queue = reader.subscribe(client)

        def poll(condition: Callable[[], object]) -> object:
            reader.process_batch(client, queue)
            return condition()

        yield lambda condition: until(lambda: poll(condition), "the events are stored")


@contextmanager
def run_worker(directory: Path, arguments: str, **variables: str) -> Iterator[None]:
    command = [
        sys.executable,
        "-m",
        *arguments.split(),
        "-c",
        "1",
        "--without-mingle",
        "-l",
        "info",
        "-f",
        "log",
    ]
    log = directory / "log"
    with subprocess.Popen(
        command, cwd=directory, env=environment(**variables), stdout=subprocess.DEVNULL
    ) as process:
        try:
            until(lambda: log.exists() and " ready." in log.read_text(), "the worker is ready")
            yield
        finally:
            process.terminate()


def environment(**variables: str) -> dict[str, str]:
    return {"PATH": os.environ["PATH"], "PYTHONPATH": str(SOURCE_ROOT), **variables}


def count(state: str) -> int:
    return FailedTask.objects.filter(state=state).count()


@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_each_failed_task_is_retried_once(
    trial: Trial, follow_until: Follow, queue_type: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"amqp://guest:guest@127.0.0.1:{trial.port}/{VHOST}"
    queue = {"vhost": VHOST, "name": "payments"}
    command = "celery -A tests.peers.failing_celery_app worker -E"
    texts = ["first", "longer than an event shows " * 200, "third"]
    with (
        run_worker(tmp_path, command, TASKS_URL=url, TASKS_QUEUE_TYPE=queue_type),
        create_app(url, queue_type) as app,
    ):
        if trial.adapter.histories():
            trial.run("keep-history", **queue)
        ids = [app.send_task("charge", [text], expires=3600).id for text in texts]
        follow_until(lambda: count("failed") == 3)
        records = TaskRecords.load(trial.row, VHOST)
        assert [(task.name, task.retried, task.failed) for task in records.list_tasks("payments") or ()] == [
            ("charge", 6, 3)
        ]
        first = FailedTask.objects.get(task_id=ids[0])
        assert first.queue == "payments"
        assert first.retries == 2
        assert first.exception_type == "FileNotFoundError"

        with monkeypatch.context() as patch, pytest.raises(RequestRejected, match="have expired.*: 3"):  # noqa: PT012
            patch.setattr(operations, "time", SimpleNamespace(time=lambda: time.time() + 7200))
            trial.run(**queue)
        assert trial.run(**queue, failure=first.pk)["published"] == 1
        assert count("retried") == 1
        follow_until(lambda: count("failed") == 3)

        (tmp_path / "ledger").touch()
        (group,) = records.list_groups()
        assert trial.run(**queue, group=group.last_id)["published"] == 3
        with pytest.raises(RequestRejected, match="retried already"):
            trial.run(**queue)
        follow_until(lambda: count("succeeded") == 3)
    assert sorted((tmp_path / "ledger").read_text().splitlines()) == sorted(texts)

    for forged in ({"name": "harmless"}, {"name": "charge", "task_id": '"*'}):
        FailedTask.objects.filter(task_id=ids[0]).update(state="failed", **forged)
        with pytest.raises(RequestRejected, match="history does not have"):
            trial.run(**queue)


def test_a_flood_is_dropped_and_shown_as_a_gap(
    trial: Trial, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "MAX_QUEUE_MESSAGES", 20)
    monkeypatch.setattr(follower, "MAX_FAILURES", 5)
    follow_until = request.getfixturevalue("follow_until")
    trial.declare("celery")
    with trial.channel() as channel:
        for number in range(200):
            body = b'{"type": "task-failed", "uuid": "%d", "exception": "\\u0000\\ud800"}' % number
            channel.basic_publish("celeryev", "task.failed", body, pika.BasicProperties("application/json"))
    follow_until(FailedTask.objects.filter(task_id="199").exists)
    assert count("failed") == 5
    assert {gap.cause for gap in TaskRecords.load(trial.row, VHOST).statistics.gaps} == {"overflow"}


def test_guide(trial: Trial, follow_until: Follow, tmp_path: Path) -> None:
    def run(command: str) -> None:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        subprocess.run(["sh", "-c", command], cwd=tmp_path, env={"PATH": path}, check=True)

    guide = (SOURCE_ROOT / "docs/getting-started/django-celery.md").read_text()
    guide = guide.replace("localhost:{port}//", f"127.0.0.1:{trial.port}/{VHOST}")
    create, start, send, fix = re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)
    files = re.findall(r"`(shop/\w+\.py)`:\s+```python\n(.*?)```", guide, re.DOTALL)
    if trial.adapter.histories():
        details = (SOURCE_ROOT / "docs/guides/celery.md").read_text()
        (routes,) = re.findall(r"```python\n(.*?)```", details, re.DOTALL)
        files.append(("shop/celery.py", routes))
    run(create)
    for name, code in files:
        with (tmp_path / name).open("a") as file:
            file.write(textwrap.dedent(code))
    with run_worker(tmp_path, start):
        if trial.adapter.histories():
            trial.run("keep-history", vhost=VHOST, name="celery")
        run(send)
        follow_until(lambda: count("failed"))
        task = FailedTask.objects.get()
        assert f"`{task.name}` with `{task.exception_type}`" in guide
        run(fix)
        trial.run(vhost=VHOST, name="celery")
        follow_until(lambda: count("succeeded"))
    assert "Receipt for order 4711" in (tmp_path / "log").read_text()
