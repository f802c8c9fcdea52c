"""The release check runs every test once, and never reports more than it has run."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.commands import LOW_PRIORITY_NICENESS, CommandRunner, Outcome
from tests.release_check.__main__ import run_release_check
from tests.release_check.report import FOLDER_DESCRIPTIONS, describe_machine
from tests.release_check.revisions import list_changed_files, run_git
from tests.release_check.steps import Stage, Step, list_stages
from tests.tiers import FOLDER_TIERS
from tests.timeouts import until

pytestmark = pytest.mark.slow

PYTEST_EXAMPLE = (
    f"CI= PYTHONPATH={SOURCE_ROOT} PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 python -m pytest ../test_example.py"
)


@pytest.fixture
def runner(tmp_path: Path) -> Iterator[CommandRunner]:
    """A runner in a new repository."""
    root = tmp_path / "checkout"
    root.mkdir()
    run_git(root, "init")
    commit_file(root, "source.py")
    # A background job ignores SIGINT, and so would its commands. The release check also installs a handler.
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield CommandRunner(root)
    signal.signal(signal.SIGINT, previous_handler)


def commit_file(root: Path, name: str) -> None:
    (root / name).write_text("")
    run_git(root, "add", name)
    run_git(root, "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "--message", name)


def check(runner: CommandRunner, *commands: str, background: str = "true") -> str:
    """Run the commands as the steps ``step1``, ``step2`` and so on, and return the report."""
    steps = tuple(Step(f"step{number}", command, "") for number, command in enumerate(commands, 1))
    directory = runner.root.parent / "reports"
    run_release_check(runner, [Stage(steps, (Step("background", background, ""),))], directory)
    return (directory / "report.md").read_text()


def test_every_test_file_is_in_exactly_one_step() -> None:
    def list_files(path: str) -> set[Path]:
        target = SOURCE_ROOT / path
        assert target.exists()
        return {file for file in (target, *target.rglob("*.py")) if file.match("test_*.py")}

    files: list[Path] = []
    for stage in list_stages(2):
        for step in (*stage.foreground, *stage.background):
            words = step.command.split()
            selected = {file for word in words if word.split("/")[0] == "tests" for file in list_files(word)}
            for word in words:
                if word.startswith("--ignore="):
                    selected -= list_files(word.removeprefix("--ignore="))
            assert not selected or {"--tier", "-k", "--deselect"}.isdisjoint(words)
            files += selected
    assert sorted(files) == sorted(SOURCE_ROOT.glob("tests/**/test_*.py"))


def test_every_folder_is_described() -> None:
    assert FOLDER_DESCRIPTIONS.keys() == FOLDER_TIERS.keys()


def test_commit_passes_if_all_steps_pass(runner: CommandRunner) -> None:
    commit = run_git(runner.root, "rev-parse", "HEAD").strip()
    report = check(runner, "true", "true")
    assert report.startswith(f"# Release check of mqconsole {RELEASE}\n\n**Passed: commit {commit}.**")
    assert describe_machine() in report


def test_later_steps_run_after_a_failure(runner: CommandRunner) -> None:
    report = check(runner, "false", "true")
    assert "**Not passed" in report
    assert "- step1: failed; see `step1.log`" in report
    assert "| step2 |  | passed |" in report


def test_failure_in_the_background_counts(runner: CommandRunner) -> None:
    assert "**Not passed" in check(runner, "true", background="false")


def test_background_has_a_low_priority(runner: CommandRunner) -> None:
    waits_for_priority = f"until [ $(cut -d' ' -f19 /proc/$$/stat) -ge {LOW_PRIORITY_NICENESS} ]; do :; done"
    assert "**Passed" in check(runner, "true", background=waits_for_priority)


def test_commit_does_not_pass_with_uncommitted_changes(runner: CommandRunner) -> None:
    assert "- `source.py` differs from the commit" in check(runner, "echo edited >source.py")
    assert "- `source.py` differs from the commit" in check(runner, "git checkout source.py")
    assert "**Passed" in check(runner, "true")


def test_changed_files_include_renamed_and_untracked_ones(runner: CommandRunner) -> None:
    commit_file(runner.root, "committed.py")
    run_git(runner.root, "mv", "source.py", "renamed.py")
    (runner.root / "new.py").write_text("")
    assert list_changed_files(runner.root, "HEAD~") == ["committed.py", "new.py", "renamed.py", "source.py"]


def test_interrupted_run_stops_its_processes_and_does_not_pass(runner: CommandRunner, tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    with ThreadPoolExecutor(1) as pool:
        interrupted = pool.submit(check, runner, "echo $$ >../pid; exec sleep 1000", "touch ../started")
        pid = int(until(lambda: pid_file.read_text() if pid_file.exists() else "", "the first step starts"))
        runner.stopping.set()
    assert "**Not passed" in interrupted.result()
    assert not (tmp_path / "started").exists()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_command_that_exceeds_its_time_limit_is_stopped(runner: CommandRunner, tmp_path: Path) -> None:
    assert runner.run("exec sleep 1000", tmp_path / "log", timeout_s=0) == Outcome.TIMED_OUT


def test_commit_does_not_pass_if_a_prerequisite_is_missing(runner: CommandRunner, tmp_path: Path) -> None:
    source = "from tests.prerequisites import skip_loudly\ndef test_podman(): skip_loudly('no Podman')"
    (tmp_path / "test_example.py").write_text(source)
    report = check(runner, PYTEST_EXAMPLE)
    assert "**Not passed" in report
    assert "## Failures\n\n- missing prerequisite: no Podman" in report


def test_report_names_failed_and_skipped_tests(runner: CommandRunner, tmp_path: Path) -> None:
    (tmp_path / "test_example.py").write_text("""
import pytest
def test_passes(record_property): record_property("summary", "41 passed")
def test_fails(): assert False
def test_skipped(): pytest.skip("only for SQLite")
@pytest.mark.xfail(reason="issue 57", strict=True)
def test_known_fault(): assert False
""")
    report = check(runner, PYTEST_EXAMPLE)
    assert "| failed | 1 passed, 1 failed, 1 skipped, 1 xfailed |" in report
    for text in ("test_example.py::test_fails`", "1 skipped: only for SQLite", "41 passed"):
        assert text in report
    assert "1 xfailed: issue 57" in report.partition("## Expected failures")[2]


@pytest.mark.parametrize(
    ("source", "node_id"),
    [
        ("def test_fails(): assert False", "tests/test_a.py::test_fails"),
        ("class TestQueue:\n def test_fails(self): assert False", "tests/test_a.py::TestQueue::test_fails"),
        (
            "import pytest\n@pytest.mark.parametrize('x', ['4.2 a'])\ndef test_fails(x): assert False",
            "'tests/test_a.py::test_fails[4.2 a]'",
        ),
        ("import missing_module", "tests/test_a.py"),
    ],
    ids=["function", "method", "parameter", "collection error"],
)
def test_command_for_a_failed_test_is_printed_when_its_step_ends(
    runner: CommandRunner, capsys: pytest.CaptureFixture[str], source: str, node_id: str
) -> None:
    (runner.root / "tests").mkdir()
    (runner.root / "tests/test_a.py").write_text(source)
    report = check(runner, "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 python -m pytest --rootdir=. tests", "true")
    assert f"- step1: `.venv/bin/pytest {node_id}`" in report
    assert f"\n    .venv/bin/pytest {node_id}\n" in capsys.readouterr().out.partition("step2: started")[0]
