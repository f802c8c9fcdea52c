"""Tier selection, CPU time limits and the rerun policy, tested by running pytest on generated projects."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests import timeouts
from tests.cluster.harness import Cluster
from tests.timeouts import ReadinessTimeout

pytestmark = pytest.mark.integration

FAST_TESTS: Final = """
import pytest
def test_fast(): pass
@pytest.mark.integration
def test_moved(): pass
@pytest.mark.parametrize("release", ["new", pytest.param("old", marks=pytest.mark.extended)])
def test_release(release): pass
"""
CLUSTER_TESTS: Final = """
import pytest
def test_cluster(): pass
@pytest.mark.extended
def test_deployment(): pass
@pytest.mark.integration
@pytest.mark.extended
def test_chaos(): pass
"""
# The limits are small, and the machine is twice as slow as the reference.
COSTLY_TESTS: Final = """
import subprocess, sys, time
import pytest
from tests import cpu_time

cpu_time.MAX_CPU_S.update(fast=0.05, integration=0.3)
cpu_time.measure_slowdown = lambda: 2.0
SPIN = "import time\\nend = time.process_time() + {}\\nwhile time.process_time() < end: pass\\n"

@pytest.fixture
def costly(): exec(SPIN.format(0.15))

@pytest.fixture
def server():
    script = "input()\\n" + SPIN.format(0.15) + "print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=-1, stdout=-1, bufsize=0) as process:
        yield process
        process.kill()

def test_within_the_calibrated_limit(): exec(SPIN.format(0.06))
def test_waits(): time.sleep(0.2)
def test_costly_fixture(costly): pass
def test_own_time(): exec(SPIN.format(0.15))
def test_exited_child(): subprocess.run([sys.executable, "-c", SPIN.format(0.7)])
def test_running_child(server):
    server.stdin.write(b"\\n")
    server.stdout.readline()
"""
# Each test fails on its first attempt only, so it passes if and only if it is rerun.
FLAKY_TESTS: Final = """
import collections, subprocess
import pytest
from playwright.sync_api import TimeoutError as PlaywrightTimeout
from tests.timeouts import ConnectTimeout, ReadinessTimeout

attempts = collections.Counter()

def once(key, error):
    attempts[key] += 1
    if attempts[key] == 1:
        raise error

@pytest.fixture(scope="module")
def slow_start():
    once("start", ReadinessTimeout("no quorum"))

@pytest.fixture
def teardown_raises(request):
    yield
    once(request.node.name + "teardown", request.param)

def test_flaky_readiness(): once(1, ReadinessTimeout("no leader"))
def test_real_subprocess_timeout(): once(2, subprocess.TimeoutExpired("publisher", 1))
def test_real_click_timeout(): once("click", PlaywrightTimeout("Locator.click"))
def test_flaky_browser(): once(3, PlaywrightTimeout("Page.goto"))
def test_flaky_fixture(slow_start): pass
def test_flaky_connect():
    try:
        once(4, TimeoutError())
    except TimeoutError as error:
        raise ConnectTimeout() from error

def test_always_times_out(): raise ReadinessTimeout("never ready")

def test_real_assertion(): once(5, AssertionError("ReadinessTimeout: only in the text"))
def test_real_socket_read(): once(6, TimeoutError("timed out"))
def test_real_other_error(): once(7, KeyError())
def test_real_assertion_from_timeout():
    try:
        once(8, subprocess.TimeoutExpired("consumer", 1))
    except subprocess.TimeoutExpired as error:
        raise AssertionError("lost") from error
def test_real_assertion_hidden_by_cleanup():
    try:
        once(9, AssertionError("lost"))
    finally:
        once(10, ReadinessTimeout())
@pytest.mark.parametrize("teardown_raises", [ReadinessTimeout()], indirect=True, ids=[""])
def test_real_assertion_then_teardown_timeout(teardown_raises): once(11, AssertionError("lost"))
@pytest.mark.parametrize("teardown_raises", [AssertionError("lost")], indirect=True, ids=[""])
def test_real_timeout_then_teardown_assertion(teardown_raises): once(12, ReadinessTimeout())
"""


class Project:
    """A generated project that uses the plugins."""

    def __init__(self, pytester: pytest.Pytester) -> None:
        self._pytester = pytester
        pytester.makeini("[pytest]\ntestpaths = tests\naddopts = -ra --import-mode=importlib")

    def add(self, path: str, source: str) -> None:
        self._pytester.makepyfile(**{f"tests/{path}": source})

    def run(self, *arguments: str) -> pytest.RunResult:
        plugins = ("pytest_rerunfailures", "xdist.plugin", "tests.tiers", "tests.cpu_time", "tests.reruns")
        # -P keeps the generated "tests" folder from shadowing the real package.
        pytest_command = (sys.executable, "-P", "-m", "pytest", *(f"-p{plugin}" for plugin in plugins))
        return self._pytester.run(*pytest_command, *arguments)


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(PROJECT_ROOT))
    return Project(pytester)


def names(result: pytest.RunResult, label: str) -> set[str]:
    """Return the names of the tests on the summary lines that start with ``label``."""
    return set(re.findall(rf"^{label} \S+\.py::(\w+(?:\[\w+\])?)", result.stdout.str(), re.MULTILINE))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), {"test_fast", "test_release[new]"}),
        (("--tier", "integration"), {"test_moved", "test_cluster"}),
        (("--tier", "extended"), {"test_deployment", "test_release[old]", "test_chaos"}),
        (
            ("--tier=fast", "--tier=integration"),
            {"test_fast", "test_release[new]", "test_moved", "test_cluster"},
        ),
        (("tests/cluster/test_b.py::test_chaos",), {"test_chaos"}),
    ],
)
def test_every_test_is_in_exactly_one_tier(
    project: Project, arguments: tuple[str, ...], expected: set[str]
) -> None:
    project.add("unit/test_a", FAST_TESTS)
    project.add("cluster/test_b", CLUSTER_TESTS)
    assert names(project.run("-rp", *arguments), "PASSED") == expected


@pytest.mark.parametrize("path", ["new_folder/test_b", "test_b"])
def test_a_test_outside_the_known_folders_is_an_error(project: Project, path: str) -> None:
    project.add("unit/test_a", FAST_TESTS)
    project.add(path, CLUSTER_TESTS)
    result = project.run()
    assert result.ret != pytest.ExitCode.OK
    result.stdout.fnmatch_lines(["*test_b.py belongs to no tier*"])


def test_modules_of_later_tiers_are_not_imported(project: Project) -> None:
    project.add("unit/test_a", FAST_TESTS)
    project.add("unit/test_b", "import pytest, not_installed\npytestmark = pytest.mark.integration")
    assert project.run().ret == pytest.ExitCode.OK
    project.run("--tier", "integration").stdout.fnmatch_lines(["*No module named 'not_installed'*"])


def test_a_test_that_is_too_costly_fails_and_names_its_tier(project: Project) -> None:
    project.add("unit/test_a", COSTLY_TESTS)
    result = project.run("-n", "1")
    assert names(result, "FAILED") == {"test_own_time", "test_exited_child", "test_running_child"}
    result.stdout.fnmatch_lines(
        [
            "*_ test_own_time _*",
            "*The fast tier allows 0.1 s on this machine*@pytest.mark.integration*",
            "*_ test_exited_child _*",
            "*@pytest.mark.extended*",
            "*= time by folder =*",
            "* s CPU * s elapsed  tests/unit (6 tests)",
            "*= slowest tests =*",
            "*::test_exited_child",
        ]
    )


def test_the_rerun_policy_hides_neither_a_costly_test_nor_an_unexpected_pass(project: Project) -> None:
    unexpected_pass = "@pytest.mark.xfail(strict=True)\ndef test_fixed(): pass"
    project.add("cluster/test_a", COSTLY_TESTS + unexpected_pass)
    result = project.run("--tier", "integration")
    result.assert_outcomes(passed=5, failed=2)
    assert names(result, "FAILED") == {"test_exited_child", "test_fixed"}


@pytest.mark.parametrize("workers", ["0", "1"])
def test_only_timeouts_are_rerun_and_they_are_named(project: Project, workers: str) -> None:
    project.add("cluster/test_a", FLAKY_TESTS)
    result = project.run("--tier", "integration", "-n", workers)
    assert names(result, "FLAKY") == set(re.findall(r"test_flaky_\w+", FLAKY_TESTS))
    assert names(result, "FAILED TWICE") == {"test_always_times_out"}
    assert names(result, "FAILED") == {"test_always_times_out", *re.findall(r"test_real_\w+", FLAKY_TESTS)}
    assert result.parseoutcomes()["rerun"] == len(names(result, "FLAKY")) + 1


@pytest.mark.parametrize("tier", ["fast", "extended"])
def test_other_tiers_never_rerun(project: Project, tier: str) -> None:
    marker = "pytestmark = pytest.mark.extended" if tier == "extended" else ""
    project.add("unit/test_a", FLAKY_TESTS + marker)
    outcomes = project.run("--tier", tier).parseoutcomes()
    assert "failed" in outcomes
    assert not outcomes.keys() & {"passed", "rerun"}


def test_a_test_that_crashes_its_worker_is_not_rerun(project: Project) -> None:
    project.add("cluster/test_a", "import os\ndef test_crash(): os._exit(1)")
    outcomes = project.run("--tier", "integration", "-n", "1").parseoutcomes()
    assert (outcomes["failed"], outcomes.get("rerun")) == (1, None)


def test_the_flaky_marker_is_rejected(project: Project) -> None:
    project.add("unit/test_a", "import pytest\n@pytest.mark.flaky(reruns=3)\ndef test_a(): pass")
    assert project.run().ret == pytest.ExitCode.USAGE_ERROR


def test_waits_fail_as_assertions_unless_they_opt_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "WAIT_TIMEOUT_S", 0.0)
    cluster = Cluster(tmp_path)
    with pytest.raises(AssertionError):
        timeouts.until(lambda: False, "all messages arrive")
    with pytest.raises(AssertionError):
        cluster.wait_for(lambda: False, "all messages arrive", timeout=0)
    with pytest.raises(ReadinessTimeout):
        timeouts.until_ready(lambda: False, "the server listens")
    with pytest.raises(ReadinessTimeout):
        cluster.wait_until_ready(lambda: False, "a quorum serves", timeout=0)


def test_a_crashed_node_is_not_a_readiness_timeout(tmp_path: Path) -> None:
    with Cluster(tmp_path / "home") as cluster:
        cluster.program = ("-c", "raise SystemExit(1)")
        cluster.start_node("node1")
        timeouts.until(lambda: not cluster.running(), "the node exits")
        with pytest.raises(AssertionError, match="node1 crashed"):
            cluster.wait_until_ready(lambda: False, "a quorum serves", timeout=0)
