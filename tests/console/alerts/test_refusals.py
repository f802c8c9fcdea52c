"""The alert and the pages for refusals, and alerts that are marked as expected."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from time import time

import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers.adapters.interfaces.clients import ClientAction, Route
from brokers.domain.refusals import Refusal, list_refusals
from brokers.models import Cluster, RoleLimit
from monitoring.alerts import actions
from monitoring.alerts.descriptions import explain, find_cause
from monitoring.models import Alert, Rule, Silence
from monitoring.timeseries.collector.events import record_events
from monitoring.timeseries.live import node_summary_values
from mqconsole.accounts.models import User
from mqconsole.audit.models import Event
from tests.console.accounts.test_tokens import ApiClient
from tests.console.alerts.test_evaluation import Clock, FlowClock
from tests.console.fakes.cluster import FakeCluster, node, queue

pytestmark = pytest.mark.slow

URL = "/clusters/local"


def refusal(name: str) -> Refusal:
    change = ClientAction(time() - 5, "deleted", "/", "", "anna", "", resource="exchange", target=name)
    return Refusal(
        "shop",
        "/",
        "not_found",
        "exchange",
        name,
        3,
        time(),
        time(),
        (0, 60, 120),
        True,
        "404",
        "billing",
        ("c9",),
        change=change,
    )


def firing_text(clock: Clock, slug: str) -> str:
    clock.evaluate()
    clock.evaluate(45)
    return " ".join(Alert.objects.filter(rule__slug=slug, state="firing").values_list("text", flat=True))


def test_attempts_on_different_nodes_raise_one_alert(
    row: Cluster, fake: FakeCluster, operator: Client
) -> None:
    assert "recurring_refusals" not in node_summary_values([node(1)])
    fake.put(*(node(n + 1, refusals=(replace(refusal("invoices"), burst_ages=(60 * n,)),)) for n in range(3)))
    for _ in range(2):
        record_events(row, (), refusals=list_refusals(fake.nodes.values()))
    alert = firing_text(FlowClock(row, fake), "clients-refused")
    assert "Declare it again" in find_cause(explain(Alert.objects.get(rule__slug="clients-refused")), None)[1]
    pages = [
        operator.get(f"{URL}/{path}/").text
        for path in ("topology/exchanges/of/~2F/invoices", "connections/of/c9")
    ]
    for text in (alert, row.events.get().text, *pages):
        assert "refused shop (billing): 404" in text
        assert "after anna deleted exchange invoices" in text


def test_a_refusal_explains_only_the_symptoms_of_its_client(row: Cluster, fake: FakeCluster) -> None:
    clock = FlowClock(row, fake)
    login = replace(
        refusal(""), vhost="", reason="login", resource="", queues=(("/", "orders"),), change=None
    )
    fake.put(node(1, refusals=(login,)))
    for name in ("orders", "other"):
        fake.put(queue(name, ready=50, messages=50, consumers=0, counts={"delivered": 5, "acked": 5}))
    for seconds in (5, 60, 200):
        clock.evaluate(seconds)
    causes = Alert.objects.filter(subject__in=("orders", "other")).values_list("subject", "cause__rule__slug")
    assert dict(causes) == {"orders": "clients-refused", "other": None}


@pytest.mark.parametrize(("slug", "prefix"), [("clients-refused", "exchange "), ("unroutable-messages", "")])
def test_an_expected_exchange_does_not_hide_others(
    row: Cluster, fake: FakeCluster, operator: Client, slug: str, prefix: str
) -> None:
    names = ("in*", "invoices")
    clock = FlowClock(row, fake)
    clock.routes = tuple(Route("/", name, "", "", outcome="unroutable", count=10) for name in names)
    fake.put(node(1, refusals=tuple(map(refusal, names))))
    assert "in*" in firing_text(clock, slug)
    paths = [f"{URL}/alerts/of/{Alert.objects.get(subject=prefix + name).pk}/expect/" for name in names]
    assert operator.post(paths[0], {"target": "other", "note": "test"}).status_code == 409
    operator.post(paths[0], {"target": f"{prefix}in*", "note": "test"})
    text = firing_text(clock, slug)
    assert "in*" not in text
    assert "invoices" in text
    operator.post(paths[1], {"target": f"{prefix}invoices", "note": "test"})
    assert not firing_text(clock, slug)
    assert Event.objects.filter(kind="alerts.marked-expected").count() == 2
    operator.post(f"{URL}/alerts/silences/of/{Silence.objects.latest('pk').pk}/end/")
    assert "invoices" in firing_text(clock, slug)


def test_a_limited_operator_marks_lists_and_undoes_only_own_queues(
    row: Cluster, fake: FakeCluster, create_user: Callable[[str], User]
) -> None:
    Rule.objects.create(name="Deep", slug="deep", subject_kind="queue", metric="ready", threshold=10)
    fake.put(*(queue(name, ready=50, messages=50) for name in ("shop", "vault")))
    clock = Clock()
    user = create_user("operator")
    clock.evaluate()
    own, other = Alert.objects.filter(rule__slug="deep").order_by("subject")
    hidden = actions.mark_expected(other, user, "", "archive")
    RoleLimit.objects.create(role=Group.objects.get(name="operator"), queues="shop")
    api = ApiClient(user, "operate")
    url = f"/api/v1{URL}"
    assert api.post(f"{url}/alerts/{other.pk}/expect", {"reason": "batch"}).status_code == 404
    silence = api.post(f"{url}/alerts/{own.pk}/expect", {"reason": "batch"}).json()
    assert not firing_text(clock, "deep")
    assert api.get(f"{url}/silences").json()["silences"] == [silence]
    assert api.post(f"{url}/silences/{hidden.pk}/end", {}).status_code == 404
    assert api.post(f"{url}/silences/{silence['id']}/end", {}).status_code == 200
    assert firing_text(clock, "deep").startswith("shop")
