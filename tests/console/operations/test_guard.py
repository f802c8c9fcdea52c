"""The authority for an operation follows from its effects, when it starts and whenever it continues."""

from __future__ import annotations

import ast
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import pytest
from django.test import Client
from django.utils import timezone

from brokers import features
from brokers.adapters.queue_behavior import behavior_of
from brokers.adapters.republishing import ClientPublisher, MessageSummary
from brokers.features.dead_letters.operations import Redrive
from brokers.framework.operations import OPERATION_TYPES, guard, runner, worker
from brokers.framework.operations.base import Plan
from brokers.framework.operations.conservation import Transfer
from brokers.framework.operations.destinations import Sample
from brokers.framework.operations.risks import is_accepted
from brokers.framework.permissions.authorization import AccessDenied
from brokers.models import Cluster, Operation
from mqconsole.accounts.models import ApiToken, User
from mqconsole.accounts.reauthentication import AUTHENTICATED_AT_KEY
from tests.console.fakes.cluster import FakeCluster, queue

POLICY: Final = {"vhost": "/", "name": "p", "pattern": "^full$"}


@pytest.fixture
def owner(row: Cluster, fake: FakeCluster, create_user: Callable[[str], User]) -> User:
    fake.put(queue("full", ready=3, messages=3, arguments={"x-max-length": 3}))
    return create_user("admin")


@pytest.fixture
def purge(row: Cluster, owner: User) -> Operation:
    operation = runner.plan_and_confirm(OPERATION_TYPES["purge-many"], row, {"queues": [["/", "full"]]})
    Operation.objects.update(state="paused")
    return operation


def post(owner: User, scope: str, path: str = "", **body: Any) -> int:
    key = ApiToken.issue(owner, "test", scope, timezone.now() + timedelta(days=1))[1]
    ApiToken.objects.update(reauthenticated=timezone.now())
    url = f"/api/v1/clusters/local/operations{path}"
    headers = {"Authorization": f"Bearer {key}"}
    return Client().post(url, body, content_type="application/json", headers=headers).status_code


def test_every_plan_declares_its_effects() -> None:
    for path in Path(features.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Plan":
                assert "effects" in [keyword.arg for keyword in node.keywords], f"{path}:{node.lineno}"


def test_undeclared_effects_are_denied_to_a_caller_that_cannot_reauthenticate(
    row: Cluster, owner: User
) -> None:
    with pytest.raises(AccessDenied):
        runner.confirm(OPERATION_TYPES["rebalance"], row, Plan(), created_by=owner)


@pytest.mark.parametrize(
    ("kind", "params"),
    [
        ("set-policy", {**POLICY, "definition": {"max-length": 1}}),
        ("set-policy", {**POLICY, "definition": {"max-length-bytes": 10**9}}),
        ("set-policy", {**POLICY, "definition": {"expires": 1000}, "operator": True}),
        ("publish", {"vhost": "/", "routing_key": "full", "payload": "x"}),
        ("pause-queue", {"queues": [["/", "full"]]}),
    ],
)
def test_indirect_loss_needs_acceptance_and_the_admin_scope(
    owner: User, kind: str, params: dict[str, Any]
) -> None:
    accepted = {**params, "accept_risks": ["loss"]}
    assert post(owner, "operate", type=kind, params=accepted) == 403
    assert post(owner, "admin", type=kind, params=params) == 409
    assert post(owner, "admin", type=kind, params=accepted) == 201


@pytest.mark.parametrize("is_from_rc1", [False, True])
def test_acceptance_covers_only_the_planned_risk(row: Cluster, owner: User, is_from_rc1: bool) -> None:
    kind = OPERATION_TYPES["set-policy"]
    plan = kind.plan(
        row, row.adapter(), kind.load({**POLICY, "definition": {"max-length": 1}, "accept_risks": ["loss"]})
    )
    operation = runner.confirm(kind, row, plan)
    risk = plan.effects[1]
    if is_from_rc1:
        del operation.params["confirmed_risks"]
    params = kind.load(guard.confirmed_params(operation))
    assert is_accepted(risk, params)
    assert not is_accepted(replace(risk, name="other", text="Another queue."), params)
    assert not is_accepted(replace(risk, cause="expires", text="Another cause."), params)


@pytest.mark.parametrize("is_from_rc1", [False, True])
@pytest.mark.parametrize(("action", "status"), [("resume", 403), ("set-rate", 403), ("cancel", 200)])
def test_weaker_token_can_only_stop_a_deletion(
    owner: User, purge: Operation, action: str, status: int, is_from_rc1: bool
) -> None:
    if is_from_rc1:
        Operation.objects.update(plan={})
    assert guard.is_deletion(Operation.objects.get())
    assert post(owner, "operate", f"/{purge.pk}/control", action=action, rate=0) == status


def test_stale_session_must_reauthenticate_to_resume(operator: Client, purge: Operation) -> None:
    session = operator.session
    session[AUTHENTICATED_AT_KEY] = 0
    session.save()
    response = operator.post(f"/clusters/local/operations/{purge.pk}/control/", {"command": "resume"})
    assert b"reauthentication_password" in response.content
    assert Operation.objects.get().state == "paused"


@pytest.mark.parametrize(
    "revoke",
    [User.delete, lambda user: user.groups.clear(), lambda user: user.api_tokens.get().revoke()],
    ids=["user", "role", "token"],
)
def test_revocation_pauses_an_operation(
    owner: User, purge: Operation, fake: FakeCluster, revoke: Callable[[User], object]
) -> None:
    assert post(owner, "admin", f"/{purge.pk}/control", action="resume") == 200
    revoke(owner)
    worker.run_slice(purge.pk)
    assert Operation.objects.get().state == "paused"
    assert fake.queue("/", "full").ready == 3
    worker.resume(purge, dispatch=False)
    worker.run_slice(purge.pk)
    assert fake.queue("/", "full").ready == 0


def test_operation_stops_if_its_effects_have_grown(owner: User, fake: FakeCluster) -> None:
    assert post(owner, "operate", type="drain", params={"node": "node1", "clients": True}) == 201
    fake.put(queue("replies", exclusive=True))
    worker.run_slice(Operation.objects.get().pk)
    assert "effects that were not confirmed" in Operation.objects.get().error


@pytest.mark.parametrize(("source", "risk_count"), [("orders", 1), ("full", 0)])
def test_a_transfer_checks_the_dead_letter_queue_of_its_destination(
    row: Cluster, owner: User, monkeypatch: pytest.MonkeyPatch, source: str, risk_count: int
) -> None:
    kind = Redrive()
    retry = queue("retry")
    behavior = behavior_of(
        retry, {"message-ttl": 1000, "dead-letter-exchange": "", "dead-letter-routing-key": "full"}
    )
    monkeypatch.setattr(kind, "transfers", lambda *_: [Transfer(retry, behavior, 2, source=behavior)])
    risks = kind.side_effects(row, row.adapter(), kind.load({"vhost": "/", "name": source}))
    assert [risk.cause for risk in risks] == ["dead-letter-drop-head=3"] * risk_count


def test_a_policy_plan_names_exchanges_and_future_losses(row: Cluster) -> None:
    kind = OPERATION_TYPES["set-policy"]
    params = kind.load({**POLICY, "pattern": ".", "apply_to": "all", "definition": {"max-length": 9}})
    text = " ".join(kind.plan(row, row.adapter(), params).lines)
    assert "because of: max-length" in text
    assert "these exchanges" in text


def test_republishing_on_rabbitmq_warns_of_unrecognized_conversions(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    sample = Sample(1, MessageSummary(inspected=1))
    assert not list(sample.warnings(fake))
    monkeypatch.setattr(fake, "client_publisher", lambda: ClientPublisher("console"))
    assert "AMQP 1.0 or MQTT 5" in " ".join(sample.warnings(fake))


@pytest.mark.parametrize(
    ("name", "params"),
    [
        ("set-policy", {**POLICY, "definition": {"delivery-rate": 1}}),
        ("resume-queue", {"queues": [["/", "full"]], "delivery_rate": 1}),
    ],
)
def test_a_rate_limit_warns_of_an_earlier_ttl(
    row: Cluster, owner: User, fake: FakeCluster, name: str, params: dict[str, Any]
) -> None:
    fake.traffic_control().pause(("/", "full"), by="admin", reason="", duration_s=None, resume_rate=None)
    kind = OPERATION_TYPES[name]
    assert "earlier policy's TTL" in " ".join(kind.plan(row, row.adapter(), kind.load(params)).lines)
