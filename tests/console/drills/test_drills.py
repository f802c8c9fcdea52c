"""Drills in the console: planning, confirmation, verdicts, trends and audit evidence."""

from __future__ import annotations

import json
from collections.abc import Generator, Mapping
from dataclasses import asdict, replace
from hashlib import sha256
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.urls import reverse

from brokers.domain.types import Fault as Signal
from brokers.domain.types import Node, Queue, Replica
from brokers.features.drills import stages as drill_stages
from brokers.features.drills.evidence import Objective
from brokers.features.drills.operations import Drill
from brokers.features.drills.probes import longest_gap
from brokers.features.drills.results import DrillResult, StageResult
from brokers.features.drills.stages import InjectedFault, StageProgress
from brokers.framework.operations import worker
from brokers.models import Cluster, Operation
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.virtual_clock import VirtualClock

pytestmark = pytest.mark.slow

QUEUE_DRILL_URL = "/clusters/local/queues/~2F/hello/drill/"
NODE_DRILL_URL = "/clusters/local/nodes/node2/drill/"
CLUSTER_DRILL_URL = "/clusters/local/drills/new/"
DRILLS_URL = "/clusters/local/drills/"
OBJECTIVE_FORM = {"lost": "0", "unavailable_s": "5", "catch_up_s": ""}
OBJECTIVE: dict[str, Any] = {"lost": 0, "unavailable_s": 5.0, "catch_up_s": None}
RESULT: dict[str, Any] = {
    "confirmed": 900,
    "delivered": 900,
    "lost": 0,
    "duplicated": 2,
    "unflagged": 0,
    "unavailable_ms": 71.5,
    "delivery_gap_ms": 80.0,
    "catch_up_s": 2.5,
    "fault": "kill",
    "node": "node1",
    "leader": "node2",
    "other_nodes_ms": None,
    "stages": [],
    "planned": 1,
    "stopped": "",
    "versions": {},
}


@pytest.fixture
def started_ids(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the IDs of the drills that are handed to a worker."""
    numbers: list[int] = []
    monkeypatch.setattr(worker, "start", lambda operation: numbers.append(operation.pk))
    return numbers


@pytest.fixture
def signals(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """Allow signals to node processes, and record them."""
    sent: list[tuple[str, str]] = []

    def signal(node: Node, fault: Signal) -> None:
        sent.append((fault, node.name))

    monkeypatch.setattr(fake, "signal", signal)
    monkeypatch.setattr(fake, "signal_unsupported_reason", lambda node, fault: None)
    return sent


def stage_result(node: str, **overrides: Any) -> dict[str, Any]:
    """Return the result of one drill stage."""
    probe = {
        "leader": node,
        "is_affected": True,
        "confirmed": 450,
        "delivered": 450,
        "lost": 0,
        "duplicated": 1,
        "unflagged": 0,
        "unavailable_ms": 700.0,
        "delivery_gap_ms": 710.0,
        "last_error": "",
    }
    untouched_probe = {**probe, "leader": "another", "is_affected": False, "unavailable_ms": 12.0}
    return {
        "node": node,
        "fault": "pause",
        "started": 0.0,
        "ended": 9.0,
        "recovered": True,
        "problem": "",
        "catch_up_s": 1.5,
        "probes": [probe, untouched_probe],
        **overrides,
    }


@pytest.fixture
def stages(monkeypatch: pytest.MonkeyPatch) -> dict[str, dict[str, Any]]:
    """Stub out drill stages. A result stored under a node's name is returned for that node."""
    results: dict[str, dict[str, Any]] = {}

    def run(
        cluster: Any, node: str, kind: str, moved: Any, *, probe_other_nodes: bool
    ) -> Generator[StageProgress, None, StageResult]:
        fault = InjectedFault(node, 1000, kind, ("probed",))
        yield StageProgress(0, "making", fault)
        yield StageProgress(2, "doing", replace(fault, begun=True))
        yield StageProgress(4, "waiting", replace(fault, begun=True))
        return StageResult.load(results.get(node) or stage_result(node))

    monkeypatch.setattr(drill_stages, "run", run)
    return results


def create_finished_drill(row: Cluster, **overrides: Any) -> Operation:
    fields = {
        "kind": "drill",
        "cluster": row,
        "target": "hello",
        "state": "done",
        "params": {"fault": "kill", "node": "node1", "vhost": "/", "name": "hello"},
        "result": RESULT,
    }
    return Operation.objects.create(**{**fields, **overrides})


def confirm_drill(row: Cluster, scope: Mapping[str, Any], fault: str = "pause") -> Operation:
    from brokers.framework.operations import runner

    params = {**scope, "fault": fault, "objective": OBJECTIVE}
    plan = Drill().plan(row, row.adapter(), Drill().load(params))
    assert plan.refusal is None
    return runner.confirm(Drill(), row, plan)


def test_drill_urls() -> None:
    assert reverse("drill", args=("local", "/", "hello")) == QUEUE_DRILL_URL
    assert reverse("node-drill", args=("local", "node2")) == NODE_DRILL_URL
    assert reverse("cluster-drill", args=("local",)) == CLUSTER_DRILL_URL
    assert reverse("drills", args=("local",)) == DRILLS_URL


def test_transfer_drill_is_planned_confirmed_and_sent_to_a_worker(
    operator: Client, started_ids: list[int]
) -> None:
    html = operator.get(QUEUE_DRILL_URL).content.decode()
    assert "node1 will transfer leadership" in html
    assert 'required value="0"' in html
    response = confirm(operator, QUEUE_DRILL_URL, OBJECTIVE_FORM | {"fault": "transfer", "reason": "audit"})
    operation = Operation.objects.get()
    assert response.headers["Location"] == f"/clusters/local/operations/{operation.pk}/"
    assert started_ids == [operation.pk]
    assert operation.params["nodes"] == ["node1"]
    assert operation.reason == "audit"
    assert operation.params["objective"] == OBJECTIVE
    Operation.objects.update(state="cancelled")
    # The previous objective is prefilled next time.
    assert 'value="5.0"' in operator.get(QUEUE_DRILL_URL).content.decode()


@pytest.mark.parametrize(
    ("form", "message"),
    [
        ({"fault": "kill"}, "Type node1 to confirm"),
        ({"fault": "kill", "typed": "node2"}, "Type node1 to confirm"),
        ({"fault": "transfer", "fingerprint": "another"}, "Nothing was changed"),
        ({"fault": "explode"}, "The fault must be one of"),
        ({"fault": "transfer", "lost": "-1"}, "greater than or equal to 0"),
        ({"fault": "transfer", "unavailable_s": "nan"}, "Enter a number"),
    ],
)
def test_invalid_confirmation_starts_nothing(
    operator: Client,
    started_ids: list[int],
    signals: list[tuple[str, str]],
    form: dict[str, str],
    message: str,
) -> None:
    response = confirm(operator, QUEUE_DRILL_URL, OBJECTIVE_FORM | form)
    assert response.status_code == 409
    assert message in response.content.decode()
    assert started_ids == []
    assert signals == []
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    ("url", "confirmation", "nodes"),
    [
        (QUEUE_DRILL_URL, "node1", ["node1"]),
        (NODE_DRILL_URL, "node2", ["node2"]),
        (CLUSTER_DRILL_URL, "local", ["node1", "node2", "node3"]),
    ],
)
def test_kill_drill_requires_typing_the_target_name(
    operator: Client,
    started_ids: list[int],
    signals: list[tuple[str, str]],
    url: str,
    confirmation: str,
    nodes: list[str],
) -> None:
    html = operator.get(f"{url}?fault=kill").content.decode()
    assert f"Type {confirmation} to confirm" in html
    form = OBJECTIVE_FORM | {"fault": "kill", "typed": confirmation, "reason": "to see"}
    assert confirm(operator, url, form).status_code == 302
    assert Operation.objects.get().params["nodes"] == nodes
    assert len(started_ids) == 1


def test_drill_that_would_lose_quorum_is_rejected(
    operator: Client, fake: FakeCluster, signals: list[tuple[str, str]]
) -> None:
    replicas = (Replica("node1", "leader"), Replica("node2", "follower", 0), Replica("node3", "down"))
    fake.put(replace(queue("hello"), replicas=replicas))
    assert (
        "queue would have no majority: hello"
        in operator.get(f"{QUEUE_DRILL_URL}?fault=kill").content.decode()
    )
    assert "would have no majority" not in operator.get(QUEUE_DRILL_URL).content.decode()
    # Other queues' quorums matter too, because the whole node is affected.
    assert (
        "queue would have no majority: hello"
        in operator.get(f"{NODE_DRILL_URL}?fault=pause").content.decode()
    )
    fake.put(queue("hello"), replace(fake.nodes[3], state="down"))
    assert (
        "The cluster would have no majority without node2: 2 of 3"
        in operator.get(f"{NODE_DRILL_URL}?fault=pause").content.decode()
    )
    assert "node3 is not running" in operator.get(f"{CLUSTER_DRILL_URL}?fault=transfer").content.decode()


def test_unreachable_processes_and_unknown_targets_are_rejected(operator: Client) -> None:
    assert "cannot signal node processes" in operator.get(f"{NODE_DRILL_URL}?fault=kill").content.decode()
    page = operator.get("/clusters/local/nodes/node9/drill/").content.decode()
    assert "Node node9 does not exist" in page
    assert operator.get("/clusters/local/queues/~2F/nothing/drill/").status_code == 404


def test_one_drill_at_a_time(operator: Client, row: Cluster) -> None:
    other = create_finished_drill(row, state="running", result={})
    assert f"operation {other.pk}" in operator.get(CLUSTER_DRILL_URL).content.decode()
    response = confirm(operator, NODE_DRILL_URL, OBJECTIVE_FORM | {"fault": "transfer"})
    assert response.status_code == 409
    assert Operation.objects.count() == 1


def test_viewer_can_see_but_not_start_drills(viewer: Client, row: Cluster) -> None:
    create_finished_drill(row)
    create_finished_drill(row, result=RESULT | {"unavailable_ms": 90.0})
    create_finished_drill(row, target="node1", params={"scope": "node", "node": "node1", "fault": "pause"})
    html = viewer.get(DRILLS_URL).content.decode()
    # One chart per combination of target and fault.
    assert html.count('class="drill-trend"') == 2
    assert html.count("<rect") == 3
    assert "72 ms" in html
    for url in (QUEUE_DRILL_URL, NODE_DRILL_URL, CLUSTER_DRILL_URL):
        assert viewer.get(url).status_code == 403
        assert viewer.post(url, OBJECTIVE_FORM).status_code == 403


def test_cluster_drill_runs_one_node_at_a_time(
    row: Cluster, stages: Any, signals: list[tuple[str, str]]
) -> None:
    operation = confirm_drill(row, {"scope": "cluster"})
    # A worker yields between nodes, never during a stage.
    runs = 1
    while worker.run_slice(operation.pk, seconds=0):
        runs += 1
        operation.refresh_from_db()
        assert operation.cursor["fault"] is None
        assert len(operation.cursor["stages"]) == runs - 1
    operation.refresh_from_db()
    assert operation.state == "done", operation.error
    assert runs == 4
    assert [stage["node"] for stage in operation.result["stages"]] == ["node1", "node2", "node3"]
    assert operation.result["confirmed"] == 2700
    assert operation.result["unavailable_ms"] == 700.0
    assert operation.result["other_nodes_ms"] == 12.0
    assert operation.result["verdict"]["met"]
    assert operation.result["versions"]["nodes"]["node1"] == "0.1.0"
    assert operation.step.startswith("Objective met.")


@pytest.mark.usefixtures("stages", "signals")
@pytest.mark.parametrize(("recovery_s", "state", "tested"), [(10, "done", 3), (3600, "failed", 1)])
@pytest.mark.parametrize(
    "unsettled",
    [
        node(1, catching_up=True),
        queue("hello", leader=None, state="electing"),
        queue(
            "hello",
            leader="node2",
            replicas=(
                Replica("node1", "follower", 500, lag_seconds=2.0),
                Replica("node2", "leader", 0),
                Replica("node3", "follower", 0),
            ),
        ),
    ],
    ids=["catching-up", "electing", "lagging"],
)
def test_cluster_drill_waits_until_the_next_node_can_stop(
    row: Cluster,
    fake: FakeCluster,
    virtual_clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
    unsettled: Node | Queue,
    recovery_s: int,
    state: str,
    tested: int,
) -> None:
    operation = confirm_drill(row, {"scope": "cluster"})
    assert worker.run_slice(operation.pk, seconds=0)
    healthy = fake.status()
    fake.put(unsettled)
    unhealthy = fake.status()
    recovered_at = virtual_clock.monotonic() + recovery_s
    monkeypatch.setattr(
        fake, "status", lambda: unhealthy if virtual_clock.monotonic() < recovered_at else healthy
    )
    while worker.run_slice(operation.pk):
        pass
    operation.refresh_from_db()
    assert operation.state == state, operation.error
    assert len(operation.result["stages"]) == tested


def test_drill_stops_at_the_first_node_that_does_not_recover(
    row: Cluster, stages: dict[str, dict[str, Any]], signals: list[tuple[str, str]]
) -> None:
    stages["node2"] = stage_result("node2", recovered=False, problem="it stayed away", catch_up_s=None)
    operation = confirm_drill(row, {"scope": "cluster"})
    while worker.run_slice(operation.pk):
        pass
    operation.refresh_from_db()
    assert operation.state == "done"
    assert [stage["node"] for stage in operation.result["stages"]] == ["node1", "node2"]
    assert operation.result["stopped"] == "node2: it stayed away"
    assert not operation.result["verdict"]["met"]


def simulate_worker_crash(operation: Operation, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a worker that was killed after injecting the fault: no cleanup, and an expired lease."""
    fault = InjectedFault("node1", 1001, "pause", (), begun=True)
    Operation.objects.filter(pk=operation.pk).update(
        state="running",
        attempts=1,
        cursor={"stages": [], "fault": asdict(fault), "versions": {}, "nodes": 1},
        lease="",
        leased_until=None,
    )
    monkeypatch.setattr("brokers.framework.operations.worker.enqueue", lambda pk: None)


def test_worker_crash_leaves_no_node_paused(
    row: Cluster, stages: Any, signals: list[tuple[str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    operation = confirm_drill(row, {"scope": "node", "node": "node1"})
    simulate_worker_crash(operation, monkeypatch)
    assert worker.unclaimed_operations() == [operation.pk]
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert signals == [("resume", "node1")]
    assert operation.state == "failed"
    assert "the measurement is incomplete" in operation.error


@pytest.mark.parametrize("action", ["cancel", "pause"])
def test_crashed_drill_is_rolled_back_before_cancel_or_pause(
    row: Cluster, stages: Any, signals: list[tuple[str, str]], monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    operation = confirm_drill(row, {"scope": "node", "node": "node1"})
    simulate_worker_crash(operation, monkeypatch)
    getattr(worker, action)(operation)
    operation.refresh_from_db()
    assert operation.state == "running"
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert signals == [("resume", "node1")]
    assert operation.state == {"cancel": "cancelled", "pause": "paused"}[action]


def test_concurrent_second_drill_fails(row: Cluster, stages: Any, signals: list[tuple[str, str]]) -> None:
    first = create_finished_drill(row, state="failed", target="another")
    second = confirm_drill(row, {"scope": "node", "node": "node1"})
    Operation.objects.filter(pk=first.pk).update(state="running")
    assert not worker.run_slice(second.pk)
    second.refresh_from_db()
    assert second.state == "failed"
    assert "Another drill is in progress" in second.error


def test_objective_verdicts() -> None:
    objective = Objective(0, 1.0, 2.0)

    def is_met(objective: Objective, **changes: object) -> bool:
        measured = {"unavailable_ms": 700.0, "catch_up_s": 1.5}
        return objective.verdict(DrillResult.load(RESULT | measured | changes)).met

    assert is_met(objective)
    assert not is_met(Objective(0, 0.5, None))
    assert not is_met(Objective(0, None, 1.0))
    assert not is_met(objective, lost=1)
    assert is_met(Objective(1, None, None), lost=1)
    assert not is_met(objective, catch_up_s=None)
    assert not is_met(Objective(0, None, None), stopped="node1: gone")
    assert objective.describe() == "no message lost, unavailable for at most 1 s, caught up within 2 s"
    for invalid in ((-1, None, None), (0, 0.0, None), (0, None, 1e9)):
        with pytest.raises(ValueError, match="time limit must be|may be lost must be"):
            Objective(*invalid)


def test_drill_with_an_unreadable_result_is_listed_without_a_verdict(viewer: Client, row: Cluster) -> None:
    drill = create_finished_drill(row, result=RESULT | {"stages": "of another release"})
    assert f"operations/{drill.pk}/" in viewer.get(DRILLS_URL).content.decode()
    (record,) = json.loads(viewer.get(f"{DRILLS_URL}{drill.pk}/evidence.json").content)["drills"]
    assert record["verdict"] == "open"
    assert record["result"]["stages"] == "of another release"


def test_evidence_export(viewer: Client, row: Cluster) -> None:
    verdict = Objective(**OBJECTIVE).verdict(DrillResult.load(RESULT)).as_json()
    stage_results = [stage_result("node1"), stage_result("node2", problem="<b>late</b>")]
    drill = create_finished_drill(
        row,
        reason="the audit of May",
        params={"scope": "node", "node": "node1", "fault": "pause", "objective": OBJECTIVE},
        result=RESULT
        | {"verdict": verdict, "stages": stage_results, "versions": {"console": "0.1.0", "nodes": {}}},
    )
    older = create_finished_drill(
        row, state="failed", error="it was refused", result={}, finished=drill.created
    )
    response = viewer.get(f"{DRILLS_URL}{drill.pk}/evidence.json")
    assert f'filename="local-drill-{drill.pk}.json"' in response["Content-Disposition"]
    (record,) = json.loads(response.content)["drills"]
    assert record["verdict"] == "met"
    assert record["reason"] == "the audit of May"
    assert record["target"] == "hello"
    assert record["result"]["stages"][0]["probes"][0]["unavailable_ms"] == 700.0
    page = viewer.get(f"{DRILLS_URL}{drill.pk}/evidence/").content.decode()
    assert sha256(response.content).hexdigest() in page
    assert "the audit of May" in page
    assert "<b>late" not in page
    records = json.loads(viewer.get(f"{DRILLS_URL}evidence.json").content)["drills"]
    assert [row["drill"] for row in records] == [older.pk]
    assert records[0]["verdict"] == "open"
    assert "it was refused" in viewer.get(f"{DRILLS_URL}evidence/").content.decode()
    assert viewer.get(f"{DRILLS_URL}{drill.pk + 99}/evidence/").status_code == 404


def test_the_command_fails_when_the_objective_is_missed(
    row: Cluster, stages: dict[str, dict[str, Any]], signals: list[tuple[str, str]]
) -> None:
    out = StringIO()
    call_command("drill", "hello", fault="pause", json=True, stdout=out)
    assert json.loads(out.getvalue())["unavailable_ms"] == 700.0
    call_command("drill", node="node2", fault="pause", max_unavailable=1.0, stdout=out)
    with pytest.raises(CommandError, match="Downtime: 700 ms"):
        call_command("drill", every_node=True, fault="pause", max_unavailable=0.5, stdout=out)
    with pytest.raises(CommandError, match="exactly one of"):
        call_command("drill", "hello", node="node2", stdout=out)
    with pytest.raises(CommandError, match="Node node9 does not exist"):
        call_command("drill", node="node9", stdout=out)
    count = Operation.objects.count()
    out = StringIO()
    call_command("drill", every_node=True, dry_run=True, json=True, stdout=out)
    assert json.loads(out.getvalue())["nodes"] == ["node1", "node2", "node3"]
    assert Operation.objects.count() == count


def test_summary_and_gaps() -> None:
    assert Drill().summary(DrillResult.load(RESULT)) == (
        "Unavailable for 72 ms; 0 of 900 confirmed probes lost, 2 duplicated; "
        "all replicas caught up after 2 s."
    )
    assert "not all replicas have caught up" in Drill().summary(
        DrillResult.load(RESULT | {"catch_up_s": None})
    )
    assert longest_gap([0.0, 5.0, 5.1, 5.4], 5.05) == 300.0
    assert longest_gap([0.0, 5.0], 4.0, 8.0) == 5000.0
    assert longest_gap([0.0, 5.0], 6.0, 13.0) == 8000.0
    assert longest_gap([], 0.0) == 0.0
