"""Renders the stored results into the generated parts of the documentation and the README."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.bench import plots
from tests.bench.cases import (
    SECTIONS,
    SWEEPS,
    TABLE,
    TARGETS,
    Case,
    Sweep,
    Target,
    select_rows,
)
from tests.bench.results import (
    BROKERS,
    BUILDS,
    COMPILED,
    DISK,
    FLOOR,
    HEADROOM,
    INTERPRETED,
    LABELS,
    MOSQUITTO,
    RABBITMQ,
    SETUP_TIMED_OUT,
    Result,
    Results,
)

DOCS: Final = PROJECT_ROOT / "docs" / "reference"
PAGE_FILE: Final = "performance.md"
README_FILE: Final = "../../README.md"
PAGES: Final = {
    PAGE_FILE: ("summary", "capacity", "cores"),
    "benchmark-results.md": (*SECTIONS, "latency", "targets", "conditions"),
    "benchmark-sweeps.md": ("losses", "sweeps"),
    README_FILE: ("readme",),
}
"""The generated parts of each page, by its path relative to ``DOCS``."""
README_ROWS: Final = select_rows(
    "window awaited 50-clients 30-queues 100-queues celery rpc-on-leader rpc rpc-on-leader:broker_cpu_us latency "
    "8-queues 8-queues:idle_percent one-node-window one-node-celery one-node-64-kib"
)
SUMMARY_ROWS: Final = select_rows(
    "window awaited 100-queues 64-kib celery rpc latency frozen-leader 8-queues:idle_percent "
    "one-node-window one-node-rpc"
)
ONE_QUEUE_ROWS: Final = select_rows("window 50-clients 64-kib")
CAPACITY_ROWS: Final = (*ONE_QUEUE_ROWS, *select_rows("30-queues 100-queues fanout"))
"""The rows whose rate is limited by the nodes, not by the latency of one client or by the clients' CPU time."""
BEST_CASE_MARK: Final = "\N{DAGGER}"
BEST_CASE_NOTE: Final = (
    f"{BEST_CASE_MARK} Best case: a new cluster without a console, and clients on their queue's leader."
)
MET: Final = "met"
MISSED: Final = "**missed**"
NO_RESULTS: Final = "No results are stored. Run `make bench`."
UNITS: Final = {
    "rate": "/s",
    "ms": " ms",
    "us": " µs",
    "percent": " %",
    "bytes": " B",
    "kb": " KB",
    "mb": " MB",
    "count": "",
}
"""The unit for the last word of a metric's name."""


def format_number(value: float) -> str:
    """Round to three significant digits, without an exponent."""
    return f"{float(f'{value:.3g}'):,f}".rstrip("0").rstrip(".")


def _with_unit(value: float, metric: str) -> str:
    return format_number(value) + UNITS[metric.rpartition("_")[2]]


def _cell(result: Result, subject: str, metric: str) -> str:
    if error := result.error(subject):
        return "not measured" if SETUP_TIMED_OUT in error else "failed"
    median = result.median(subject, metric)
    return "" if median is None else _with_unit(median, metric)


def _ratio(result: Result, build: str, metric: str, reference: str = RABBITMQ) -> str:
    ratio = result.ratio(build, metric, reference)
    return "" if ratio is None else f"{ratio:#.3g}"


def _compared_cell(result: Result, subject: str, metric: str) -> str:
    """Return the value and, for a build of mqconsole, its ratio to RabbitMQ."""
    ratio = subject in BUILDS and _ratio(result, subject, metric)
    return _cell(result, subject, metric) + (f" ({ratio})" if ratio else "")


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def _mark(title: str, result: Result) -> str:
    return title if result.is_realistic else title + BEST_CASE_MARK


def _marked_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table whose first cells come from ``_mark``, and the note that explains the mark."""
    has_mark = any(row[0].endswith(BEST_CASE_MARK) for row in rows)
    return _paragraphs(_table(header, rows), BEST_CASE_NOTE if has_mark else "") if rows else ""


def _paragraphs(*parts: str) -> str:
    return "\n\n".join(filter(None, parts))


def _describe_target(target: Target, metric: str) -> str:
    reference = target.reference
    bound = (
        f"{target.bound:g} \N{MULTIPLICATION SIGN} {LABELS[reference]}"
        if reference
        else _with_unit(target.bound, metric)
    )
    return f"{'≤' if target.is_max else '≥'} {bound}"


def _describe_targets(case: Case) -> str:
    return ", or ".join(_describe_target(target, case.metric) for target in case.targets)


def verdict(case: Case, result: Result) -> str:
    """Return "met" or "missed", or the reason why neither is known."""
    if result.skip_reason:
        return "skipped"
    if result.error(COMPILED):
        return MISSED
    is_complete = True
    for target in case.targets:
        metric = case.metric
        reference = target.reference
        value = result.ratio(COMPILED, metric, reference) if reference else result.median(COMPILED, metric)
        if value is None:
            is_complete = False
        elif value <= target.bound if target.is_max else value >= target.bound:
            return MET
    return MISSED if is_complete else "not compared"


def _problems(results: Iterable[tuple[str, Result]]) -> str:
    lines = []
    for title, result in results:
        if result.skip_reason:
            lines.append(f"- {title}: skipped, because {result.skip_reason}.")
        errors = {LABELS[subject]: result.error(subject) for subject in result.runs}
        lines += [f"- {title}, {label}: `{error}`" for label, error in errors.items() if error]
    return "\n".join(lines)


def _measured(cases: Sequence[Case], results: Results) -> list[tuple[Case, Result]]:
    """Return the rows that have a value, a failure or a reason for a skip. Older results lack newer metrics."""
    stored = [(case, results[case.key]) for case in cases if case.key in results]
    return [
        (case, result)
        for case, result in stored
        if result.skip_reason
        or any(result.error(subject) or result.values(subject, case.metric) for subject in result.runs)
    ]


def render_rows(cases: Sequence[Case], results: Results) -> str:
    """Return the table with the results of ``cases``, and its notes."""
    measured = _measured(cases, results)
    if not measured:
        return ""
    subjects = [
        subject
        for subject in (*BROKERS, MOSQUITTO, FLOOR)
        if any(_cell(result, subject, case.metric) for case, result in measured)
    ]
    rows = []
    notes = []
    for case, result in measured:
        rows.append(
            [
                _mark(case.title, result),
                *(_compared_cell(result, subject, case.metric) for subject in subjects),
            ]
        )
        if result.values(DISK, case.metric):
            notes.append(f"- {case.title}: the {LABELS[DISK]} is at {_cell(result, DISK, case.metric)}.")
        for subject in BROKERS:
            cells = {label: _cell(result, subject, metric) for metric, label in case.notes.items()}
            values = "; ".join(f"{label}: {cell}" for label, cell in cells.items() if cell)
            if values and not result.error(subject):
                notes.append(f"- {case.title}, {LABELS[subject]} ({values}).")
    header = ["Workload", *(LABELS[subject] for subject in subjects)]
    problems = _problems((case.title, result) for case, result in measured)
    return _paragraphs(_marked_table(header, rows), "\n".join(filter(None, [*notes, problems])))


def _summary(cases: Sequence[Case], results: Results) -> str:
    """Return the table for ``make run``, which uses the compiled build, and the interpreted one as its fallback."""
    rows = [
        [
            _mark(case.title, result),
            *(_cell(result, subject, case.metric) for subject in (COMPILED, RABBITMQ)),
            *(_ratio(result, build, case.metric) for build in (COMPILED, INTERPRETED)),
        ]
        for case, result in _measured(cases, results)
        if COMPILED in result.runs
    ]
    return _marked_table(["Workload", "mqconsole", "RabbitMQ", "Ratio", "Ratio without a C compiler"], rows)


def _cores(results: Results) -> str:
    """Estimate the cores at which RabbitMQ overtakes, if it uses all of them and a node of mqconsole uses one."""
    # The busiest node.
    metric = "node1_cpu_us"
    rows = []
    for case, result in _measured(CAPACITY_ROWS, results):
        if ratio := result.ratio(COMPILED, metric):
            cores = f"{'at least ' if case in ONE_QUEUE_ROWS else ''}{math.floor(1 / ratio) + 1}"
            cells = (_cell(result, subject, metric) for subject in (COMPILED, RABBITMQ))
            rows.append([_mark(case.title, result), *cells, cores])
    return _marked_table(["Workload", "mqconsole", "RabbitMQ", "Cores (estimate)"], rows)


def render_targets(results: Results) -> str:
    """Return the table that compares the compiled build with the targets."""
    rows = []
    for case, result in _measured(TARGETS, results):
        if COMPILED in result.runs or result.skip_reason:
            references = [target.reference for target in case.targets if target.reference]
            ratios = "; ".join(_ratio(result, COMPILED, case.metric, reference) for reference in references)
            rows.append(
                [
                    _mark(case.title, result),
                    _cell(result, COMPILED, case.metric),
                    ratios,
                    _describe_targets(case),
                    verdict(case, result),
                ]
            )
    return _marked_table(["Workload", LABELS[COMPILED], "Ratio", "Target", "Result"], rows)


def _missed_targets(results: Results) -> str:
    """Return the number of met targets, and the others without their values, which the pages already show."""
    measured = [(case, result) for case, result in _measured(TARGETS, results) if COMPILED in result.runs]
    if not measured:
        return ""
    met_count = sum(verdict(case, result) == MET for case, result in measured)
    rows = [
        [case.title, _describe_targets(case)] for case, result in measured if verdict(case, result) == MISSED
    ]
    return _paragraphs(
        f"The compiled build meets {met_count} of {len(measured)} targets.",
        _table(["Workload", "Missed target"], rows) if rows else "",
    )


def _latency(results: Results) -> str:
    metrics = ("confirm_p50_ms", "confirm_p99_ms", "delivery_p50_ms", "delivery_p99_ms")
    rows = [
        [
            _cell(result, subject, "round_trip_ms") or "One machine",
            LABELS[subject],
            *(_cell(result, subject, metric) for metric in metrics),
        ]
        for _, result in _measured(TABLE, results)
        for subject in BROKERS
        if result.values(subject, metrics[0])
    ]
    header = [
        "Round trip between nodes",
        "Broker",
        "Confirm median",
        "p99",
        "Delivery median",
        "p99",
    ]
    return _table(header, rows) if rows else ""


def _points(sweep: Sweep, results: Results) -> dict[int, Result]:
    return {point: results[key] for point in sweep.points if (key := sweep.case(point).key) in results}


def _plot_path(sweep: Sweep) -> str:
    return f"img/bench-{sweep.key}.svg"


def _sweep(sweep: Sweep, results: Results) -> str:
    points = _points(sweep, results)
    if not points:
        return ""

    def latency(result: Result, subject: str) -> str:
        cells = [_cell(result, subject, metric) for metric, _, _ in plots.LATENCIES]
        return cells[0] if result.error(subject) else " / ".join(filter(None, cells))

    subjects = [subject for subject in BROKERS if any(subject in result.runs for result in points.values())]
    rows = [
        [
            _mark(f"{point:,}", result),
            *(_compared_cell(result, subject, "rate") for subject in subjects),
            *(latency(result, subject) for subject in subjects),
        ]
        for point, result in points.items()
    ]
    labels = [LABELS[subject] for subject in subjects]
    header = [sweep.title, *labels, *(f"{label} median / p99" for label in labels)]
    return _paragraphs(
        f"## {sweep.title}",
        sweep.description,
        f"![Throughput and confirm latency by {sweep.title.lower()}]({_plot_path(sweep)})",
        _marked_table(header, rows),
        _problems((f"At {point:,}", result) for point, result in points.items()),
    )


def _capacity(results: Results) -> str:
    def cell(result: Result, build: str) -> str:
        rate = result.median(build, "rate")
        return _with_unit(float(f"{rate * HEADROOM:.2g}"), "rate") if rate else ""

    rows = [
        [_mark(case.title, result), *(cell(result, build) for build in BUILDS)]
        for case, result in _measured(CAPACITY_ROWS, results)
    ]
    return _marked_table(["Workload", *(LABELS[build] for build in BUILDS)], rows)


def _losses(results: Results) -> str:
    rows = []
    for sweep in SWEEPS:
        points = {
            point: result for point, result in _points(sweep, results).items() if COMPILED in result.runs
        }
        compared = {point: result for point, result in points.items() if result.values(RABBITMQ, "rate")}
        columns = (
            [point for point, result in compared.items() if (result.ratio(COMPILED, "rate") or 1) < 1],
            *(
                [point for point, result in compared.items() if (result.ratio(COMPILED, metric) or 1) > 1]
                for metric in ("confirm_p50_ms", "confirm_p99_ms")
            ),
            [point for point, result in points.items() if result.error(COMPILED)],
        )
        if compared:
            cells = ("; ".join(f"{at:,}" for at in column) or "none" for column in columns)
            rows.append([_mark(sweep.title, next(iter(compared.values()))), *cells])
    header = ["Parameter", "RabbitMQ has more throughput at", "A lower median at", "A lower p99 at"]
    return _marked_table([*header, "mqconsole failed at"], rows)


def _conditions(results: Results) -> str:
    """List each condition with the values that occur in the results."""
    values: dict[str, dict[str, None]] = defaultdict(dict)
    for result in results.values():
        for name, value in result.conditions.items():
            values[name][value] = None
    return "\n".join(f"- {name}: {' or '.join(distinct)}" for name, distinct in values.items())


def render_parts(results: Results) -> dict[str, str]:
    """Return the Markdown of each generated part, by the name in its markers."""
    parts = {
        **{name: render_rows(cases, results) for name, cases in SECTIONS.items()},
        "readme": _summary(README_ROWS, results),
        "summary": _summary(SUMMARY_ROWS, results),
        "cores": _cores(results),
        "targets": _missed_targets(results),
        "latency": _latency(results),
        "sweeps": _paragraphs(*(_sweep(sweep, results) for sweep in SWEEPS)),
        "capacity": _capacity(results),
        "losses": _losses(results),
        "conditions": _conditions(results),
    }
    return {name: text or NO_RESULTS for name, text in parts.items()}


def _markers(name: str) -> tuple[str, str]:
    return f"<!-- begin {name}: generated by make bench -->", f"<!-- end {name} -->"


def render_page(file: str, page: str, results: Results) -> str:
    """Replace the text between the markers in ``page``, the text of ``file``. Raise ``ValueError`` without them."""
    parts = render_parts(results)
    for name in PAGES[file]:
        begin, end = _markers(name)
        match = re.search(f"{re.escape(begin)}(.*){re.escape(end)}", page, re.DOTALL)
        if match is None:
            raise ValueError(f"{file} has no place for the results: add the lines {begin} and {end}")
        page = f"{page[: match.start(1)]}\n\n{parts[name]}\n\n{page[match.end(1) :]}"
    return page


def write(results: Results, directory: Path) -> None:
    """Update the pages and the plots in ``directory``. A missing page is created with only the generated parts."""
    for file, names in PAGES.items():
        if file == README_FILE and directory.resolve() != DOCS:
            continue
        path = directory / file
        empty_page = "\n".join(marker for name in names for marker in _markers(name)) + "\n"
        page = path.read_text(encoding="utf-8") if path.exists() else empty_page
        path.write_text(render_page(file, page, results), encoding="utf-8")
    for sweep in SWEEPS:
        if points := _points(sweep, results):
            plot = directory / _plot_path(sweep)
            plot.parent.mkdir(exist_ok=True)
            plots.draw(sweep.title, points, plot)
