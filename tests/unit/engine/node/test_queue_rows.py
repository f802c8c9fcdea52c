"""Queue status rows are cheap to maintain for idle queues, and every changed row is refreshed."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from brokers.embedded.engine.control.rows import Node as NodeRow
from brokers.embedded.engine.control.waits import REPORT_WAIT_AFTER_S
from brokers.embedded.engine.core.metadata.events import Reason
from brokers.embedded.engine.management import cluster_view, queue_stats
from brokers.embedded.engine.management.queue_stats import QueueRows
from brokers.embedded.engine.node import site_guard
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit import virtual_time
from tests.unit.engine.node.harness import Broker, declare, node_with_queues, run_scenario

POLL_COUNT = 7200
"""One hour of polls at half-second intervals."""


def test_rows_are_rebuilt_only_on_change_and_in_round_robin_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build_counts: Counter[int] = Counter()
    build_row = QueueRows._build_row

    def counted(self: QueueRows, known: object, info: object, replica: QueueReplica, *rest: object) -> object:
        build_counts[replica.group] += 1
        return build_row(self, known, info, replica, *rest)  # type: ignore[arg-type]  # passed on as they came

    async def run() -> None:
        node = await node_with_queues(tmp_path, 5)
        now = node.scheduler.now()
        wall = node.clock.now()
        with monkeypatch.context() as patched:
            patched.setattr(QueueRows, "_build_row", counted)
            patched.setattr(node.scheduler, "now", lambda: now)
            for replica in node.queues.replicas.values():
                patched.setattr(replica, "clock", lambda: wall)
            rows = node.view._queue_rows
            for _ in range(POLL_COUNT):
                now = now + 0.5
                wall += 500
                rows.build_rows(rows.find_due())
            assert len(build_counts) == 5
            assert max(build_counts.values()) < POLL_COUNT // 8, (
                "an old message's age must be updated at growing intervals"
            )
            build_counts.clear()
            patched.setattr(queue_stats, "MAX_ROWS_PER_PASS", 2)
            for _ in range(3):
                now += 0.5
                node.queues.stale_stats.update(node.queues.replicas)
                rows.build_rows(rows.find_due())
            assert len(build_counts) == 5, (
                "two rows per poll, and no row may be rebuilt twice before all others"
            )
        await node.stop()

    virtual_time.run(run())


def test_deleted_queues_are_released_before_new_queues_get_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        [deleted] = node.service.metadata.state.queues()
        rows = node.view._queue_rows
        rows.build_rows([deleted.group])
        await declare(node, "new")
        [new] = node.queues.replicas.keys() - {deleted.group}
        rows._stats.pop(new, None)
        node.queues.stale_stats.add(new)
        node.queues.remove(deleted, Reason.DELETED)
        monkeypatch.setattr(queue_stats, "MAX_ROWS_PER_PASS", 1)
        monkeypatch.setattr(queue_stats, "MIN_REFRESH_INTERVAL_S", 0)
        _, gone = rows.build_rows(rows.find_due())
        await node.stop()
        assert gone == [deleted.group]

    virtual_time.run(run())


def test_leader_of_a_new_queue_is_known_before_the_next_poll(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This must hold even when no client is watching the cluster."""
    monkeypatch.setattr(cluster_view, "REFRESH_INTERVAL_S", 10 * WAIT_TIMEOUT_S)

    async def run() -> None:
        node = await node_with_queues(tmp_path, 0)
        cluster_view = node.view
        poll_task = asyncio.create_task(cluster_view.run())
        await asyncio.sleep(0)
        await declare(node, "new")
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while (row := cluster_view.queue("/", "new")) is None or row.leader is None:
                await asyncio.sleep(0.01)
        poll_task.cancel()
        await node.stop()

    virtual_time.run(run())


@pytest.mark.parametrize(("state", "seconds"), [("running", 1.0), ("down", cluster_view.JOIN_TIMEOUT_S)])
def test_new_node_is_joining_until_it_runs_or_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str, seconds: float
) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 0)
        cluster_view = node.view
        states = {1: "running", 2: "down"}

        def joining(at: float) -> list[int]:
            patched.setattr(node.scheduler, "now", lambda: at)
            cluster_view.refresh()
            return [row.id for row in cluster_view.snapshot().nodes if row.joining]

        def report_running_nodes() -> list[int]:
            running = [number for number, state in states.items() if state == "running"]
            for number in running:
                cluster_view._node_reports.setdefault(number, NodeRow(number, f"node{number}", "", "running"))
            return running

        with monkeypatch.context() as patched:
            patched.setattr(cluster_view, "_known_nodes", lambda: list(states))
            patched.setattr(node.view._directory, "live_nodes", report_running_nodes)
            assert joining(0) == []
            states[3] = "down"
            assert joining(0) == joining(1) == [3]
            states[3] = state
            assert joining(seconds) == []
            states[3] = "down"
            assert joining(seconds) == []
        await node.stop()

    virtual_time.run(run())


@pytest.mark.parametrize(
    ("reason", "state"),
    [("standby", "running"), ("metadata", "running"), ("consumers", "running"), ("log", "electing")],
)
def test_only_a_lasting_wait_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str, state: str
) -> None:
    monkeypatch.setattr(queue_stats, "MIN_REFRESH_INTERVAL_S", 0)

    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        leaders = node.queues.leaders
        [replica] = node.queues.replicas.values()
        started_at = node.clock.now()
        leader = replica.leader
        assert leader is not None

        def report(at_s: float) -> tuple[str, str | None]:
            monkeypatch.setattr(leaders, "_clock", lambda: started_at + int(1000 * at_s))
            monkeypatch.setattr(site_guard, "monotonic_s", lambda: at_s)
            leaders._guard.report_hold(is_serving=True)
            if reason != "standby":  # The lag limit also stops an idle leader.
                leaders.schedule(replica)
                leaders._run(replica, started_at)
            node.view.refresh()
            [row] = node.view.snapshot().queues
            return row.state, row.waiting_for

        assert report(0) == ("running", None)
        with monkeypatch.context() as fault:
            if reason == "standby":
                fault.setattr(leaders._guard, "is_lag_exceeded", lambda: True)
            elif reason == "metadata":
                fault.setattr(leaders._registry.records[replica.group], "is_outdated", True)
            elif reason == "consumers":
                fault.setattr(leader.attachments, "awaited_nodes", {2})
            else:
                leaders.suspend(replica)
            assert report(0) == report(REPORT_WAIT_AFTER_S - 0.1) == (state, None)
            assert report(REPORT_WAIT_AFTER_S) == (state, reason)
        leaders.resume_waiting()
        assert report(REPORT_WAIT_AFTER_S) == ("running", None)
        await node.stop()

    virtual_time.run(run())


def test_deleted_queues_are_remembered_only_for_watchers_that_have_not_received_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_view, "MAX_UNSENT_REMOVALS", 2)

    async def scenario(broker: Broker) -> None:
        view = broker.node.view
        for name in "abc":
            await declare(broker.node, name)
        await view.sync_queues()
        prompt = view.watch({})
        slow = view.watch({})
        for watcher in (prompt, slow):
            assert len((await anext(watcher))["queues"]) == 3
        for name in "abc":
            await broker.call("delete_queue", vhost="/", name=name)
            await view.sync_queues()
            removed = (await anext(prompt))["removed"]["queues"]
            assert [list(key) for key in removed] == [["/", name]]
        # An update without the last deletion would leave that queue on the watcher's pages forever.
        assert await anext(slow, None) is None
        assert len(view._unsent_removals) == 1

    run_scenario(tmp_path, scenario)
