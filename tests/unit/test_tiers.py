"""Tier selection and the report of CPU time, tested by running pytest on generated projects."""

from __future__ import annotations

import re
import sys
from typing import Final

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT

pytestmark = pytest.mark.slow

FAST_TESTS: Final = """
import pytest
def test_fast(): pass
@pytest.mark.slow
def test_moved(): pass
@pytest.mark.parametrize("size", ["small", pytest.param("large", marks=pytest.mark.slow)])
def test_size(size): pass
"""
CLUSTER_TESTS: Final = """
import pytest
def test_cluster(): pass
@pytest.mark.slow
def test_chaos(): pass
"""
COSTLY_TESTS: Final = """
import subprocess, sys, time
SPIN = "import time\\nend = time.process_time() + 0.5\\nwhile time.process_time() < end: pass"
def test_waits(): time.sleep(0.6)
def test_child(): subprocess.run([sys.executable, "-c", SPIN])
"""


class Project:
    """A generated project that uses the plugins."""

    def __init__(self, pytester: pytest.Pytester) -> None:
        self._pytester = pytester
        pytester.makeini("[pytest]\ntestpaths = tests\naddopts = -ra --import-mode=importlib")

    def add(self, path: str, source: str) -> None:
        self._pytester.makepyfile(**{f"tests/{path}": source})

    def run(self, *arguments: str) -> pytest.RunResult:
        plugins = ("xdist.plugin", "tests.tiers", "tests.cpu_time")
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
        ((), {"test_fast", "test_size[small]"}),
        (("--tier", "integration"), {"test_moved", "test_size[large]", "test_cluster"}),
        (("--tier", "extended"), {"test_chaos"}),
        (("--tier=fast", "--tier=extended"), {"test_fast", "test_size[small]", "test_chaos"}),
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
    project.add("unit/test_b", "import pytest, not_installed\npytestmark = pytest.mark.slow")
    assert project.run().ret == pytest.ExitCode.OK
    project.run("--tier", "integration").stdout.fnmatch_lines(["*No module named 'not_installed'*"])


def test_the_summary_ranks_tests_by_the_cpu_time_of_their_processes(project: Project) -> None:
    project.add("unit/test_a", COSTLY_TESTS)
    project.run("-n", "1").stdout.fnmatch_lines(
        [
            "*= time by folder =*",
            "* s CPU * s elapsed  tests/unit (2 tests)",
            "*= slowest tests =*",
            "*::test_child",
            "*::test_waits",
        ]
    )
