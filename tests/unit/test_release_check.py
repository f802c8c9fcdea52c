"""The release check covers every test, resumes, and never reports more than it has run."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.release_check import runner as runner_module
from tests.release_check.__main__ import run_parts
from tests.release_check.descriptions import DESCRIPTIONS, strip_shard
from tests.release_check.parts import Part, list_parts, select_covering
from tests.release_check.results import Result, ResultStore, describe_machine
from tests.release_check.revisions import list_changed_files, list_regression_seeds, read_revision, run_git
from tests.release_check.runner import Runner
from tests.timeouts import until

pytestmark = pytest.mark.slow

PYTEST_EXAMPLE = "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 python -m pytest ../test_example.py"


@pytest.fixture
def runner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Runner]:
    """A runner in a new repository. Commands leave their traces in its parent directory."""
    monkeypatch.setattr(runner_module, "POLL_INTERVAL_S", 0.005)
    root = tmp_path / "checkout"
    root.mkdir()
    run_git(root, "init")
    commit_file(root, "source.py")
    # A background job ignores SIGINT, and so would its commands. The release check also installs a handler.
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield Runner(root, ResultStore(tmp_path / "reports"), first_seed=10, seed_duration_s=0)
    signal.signal(signal.SIGINT, previous_handler)


def commit_file(root: Path, name: str) -> None:
    (root / name).write_text("")
    run_git(root, "add", name)
    run_git(root, "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "--message", name)


def traced(name: str, command: str = "true") -> Part:
    return Part(name, f"echo {name} >>../trace; {command}", ())


def run(runner: Runner, *parts: Part) -> tuple[bool, list[str]]:
    """Run the parts, and return whether all have passed and what they traced."""
    trace = runner.root.parent / "trace"
    trace.write_text("")
    return run_parts(runner, parts, parts, jobs=1), trace.read_text().split()


def test_every_test_file_is_in_exactly_one_part() -> None:
    files = {*SOURCE_ROOT.glob("tests/**/test_*.py"), SOURCE_ROOT / "tests/peers/chaos.py"}
    parts = list_parts()
    assert sorted(SOURCE_ROOT / file for part in parts for file in part.test_files) == sorted(files)
    assert all(file in part.command for part in parts for file in part.test_files)
    names = [part.name for part in parts]
    assert len(set(names)) == len(names)
    assert all(part.needs in (None, *names[:index]) for index, part in enumerate(parts))


@pytest.mark.parametrize(
    ("file", "included", "excluded"),
    [
        ("deploy/helm/mqconsole/values.yaml", {"kubernetes", "image"}, {"seeds-raft", "rabbitmq-1"}),
        ("brokers/adapters/rabbitmq/cluster.py", {"rabbitmq-1", "seeds-rabbitmq-faults"}, {"seeds-mqtt"}),
        ("brokers/embedded/engine/core/raft/log.py", {"seeds-raft", "cluster-1", "compose"}, set()),
        ("tests/containers/test_kubernetes.py", {"kubernetes"}, {"compose", "cluster-1"}),
        ("tests/containers/test_image.py", {"containers-1", "containers-2"}, {"seeds-raft"}),
        ("tests/cluster/test_direct_reply.py", {"compiled-build"}, {"compose"}),
        ("docs/guides/mqtt.md", {"unit"}, {"seeds-mqtt"}),
    ],
)
def test_changed_file_selects_the_parts_that_cover_it(
    file: str, included: set[str], excluded: set[str]
) -> None:
    names = {part.name for part in select_covering(list_parts(), [file])}
    assert names >= {"lint", "fast", *included}
    assert names.isdisjoint(excluded)


@pytest.mark.parametrize(
    "file", ["requirements/run.lock", "tests/cluster/harness.py", "new_package/module.py"]
)
def test_file_that_no_part_names_selects_all_parts(file: str) -> None:
    assert select_covering(list_parts(), [file]) == list_parts()


def test_changed_files_include_renamed_and_untracked_ones(runner: Runner) -> None:
    commit_file(runner.root, "committed.py")
    run_git(runner.root, "mv", "source.py", "renamed.py")
    (runner.root / "new.py").write_text("")
    assert list_changed_files(runner.root, "HEAD~") == ["committed.py", "new.py", "renamed.py", "source.py"]


def test_part_that_needs_all_cores_runs_after_the_others(runner: Runner) -> None:
    alone = replace(traced("alone"), runs_alone=True)
    assert run(runner, alone, traced("first"), traced("second")) == (True, ["first", "second", "alone"])


def test_only_parts_that_have_not_passed_run_again(runner: Runner) -> None:
    parts = traced("first"), traced("second", "test -e ../fixed"), traced("third")
    assert run(runner, *parts) == (False, ["first", "second", "third"])
    assert "Not passed: 2 of 3 parts" in runner.store.report_path.read_text()
    (runner.root.parent / "fixed").touch()
    assert run(runner, *parts) == (True, ["second"])
    assert "Passed: 3 of 3 parts" in runner.store.report_path.read_text()


def test_any_change_makes_a_result_outdated(runner: Runner) -> None:
    part = traced("part")
    run(runner, part)
    for text in ("edited", "edited again"):
        (runner.root / "source.py").write_text(text)
        assert runner.store.write_report([part], read_revision(runner.root)).startswith("Not passed")
        assert "passed (other commit)" in runner.store.report_path.read_text()
        assert run(runner, part) == (True, ["part"])


def test_part_does_not_pass_if_the_files_change_during_the_run(runner: Runner) -> None:
    assert run(runner, traced("part", "echo edited >source.py")) == (False, ["part"])
    run_git(runner.root, "checkout", "source.py")
    assert run(runner, traced("part")) == (True, ["part"])


def test_interrupted_run_stops_its_processes_and_continues_later(runner: Runner) -> None:
    pid_file = runner.root.parent / "pid"
    hanging = traced("second", "test -e ../pid || { echo $$ >../pid; exec sleep 1000; }")
    parts = traced("first"), hanging, traced("third")
    with ThreadPoolExecutor(1) as pool:
        interrupted = pool.submit(run, runner, *parts)
        pid = int(until(lambda: pid_file.read_text() if pid_file.exists() else "", "the second part starts"))
        runner.stopping.set()
    assert interrupted.result() == (False, ["first", "second"])
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    assert "| second | | | not run |" in runner.store.report_path.read_text()
    runner.stopping.clear()
    assert run(runner, *parts) == (True, ["second", "third"])


def test_part_that_exceeds_its_time_limit_fails(runner: Runner) -> None:
    runner.timeout_s = 0.05
    assert not run(runner, traced("slow", "exec sleep 1000"))[0]
    assert "| timed out |" in runner.store.report_path.read_text()


def test_fresh_seeds_do_not_hide_a_failed_seed(runner: Runner) -> None:
    fails_seed_12 = "test -e ../fixed -o {seed} -gt 12 || {{ echo 'failed: [12]'; false; }}"
    part = Part("seeds", f"echo {{seed}}+{{count}} >>../trace; {fails_seed_12}", (), batch_size=5)
    assert run(runner, part) == (False, ["10+5"])
    assert "| 10 to 14 | failed |" in runner.store.report_path.read_text()
    assert "- seeds: seed 12 failed: `echo 12+1 " in runner.store.report_path.read_text()
    runner.first_seed = 20
    assert run(runner, part) == (False, ["12+1", "20+5"])
    (runner.root.parent / "fixed").touch()
    commit_file(runner.root, "fix.py")
    assert run(runner, part) == (False, ["12+1", "20+5"])
    assert "seed 12 passes now, but is not yet a regression seed" in runner.store.report_path.read_text()
    (runner.root / "tests").mkdir()
    (runner.root / "tests" / "test_example.py").write_text("REGRESSION_SEEDS = (12,)")
    assert run(runner, part) == (True, ["20+5"])
    assert runner.store.load_suspect_seeds(part) == {}


def test_interruption_keeps_the_failed_and_unfinished_seeds_but_no_earlier_result(runner: Runner) -> None:
    assert run(runner, Part("seeds", "true", (), batch_size=1))[0]
    part = Part("seeds", "test {seed} != 10 && exec sleep 1000", (), batch_size=1)
    runner.seed_duration_s = 1000
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run_parts, runner, [part], [part], jobs=1, repeat_seeded=True)
        until(lambda: 11 in runner.store.load_suspect_seeds(part), "the second seed starts")
        runner.stopping.set()
    assert runner.store.load_suspect_seeds(part) == {10: True, 11: False}
    assert "Not passed" in runner.store.report_path.read_text()


def test_batch_that_names_no_seed_is_repeated_seed_by_seed(runner: Runner) -> None:
    part = Part("seeds", "echo {seed}+{count} >>../trace; test -e ../fixed", (), batch_size=2)
    assert run(runner, part) == (False, ["10+2"])
    (runner.root.parent / "fixed").touch()
    runner.first_seed = 20
    assert run(runner, part) == (True, ["10+1", "11+1", "20+2"])


def test_no_seed_starts_after_the_time_limit(runner: Runner) -> None:
    part = Part("seeds", "exec sleep 1000", (), batch_size=100)
    runner.timeout_s = 0.05
    runner.store.save_suspect_seeds(part, {1: False, 2: False})
    assert not run(runner, part)[0]
    assert runner.store.load_suspect_seeds(part) == {1: True, 2: False}


def test_regression_seeds_are_read_from_the_repository() -> None:
    assert list_regression_seeds(SOURCE_ROOT) >= {29, 500340, 61439552, 61439570}


def test_missing_prerequisite_makes_a_part_incomplete(runner: Runner, tmp_path: Path) -> None:
    source = "from tests.prerequisites import skip_loudly\ndef test_podman(): skip_loudly('no Podman')"
    (tmp_path / "test_example.py").write_text(source)
    assert not run(runner, traced("part", f"CI= PYTHONPATH={SOURCE_ROOT} {PYTEST_EXAMPLE}"))[0]
    assert "| incomplete | 1 skipped |" in runner.store.report_path.read_text()


def test_report_names_failed_and_skipped_tests(runner: Runner, tmp_path: Path) -> None:
    (tmp_path / "test_example.py").write_text("""
import pytest
def test_passes(record_property): record_property("summary", "41 passed")
def test_fails(): assert False
def test_skipped(): pytest.skip("Podman is not installed")
@pytest.mark.xfail(reason="issue 57", strict=True)
def test_known_fault(): assert False
""")
    assert not run(runner, traced("part", PYTEST_EXAMPLE))[0]
    report = runner.store.report_path.read_text()
    assert "| failed | 1 failed, 1 passed, 1 skipped, 1 xfailed |" in report
    for text in ("::test_fails`", "1 skipped: Podman is not installed", "1 xfailed: issue 57", "41 passed"):
        assert text in report
    assert "xfailed: issue 57" in report.partition("## Expected failures")[2]
    assert describe_machine() in report


def test_every_part_is_described() -> None:
    assert {strip_shard(part.name) for part in list_parts()} == DESCRIPTIONS.keys()


def test_totals_count_only_the_results_of_the_commit(tmp_path: Path) -> None:
    store = ResultStore(tmp_path)
    parts = [Part(name, "true", ()) for name in ("cluster-1", "cluster-2", "outdated", "missing")]
    for part, revision in zip(parts, ("new", "new", "old"), strict=False):
        store.save(part, Result(revision, seeds=(10, 14), counts={"passed": 600}))
    store.write_report(parts, "new")
    report = store.report_path.read_text()
    assert report.startswith(f"# Release check of mqconsole {RELEASE}\n")
    for text in (
        "| Test runs | 1,200 passed |",
        "| Fresh seeds | 10 |",
        "- outdated: no result",
        "- missing: no",
    ):
        assert text in report
    assert report.count(DESCRIPTIONS["cluster"]) == 1


@pytest.mark.parametrize(
    ("result", "status"),
    [
        (Result("new", "incomplete"), "did not run here"),
        (Result("old"), "did not run here"),
        (Result("new", "failed"), "has failed"),
        (Result("new"), "has passed"),
    ],
)
def test_verdict_states_whether_the_audit_ran(tmp_path: Path, result: Result, status: str) -> None:
    store, part = ResultStore(tmp_path), Part("audit", "true", ())
    store.save(part, result)
    assert f"audit of the dependencies {status}" in store.write_report([part], "new")
