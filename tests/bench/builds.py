"""The two builds of mqconsole: where their nodes run from, and how the compiled one is prepared."""

from __future__ import annotations

import filecmp
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.bench.load import MeasurementError
from tests.bench.results import BUILDS, COMPILED, INTERPRETED
from tests.cluster.harness import Cluster

SOURCES: Final = {COMPILED: PROJECT_ROOT / "build" / "compiled", INTERPRETED: PROJECT_ROOT}


def has_compiler() -> bool:
    compiler, *_ = shlex.split(sysconfig.get_config_var("CC"))
    return bool(shutil.which(compiler)) and Path(sysconfig.get_path("include"), "Python.h").exists()


def select(requested: Sequence[str]) -> Sequence[str]:
    """Return the requested builds or, if there are none, all that this machine can build."""
    if requested or has_compiler():
        return requested or BUILDS
    print(
        "Measuring only the interpreted build. For the compiled one, install a C compiler and Python's headers.",
        file=sys.stderr,
    )
    return [INTERPRETED]


def _is_compiled_current() -> bool:
    patterns = ("compile_engine.py", "requirements/*.lock", "brokers/**/*.py", "mqconsole/**/*.py")
    names = [path.relative_to(PROJECT_ROOT) for pattern in patterns for path in PROJECT_ROOT.glob(pattern)]
    equal, _, _ = filecmp.cmpfiles(PROJECT_ROOT, SOURCES[COMPILED], names, shallow=False)
    return equal == names


def update_compiled() -> None:
    """Compile the sources if they have changed. Exit if that fails."""
    if not _is_compiled_current() and subprocess.call(["make", "compile"], cwd=PROJECT_ROOT):
        raise SystemExit(f"The compilation failed. To measure without it, pass --builds {INTERPRETED}.")


def verify(control: ControlClient, node: str, build: str) -> None:
    """Raise ``MeasurementError`` unless the running node reports ``build``."""
    if (reported := control.send(api.Ping(), node=node).build) != build:
        raise MeasurementError(f"{node} runs the {reported} build instead of the {build} one")


class BuildCluster(Cluster):
    """A cluster whose nodes are verified to run ``build``."""

    def __init__(self, home: Path, nodes: int, build: str, env: dict[str, str] | None = None) -> None:
        super().__init__(home, nodes, env)
        self.build = build

    def source_of(self, name: str) -> Path:
        return SOURCES[self.build]

    def snapshot(self, node: str | None = None) -> dict[str, Any]:
        # Otherwise every step would wait minutes for a build that cannot start.
        self._check_running()
        return super().snapshot(node)

    def _check_running(self) -> None:
        for name in self.names:
            if name not in self.running():
                print(self.log_tails(), file=sys.stderr)
                raise MeasurementError(f"{name} has exited")

    def wait_until_complete(self) -> None:
        self._check_running()
        super().wait_until_complete()
        for name in self.running():
            verify(self.control, name, self.build)
