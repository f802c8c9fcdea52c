"""Settings, hooks and fixtures shared by all tests."""

from __future__ import annotations

import fcntl
import gc
import logging
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import pytest
from django.conf import settings as console
from pika.connection import Parameters
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling

from brokers.embedded.supervisor import engine_builder
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.engine_builds import EngineBuilds
from brokers.framework.operations import identity
from brokers.system import clock
from tests import hypothesis_profiles, tiers
from tests.cluster.fork_server import ForkServers
from tests.cluster.harness import Cluster, failures
from tests.prerequisites import require_program
from tests.timeouts import WAIT_TIMEOUT_S
from tests.virtual_clock import VirtualClock

# Otherwise every test client scans all static files before its first request.
console.WHITENOISE_AUTOREFRESH = True

# pika's default timeouts are too short for a machine that stalls while a test is connecting.
Parameters.DEFAULT_SOCKET_TIMEOUT = Parameters.DEFAULT_STACK_TIMEOUT = WAIT_TIMEOUT_S
# A BlockingConnection sends heartbeats only during its calls, so the broker would close it while a test waits.
Parameters.DEFAULT_HEARTBEAT_TIMEOUT = 0

RABBITMQ_FOLDER: Final = "tests/peers/"
SINGLE_WORKER_FOLDERS: Final = (
    RABBITMQ_FOLDER,
    "tests/cluster/conformance/",
    "tests/containers/",
    "tests/browser/",
)
"""Folders whose tests share processes that are slow to start, or overload a small machine if they run together."""
TEST_FRAME_SLOTS: Final = 1 << 16
"""512 KiB. Chunk sizes are powers of two, so about as much again remains free."""
SQLITE: Final = console.DATABASES["default"]["ENGINE"] == "django.db.backends.sqlite3"


class Scheduling(LoadFileScheduling):
    """Send each file, and each of the ``SINGLE_WORKER_FOLDERS``, to one worker."""

    def _split_scope(self, nodeid: str) -> str:
        folder = next(filter(nodeid.startswith, SINGLE_WORKER_FOLDERS), None)
        # The extended tests of RabbitMQ would keep one worker for two hours, so each worker starts its own.
        is_divided = folder == RABBITMQ_FOLDER and tiers.EXTENDED in tiers.selected_tiers(self.config)
        return super()._split_scope(nodeid) if folder is None or is_divided else folder


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> Scheduling | None:
    return Scheduling(config, log) if config.getvalue("dist") == "loadfile" else None


def pytest_sessionstart(session: pytest.Session) -> None:
    """Capture only warnings and errors.

    The option ``log_level`` does the same, but clears the caches of all loggers twelve times for each test.
    """
    if plugin := session.config.pluginmanager.get_plugin("logging-plugin"):
        plugin.caplog_handler.setLevel(logging.WARNING)
        plugin.report_handler.setLevel(logging.WARNING)


def pytest_collection(session: pytest.Session) -> None:
    hypothesis_profiles.ignore_module_literals(session.config)
    gc.disable()  # Nearly everything that the imports create stays alive.


def pytest_collection_finish() -> None:
    """Exclude the collected tests and Django from garbage collection. Scanning them took a fifth of the run."""
    gc.freeze()
    gc.set_threshold(20_000, 10, 20)
    gc.enable()


def _run_in_large_frame(test: pytest.Function, run: Callable[..., None] = pytest.Function.runtest) -> None:
    """Run a test in a frame of ``TEST_FRAME_SLOTS``, for which CPython allocates a large chunk of stack.

    CPython maps its stack in chunks of 16 KiB, and unmaps a chunk as soon as its first frame returns. Django's deep
    calls cross these boundaries constantly. The frames of the test fit into the rest of the large chunk.
    """
    run(test)


_run_in_large_frame.__code__ = _run_in_large_frame.__code__.replace(co_stacksize=TEST_FRAME_SLOTS)
pytest.Function.runtest = _run_in_large_frame  # type: ignore[method-assign,assignment]  # A hook wrapper is suspended while the test runs.


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record failures, so that clusters keep their data directories for debugging."""
    if report.failed:
        failures.append(report.nodeid)


@contextmanager
def _lock_shared_path(tmp_path_factory: pytest.TempPathFactory, name: str) -> Iterator[Path]:
    """Yield a temporary path that all workers of this run share, to one worker at a time."""
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    with (shared / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield shared / name


@pytest.fixture(scope="session", autouse=True)
def generation_file(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Give each worker its own file, because the workers share ``MQ_HOME`` but not their database."""
    path = tmp_path_factory.mktemp("identity") / identity.GENERATION_FILE
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(identity, "GENERATION_FILE", str(path))
        yield path


@pytest.fixture(scope="session", autouse=True)
def _fork_nodes() -> Iterator[None]:
    with closing(ForkServers()) as servers, pytest.MonkeyPatch.context() as patched:
        patched.setattr(Cluster, "fork_servers", servers)
        yield


@pytest.fixture(autouse=True)
def _forget_generation(generation_file: Path) -> Iterator[None]:
    """Prevent the reset of the database after a test from counting as a restore."""
    yield
    generation_file.unlink(missing_ok=True)


@pytest.fixture
def virtual_clock() -> Iterator[VirtualClock]:
    """Skip the console's sleeps. Do not use this with a real broker, which needs real time."""
    replacement = VirtualClock()
    with clock.override(replacement):
        yield replacement


@pytest.fixture(scope="session")
def compiled_engine(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A value for ``MQCONSOLE_ENGINE``. Compiling takes minutes, so one worker does it for all."""
    require_program("gcc", "gcc")
    with _lock_shared_path(tmp_path_factory, "build") as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("CFLAGS", "-O0")  # This saves a third of the build time.
        return engine_builder.build(EngineBuilds(directory=directory))


@pytest.fixture(scope="session")
def migrated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A migrated SQLite database for tests to copy. Migrating takes seconds, so one worker does it for all."""
    with _lock_shared_path(tmp_path_factory, "migrated.sqlite3") as path:
        if not path.exists():
            home = tmp_path_factory.mktemp("migrated")
            inherited = {key: value for key, value in os.environ.items() if not key.startswith("MQ_")}
            inherited.pop("DATABASE_URL", None)
            subprocess.run(
                [sys.executable, "manage.py", "migrate", "--no-input", "--verbosity", "0"],
                cwd=PROJECT_ROOT,
                env={**inherited, "MQ_HOME": str(home)},
                check=True,
            )
            with closing(sqlite3.connect(home / "console.sqlite3")) as database, database:
                # The settings are encrypted with the secret key of this temporary home.
                database.execute("UPDATE brokers_cluster SET settings = '{}'")
            (home / "console.sqlite3").rename(path)
    return path


@pytest.fixture(scope="session", autouse=True)
def _migrate_early(request: pytest.FixtureRequest) -> None:
    """Let one worker start with the migration. Otherwise the others reach their first database test and wait."""
    is_first_worker = os.environ.get("PYTEST_XDIST_WORKER") == "gw0"
    if (
        SQLITE
        and is_first_worker
        and any("db" in getattr(item, "fixturenames", ()) for item in request.session.items)
    ):
        request.getfixturevalue("migrated")


@pytest.fixture(scope="session")
def django_db_modify_db_settings(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Use a database file, which threads can share. This is global because each worker has one database."""
    if SQLITE:
        path = tmp_path_factory.mktemp("database") / "console.sqlite3"
        shutil.copy(request.getfixturevalue("migrated"), path)
        console.DATABASES["default"].setdefault("TEST", {})["NAME"] = str(path)


@pytest.fixture(scope="session")
def django_db_keepdb() -> bool:
    """Use the copied database without migrating it again."""
    return SQLITE


@pytest.fixture
def no_automatic_collections() -> Iterator[None]:
    """Keep objects in reference cycles alive until the test collects them."""
    gc.disable()
    yield
    gc.enable()
