"""The application's own record judges the states of 10,000 tasks, while workers, the collector and a node die."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import pytest
from celery import Celery, chain, chord, group
from celery.canvas import Signature

from brokers.domain.console_queues import TASK_EVENT_STREAM
from tests.browser.conftest import Console
from tests.cluster.harness import Cluster
from tests.peers.ledger_celery_app import QUEUES, create_app
from tests.peers.task_fixtures import LEDGER_WORKER, kill_worker, list_ledger_entries, run_worker
from tests.timeouts import until

pytestmark = pytest.mark.slow

TASK_COUNT: Final = 10_000
UNSENT_EVENT_S: Final = 2.0
"""A worker that is killed this soon after a task has ended may not have reported that."""
GAP_MARGIN_S: Final = 5.0
UNFINISHED: Final = {"scheduled", "waiting", "running", "retrying"}
COLLECT: Final = "from django.core.management import call_command\ncall_command('collect')"
REPORT: Final = """
import json, pathlib
from brokers.features.celery_tasks.statistics import load_statistics
from brokers.models import Cluster
from tests.peers.task_fixtures import create_reader
folder = pathlib.Path({folder!r})
ids = json.loads((folder / "ids").read_text())
tasks = {{}}
for start in range(0, len(ids), 1000):
    reader = create_reader(Cluster.objects.get(), "/")
    for task_id, calls in reader.load(ids[start : start + 1000]).items():
        task = calls[-1]
        times = [task.last.message.row["at"], task.last.message.row.get("settled_at")]
        tasks[task_id] = dict(state=task.state, reason=task.reason, queue=task.queue, times=times)
gaps = [(gap.start, gap.end) for gap in load_statistics(reader.subscription).gaps]
(folder / "report").write_text(json.dumps(dict(tasks=tasks, gaps=gaps)))
"""


@dataclass
class Workload:
    """Sends tasks, and records what it has asked for."""

    app: Celery
    noise: random.Random = field(default_factory=lambda: random.Random(101))
    queues: dict[str, str] = field(default_factory=dict)
    """The queue of each task, including those that a workflow may never send."""
    sent: set[str] = field(default_factory=set)
    discards: dict[str, str] = field(default_factory=dict)
    """The state of a task if no worker starts it."""

    def _create(self, failure_share: float = 0.03, name: str = "work", **kwargs: Any) -> Signature[Any]:
        task_id = f"task-{len(self.queues)}"
        self.queues[task_id] = self.noise.choice(QUEUES)
        kwargs.setdefault("retries", self.noise.choice([0] * 15 + [1, 2]))
        kwargs.setdefault("ending", "fails" if self.noise.random() < failure_share else "succeeds")
        signature = self.app.signature(name, kwargs={"label": task_id, **kwargs}, immutable=True)
        return signature.set(task_id=task_id, queue=self.queues[task_id])

    def send_one(self, **kwargs: Any) -> str:
        task_id = str(self._create(**kwargs).apply_async().id)
        self.sent.add(task_id)
        return task_id

    def send_next(self) -> None:
        draw = self.noise.random()
        if draw < 0.08:
            chain(self._create(), self._create(), self._create()).apply_async()
        elif draw < 0.12:
            group(self._create() for _ in range(5)).apply_async()
        elif draw < 0.13:
            chord([self._create(0) for _ in range(4)], self._create()).apply_async()
        elif draw < 0.15:
            task_id = self._create(retries=0).apply_async(countdown=1, expires=0.5).id
            self.discards[task_id] = "expired"
        elif draw < 0.16:
            task_id = self._create(retries=0).apply_async(countdown=3).id
            self.discards[task_id] = "revoked"
            self.app.control.revoke(task_id)
        else:
            self.send_one(name="work_late" if draw < 0.3 else "work")

    def send_until(self, share: float) -> None:
        while len(self.queues) < share * TASK_COUNT:
            self.send_next()


@pytest.fixture
def console(tmp_path: Path) -> Iterator[Console]:
    with (
        Cluster(tmp_path / "home") as cluster,
        closing(Console(cluster.start(), "mqconsole.settings")) as console,
    ):
        console.prepare()
        console.manage("operate", "follow-tasks", "--vhost", "/")
        yield console


def read_report(console: Console, folder: Path, ids: list[str]) -> dict[str, Any]:
    (folder / "ids").write_text(json.dumps(ids))
    console.run_code(REPORT.format(folder=str(folder)))
    report: dict[str, Any] = json.loads((folder / "report").read_text())
    return report


def wait_until_settled(console: Console, folder: Path, ids: list[str]) -> dict[str, Any]:
    """Return a report in which no task is unfinished. A chord whose header is lost keeps polling."""
    tasks: dict[str, Any] = {}

    def read() -> dict[str, Any] | None:
        report = read_report(console, folder, [task_id for task_id in ids if task_id not in tasks])
        pending = {
            task_id
            for task_id, task in report["tasks"].items()
            if task["state"] in UNFINISHED or task["reason"] == "behind"
        }
        tasks.update((task_id, task) for task_id, task in report["tasks"].items() if task_id not in pending)
        return None if pending else report

    until(lambda: not any(console.cluster.queue(name)["ready"] for name in QUEUES), "the queues are drained")
    until(read, "all tasks have ended")
    return read_report(console, folder, ids)


def find_wrong_states(
    workload: Workload, folder: Path, report: dict[str, Any], kill_times: list[float]
) -> Iterator[str]:
    last_entries = {entry.task_id: entry for entry in list_ledger_entries(folder)}
    for task_id, queue in workload.queues.items():
        entry = last_entries.get(task_id)
        if (task := report["tasks"].get(task_id)) is None:
            if entry is not None or task_id in workload.discards:
                yield f"{task_id} is missing"
            continue
        if entry is None or entry.event == "retried":  # It was discarded, or acknowledged but not started.
            allowed = {workload.discards.get(task_id, "lost")}
        else:
            allowed = {"lost" if entry.event == "started" else entry.event}
            if any(0 <= at - entry.at <= UNSENT_EVENT_S for at in kill_times):
                allowed.add("lost")
        published_at, settled_at = task["times"]
        ended_at = max(published_at, settled_at or 0, entry.at if entry else 0)
        if any(published_at <= end and start - GAP_MARGIN_S <= ended_at for start, end in report["gaps"]):
            allowed.add("unknown")
        if task["state"] not in allowed or task["queue"] != queue:
            yield f"{task_id} in {queue} ended with {entry}, but is {task}"


def test_every_task_is_accounted_for(console: Console, tmp_path: Path) -> None:
    cluster = console.cluster
    url = ";".join(f"amqp://guest:guest@127.0.0.1:{node.amqp}//" for node in cluster.config.nodes)
    (results := tmp_path / "results").mkdir()
    settings = {"TASKS_URL": url, "TASKS_BACKEND": f"file://{results}"}
    kill_times: list[float] = []
    with ExitStack() as stack, create_app(url, backend=settings["TASKS_BACKEND"]) as app:
        workload = Workload(app)

        def start_worker(name: str) -> Any:
            return stack.enter_context(run_worker(tmp_path, f"{LEDGER_WORKER} -c 3 -n {name}", **settings))

        def replace_workers() -> list[Any]:
            hanging = {workload.send_one(ending="hangs", retries=0) for _ in range(2)}
            until(
                lambda: hanging <= {entry.task_id for entry in list_ledger_entries(tmp_path)},
                "two tasks hang",
            )
            workload.send_until(len(workload.queues) / TASK_COUNT + 0.01)
            for worker in workers:
                kill_worker(worker)
                kill_times.append(time.time())
            return [start_worker("same-name"), start_worker(f"worker-{len(kill_times)}")]

        workers = [start_worker("same-name"), start_worker("worker-0")]
        with console.run_in_background(COLLECT):
            workload.send_until(0.2)
            workers = replace_workers()
            workload.send_until(0.3)
        workload.send_until(0.4)
        workers = replace_workers()
        stack.enter_context(console.run_in_background(COLLECT))
        workload.send_until(0.6)
        victim = cluster.leader(TASK_EVENT_STREAM)
        cluster.kill(victim)
        workload.send_until(0.7)
        cluster.start_node(victim)
        workload.send_until(0.9)
        workers = replace_workers()
        workload.send_until(1)

        ids = list(workload.queues)
        report = wait_until_settled(console, tmp_path, ids)
        states = Counter((task["state"], task["reason"]) for task in report["tasks"].values())
        print(sorted(states.items()), report["gaps"])
        wrong_states = list(find_wrong_states(workload, tmp_path, report, kill_times))
        assert not wrong_states, "\n".join(wrong_states)
        assert {state for state, _ in states} >= {"succeeded", "failed", "expired", "revoked", "lost"}

        retried = [
            task_id for task_id, task in report["tasks"].items() if task["state"] in ("failed", "lost")
        ]
        entry_count = len(list_ledger_entries(tmp_path))
        (tmp_path / "fixed").touch()
        console.manage("operate", "retry-all-tasks", "--vhost", "/")
        report = wait_until_settled(console, tmp_path, retried)
    assert {task["state"] for task in report["tasks"].values()} == {"succeeded"}
    successes = Counter(
        entry.task_id for entry in list_ledger_entries(tmp_path)[entry_count:] if entry.event == "succeeded"
    )
    assert {successes[task_id] for task_id in retried} == {1}
