"""The two builds of mqconsole: where their nodes run from, and how the compiled one is prepared."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

from brokers.embedded.engine import ENGINE_VARIABLE
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.supervisor import engine_builder
from brokers.embedded.supervisor.engine_builds import EngineBuilds
from tests.bench.load import MeasurementError
from tests.bench.results import BUILDS, COMPILED, INTERPRETED
from tests.cluster.harness import Cluster


def has_compiler() -> bool:
    return engine_builder.find_missing_compiler() is None


def select(requested: Sequence[str]) -> Sequence[str]:
    """Return the requested builds or, if there are none, all that this machine can build."""
    if requested or has_compiler():
        return requested or BUILDS
    print(
        "Measuring only the interpreted build. For the compiled one, install a C compiler and Python's headers.",
        file=sys.stderr,
    )
    return [INTERPRETED]


@cache
def update_compiled() -> Path:
    """Compile the sources if they have changed, and return the build. Exit if that fails."""
    try:
        return engine_builder.build(EngineBuilds())
    except engine_builder.BuildFailed as error:
        raise SystemExit(f"{error}. To measure without it, pass --builds {INTERPRETED}.") from error


def environment(build: str) -> dict[str, str]:
    """Return the variables with which a node, or a command that starts nodes, runs ``build``."""
    return {ENGINE_VARIABLE: str(update_compiled()) if build == COMPILED else ""}


def verify(control: ControlClient, node: str, build: str) -> None:
    """Raise ``MeasurementError`` unless the running node reports ``build``."""
    if (reported := control.send(api.Ping(), node=node).build) != build:
        raise MeasurementError(f"{node} runs the {reported} build instead of the {build} one")


class BuildCluster(Cluster):
    """A cluster whose nodes are verified to run ``build``."""

    def __init__(self, home: Path, nodes: int, build: str, env: dict[str, str] | None = None) -> None:
        super().__init__(home, nodes, {**environment(build), **(env or {})})
        self.build = build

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
