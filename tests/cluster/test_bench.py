"""Smoke tests of ``make bench`` on real nodes. The measurements are too short to mean anything."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from tests.bench import builds, idle, mqtt, results, scaling, scheduled_tasks
from tests.bench.__main__ import main
from tests.bench.cases import LIGHT_LOAD, MQTT, ONE_NODE, SCHEDULED, STANDBY
from tests.bench.deployments import on_loopback
from tests.bench.load import MeasurementError
from tests.bench.results import COMPILED, FLOOR, INTERPRETED
from tests.bench.workloads import Limits, Trial, Workload, connect_traffic, fill
from tests.cpu_quota import CGROUPS
from tests.prerequisites import skip_loudly

pytestmark = pytest.mark.slow


def test_bench_writes_the_results_the_page_and_a_plot(tmp_path: Path) -> None:
    options = "--only latency connections --best-case --max-point 1 --runs 1 --seconds 0.3 --no-rabbitmq"

    assert main([*options.split(), "--builds", INTERPRETED, "--output", str(tmp_path)]) == 0

    stored = results.load(tmp_path / results.RESULTS_FILE)
    assert list(stored) == ["latency", "connections/1"]
    assert stored["latency"].median(INTERPRETED, "node3_cpu_us")
    assert "| Median confirm latency at 1,000/s† |" in (tmp_path / "benchmark-results.md").read_text()
    assert (tmp_path / "img" / "bench-connections.svg").exists()


def test_realistic_rows_are_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQ_BALANCE_AFTER", "0")
    monkeypatch.setattr(idle, "QUEUES", 150)
    keys = ["celery", "rpc-on-leader", "rpc", "celery-reconnect", "fanout", "exclusive-queue"]
    keys += ["after-failover", "idle-queues"]
    options = "--runs 1 --seconds 0.3 --settle 0.3 --no-rabbitmq"

    assert main([*options.split(), "--only", *keys, "--builds", INTERPRETED, "--output", str(tmp_path)]) == 0

    stored = results.load(tmp_path / results.RESULTS_FILE)
    assert [key for key, result in stored.items() if result.is_realistic] == keys


def test_one_node_rows_are_measured(tmp_path: Path) -> None:
    options = "--only one-node --runs 1 --seconds 0.3 --no-rabbitmq"

    assert main([*options.split(), "--builds", INTERPRETED, "--output", str(tmp_path)]) == 0

    stored = results.load(tmp_path / results.RESULTS_FILE)
    assert all(stored[case.key].values(INTERPRETED, "broker_cpu_us") for case in ONE_NODE)


def test_light_load_and_its_floor_are_measured(tmp_path: Path) -> None:
    options = "--only light-load --runs 1 --seconds 0.3 --settle 0.3 --no-rabbitmq"

    assert main([*options.split(), "--builds", INTERPRETED, "--output", str(tmp_path)]) == 0

    (result,) = results.load(tmp_path / results.RESULTS_FILE).values()
    assert all(result.values(INTERPRETED, case.metric) for case in LIGHT_LOAD)
    assert result.median(FLOOR, "message_us")


def test_capacity_under_a_cpu_quota_is_measured(capsys: pytest.CaptureFixture[str]) -> None:
    if not os.access(CGROUPS, os.W_OK):
        skip_loudly("a CPU quota requires root and writable control groups")

    scaling.main(["--nodes", "3", "--cores", "0.4", "--seconds", "3", "--build", INTERPRETED])

    assert capsys.readouterr().out.count("throttled in") == 2


def test_standby_rows_are_measured(tmp_path: Path) -> None:
    options = "--only standby --standby-scale 0.005 --runs 1 --seconds 0.3 --no-rabbitmq"

    assert main([*options.split(), "--builds", INTERPRETED, "--output", str(tmp_path)]) == 0

    stored = results.load(tmp_path / results.RESULTS_FILE)
    assert all(stored[case.key].values(INTERPRETED, case.metric) for case in STANDBY)


def test_mqtt_rows_are_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle, "CONNECTIONS", 200)
    monkeypatch.setattr(mqtt, "SESSIONS", 200)
    options = "--only mqtt --best-case --runs 1 --seconds 0.3 --no-rabbitmq"

    assert main([*options.split(), "--builds", INTERPRETED, "--output", str(tmp_path)]) == 0

    stored = results.load(tmp_path / results.RESULTS_FILE)
    assert all(stored[case.key].values(INTERPRETED, case.metric) for case in MQTT)


def test_scheduled_rows_are_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduled_tasks, "TASKS", 2000)
    options = "--only scheduled --runs 1 --seconds 0.1 --no-rabbitmq"

    assert main([*options.split(), "--builds", INTERPRETED, "--output", str(tmp_path)]) == 0

    stored = results.load(tmp_path / results.RESULTS_FILE)
    assert all(stored[case.key].values(INTERPRETED, case.metric) for case in SCHEDULED)


def test_node_of_the_wrong_build_is_not_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(builds, "environment", lambda build: {})

    with (
        pytest.raises(MeasurementError, match="node1 runs the interpreted build"),
        on_loopback(COMPILED, nodes=1),
    ):
        pass


def test_missing_and_foreign_messages_fail_a_measurement() -> None:
    with on_loopback(INTERPRETED, nodes=1) as deployment, closing(Trial(deployment, Limits())) as trial:
        trial.declare(["foreign"], {})
        fill(trial, "foreign", 1, Workload().size)
        with connect_traffic(trial, Workload(), ["foreign"], has_messages=True) as traffic:
            traffic.loop.publishers[0].publish(1, due_ns=1)
            assert traffic.loop.run_until(lambda: traffic.loop.delivered == 2, trial.limits.response_s)
            with pytest.raises(MeasurementError, match="2 deliveries are not the 1 expected"):
                traffic.finish()

        trial.declare(["lossy"], {})
        with connect_traffic(trial, Workload(), ["lossy"]) as traffic:
            traffic.loop.published += 1
            trial.limits = Limits(response_s=0.1)
            with pytest.raises(MeasurementError, match="0 of 1 deliveries"):
                traffic.finish()
