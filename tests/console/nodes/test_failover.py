"""The failover operation: planning, confirmation, execution and recording."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.domain.errors import OutcomeUnknown, RequestRejected
from brokers.domain.types import Replica
from brokers.features.nodes.operations.leadership import Failover
from brokers.framework.operations import runner
from brokers.framework.operations.base import Plan
from brokers.models import Cluster, Operation
from mqconsole import translations
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, queue

FAILOVER_URL = "/clusters/local/queues/~2F/hello/failover/"
HTMX = {"HX-Request": "true"}


def plan(row: Cluster, fake: FakeCluster, target: str | None = None) -> Plan:
    return Failover().plan(row, fake, Failover().load({"vhost": "/", "name": "hello", "target": target}))


def test_failover_url() -> None:
    assert reverse("failover", args=("local", "/", "hello")) == FAILOVER_URL


def test_plan_describes_the_effects_with_numbers(row: Cluster, fake: FakeCluster) -> None:
    replicas = (Replica("node1", "leader"), Replica("node2", "follower", 40), Replica("node3", "follower", 7))
    fake.queues["/", "hello"] = queue("hello", replicas=replicas, consumers=3, unacked=12)
    failover_plan = plan(row, fake)
    assert failover_plan.params.target == "node3"  # the follower with the least lag
    assert failover_plan.lines[0] == (
        "Leadership will move from node1 to node3, which is 7 entries behind and will catch up first."
    )
    assert "usually for less than 100 ms" in failover_plan.lines[1]
    assert "Clients stay connected" in failover_plan.lines[2]
    assert "unacknowledged messages (12)" in failover_plan.lines[2]
    assert fake.transfers == []


def test_plan_reports_durations_of_earlier_failovers(row: Cluster, fake: FakeCluster) -> None:
    for millis in (10.0, 30.0, 200.0):
        result = {"from": "node1", "to": "node2", "unavailable_ms": millis, "term": 2}
        Operation.objects.create(kind="failover", cluster=row, target="x", state="done", result=result)
    assert "took 30 ms (median) and at most 200 ms" in plan(row, fake).lines[1]


def test_plan_warns_about_lagging_and_down_replicas(row: Cluster, fake: FakeCluster) -> None:
    replicas = (Replica("node1", "leader"), Replica("node2", "follower", 50_000), Replica("node3", "down"))
    fake.queues["/", "hello"] = queue("hello", replicas=replicas)
    lagging, down = plan(row, fake).warnings
    assert "50,000 entries behind" in lagging
    assert "node3 is down" in down


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"type": "classic", "replicas": ()}, "exists only in the memory of one node"),
        ({"leader": None}, "has no leader, so there is no leadership to transfer"),
        ({"replicas": (Replica("node1", "leader"), Replica("node2", "down"))}, "no other running replica"),
    ],
)
def test_impossible_failover_is_rejected_with_a_reason(
    operator: Client, fake: FakeCluster, fields: dict[str, object], message: str
) -> None:
    fake.queues["/", "hello"] = replace(queue("hello"), **fields)  # type: ignore[arg-type]  # named above
    response = operator.get(FAILOVER_URL, headers=HTMX)
    assert message in response.content.decode()
    assert confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX).status_code == 409
    assert fake.transfers == []
    assert not Operation.objects.exists()


def test_the_dialog_plans_for_the_chosen_target(operator: Client) -> None:
    html = operator.get(f"{FAILOVER_URL}?target=node3", headers=HTMX).content.decode()
    assert "from node1 to node3" in html
    assert 'value="node3" checked' in html
    assert "<html" not in html


def test_without_javascript_the_dialog_is_a_page(operator: Client) -> None:
    html = operator.get(FAILOVER_URL).content.decode()
    assert "<html" in html
    response = confirm(operator, FAILOVER_URL, {"target": "node2"})
    assert response.headers["Location"] == "/clusters/local/queues/~2F/hello/"


def test_confirmed_failover_runs_and_is_recorded(operator: Client, fake: FakeCluster) -> None:
    response = confirm(operator, FAILOVER_URL, {"target": "node3", "reason": "maintenance"}, headers=HTMX)
    html = operator.get(response.headers["HX-Redirect"]).content.decode()
    assert "node3 is now the leader (previously node1). The queue was unavailable for 12 ms." in html
    assert fake.transfers == [("/", "hello", "node3")]
    operation = Operation.objects.get()
    assert operation.state == "done"
    assert operation.progress == 100
    assert operation.result == {"from": "node1", "to": "node3", "unavailable_ms": 12.4, "term": 4}
    assert operation.created_by is not None
    assert operation.created_by.username == "the-operator"
    assert operation.reason == "maintenance"
    assert "from node1 to node3" in operation.plan["lines"][0]
    assert operation.started is not None
    assert operation.seconds is not None


def test_stale_plan_is_shown_again(operator: Client, fake: FakeCluster) -> None:
    plan_token = operator.get(FAILOVER_URL).context["fingerprint"]
    fake.queues["/", "hello"] = queue("hello", leader="node2", term=4)
    response = operator.post(FAILOVER_URL, {"target": "node3", "fingerprint": plan_token}, headers=HTMX)
    assert response.status_code == 409
    assert "Nothing was changed" in response.content.decode()
    assert response.context["fingerprint"] != plan_token
    assert fake.transfers == []
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    "error", [RequestRejected("node2 has not caught up"), OutcomeUnknown("node1 was lost before it answered")]
)
def test_a_failure_is_shown_and_recorded(operator: Client, fake: FakeCluster, error: Exception) -> None:
    fake.transfer_error = error
    html = confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX).content.decode()
    assert str(error) in html
    operation = Operation.objects.get()
    assert operation.state == "failed"
    assert operation.error == str(error)
    assert operation.finished is not None


def test_internal_error_is_recorded(operator: Client, fake: FakeCluster) -> None:
    fake.transfer_error = ZeroDivisionError("a bug")
    with pytest.raises(ZeroDivisionError):
        confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX)
    operation = Operation.objects.get()
    assert operation.state == "failed"
    assert "see the console log" in operation.error


def test_duplicate_failover_is_rejected(operator: Client, row: Cluster, fake: FakeCluster) -> None:
    Operation.objects.create(kind="failover", cluster=row, target="hello", state="running")
    response = confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX)
    assert response.status_code == 409
    assert "already in progress" in response.content.decode()
    assert fake.transfers == []
    assert Operation.objects.count() == 1


@pytest.mark.parametrize("state", ["confirmed", "running"])
def test_crashed_failover_does_not_block_a_retry(
    operator: Client, row: Cluster, fake: FakeCluster, state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(runner, "run", lambda operation: operation)
        confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX)
    Operation.objects.update(state=state)
    assert confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX).status_code == 409
    monkeypatch.setattr("brokers.framework.db.leases.is_holder_dead", lambda token: True)
    confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX)
    assert [operation.state for operation in Operation.objects.order_by("pk")] == ["failed", "done"]


def test_dialog_reports_an_unavailable_cluster(operator: Client, fake: FakeCluster) -> None:
    fake.unavailable_reason = "no node answered"
    assert "no node answered" in operator.get(FAILOVER_URL, headers=HTMX).content.decode()
    response = confirm(operator, FAILOVER_URL, {"target": "node2"}, headers=HTMX)
    assert response.status_code == 409
    assert "no node answered" in response.content.decode()


def test_abandoned_operations_fail_after_a_timeout(row: Cluster) -> None:
    now = timezone.now()
    for target, age in (("old", timedelta(minutes=10)), ("fresh", timedelta(seconds=5))):
        operation = Operation.objects.create(kind="failover", cluster=row, target=target, state="running")
        Operation.objects.filter(pk=operation.pk).update(changed=now - age)
    assert runner.fail_abandoned() == 1
    assert Operation.objects.get(target="old").state == "failed"
    assert Operation.objects.get(target="fresh").state == "running"


@pytest.mark.parametrize(
    ("url", "form", "message"),
    [
        (FAILOVER_URL, {"fingerprint": "another"}, "没有做任何更改"),
        ("/clusters/local/dead-letters/~2F/hello/redrive/", {"rate": "fast"}, "应为不超过"),
    ],
)
def test_errors_are_shown_in_the_users_language(
    operator: Client, url: str, form: dict[str, str], message: str
) -> None:
    translations.compile_all()
    operator.cookies["language"] = "zh-hans"
    response = operator.post(url, form, headers=HTMX)
    assert response.status_code == 409
    assert message in response.content.decode()
