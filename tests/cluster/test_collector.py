"""The collector on a real cluster: metrics are stored and survive its crash."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

MAX_LOST_S = 15.0
"""The most data that a killed collector may lose: five seconds plus a margin for a slow machine."""


class MetricsHarness:
    """Starts collectors and queries the metrics that they store."""

    def __init__(self, home: Path) -> None:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("MQ_")}
        self._env = {**inherited, "MQ_HOME": str(home), "DJANGO_SETTINGS_MODULE": "mqconsole.settings"}
        self._processes: list[subprocess.Popen[bytes]] = []
        self._reader = self._start("-m", "tests.cluster.metrics_query")

    def _start(self, *arguments: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=PROJECT_ROOT,
            env=self._env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            preexec_fn=terminate_with_parent(),
        )
        self._processes.append(process)
        return process

    def start_collector(self) -> subprocess.Popen[bytes]:
        return self._start("manage.py", "collect")

    def query(
        self, kind: str, name: str, metric: str, lookback_s: float = 120.0
    ) -> tuple[float, float | None, dict[float, float | None]]:
        """Return the latest sample's timestamp and value, and the history by timestamp."""
        assert self._reader.stdin is not None
        assert self._reader.stdout is not None
        self._reader.stdin.write(json.dumps([kind, name, metric, lookback_s]).encode() + b"\n")
        self._reader.stdin.flush()
        at, latest, times, values = json.loads(self._reader.stdout.readline())
        return at, latest, dict(zip(times, values, strict=True))

    def wait(self, kind: str, name: str, metric: str, predicate: Callable[[float | None], bool]) -> float:
        """Wait until the latest value satisfies ``predicate`` and return its timestamp."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            at, latest, _ = self.query(kind, name, metric)
            if predicate(latest):
                return at
            assert time.monotonic() < deadline, f"{metric} of {kind} {name!r} is {latest}"
            time.sleep(0.3)

    def wait_for_history(self, value: float) -> None:
        """Wait until the stored history of ``orders``, not just its latest sample, has ``value`` ready messages."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            latest, _, history = self.query("queue", "orders", "ready")
            if any(stored_value == value and at < latest - 2 for at, stored_value in history.items()):
                return
            assert time.monotonic() < deadline, f"{value} never appeared in the history: {history}"
            time.sleep(0.5)

    def close(self) -> None:
        """Kill all started processes."""
        for process in self._processes:
            process.kill()
            process.communicate()


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    """A cluster that is not shared, because the console's database is stored in its home directory."""
    return make_cluster(nodes=1).start()


@pytest.fixture
def metrics(cluster: Cluster, migrated: Path) -> Iterator[MetricsHarness]:
    shutil.copy(migrated, cluster.config.home / "console.sqlite3")
    harness = MetricsHarness(cluster.config.home)
    yield harness
    harness.close()


def publish(cluster: Cluster, count: int) -> None:
    with channel_on(cluster, cluster.running()[0]) as channel:
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True)
        for _ in range(count):
            channel.basic_publish("", "orders", b"x")


def test_metrics_survive_collector_crash(cluster: Cluster, metrics: MetricsHarness) -> None:
    first = metrics.start_collector()
    publish(cluster, 30)
    metrics.wait("queue", "orders", "ready", lambda value: value == 30)
    metrics.wait("node", "node1", "up", lambda value: value == 1)
    assert metrics.query("node", "node1", "clock_skew")[1] == pytest.approx(0.0, abs=2.0)

    # Data from a killed collector is preserved, and the next collector continues it.
    publish(cluster, 12)
    observed_at = metrics.wait("queue", "orders", "ready", lambda value: value == 42)
    metrics.wait_for_history(42.0)
    first.kill()
    first.wait()
    killed_at = time.time()
    second = metrics.start_collector()
    publish(cluster, 8)
    metrics.wait("queue", "orders", "ready", lambda value: value == 50)
    history = metrics.query("queue", "orders", "ready")[2]
    before = [at for at, value in history.items() if value is not None and at < killed_at]
    assert max(before) > min(observed_at, killed_at - MAX_LOST_S) - 1
    assert {history[at] for at in before} >= {30.0, 42.0}

    second.terminate()
    assert second.wait(WAIT_TIMEOUT_S) == 0
