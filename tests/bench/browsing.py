"""Measure finding, replaying and backing up messages: ``python -m tests.bench.browsing``.

Uses three nodes, JSON messages of 1 KiB and a warm page cache. Prints a Markdown table, row by row. Each row has
the medians of a result and of its baseline, which are measured in turn. A task that fails does not stop the
others, but sets the exit status. A missed target does not. The default size needs about 16 GB of disk space.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import subprocess
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import closing
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.request import Request, urlopen

import django
from playwright.sync_api import Page, sync_playwright

from brokers.adapters.interfaces.browser import MessageSelection, ScanPage
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.message_rows import DeadLetterSummary
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.bench import backups, id_lookup, task_accounting
from tests.bench.console_pages import CLUSTER, DEFAULT_VHOST_SEGMENT
from tests.bench.orders import BODY_BYTES, measure_p99_ms, order_id, publish_orders
from tests.bench.processes import descendants, resident_mb
from tests.bench.redrive_and_replay import fill
from tests.browser.conftest import ARGUMENTS, CHROMIUM, Console, sign_in
from tests.browser.worker import run_worker
from tests.cluster.harness import Cluster

if TYPE_CHECKING:
    from brokers import models

NODE: Final = "node1"
SPREAD_QUEUES: Final = 100
CAUSES: Final = 10
PAGE_ROWS: Final = 50
LATENCY_DURATION_S: Final = 3.0
TIMEOUT_S: Final = 300.0
MASKING_RULES: Final = ("path:note", "header:tenant", "pattern:card", "pattern:email", "pattern:token")
"""The first two mask a value in every order."""
ABSENT_ID: Final = order_id(999_999_999)


class Row(NamedTuple):
    task: str
    unit: str
    target: str
    result: float
    baseline: float | None = None
    baseline_name: str = ""

    def __str__(self) -> str:
        comparison = " | "
        if self.baseline:
            ratio = self.result / self.baseline
            comparison = f"{self._format(self.baseline)} ({self.baseline_name}) | {ratio:.2f}"
        return f"| {self.task} | {self._format(self.result)} | {comparison} | {self.target} |"

    def _format(self, value: float) -> str:
        return f"{value:,.0f} {self.unit}" if value >= 100 else f"{value:.3g} {self.unit}"


class Dataset(NamedTuple):
    """Queues with orders, and the segment files in which one node stores them."""

    queues: list[str]
    segments: list[Path]
    first_segments: list[Path]
    """The oldest segment with these orders on each node."""


def time_call(action: Callable[..., object], *arguments: object) -> float:
    started = time.perf_counter()
    action(*arguments)
    return time.perf_counter() - started


def leader_port(cluster: Cluster, queue: str) -> int:
    return cluster.node(cluster.leader(queue)).amqp


class Bench:
    """A cluster with a console, and the data that several tasks share."""

    def __init__(self, console: Console, options: argparse.Namespace) -> None:
        from brokers import models

        self.console = console
        self.cluster = console.cluster
        self.messages: int = options.messages
        self.transferred = self.messages // 10
        self.id_messages: int = options.id_messages
        self.runs: int = options.runs
        self.reference: Path | None = options.reference
        self.row = models.Cluster.objects.get(slug="local")
        self._serials = count()

    def medians(self, *measurements: Callable[[], float]) -> list[float]:
        """Take the measurements in turn, so that a change in the machine's speed affects all of them."""
        runs = [[measure() for measure in measurements] for _ in range(self.runs)]
        return [median(values) for values in zip(*runs, strict=True)]

    def create_queue(
        self, numbers: range = range(0), arguments: dict[str, Any] | None = None, *, is_pinned: bool = True
    ) -> str:
        """Declare and fill a queue. Pinned queues share a leader, so that a search competes with clients."""
        queue = f"queue-{next(self._serials):04d}"
        fill(self.cluster, queue, 0, 0, arguments or {})
        if is_pinned and self.cluster.leader(queue) != NODE:
            self.cluster.wait_until_caught_up(queue)
            self.cluster.control.send(api.TransferLeadership(vhost="/", name=queue, target=NODE))
        publish_orders(leader_port(self.cluster, queue), queue, numbers)
        return queue

    def create_dead_letters(self, messages: int, causes: int) -> list[str]:
        """Return a dead-letter queue, followed by the queues that its messages came from."""
        queue = self.create_queue()
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}
        sources = [self.create_queue(arguments=arguments) for _ in range(causes)]
        publish_orders(leader_port(self.cluster, queue), queue, range(messages), sources)
        return [queue, *sources]

    def wait_until_counted(self, queue: str) -> DeadLetterSummary:
        command = api.GroupDeadLetters(vhost="/", name=queue)

        def is_counted() -> bool:
            summary = self.cluster.control.send(command)
            return summary.counted == summary.messages

        self.cluster.wait_for(is_counted, "all causes are counted", 5 * TIMEOUT_S)
        return self.cluster.control.send(command)

    def create_dataset(self, queue_count: int) -> Dataset:
        first_segments = {
            node: id_lookup.find_active_segment(self.cluster, node) for node in self.cluster.names
        }
        queues = [
            self.create_queue(range(at, self.messages, queue_count), is_pinned=queue_count == 1)
            for at in range(queue_count)
        ]
        first = first_segments[NODE]
        segments = sorted(path for path in first.parent.glob("*.log") if path >= first)
        return Dataset(queues, segments, list(first_segments.values()))

    def wait_until_indexed(self, dataset: Dataset) -> None:
        """Wait until the machine is quiet. Indexing gives way only to the searches of its own node."""

        def is_indexed() -> bool:
            return min(map(id_lookup.count_index_rows, dataset.first_segments)) >= self.messages

        self.cluster.wait_for(is_indexed, "all nodes have indexed the messages", TIMEOUT_S)

    @cached_property
    def orders(self) -> Dataset:
        return self.create_dataset(1)

    @cached_property
    def small_queue(self) -> str:
        return self.create_queue(range(self.transferred))

    def scan(self, queue: str, query: str, masking_rules: Sequence[str] = ()) -> Iterator[ScanPage]:
        from brokers import models

        adapter = self.row.adapter()
        if masking_rules:
            adapter = models.Masking(frozenset(("*", rule) for rule in masking_rules)).masker.wrap(adapter)
        browser = adapter.browser()
        resume_at = None
        selection = browser.bound(("/", queue), MessageSelection(history=True, search=query))
        while True:
            page = browser.scan(
                ("/", queue),
                selection,
                count=PAGE_ROWS,
                max_bytes=256,
                newest_first=True,
                resume_at=resume_at,
            )
            assert not page.search_gaps, page.search_gaps
            yield page
            if (resume_at := page.resume_at) is None:
                return

    @cached_property
    def _cookie(self) -> str:
        return f"sessionid={self.console.session('admin')}"

    def load_page(self, path: str) -> str:
        request = Request(f"{self.console.url}{CLUSTER}{path}", headers={"Cookie": self._cookie})  # noqa: S310  always HTTP
        with urlopen(request, timeout=TIMEOUT_S) as response:  # noqa: S310
            return str(response.read().decode())

    def search(self, queues: Sequence[str], query: str = ABSENT_ID) -> None:
        matches = sum(len(page.messages) for queue in queues for page in self.scan(queue, query))
        assert matches == (query != ABSENT_ID), f"{matches} messages match {query}"

    def confirm(self, kind: str, queue: str, **params: object) -> models.Operation:
        from brokers.framework.operations import OPERATION_TYPES, runner

        return runner.plan_and_confirm(
            OPERATION_TYPES[kind], self.row, {"vhost": "/", "name": queue, **params}
        )

    def measure_transfer(self, operation: models.Operation, destination: str) -> float:
        """Return the messages per second of an operation, including its checkpoints and its verification."""
        from brokers.framework.operations import worker

        seconds = time_call(partial(worker.run_slice, operation.pk, TIMEOUT_S))
        operation.refresh_from_db()
        assert operation.state == "done", (operation.state, operation.step, operation.error)
        assert operation.finished_units == self.transferred, operation.result
        self.cluster.control.call("delete_queue", {"name": destination})
        return self.transferred / seconds

    def measure_publishing(self, cluster: Cluster) -> float:
        fill(cluster, "publish", 0, 0, {})
        rate = publish_orders(leader_port(cluster, "publish"), "publish", range(self.transferred))
        cluster.control.call("delete_queue", {"name": "publish"})
        return rate


def _grep(segments: Sequence[Path]) -> None:
    # With its output on /dev/null, grep would stop at the first match. Other locales make it slower.
    command = ["grep", "-ciF", ABSENT_ID, *map(str, segments)]
    process = subprocess.run(command, capture_output=True, env={**os.environ, "LC_ALL": "C"}, check=False)
    assert process.returncode == 1, process


def _compare_with_grep(bench: Bench, dataset: Dataset, place: str, max_ratio: float) -> Iterator[Row]:
    _grep(dataset.segments)  # Warms the page cache.
    time_present = partial(time_call, bench.search, dataset.queues, order_id(7))
    time_absent = partial(time_call, bench.search, dataset.queues)
    time_grep = partial(time_call, _grep, dataset.segments)
    absent, grep = bench.medians(time_absent, time_grep)
    yield Row(f"Search {place} directly after publishing", "s", "", absent, grep, "`grep -ciF`")
    bench.wait_until_indexed(dataset)
    present, absent, grep = bench.medians(time_present, time_absent, time_grep)
    for task, seconds in (("Find one ID", present), ("Prove an ID's absence", absent)):
        yield Row(f"{task} in {place}", "s", f"Ratio at most {max_ratio}", seconds, grep, "`grep -ciF`")


def measure_search(bench: Bench) -> Iterator[Row]:
    return _compare_with_grep(bench, bench.orders, "one queue", 1.5)


def measure_spread_search(bench: Bench) -> Iterator[Row]:
    return _compare_with_grep(bench, bench.create_dataset(SPREAD_QUEUES), f"{SPREAD_QUEUES} queues", 3)


def _time_absent(bench: Bench, query: str, masking_rules: Sequence[str] = ()) -> float:
    [queue] = bench.orders.queues
    bench.wait_until_indexed(bench.orders)
    started = time.perf_counter()
    assert not any(page.messages for page in bench.scan(queue, query, masking_rules)), query
    return time.perf_counter() - started


def measure_field_search(bench: Bench) -> Iterator[Row]:
    # Every order has this field, and nearly every one has these digits elsewhere.
    short, long = bench.medians(
        partial(_time_absent, bench, "customer=42"), partial(_time_absent, bench, "customer=987654321")
    )
    yield Row("Search a field with a short value", "s", "Ratio at most 2", short, long, "a long value")


def measure_masked_search(bench: Bench) -> Iterator[Row]:
    for name, query in (("a field", "customer=42"), ("an ID as free text", ABSENT_ID)):
        masked, unmasked = bench.medians(
            partial(_time_absent, bench, query, MASKING_RULES), partial(_time_absent, bench, query)
        )
        yield Row(f"Search {name} with masking rules", "s", "Ratio at most 3", masked, unmasked, "no rules")


def measure_id_lookup(bench: Bench) -> Iterator[Row]:
    for task, seconds, target in id_lookup.measure(bench.id_messages, bench.runs):
        yield Row(task, "s", target, seconds)


def measure_tasks(bench: Bench) -> Iterator[Row]:
    port = bench.cluster.node(NODE).amqp
    failures = min(bench.transferred, 10_000)
    for ending, rate in task_accounting.follow_tasks(bench.row, port, bench.messages, failures):
        target = "At least 2,000" if ending == "succeed" else ""
        yield Row(f"Follow Celery tasks that {ending}", "tasks/s", target, rate)
    positions = iter(range(bench.messages // 2, bench.messages))

    def open_task() -> None:
        text = bench.load_page(f"tasks/{DEFAULT_VHOST_SEGMENT}/{task_accounting.QUEUE}/{next(positions)}/")
        assert "succeeded" in text, "the page lacks the state"

    (seconds,) = bench.medians(partial(time_call, open_task))
    yield Row(f"Open one of {bench.messages:,} tasks", "s", "1 s", seconds)
    yield Row(f"Plan and retry {failures:,} tasks", "s", "30 s", time_call(_retry_tasks, bench, failures))


def _retry_tasks(bench: Bench, count: int) -> None:
    from brokers.framework.operations import worker

    operation = bench.confirm("retry-tasks", task_accounting.QUEUE)
    worker.run_slice(operation.pk, TIMEOUT_S)
    operation.refresh_from_db()
    assert operation.result["published"] == count, (operation.state, operation.result, operation.error)


def measure_first_row(bench: Bench) -> Iterator[Row]:
    [queue] = bench.orders.queues

    def measure(query: str) -> float:
        return time_call(next, (page for page in bench.scan(queue, query) if page.messages))

    # One match is the slowest case, because it cannot fill the page.
    recent, unfiltered = bench.medians(partial(measure, order_id(bench.messages - 7)), partial(measure, ""))
    yield Row("First row of a search with a recent match", "s", "0.5 s", recent, unfiltered, "no query")


def measure_memory(bench: Bench) -> Iterator[Row]:
    def measure_peak_mb(queue: str) -> float:
        node = bench.cluster.pid(bench.cluster.leader(queue))
        peak = 0
        with ThreadPoolExecutor(1) as pool:
            search = pool.submit(bench.search, [queue])
            while not (peak and wait([search], 0.01).done):
                peak = max(peak, sum(map(resident_mb, (node, *descendants(node)))))
        search.result()
        return peak

    # Not in turn, because a process may retain the memory of the larger search.
    queues = bench.small_queue, bench.orders.queues[0]
    [small], [large] = (bench.medians(partial(measure_peak_mb, queue)) for queue in queues)
    task = "Peak memory of a node and its reader in a search"
    yield Row(task, "MB", "Ratio about 1", large, small, "a tenth of the messages")


def measure_latency(bench: Bench) -> Iterator[Row]:
    from brokers.framework.operations import worker

    [searched] = bench.orders.queues
    exported = bench.small_queue
    probed = bench.create_queue()
    port = leader_port(bench.cluster, searched)

    def export() -> Iterator[None]:
        operation = bench.confirm("export", exported)
        try:
            while worker.run_slice(operation.pk, 0.5):
                yield
            operation.refresh_from_db()
            assert operation.state == "done", operation.error
        finally:
            worker.cancel(operation)

    def measure(load: Callable[[], Iterator[object]] | None = None) -> float:
        probe = pool.submit(measure_p99_ms, port, probed, LATENCY_DURATION_S)
        while load is not None and not probe.done():
            for _step in load():
                if probe.done():
                    break
        return probe.result()

    # A thread would wait for the interpreter lock that the export holds.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        usual, searching, exporting = bench.medians(
            measure, partial(measure, partial(bench.scan, searched, ABSENT_ID)), partial(measure, export)
        )
    for name, latency in (("a search", searching), ("an export", exporting)):
        yield Row(f"p99 confirm latency during {name}", "ms", "Ratio at most 1.3", latency, usual, "idle")


def measure_dead_letters(bench: Bench) -> Iterator[Row]:
    def load_page(queue: str, *sources: str) -> None:
        bench.wait_until_counted(queue)  # The page alone could come from the console's cache.
        text = bench.load_page(f"dead-letters/{DEFAULT_VHOST_SEGMENT}/{queue}/")
        assert all(source in text for source in sources), "the page lacks a cause"

    datasets = [bench.create_dead_letters(messages, CAUSES) for messages in (1000, bench.messages)]
    small, large = (time_call(bench.wait_until_counted, queues[0]) for queues in datasets)
    yield Row("First count of all dead-letter causes", "s", "", large, small, "1,000 messages")
    load_page(*datasets[0])  # Compiles the templates.
    small, large = bench.medians(*(partial(time_call, load_page, *queues) for queues in datasets))
    yield Row("Dead-letter page with all causes", "s", "Ratio at most 2", large, small, "1,000 messages")


def measure_redrive_plan(bench: Bench) -> Iterator[Row]:
    from brokers.framework.operations import OPERATION_TYPES

    def plan(queue: str, cause: str, expected: int) -> None:
        params = {"vhost": "/", "name": queue, "groups": [cause]}
        planned = OPERATION_TYPES["redrive"].plan(bench.row, bench.row.adapter(), params)
        assert planned.refusal is None, planned.refusal
        [volume] = planned.params.destinations.values()
        assert volume.messages == expected, volume
        assert volume.bytes == expected * BODY_BYTES, volume
        assert planned.params.priorities is not None, "not all messages were inspected"

    for causes, share in ((CAUSES, "a tenth"), (1, "all")):
        queue, *_ = bench.create_dead_letters(bench.transferred, causes)
        cause = bench.wait_until_counted(queue).groups[0]  # A user chooses it on the dead-letter page.
        [seconds] = bench.medians(partial(time_call, plan, queue, cause.id, bench.transferred // causes))
        task = f"Plan a redrive of one cause that has {share} of {bench.transferred:,} dead letters"
        yield Row(task, "s", "1 s", seconds)


def measure_transfers(bench: Bench) -> Iterator[Row]:
    def replay() -> float:
        target = bench.create_queue()
        return bench.measure_transfer(bench.confirm("replay", bench.small_queue, to_queue=target), target)

    def redrive(**params: object) -> float:
        queue, target = bench.create_dead_letters(bench.transferred, 1)
        return bench.measure_transfer(bench.confirm("redrive", queue, **params), target)

    publishing, *rates = bench.medians(
        partial(bench.measure_publishing, bench.cluster), replay, partial(redrive, stop_after=None)
    )
    for name, rate in zip(("Replay", "Redrive"), rates, strict=True):
        task = f"{name} of {bench.transferred:,} messages"
        yield Row(task, "msg/s", "Ratio at least 0.5", rate, publishing, "publishing")
    task = "Redrive with the default ramp-up (one run)"
    yield Row(task, "msg/s", "Ratio at least 0.5", redrive(), publishing, "publishing")


def _time_confirmation(page: Page, result: str) -> float:
    """Submit the open operation form, and return the seconds until the page shows ``result``."""
    page.locator(".operation-form .plan li").first.wait_for()
    page.wait_for_load_state("networkidle")
    assert result not in page.content()
    started = time.perf_counter()
    page.locator(".operation-form .primary").click()
    # A locator would poll at intervals of up to 0.5 s.
    page.wait_for_function("text => document.body?.innerText.includes(text)", arg=result, polling=20)
    return time.perf_counter() - started


def measure_clicks(bench: Bench) -> Iterator[Row]:
    queues_url = f"{bench.console.url}{CLUSTER}queues/{DEFAULT_VHOST_SEGMENT}"

    def fail_over() -> float:
        queue = bench.create_queue(range(5))
        bench.cluster.wait_until_caught_up(queue)
        page.goto(f"{queues_url}/{queue}/")
        page.locator("#failover").click()
        with page.expect_event("load"):  # The form's redirect would otherwise interrupt the next navigation.
            return _time_confirmation(page, "is now the leader")

    def replay() -> float:
        page.goto(f"{queues_url}/{bench.create_queue(range(5))}/replay/")
        return _time_confirmation(page, "Replayed 5 messages.")

    with run_worker(bench.console, bench.cluster.config.home), sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        page = browser.new_context(bypass_csp=True).new_page()
        sign_in(page, bench.console, "admin")
        replay()  # Waits for the worker to start.
        *results, reload = bench.medians(fail_over, replay, partial(time_call, page.reload))
    for name, seconds in zip(("failover", "replay of five messages"), results, strict=True):
        yield Row(f"From the click to the verified {name}", "s", "1 s", seconds, reload, "loading a page")


def measure_publishing(bench: Bench) -> Iterator[Row]:
    class ReferenceCluster(Cluster):
        def source_of(self, name: str) -> Path:
            return bench.reference or PROJECT_ROOT

    bench.search([bench.small_queue])
    with ReferenceCluster(bench.cluster.config.home.with_name("reference")) as reference:
        clusters = bench.cluster, reference.start()
        rate, baseline = bench.medians(*(partial(bench.measure_publishing, cluster) for cluster in clusters))
    name = "reference version" if bench.reference else "never searched"
    yield Row("Publishing with no search running", "msg/s", "Ratio at least 0.97", rate, baseline, name)


def measure_backup(bench: Bench) -> Iterator[Row]:
    def copy() -> float:
        with tempfile.TemporaryDirectory(dir=bench.cluster.config.home) as folder:
            started = time.perf_counter()
            subprocess.run(["cp", "--reflink=never", *segments, folder], check=True)
            subprocess.run(["sync", *Path(folder).iterdir()], check=True)
            return time.perf_counter() - started

    [queue] = bench.orders.queues
    segments = bench.orders.segments
    size = bench.messages * BODY_BYTES / backups.MIB
    [copy_s] = bench.medians(copy)
    for name, timing in backups.time_backup_and_restore(bench.cluster, queue):
        task = f"{name.capitalize()} of {size:,.0f} MiB (one run)"
        yield Row(task, "MiB/s", "", size / timing.wall_s, size / copy_s, "`cp` and `sync`")


# Tasks that delete queues follow those that read segment files, which compaction could otherwise replace.
TASKS: Final = {
    "publishing": measure_publishing,  # First, because the reference cluster has no backlog either.
    "id-lookup": measure_id_lookup,
    "search": measure_search,  # It publishes the orders that the next tasks use.
    "memory": measure_memory,
    "field-search": measure_field_search,
    "masked-search": measure_masked_search,
    "first-row": measure_first_row,
    "latency": measure_latency,
    "spread-search": measure_spread_search,
    "backup": measure_backup,
    "transfers": measure_transfers,
    "clicks": measure_clicks,
    "celery-tasks": measure_tasks,
    "redrive-plan": measure_redrive_plan,
    "dead-letters": measure_dead_letters,  # Last, because counting the causes continues in the background.
}


def run_task(bench: Bench, name: str) -> bool:
    """Print the rows of a task, and return whether it ran to its end."""
    try:
        for row in TASKS[name](bench):
            print(row, flush=True)
    except Exception as error:
        traceback.print_exc()
        print(f"| {name} | failed: {type(error).__name__} | | | |", flush=True)
        return False
    return True


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.browsing", description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000, help="a tenth are replayed and redriven")
    parser.add_argument("--id-messages", type=int, default=10_000_000, help="for the task id-lookup")
    parser.add_argument("--only", nargs="+", action="extend", choices=TASKS, help="run only these tasks")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--reference", type=Path, help="checkout whose publish rate is the baseline")
    options = parser.parse_args()
    print(f"{options.messages:,} messages, {os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(Path(folder) / "home", env={"MQ_BALANCE_AFTER": "3600"}) as cluster,
        closing(Console(cluster.start(), "mqconsole.settings")) as console,
    ):
        console.prepare()
        console.start()
        os.environ.update(console.env)
        django.setup()
        logging.disable(logging.INFO)
        bench = Bench(console, options)
        print("| Task | Result | Baseline | Ratio | Target |\n| --- | --- | --- | --- | --- |", flush=True)
        failed = [name for name in TASKS if name in (options.only or TASKS) and not run_task(bench, name)]
    if failed:
        raise SystemExit(f"These tasks failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
