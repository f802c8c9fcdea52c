"""The benchmark's frame parsing, planning and rendering, without brokers. All results here are test data."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.bench import builds, celery_tasks, report, results, runner, workloads
from tests.bench.cases import ROWS, SECTIONS, TABLE, TARGETS
from tests.bench.deployments import Deployment, Node
from tests.bench.load import PERSISTENT, Consumer, Loop, MeasurementError, Publisher
from tests.bench.rawclient import frame, method
from tests.bench.results import BROKERS, COMPILED, DISK, FLOOR, INTERPRETED, RABBITMQ, Result, Run

pytestmark = pytest.mark.slow

CASES = {case.key: case for case in reversed(ROWS)}
FAILED = Run(error="12 of 100 queues declared")
Wire = tuple[Loop, socket.socket, socket.socket]


def result_of(metric: str, values: dict[str, float], **others: float) -> Result:
    return Result(runs={subject: [Run({metric: value, **others})] for subject, value in values.items()})


def point(rate: float, latency_ms: float) -> list[Run]:
    return [Run({"rate": rate, "confirm_p50_ms": latency_ms, "confirm_p99_ms": 2 * latency_ms})]


@pytest.fixture
def wire() -> Iterator[Wire]:
    """A loop, the generator's end of a connection, and the broker's end."""
    loop = Loop()
    client, broker = socket.socketpair()
    with closing(loop.epoll), client, broker:
        yield loop, client, broker


@pytest.mark.parametrize("read_bytes", [1, 7, 16, 1000])
def test_consumer_counts_messages_however_the_stream_is_split(wire: Wire, read_bytes: int) -> None:
    loop, client, broker = wire
    consumer = Consumer(loop, client, 20, acks_each=True)
    head = method(60, 60, bytes(13)) + frame(2, 1, struct.pack(">HHQH", 60, 0, 20, 0))
    stream = b"".join(head + frame(3, 1, due.to_bytes(8) + b"xx") + frame(3, 1, b"x" * 10) for due in (5, 6))

    for at in range(0, len(stream), read_bytes):
        broker.sendall(stream[at : at + read_bytes])
        consumer.read()

    assert loop.delivered == 2
    assert loop.delivered_checksum == 11
    assert broker.recv(100) == b"".join(method(60, 80, struct.pack(">QB", tag, 0)) for tag in (1, 2))


def test_publisher_counts_out_of_order_confirms_once_and_fails_on_a_nack(wire: Wire) -> None:
    loop, client, broker = wire
    publisher = Publisher(loop, client, [("", "queue", PERSISTENT)], 16)
    for due_ns in range(1, 6):
        publisher.publish(1, due_ns)

    broker.sendall(b"".join(method(60, 80, struct.pack(">QB", *ack)) for ack in ((2, 0), (3, 1), (4, 0))))
    publisher.read()

    assert [sorted(batch) for _, batch in loop.confirms] == [[2], [1, 3], [4]]
    broker.sendall(method(60, 120, struct.pack(">QB", 5, 0)))
    with pytest.raises(MeasurementError, match="nack"):
        publisher.read()


def test_plan_alternates_the_brokers_after_each_run_of_all_rows() -> None:
    steps = runner.plan(["window", "awaited"], 2, BROKERS, max_point=0)

    run = [(broker, key) for broker in (COMPILED, RABBITMQ) for key in ("window", "awaited")]
    fallback = [(INTERPRETED, "window"), (INTERPRETED, "awaited")]
    assert [(step.subject, step.case.key) for step in steps] == [*run, *fallback, *run]


def test_plan_alternates_the_brokers_and_the_floor_under_light_load() -> None:
    steps = runner.plan(["light-load"], 2, [COMPILED, RABBITMQ], max_point=0)

    assert [step.subject for step in steps] == [COMPILED, RABBITMQ, FLOOR] * 2


def test_default_plan_measures_the_readme_first_and_is_expected_within_45_minutes() -> None:
    steps = runner.plan([], 3, [*BROKERS, results.MOSQUITTO], max_point=1e9)

    readme_keys = {case.key for case in report.README_ROWS}
    last = max(at for at, step in enumerate(steps) if step.case.key in readme_keys)
    assert {step.case.key for step in steps[:last] if step.case.needs_new_cluster} <= readme_keys
    assert {step.case.key for step in steps} == {
        case.key for name in runner.DEFAULT_SELECTORS for case in SECTIONS[name]
    }
    assert sum(runner.estimate_seconds(steps, workloads.Limits())) < 45 * 60


def test_readme_shows_the_light_load_even_if_rabbitmq_is_ahead() -> None:
    stored = {"8-queues": result_of("light_percent", {COMPILED: 30, INTERPRETED: 40, RABBITMQ: 20})}

    assert "at 25 messages/s† | 30 % | 20 % | 1.50 | 2.00 |" in report.render_parts(stored)["readme"]


def test_a_third_of_the_queues_have_both_clients_on_one_node() -> None:
    consumed = workloads.stagger(range(99), 3)

    assert sorted(consumed) == list(range(99))
    assert sum(queue % 3 == at % 3 for at, queue in enumerate(consumed)) == 33


def test_three_runs_cover_each_position_of_a_client_relative_to_the_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Deployment, "is_realistic", True)
    deployment = Deployment([Node(port, list) for port in range(3)], leader_of=lambda queue: 1)

    trials = [workloads.Trial(deployment, workloads.Limits(), run=run) for run in range(3)]

    assert [trial.first_node("queue") for trial in trials] == [2, 0, 1]


def test_gap_of_a_worker_that_never_resumes_lasts_until_the_end() -> None:
    assert celery_tasks.longest_gap_ms([0, 2_000_000, 3_000_000], 1_000_000, 9_000_000) == 6


def test_estimate_of_cores_rounds_up_and_marks_the_best_case() -> None:
    one_queue = result_of("node1_cpu_us", {COMPILED: 10, RABBITMQ: 65}, rate=1)
    many_queues = result_of("node1_cpu_us", {COMPILED: 100, RABBITMQ: 240}, rate=1)
    many_queues.conditions[results.SETUP] = results.REALISTIC

    table = report.render_parts({"window": one_queue, "30-queues": many_queues})["cores"]

    assert "window 500† | 10 µs | 65 µs | at least 7 |" in table
    assert "awaited | 100 µs | 240 µs | 3 |" in table


def test_plan_measures_everything_once_on_the_selected_build() -> None:
    steps = [
        step
        for step in runner.plan(["all"], 1, [INTERPRETED], max_point=1e9)
        if step.subject not in (DISK, FLOOR)
    ]

    keys = [step.case.key for step in steps]
    assert {step.subject for step in steps} == {INTERPRETED}
    assert len(keys) == len(set(keys))
    assert set(keys) >= {case.key for case in TARGETS}


def test_without_a_compiler_only_the_default_falls_back(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(builds, "has_compiler", lambda: False)

    assert builds.select([COMPILED]) == [COMPILED]
    assert builds.select([]) == [INTERPRETED]
    assert "install a C compiler" in capsys.readouterr().err


def test_setup_is_abandoned_once_it_is_far_too_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(workloads, "time", clock)
    trial = workloads.Trial(Deployment([]), workloads.Limits(setup_s=100))

    def report_progress(now: float, done: int) -> None:
        clock.monotonic = lambda: now
        trial.check_setup_time(done, 2000, "queues declared")

    report_progress(0, 1000)
    report_progress(9, 1001)
    report_progress(10, 1080)
    with pytest.raises(MeasurementError, match="1,100 of 2,000 queues declared after 20 s"):
        report_progress(20, 1100)


def test_cpu_time_and_p99_have_their_own_targets() -> None:
    stored = {
        "celery": result_of("broker_cpu_us", {COMPILED: 40, INTERPRETED: 1, RABBITMQ: 100}),
        "size/16": result_of("confirm_p99_ms", {COMPILED: 11, INTERPRETED: 1, RABBITMQ: 10}),
    }

    rows = [line.strip("| ").split(" | ") for line in report.render_targets(stored).splitlines()[2:-2]]

    assert [(row[2], row[4]) for row in rows] == [
        ("0.400", "met"),
        ("1.10", "**missed**"),
    ]
    summary, table = report.render_parts(stored)["targets"].split("\n\n")
    assert "meets 1 of 2 targets" in summary
    assert "p99" in table
    assert "Celery" not in table


def test_published_errors_contain_no_paths() -> None:
    assert runner.describe_error(OSError("see /tmp/bench-1/a.log\nmore")) == "OSError: see <path>"


@pytest.mark.parametrize(
    ("key", "values", "expected"),
    [
        ("window", {COMPILED: 500, RABBITMQ: 100}, "met"),
        ("window", {COMPILED: 499, RABBITMQ: 100}, "**missed**"),
        ("window", {COMPILED: 500}, "not compared"),
        ("latency", {COMPILED: 2, RABBITMQ: 5}, "met"),
        ("latency", {COMPILED: 3, RABBITMQ: 5}, "**missed**"),
        ("64-kib", {COMPILED: 100, RABBITMQ: 100, DISK: 120}, "met"),
        ("64-kib", {COMPILED: 100, RABBITMQ: 100, DISK: 130}, "**missed**"),
        ("frozen-leader", {COMPILED: 1001, RABBITMQ: 9000}, "**missed**"),
    ],
)
def test_verdict(key: str, values: dict[str, float], expected: str) -> None:
    assert report.verdict(CASES[key], result_of(CASES[key].metric, values)) == expected


def test_table_shows_medians_failures_and_skipped_rows() -> None:
    window = Result(
        runs={COMPILED: [*point(9, 1), *point(41_234, 1), *point(50_000, 1)], RABBITMQ: point(1e4, 1)}
    )
    fanout = Result(runs={COMPILED: [*point(900, 1), FAILED], RABBITMQ: point(100, 1)})
    stored = {"window": window, "fanout": fanout, "machines": Result(skip_reason="root is required")}

    table = report.render_rows(TABLE, stored)

    assert "| 41,200/s (4.12) | 10,000/s |" in table
    assert "| failed | 100/s |" in table
    assert report.verdict(CASES["fanout"], fanout) == "**missed**"
    assert f"Compiled: `{FAILED.error}`" in table
    assert "skipped, because root is required" in table


def test_sweep_shows_losses_and_failures_and_renders_reproducibly(tmp_path: Path) -> None:
    stored = {
        "queues/1": Result(runs={COMPILED: point(300, 1), RABBITMQ: point(100, 2)}),
        "queues/10": Result(runs={COMPILED: point(50, 3), RABBITMQ: point(100, 2)}),
        "queues/100": Result(runs={COMPILED: point(40, 3), RABBITMQ: [FAILED]}),
        "backlog/1000": Result(
            runs={COMPILED: [FAILED], RABBITMQ: [Run(error=f"9 stored {results.SETUP_TIMED_OUT} 1 s")]}
        ),
    }
    paths = [tmp_path / "benchmark-sweeps.md", tmp_path / "img" / "bench-queues.svg"]

    report.write(stored, tmp_path)
    page, plot = (path.read_text() for path in paths)
    report.write(stored, tmp_path)

    assert "| Queues† | 10 | 10 | 10 | none |" in page
    assert f"- At 100, RabbitMQ: `{FAILED.error}`" in page
    assert "| 1,000† | failed | not measured |" in page
    assert "RabbitMQ has no result" in plot
    assert [path.read_text() for path in paths] == [page, plot]


def test_rerun_replaces_only_its_own_rows_and_sweeps(tmp_path: Path) -> None:
    old = result_of("rate", {COMPILED: 1})
    new = Result(runs={COMPILED: [FAILED]})
    path = tmp_path / results.RESULTS_FILE

    results.save(results.merge({"window": old, "size/16": old, "size/1024": old}, {"size/16": new}), path)

    assert results.load(path) == {"window": old, "size/16": new}


def test_page_without_markers_is_rejected() -> None:
    with pytest.raises(ValueError, match="add the lines <!-- begin summary"):
        report.render_page(report.PAGE_FILE, "# Performance\n", {})


@pytest.mark.parametrize("file", report.PAGES)
def test_page_matches_the_stored_results(file: str) -> None:
    page = (report.DOCS / file).read_text(encoding="utf-8")

    rendered = report.render_page(file, page, results.load(report.DOCS / results.RESULTS_FILE))

    assert page == rendered, "run: python -m tests.bench --render"
