"""Reading the logs that the supervisor writes, and the reasons for exits that it records."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from brokers.embedded.engine import log_files
from brokers.embedded.engine.control.log_rows import LogQuery, NodeExit
from brokers.embedded.engine.json_log import JsonFormatter
from brokers.embedded.engine.log_files import RunRecord, log_dir, read_node_log
from brokers.embedded.engine.node.resource_limits import count_oom_kills
from brokers.embedded.engine.safe_log import LineFormatter
from brokers.embedded.supervisor.child import Child, ProcessSpec
from brokers.embedded.supervisor.logs import LogFile
from brokers.embedded.supervisor.node_exits import ExitRecorder

Write = Callable[..., None]


@pytest.fixture(params=["line", "json"])
def write(tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Write]:
    """Writes a record as a supervised node does, to files that rotate at 4 KB."""
    monkeypatch.setenv("MQ_LOG_FORMAT", request.param)
    line = LineFormatter("%(asctime)s node1 %(levelname)s %(name)s: %(message)s")
    formatter = JsonFormatter("node1") if request.param == "json" else line
    log = LogFile(log_dir(tmp_path) / "node1.log", "node1", 4000)

    def write(text: str, level: int = logging.INFO, error: Exception | None = None) -> None:
        exc_info = None if error is None else (type(error), error, None)
        log.feed(
            formatter.format(logging.LogRecord("raft", level, "", 0, text, None, exc_info)).encode() + b"\n"
        )

    yield write
    log.close()


def test_entries_are_filtered_with_their_tracebacks(tmp_path: Path, write: Write) -> None:
    write("elected")
    write("cannot sync", logging.ERROR, OSError("Disk\nfull"))
    write("client\n--- exited with 0\x1b", logging.WARNING)
    forged, error = read_node_log(tmp_path, "node1", LogQuery("warning")).entries
    assert forged.level == "warning"
    assert forged.logger == "raft"
    assert forged.text.isprintable() is True
    assert error.at is not None
    assert error.text.split() == ["cannot", "sync", "OSError:", "Disk", "full"]
    assert read_node_log(tmp_path, "node1", LogQuery(search="disk")).entries == (error,)


def test_pages_continue_across_rotations(tmp_path: Path, write: Write) -> None:
    for number in range(45):
        write(f"entry {number}")
    page = read_node_log(tmp_path, "node1", LogQuery(count=7))
    newest = (log_dir(tmp_path) / "node1.log").stat().st_ino
    while (log_dir(tmp_path) / "node1.log").stat().st_ino == newest:
        write("later")
    entries = list(page.entries)
    while page.older:
        page = read_node_log(tmp_path, "node1", LogQuery(before=page.older, count=7))
        entries += page.entries
    assert [entry.text for entry in entries] == [f"entry {number}" for number in reversed(range(45))]


def test_a_search_reads_a_bounded_amount_and_can_continue(
    tmp_path: Path, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_files, "MAX_SCANNED_BYTES", 1000)
    write("needle")
    for _ in range(50):
        write("hay")
    pages = [read_node_log(tmp_path, "node1", LogQuery(search="needle"))]
    while pages[-1].older:
        pages.append(read_node_log(tmp_path, "node1", LogQuery(search="needle", before=pages[-1].older)))
    assert len(pages) > 3
    assert [entry.text for page in pages for entry in page.entries] == ["needle"]


def run_node(home: Path, code: str, oom_kills: Callable[[], int] = lambda: 3) -> NodeExit:
    log = LogFile(log_dir(home) / "node1.log", "node1")
    spec = ProcessSpec("node1", (sys.executable, "-c", code), observer=ExitRecorder(home, "node1", oom_kills))
    asyncio.run(Child(spec, log, print).run_once())
    log.close()
    last_exit = read_node_log(home, "node1", LogQuery()).last_exit
    assert last_exit is not None
    return last_exit


KILL = "import os; os.kill(os.getpid(), 9)"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("pass", ("stopped", 0, "")),
        (KILL, ("signal", -9, "SIGKILL")),
        ("raise SystemExit(3)", ("exit-code", 3, "")),
        ("raise OSError('no disk')", ("fatal-error", 1, "OSError: no disk")),
        (
            "print('2030-01-01 00:00:00,000 node1 CRITICAL x: bad\\n  more'); exit(1)",
            ("fatal-error", 1, "bad"),
        ),
    ],
)
def test_the_reason_for_an_exit_is_recorded(tmp_path: Path, code: str, expected: tuple[object, ...]) -> None:
    run_node(tmp_path, "raise ValueError('an earlier run')")
    last_exit = run_node(tmp_path, code)
    assert (last_exit.reason, last_exit.code, last_exit.detail) == expected


def test_sigkill_is_an_oom_kill_if_the_cgroup_counted_one(tmp_path: Path) -> None:
    (tmp_path / "cgroup").write_text("0::/\n")
    events = tmp_path / "memory.events"
    events.write_text("oom 9\noom_kill 1\n")
    code = f"open({str(events)!r}, 'w').write('oom_kill 2'); {KILL}"
    samples = iter([count_oom_kills(tmp_path, tmp_path / "cgroup")])
    last_exit = run_node(
        tmp_path, code, lambda: next(samples, 0) or count_oom_kills(tmp_path, tmp_path / "cgroup")
    )
    assert last_exit.reason == "out-of-memory"


@pytest.mark.parametrize(("has_rebooted", "reason"), [(False, "supervisor-lost"), (True, "machine-lost")])
def test_a_start_without_a_recorded_exit_is_a_loss(tmp_path: Path, has_rebooted: bool, reason: str) -> None:
    asyncio.run(ExitRecorder(tmp_path, "node1").on_start(pytest.fail))
    record = RunRecord.load(tmp_path, "node1")
    if has_rebooted:
        RunRecord.path(tmp_path, "node1").write_text(json.dumps(asdict(replace(record, boot_id="earlier"))))
    asyncio.run(ExitRecorder(tmp_path, "node1").on_start(pytest.fail))
    last_exit = RunRecord.load(tmp_path, "node1").last_exit
    assert last_exit is not None
    assert last_exit.reason == reason
    assert last_exit.started_at == record.started_at
    assert last_exit.at is None
