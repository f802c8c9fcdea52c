"""Node operations: drain, undrain, restart, add and remove; leader rebalancing; replica changes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.cache import caches
from django.test import Client, override_settings

from brokers.adapters.interfaces.nodes import Process
from brokers.domain.errors import RequestRejected
from brokers.domain.types import Queue, Replica
from brokers.features.nodes.operations import maintenance, membership
from brokers.framework.operations import OPERATION_TYPES, cluster_checks, runner, worker
from brokers.framework.operations.base import BackgroundOperation, Job, Plan, Step
from brokers.framework.operations.stalls import StallDetector, WaitingCursor
from brokers.models import Cluster, Operation
from monitoring.timeseries.live import CLUSTER, compute_metrics
from mqconsole.audit.models import Event
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.plans import refusal_of
from tests.timeouts import until
from tests.virtual_clock import VirtualClock

HTMX = {"HX-Request": "true"}
CLUSTER_URL = "/clusters/local/"


@pytest.fixture(autouse=True)
def _clear_local_cache() -> Iterator[None]:
    caches["local"].clear()
    yield
    caches["local"].clear()


def plan(kind: str, row: Cluster, **params: Any) -> Plan:
    return OPERATION_TYPES[kind].plan(row, row.adapter(), params)


def run_operation(kind: str, row: Cluster, **params: Any) -> Operation:
    """Plan and confirm an operation, and run it to the end."""
    operation_plan = plan(kind, row, **params)
    assert not operation_plan.refusal, operation_plan.refusal
    operation = runner.confirm(OPERATION_TYPES[kind], row, operation_plan)
    if isinstance(OPERATION_TYPES[kind], BackgroundOperation):
        while worker.run_slice(operation.pk, 60):
            pass
    else:
        runner.run(operation)
    operation.refresh_from_db()
    return operation


def get_form_data(client: Client, path: str, **extra: str) -> dict[str, str]:
    """Return the dialog's hidden fields, merged with ``extra``."""
    html = client.get(CLUSTER_URL + path, headers=HTMX).content.decode()
    hidden = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', html))
    hidden.pop("csrfmiddlewaretoken", None)
    return hidden | extra


def test_drain_transfers_all_leaders_and_reports_its_impact(row: Cluster, fake: FakeCluster) -> None:
    operation_plan = plan("drain", row, node="node1")
    assert "will transfer leadership of 2 queues" in operation_plan.lines[0]
    assert "3 connections stay" in operation_plan.lines[3]
    assert "code 320" in plan("drain", row, node="node1", clients=True).lines[3]
    operation = run_operation("drain", row, node="node1")
    assert operation.state == "done"
    assert operation.result["moved"] == 2
    assert fake.nodes[1].state == "draining"
    assert {q.leader for q in fake.queues.values()} == {"node2"}
    assert "already drained" in refusal_of(plan("drain", row, node="node1"))
    undrain = run_operation("undrain", row, node="node1")
    assert undrain.step == "Returned node1 to service. It can lead queues again."
    finished = undrain.finished
    assert runner.run(undrain).finished == finished, "a finished operation must not run again"
    assert fake.nodes[1].state == "running"


def test_drain_warns_about_queues_that_cannot_move(row: Cluster, fake: FakeCluster) -> None:
    alone = (Replica("node1", "leader"), Replica("node2", "down"))
    fake.put(queue("alone", replicas=alone), queue("temporary", type="classic", replicas=()))
    fake.put(node(2, state="down"))
    unmovable, in_memory, down = plan("drain", row, node="node1").warnings
    assert "remain the leader of 1 queue" in unmovable
    assert "alone" in unmovable
    assert "1 queue exists only in this node's memory" in in_memory
    assert down == "Already down: node2."
    fake.put(node(3, state="draining"))
    assert "none can take over" in refusal_of(plan("drain", row, node="node1"))


def test_rabbitmq_drain_plan_excludes_streams_and_warns_about_classic_queues(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(fake.node_control()), "drain_stops_replicas", True)
    fake.put(queue("old", type="classic", on_disk=True, replicas=(Replica("node1", "leader"),)))
    fake.put(queue("events", type="stream"))
    operation_plan = plan("drain", row, node="node1")
    assert "will transfer leadership of 2 queues" in operation_plan.lines[0]
    assert operation_plan.warnings == ("Stored only on this node, and unavailable while it is stopped: old.",)


def test_drain_fails_if_the_node_is_undrained_meanwhile(row: Cluster, fake: FakeCluster) -> None:
    kind = OPERATION_TYPES["drain"]
    assert isinstance(kind, BackgroundOperation)
    fake.put(node(1, connections=5))
    steps = kind.steps(fake, kind.new_job(kind.load({"node": "node1", "clients": True})))
    next(steps)
    assert "5 connections" in next(steps).note
    fake.node_control().undrain("node1")
    with pytest.raises(Exception, match="or restarted before the drain finished"):
        next(steps)


def test_wait_without_progress_times_out(virtual_clock: VirtualClock) -> None:
    virtual_clock.freeze()
    stall_timer = StallDetector(WaitingCursor(), "it stands")
    for progress, after_s in ((3, 0.0), (3, 100.0), (2, 19.0), (2, 111.0)):
        virtual_clock.advance(after_s)
        stall_timer.observe(progress)
    virtual_clock.advance(10.0)
    with pytest.raises(Exception, match="it stands for 120 s"):
        stall_timer.observe(2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "params", "timeout_s"),
    [
        ("drain", {"node": "node1", "clients": True}, 120),
        ("restart", {"node": "node2"}, 120),
        ("change-replicas", {"vhost": "/", "name": "hello", "add": "node4"}, 50),
        ("remove-node", {"node": "node3"}, 50),
        ("consolidate-nodes", {}, 50),
    ],
)
def test_stalled_operation_times_out_across_slices(
    row: Cluster,
    fake: FakeCluster,
    virtual_clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    params: dict[str, Any],
    timeout_s: int,
) -> None:
    monkeypatch.setattr(membership, "CATCH_UP_TIMEOUT_S", 50.0)
    monkeypatch.setattr(membership, "POLL_INTERVAL_S", 2.0)
    monkeypatch.setattr(maintenance, "POLL_INTERVAL_S", 2.0)
    fake.put(node(1, connections=5), node(4, amqp="10.0.0.2:5672"), node(5, amqp="10.0.0.3:5672"))
    operation = runner.confirm(OPERATION_TYPES[name], row, plan(name, row, **params))
    virtual_clock.freeze()
    slices = 1
    while worker.run_slice(operation.pk):
        slices += 1
        assert slices < 10, "the timeout does not expire"
        virtual_clock.advance(3600)  # The time between two slices, as in a pause, is no stall.
    operation.refresh_from_db()
    assert operation.state == Operation.State.FAILED
    assert f"for {timeout_s} s; timed out" in operation.error
    assert slices >= timeout_s // worker.TIME_SLICE_S
    assert "stall" not in str(operation.result)


@pytest.mark.parametrize(("recovery_s", "state"), [(300, "done"), (4000, "failed")])
def test_restart_waits_while_the_node_recovers_its_log(
    row: Cluster,
    fake: FakeCluster,
    virtual_clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
    recovery_s: int,
    state: str,
) -> None:
    monkeypatch.setattr(maintenance, "POLL_INTERVAL_S", 50.0)
    operation = runner.confirm(OPERATION_TYPES["restart"], row, plan("restart", row, node="node2"))
    fake.put(node(2, state="down", pid=None))
    recovered_at = virtual_clock.monotonic() + recovery_s
    while worker.run_slice(operation.pk, 200):
        if virtual_clock.monotonic() > recovered_at:
            fake.put(node(2, pid=2002))
    operation.refresh_from_db()
    assert operation.state == state, operation.error


def test_rebalance_spreads_leaders_evenly(row: Cluster, fake: FakeCluster) -> None:
    fake.put(*(queue(f"q{number}") for number in range(6)))
    operation_plan = plan("rebalance", row)
    assert "node1 8 → 3" in operation_plan.lines[1]
    operation = run_operation("rebalance", row)
    assert operation.state == "done"
    assert operation.step == f"Transferred leadership of {operation.result['moved']} queues."
    assert fake.node_control().balance().even
    assert "already balanced" in refusal_of(plan("rebalance", row))


def test_auto_rebalance_can_be_toggled(row: Cluster, fake: FakeCluster, operator: Client) -> None:
    form = get_form_data(operator, "nodes/rebalance/automatic/", reason="calm")
    assert form["enabled"] == ""
    response = operator.post(f"{CLUSTER_URL}nodes/rebalance/automatic/", form)
    assert response.status_code == 302
    assert not fake.node_control().automatic
    assert Operation.objects.get().reason == "calm"
    assert get_form_data(operator, "nodes/rebalance/automatic/")["enabled"] == "1"


def test_new_replica_catches_up_before_the_old_one_is_removed(row: Cluster, fake: FakeCluster) -> None:
    fake.put(node(4))
    params = {"vhost": "/", "name": "hello", "add": "node4", "remove": "node1"}
    operation_plan = plan("change-replicas", row, **params)
    assert "will transfer leadership first" in operation_plan.lines[1]
    kind = OPERATION_TYPES["change-replicas"]
    assert isinstance(kind, BackgroundOperation)
    steps = kind.steps(fake, kind.new_job(operation_plan.params))
    assert next(steps).note == "node4 is catching up: 0 entries behind"
    hello = fake.queue("/", "hello")
    promoted = tuple(replace(r, role="follower") if r.node == "node4" else r for r in hello.replicas)
    fake.put(replace(hello, replicas=promoted))
    assert next(steps).cursor.added
    with pytest.raises(StopIteration):
        next(steps)
    assert {r.node for r in fake.queue("/", "hello").replicas} == {"node2", "node3", "node4"}


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"add": "node9"}, "Node node9 does not exist"),
        ({"add": "node1"}, "already has a replica of this queue"),
        ({"remove": "node9"}, "no replica of this queue"),
        ({}, "Choose a node"),
    ],
)
def test_invalid_replica_change_is_rejected(row: Cluster, params: dict[str, str], message: str) -> None:
    assert message in refusal_of(plan("change-replicas", row, vhost="/", name="hello", **params))


def test_replica_needed_for_quorum_is_not_removed(row: Cluster, fake: FakeCluster) -> None:
    replicas = (Replica("node1", "leader"), Replica("node2", "down"), Replica("node3", "follower", 0))
    fake.put(queue("hello", replicas=replicas))
    assert "no majority" in refusal_of(plan("change-replicas", row, vhost="/", name="hello", remove="node3"))
    fake.put(queue("hello", replicas=replicas[:1]))
    assert "only replica" in refusal_of(plan("change-replicas", row, vhost="/", name="hello", remove="node1"))


def test_add_node_is_not_repeated_on_resume(row: Cluster, fake: FakeCluster) -> None:
    operation = run_operation("add-node", row)
    assert operation.result["node"] == "node4"
    kind = OPERATION_TYPES["add-node"]
    assert isinstance(kind, BackgroundOperation)
    params = {"nodes": ["node1", "node2", "node3"]}
    resumed = list(
        kind.steps(fake, Job(1, kind.load(params), kind.load_cursor({}), was_interrupted=True))
    )  # the worker crashed before it recorded node4
    assert resumed[0].cursor.as_json() == {"added": "node4"}
    assert len(fake.nodes) == 4


def test_node_is_removed_after_its_replicas_have_moved(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put(node(4))
    operation_plan = plan("remove-node", row, node="node3")
    assert "3 queues will get a replica on another node" in operation_plan.lines[1]
    monkeypatch.setattr(cluster_checks.ReplicaManager, "is_voter", lambda self, key, node: True)
    kind = OPERATION_TYPES["remove-node"]
    assert isinstance(kind, BackgroundOperation)
    steps = kind.steps(fake, kind.new_job(operation_plan.params))
    step: Step = next(steps)
    while not step.cursor.batch:
        step = next(steps)
    steps.close()  # another worker resumes with the same batch
    assert step.cursor.batch == [
        ("/", "hello", "node4"),
        ("/", "orders", "node4"),
        ("billing", "invoices", "node4"),
    ]
    list(kind.steps(fake, Job(1, operation_plan.params, step.cursor, was_interrupted=True)))
    assert {n.name for n in fake.nodes.values()} == {"node1", "node2", "node4"}
    assert all({r.node for r in q.replicas} == {"node1", "node2", "node4"} for q in fake.queues.values())


def test_a_removal_reports_replicas_that_no_node_could_take(row: Cluster, fake: FakeCluster) -> None:
    operation = run_operation("remove-node", row, node="node3")
    assert all(len(q.replicas) == 2 for q in fake.queues.values())
    assert operation.result == {"node": "node3", "moved": 3, "shrunk": 3}
    assert "3 queues lost a replica" in operation.step


def test_consolidation_leaves_one_node_per_machine(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "Add more first" in refusal_of(plan("consolidate-nodes", row))
    fake.put(node(4, amqp="10.0.0.2:5672"), node(5, amqp="10.0.0.3:5672"))
    monkeypatch.setattr(cluster_checks.ReplicaManager, "is_voter", lambda self, key, node: True)
    kind = OPERATION_TYPES["consolidate-nodes"]
    assert isinstance(kind, BackgroundOperation)
    job = kind.new_job(plan("consolidate-nodes", row).params)
    step = next(step for step in kind.steps(fake, job) if step.cursor.left == 1)
    list(kind.steps(fake, replace(job, cursor=step.cursor, was_interrupted=True)))  # another worker resumes
    assert {n.name for n in fake.nodes.values()} == {"node1", "node4", "node5"}
    assert all({r.node for r in q.replicas} == {"node1", "node4", "node5"} for q in fake.queues.values())
    assert "already" in refusal_of(plan("consolidate-nodes", row))


def test_zones_affect_page_plans_metrics_and_replica_placement(
    row: Cluster, fake: FakeCluster, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def at_risk() -> float:
        snapshot = fake.snapshot()
        return compute_metrics(snapshot.nodes, snapshot.queues)[CLUSTER]["queues_at_risk"]

    def wait_for_page_text(text: str) -> None:
        until(lambda: text in operator.get(CLUSTER_URL + "nodes/").content.decode(), text)

    assert at_risk() == 0, "a single-machine cluster is not expected to survive a machine failure"
    # All nodes advertise the load balancer's address to clients.
    fake.put(*(node(n, amqp="mq:5672", host=f"10.0.0.{n}", zone=zone) for n, zone in enumerate("aabbc", 1)))
    assert at_risk() == 3
    wait_for_page_text("3 queues would become unavailable if one machine or zone failed")

    monkeypatch.setattr(cluster_checks.ReplicaManager, "is_voter", lambda self, key, node: True)
    assert run_operation("spread-replicas", row).result == {"moved": 3}
    assert at_risk() == 3, "a learner must not count as a replica"
    for item in fake.snapshot().queues:
        promoted = (replace(new, role="follower") if new.role == "learner" else new for new in item.replicas)
        fake.put(replace(item, replicas=tuple(promoted)))
    assert at_risk() == 0
    wait_for_page_text("tolerates the loss of 1 of its 3 zones")
    assert "as widely as" in refusal_of(plan("spread-replicas", row))
    risky_plan = plan("change-replicas", row, vhost="/", name="orders", add="node4", remove="node5")
    assert "would make the queue unavailable" in " ".join(risky_plan.warnings)
    assert "would make the cluster unavailable" in " ".join(plan("remove-node", row, node="node5").warnings)


def test_upgrade_guides_through_one_machine_at_a_time(row: Cluster, fake: FakeCluster) -> None:
    assert "start it again with: mqconsole run" in refusal_of(plan("upgrade", row))
    machines = [node(number, amqp=f"10.0.0.{number}:5672", version="1") for number in (1, 2, 3)]
    fake.put(*machines)
    fake.node_control().processes["node1"] = Process("node1", 1001, 60.0)
    operation = runner.confirm(OPERATION_TYPES["upgrade"], row, plan("upgrade", row))
    instructions: list[str] = []

    def operator(current: Operation) -> None:
        """Follow the instruction: restart the machine with the new version and a lagging replica."""
        if current.step == (instructions or [""])[-1]:
            return
        instructions.append(current.step)
        for item in machines:
            if f"On {item.machine}, stop" in current.step:
                assert [n.name for n in fake.nodes.values() if n.state == "draining"] == [item.name]
                fake.put(replace(item, version="1.1+abc", state="draining"), _with_lag(fake, item.name, 900))
            elif "catching up" in current.step:
                fake.put(_with_lag(fake, item.name, 0))

    while worker.run_slice(operation.pk, 0, operator):  # each step runs as if in a new worker
        pass
    operation.refresh_from_db()
    assert instructions == [
        "On 10.0.0.2, stop mqconsole and restart it with the new version, for example:\ngit pull && make nodes",
        "Replicas are catching up: hello",
        "10.0.0.2 runs 1.1+abc",
        "On 10.0.0.3, stop mqconsole and restart it with 1.1+abc, for example:\n"
        "git fetch && git reset --keep abc && make nodes",
        "Replicas are catching up: hello",
        "10.0.0.3 runs 1.1+abc",
        "On 10.0.0.1, stop mqconsole and restart it with 1.1+abc, for example:\n"
        "git fetch && git reset --keep abc && make run",
        "Replicas are catching up: hello",
        "10.0.0.1 runs 1.1+abc",
        "All machines run 1.1+abc.",
    ]
    assert {item.state for item in fake.nodes.values()} == {"running"}


def test_upgrade_continues_when_machines_are_replaced_or_removed(row: Cluster, fake: FakeCluster) -> None:
    fake.put(*(node(number, amqp=f"10.0.0.{number}:5672", version="1") for number in (1, 2, 3)))
    operation = runner.confirm(OPERATION_TYPES["upgrade"], row, plan("upgrade", row))
    worker.run_slice(operation.pk, 0)
    del fake.nodes[1], fake.nodes[2]
    fake.put(node(4, amqp="10.0.0.1:5672", version="2"))
    for _ in range(4):
        worker.run_slice(operation.pk, 0)
    operation.refresh_from_db()
    assert operation.step.startswith("On 10.0.0.3, stop mqconsole and restart it with 2")


def test_upgrade_fails_only_after_it_has_returned_its_machine_to_service(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put(*(node(number, amqp=f"10.0.0.{number}:5672") for number in (1, 2, 3)))
    operation = runner.confirm(OPERATION_TYPES["upgrade"], row, plan("upgrade", row))
    worker.run_slice(operation.pk, 0)
    fake.set_unavailable("no node responds")
    worker.run_slice(operation.pk, 0)
    assert worker.unclaimed_operations() == [operation.pk]
    assert fake.nodes[1].state == "draining"

    fake.set_unavailable(None)
    monkeypatch.setattr(fake.node_control(), "drain_status", Mock(side_effect=[RequestRejected("no"), None]))
    worker.run_slice(operation.pk, 0)
    assert Operation.objects.get().state == "failed"
    assert fake.nodes[1].state == "running"


def _with_lag(fake: FakeCluster, name: str, lag: int) -> Queue:
    """Return the queue ``hello`` with the given lag for its replica on node ``name``."""
    hello = fake.queue("/", "hello")
    return replace(
        hello, replicas=tuple(replace(r, lag=lag) if r.node == name else r for r in hello.replicas)
    )


def test_upgrade_can_be_canceled_and_rolled_back(row: Cluster, fake: FakeCluster) -> None:
    fake.put(*(node(number, amqp=f"10.0.0.{number}:5672") for number in (1, 2, 3)))
    operation = runner.confirm(OPERATION_TYPES["upgrade"], row, plan("upgrade", row))
    worker.run_slice(operation.pk, 0)
    fake.put(replace(fake.nodes[1], version="2"))
    for _ in range(3):
        worker.run_slice(operation.pk, 0)
    assert [item.state for item in fake.nodes.values()] == ["running", "draining", "running"]
    worker.cancel(operation)
    worker.run_slice(operation.pk)
    operation.refresh_from_db()
    # no instruction remains
    assert operation.state == "cancelled"
    assert operation.step == ""
    assert {item.state for item in fake.nodes.values()} == {"running"}

    assert "Choose the target version: 2, 0.1.0" in refusal_of(plan("upgrade", row))
    assert "No machine runs 3" in refusal_of(plan("upgrade", row, version="3"))
    rollback, roll_forward = (plan("upgrade", row, version=version) for version in ("0.1.0", "2"))
    assert rollback.lines[0] == "The machines will be upgraded in this order: 10.0.0.1."
    assert roll_forward.lines[0] == "The machines will be upgraded in this order: 10.0.0.2, 10.0.0.3."
    fake.put(replace(fake.nodes[3], state="down"))
    assert "return them to service first: node3" in refusal_of(plan("upgrade", row, version="2"))


@pytest.mark.slow
def test_pages_show_an_upgrade_and_ask_for_the_version(operator: Client, fake: FakeCluster) -> None:
    url = f"{CLUSTER_URL}nodes/upgrade/"
    nodes = f"{CLUSTER_URL}nodes/"
    assert "one machine" in operator.get(url).content.decode()
    fake.put(
        *(node(number, amqp=f"10.0.0.{number}:5672", version=f"0.{number // 2}") for number in (1, 2, 3))
    )
    until(
        lambda: "Machines run different versions" in operator.get(nodes).content.decode(),
        "the live state has the new versions",
    )
    assert "The plan appears here as you fill in the form" in operator.get(url).content.decode()
    preview = operator.post(url, {"dry_run": "1", "version": "0.1"}).content.decode()
    assert "The machines will be upgraded in this order: 10.0.0.1." in preview
    [plan_token] = re.findall(r'name="fingerprint" value="(\w+)"', preview)
    operator.post(url, {"version": "0.1", "fingerprint": plan_token})
    for _ in range(2):
        worker.run_slice(Operation.objects.get().pk, 0)
    assert "On 10.0.0.1, stop mqconsole and restart it with 0.1" in operator.get(nodes).content.decode()


def test_replicas_move_to_the_node_with_the_fewest(fake: FakeCluster) -> None:
    fake.put(node(4), node(5, state="draining"))
    queues = list(fake.queues.values())
    assert {to for _v, _n, to in membership.choose_targets(fake.snapshot(), "node1", queues)} == {"node4"}
    del fake.nodes[4]
    assert {to for _v, _n, to in membership.choose_targets(fake.snapshot(), "node1", queues)} == {None}


def test_node_removal_is_rejected_if_it_would_lose_quorum(row: Cluster, fake: FakeCluster) -> None:
    assert "one replica fewer: hello, orders and 1 more" not in (
        plan("remove-node", row, node="node3").refusal or ""
    )
    assert "one replica fewer" in plan("remove-node", row, node="node3").warnings[0]
    fake.put(node(2, state="down"))
    assert "not a majority" in refusal_of(plan("remove-node", row, node="node3"))


def test_only_a_running_node_transfers_leadership_before_removal(row: Cluster, fake: FakeCluster) -> None:
    assert "will transfer leadership" in plan("remove-node", row, node="node2").lines[0]
    fake.put(node(2, state="down"))
    assert "will transfer leadership" not in plan("remove-node", row, node="node2").lines[0]


def test_restart_waits_for_a_new_process(row: Cluster, fake: FakeCluster) -> None:
    operation_plan = plan("restart", row, node="node2")
    assert "3 connections will be closed with code 320" in operation_plan.lines[1]
    kind = OPERATION_TYPES["restart"]
    assert isinstance(kind, BackgroundOperation)
    steps = kind.steps(fake, kind.new_job(operation_plan.params))
    next(steps)
    assert fake.node_control().restarted == ["node2"]
    assert next(steps).note == "node2 is transferring leadership and stopping"
    fake.put(node(2, pid=77))
    with pytest.raises(StopIteration):
        next(steps)
    list(kind.steps(fake, Job(1, operation_plan.params, kind.load_cursor({}), was_interrupted=True)))
    # not restarted again, because its PID has changed
    assert fake.node_control().restarted == ["node2"]


def test_hung_node_is_killed_and_restarted(row: Cluster, fake: FakeCluster) -> None:
    assert "Restart it instead" in refusal_of(plan("kill", row, node="node2"))
    fake.put(node(2, state="down", pid=None))
    assert "node2 has no process" in refusal_of(plan("kill", row, node="node2"))
    assert "Its supervisor will start it automatically" in refusal_of(plan("restart", row, node="node2"))
    processes = fake.node_control().processes
    processes["node2"] = Process("node2", 1002, 7200.0, "stopped", is_supervised=False)
    assert "node2 would not be restarted" in refusal_of(plan("kill", row, node="node2"))
    processes["node2"] = replace(processes["node2"], is_supervised=True)
    assert "Use a forced restart" in refusal_of(plan("restart", row, node="node2"))
    fake.put(queue("temporary", type="classic", leader=None, replicas=(Replica("node2", "down"),)))
    operation_plan = plan("kill", row, node="node2")
    assert operation_plan.lines[0] == "Its process (1002) started 2 h ago and was stopped by a signal."
    assert "temporary" in operation_plan.warnings[0]
    operation = run_operation("kill", row, node="node2")
    assert operation.state == "done"
    assert operation.result == {"node": "node2", "pid": 1003}


def test_node_that_responds_again_is_not_killed(row: Cluster, fake: FakeCluster) -> None:
    processes = fake.node_control().processes
    processes["node2"] = Process("node2", 1002, 7200.0)
    fake.set_unavailable("no node answers")  # all nodes may be hung
    operation_plan = plan("kill", row, node="node2")
    fake.set_unavailable(None)
    with pytest.raises(RequestRejected, match="node2 is responding again"):
        OPERATION_TYPES["kill"].run(fake, operation_plan.params, lambda percent, step: None)
    processes["node2"] = Process("node2", 1003, 0.1)
    with pytest.raises(RequestRejected, match="has already exited"):
        OPERATION_TYPES["kill"].run(fake, operation_plan.params, lambda percent, step: None)
    assert processes


@pytest.mark.parametrize("path", ["nodes/node2/restart/", "nodes/node2/remove/"])
def test_destructive_node_operation_requires_the_name_and_a_reason(
    operator: Client, fake: FakeCluster, path: str
) -> None:
    form = get_form_data(operator, path)
    for extra, message in (
        ({}, "Type node2"),
        ({"typed": "node2"}, "Enter a reason"),
        ({"typed": "node2", "fingerprint": "x"}, "has changed"),
    ):
        response = operator.post(CLUSTER_URL + path, form | extra, headers=HTMX)
        assert response.status_code == 409
        assert message in response.content.decode()
    assert not Operation.objects.exists()
    response = operator.post(CLUSTER_URL + path, form | {"typed": "node2", "reason": "disk"}, headers=HTMX)
    operation = Operation.objects.get()
    assert response.status_code == 204
    assert response.headers["HX-Redirect"] == f"{CLUSTER_URL}operations/{operation.pk}/"
    assert operation.state == "confirmed"
    assert operation.reason == "disk"
    assert operation.target == "node2"
    again = get_form_data(operator, path, typed="node2", reason="disk")
    assert "already in progress" in operator.post(CLUSTER_URL + path, again, headers=HTMX).content.decode()


def test_drain_works_without_javascript(operator: Client, fake: FakeCluster) -> None:
    response = operator.post(
        f"{CLUSTER_URL}nodes/node2/drain/", get_form_data(operator, "nodes/node2/drain/", clients="1")
    )
    operation = Operation.objects.get()
    assert response.headers["Location"] == f"{CLUSTER_URL}operations/{operation.pk}/"
    assert operation.params == {"node": "node2", "clients": True}


def test_unsupported_operation_shows_the_reason(row: Cluster, fake: FakeCluster, operator: Client) -> None:
    fake.unsupported_capabilities = {"drain": "this kind of cluster has no drain"}
    html = operator.get(f"{CLUSTER_URL}nodes/node1/drain/").content.decode()
    assert "this kind of cluster has no drain" in html
    assert "button primary" not in html.split('<form class="stack operation-form"')[1].split("</form>")[0]


def test_join_invitation_is_shown_once_and_not_stored(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]
) -> None:
    client = login_as("admin")
    url = CLUSTER_URL + "nodes/invite/"
    page = client.post(url, headers=HTMX).content.decode()
    invitation = fake.node_control().invite()
    assert f"make nodes JOIN={invitation}" in page
    assert invitation not in client.get(url, headers=HTMX).content.decode()
    event = Event.objects.get(kind="machines.invited")
    assert "secret" not in str(event.details)


def test_pages_give_advice_for_containers(row: Cluster, fake: FakeCluster, operator: Client) -> None:
    fake.put(*(node(number, amqp=f"node{number}:5672") for number in (1, 2, 3)))
    fake.queues.clear()
    assert not plan("upgrade", row).refusal
    assert "published address" not in operator.get(CLUSTER_URL).content.decode()
    with override_settings(IS_CONTAINER=True):
        assert "replacing their image" in refusal_of(plan("upgrade", row))
        assert "published address" in operator.get(CLUSTER_URL).content.decode()


@pytest.mark.parametrize("has_peer_list", [False, True])
def test_membership_dialogs_explain_the_peer_list(
    row: Cluster,
    fake: FakeCluster,
    login_as: Callable[[str], Client],
    monkeypatch: pytest.MonkeyPatch,
    has_peer_list: bool,
) -> None:
    monkeypatch.setattr(fake.node_control(), "has_peer_list", lambda: has_peer_list)
    assert ("joins again" in " ".join(plan("remove-node", row, node="node3").warnings)) == has_peer_list
    dialog = login_as("admin").get(CLUSTER_URL + "nodes/invite/").content.decode()
    assert ("needs no join command" in dialog) == has_peer_list


def test_an_operator_cannot_invite_a_machine(operator: Client, fake: FakeCluster) -> None:
    assert operator.post(CLUSTER_URL + "nodes/invite/").status_code == 403
    assert "nodes/invite/" not in operator.get(CLUSTER_URL + "nodes/").content.decode()
