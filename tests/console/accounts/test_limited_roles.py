"""A user whose role is limited to some queues cannot learn about other queues in any way.

URLs and operation types are discovered automatically, so new ones are tested without being listed here.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from importlib import import_module
from typing import Any, Final
from unittest.mock import Mock

import pytest
from django.apps import apps
from django.contrib.auth.models import Group, Permission
from django.core.exceptions import PermissionDenied
from django.db import connection
from django.http import Http404
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.adapters.interfaces.clients import ClientAction
from brokers.domain.refusals import Refusal
from brokers.features.dead_letters.operations import Redrive
from brokers.features.messages.operations.publish import PublishMessage
from brokers.features.messages.operations.replay import ReplayOperation
from brokers.features.messages.operations.scheduled import ReleaseDelayed
from brokers.framework.live.page import Renderer
from brokers.framework.operations import OPERATION_TYPES, runner, visible_operations
from brokers.framework.operations.base import OperationType, Plan
from brokers.framework.permissions.authorization import OPERATE, VIEW, Access, Principal, Resource
from brokers.framework.permissions.permission_scope import WHOLE_CLUSTER, Scope
from brokers.framework.ui.base import resolve_live_page
from brokers.models import Cluster, Event, Operation, RoleLimit
from monitoring.flows.problems import Change, Problem, Reason
from monitoring.models import Alert, Rule
from monitoring.timeseries.collector.events import record_events
from monitoring.timeseries.subject import subject_of_queue
from mqconsole.accounts.models import ApiToken, User
from tests.console.accounts.test_tokens import ApiClient
from tests.console.alert_factories import create_flow_alert, create_lagging_alert
from tests.console.fakes.cluster import FakeCluster, queue
from tests.url_patterns import path_of, patterns

pytestmark = pytest.mark.slow

OTHER_QUEUE: Final = "vault"
"""A queue outside the scope of every user in these tests."""
OWN_QUEUE: Final = "shop-orders"
OTHER_PK: Final = 77
"""Primary key of both an operation and an alert for the other queue."""
OTHER_QUEUE_PARAMS: Final = {
    **{"vhost": "/", "name": OTHER_QUEUE, "queues": [["/", OWN_QUEUE], ["/", OTHER_QUEUE]]},
    **{"exchange": "", "routing_key": OTHER_QUEUE, "properties": {}, "backup": "b", "to_cluster": "other"},
    **{"user": "u", "node": "n", "connection": "c", "backups": [], "archive": "a", "at": 0, "fault": "kill"},
    **{
        "source": "s",
        "destination_type": "queue",
        "destination": OTHER_QUEUE,
        "type": "",
        "payload": "",
        "upload": "u",
        "client_id": "c",
        "limits": {},
        "enabled": True,
    },
}
"""Parameters that refer to the other queue, under every name that an operation uses."""


@pytest.fixture
def limited_user(row: Cluster, fake: FakeCluster, create_user: Callable[[str], User]) -> User:
    """Return an operator limited to ``shop-*`` queues. Another queue has an alert, an operation and an event."""
    fake.put(queue(OWN_QUEUE, messages=3), queue(OTHER_QUEUE, messages=3))
    user = create_user("operator")
    RoleLimit.objects.create(role=Group.objects.get(name="operator"), queues="shop-*")
    create_lagging_alert(row, OTHER_QUEUE, pk=OTHER_PK)
    create_lagging_alert(row, OWN_QUEUE)
    params = {"vhost": "/", "name": OTHER_QUEUE}
    Operation.objects.create(pk=OTHER_PK, cluster=row, kind="failover", target=OTHER_QUEUE, params=params)
    Operation.objects.create(
        cluster=row, kind="failover", target=OWN_QUEUE, params={**params, "name": OWN_QUEUE}
    )
    Event.objects.create(
        cluster=row,
        severity="info",
        subject=OTHER_QUEUE,
        vhost="/",
        queue=OTHER_QUEUE,
        text=f"{OTHER_QUEUE} has another leader",
    )
    return user


def all_urls(name: str) -> list[tuple[str, bool]]:
    """Return every URL, with ``name`` as the queue name, and whether the URL contains a queue name."""
    values = {"cluster": "local", "vhost": "/", "name": name, "pk": OTHER_PK, "uidb64": "MQ", "token": "x-y"}
    return [
        (path_of(pattern, names, values), {"vhost", "name"} <= names.keys())
        for pattern, names in patterns()
        if pattern.name not in ("logout", "healthz", "readyz", "metrics-per-object")
    ]


def scoped_cluster(row: Cluster, user: User) -> Cluster:
    """Return the cluster, restricted to the scope in which ``user`` may operate."""
    (cluster,) = Cluster.objects.filter(pk=row.pk).accessible_to(user, OPERATE)
    return cluster


def test_pages_do_not_reveal_other_queues(limited_user: User, fake: FakeCluster) -> None:
    client = Client()
    client.force_login(limited_user)
    for path, has_queue_name in all_urls(OTHER_QUEUE):
        for method in ("get", "post") if has_queue_name else ("get",):
            response = getattr(client, method)(path)
            if has_queue_name and "/api/" not in path:
                assert response.status_code in (403, 405), (method, path)
    for path, _ in all_urls(OWN_QUEUE):
        for query in ("", f"?q={OTHER_QUEUE[:-1]}&all=1"):
            response = client.get(path + query)
            text = b"".join(response) if response.streaming else response.content
            assert OTHER_QUEUE.encode() not in text, path
    assert fake.transfers == []


def test_live_pages_do_not_reveal_other_queues(limited_user: User) -> None:
    rendered = 0
    for name in (OTHER_QUEUE, OWN_QUEUE):
        for path, _ in all_urls(name):
            try:
                page = resolve_live_page(path, limited_user)
            except PermissionDenied, Http404:
                continue
            assert name == OWN_QUEUE or OTHER_QUEUE not in path
            rendered += 1
            assert OTHER_QUEUE not in "".join(Renderer(page).render_all()), path
    assert rendered > 10


def test_api_does_not_reveal_other_queues(limited_user: User) -> None:
    _, key = ApiToken.issue(limited_user, "deploy", "operate", timezone.now() + timedelta(days=1))
    client = Client(headers={"Authorization": f"Bearer {key}"})
    for path, has_queue_name in all_urls(OTHER_QUEUE):
        if path.startswith(("/api/", "/metrics")):
            response = client.get(path)
            if response.status_code == 405:
                response = client.post(path, b"{}", content_type="application/json")
            assert OTHER_QUEUE.encode() not in response.content, path
            assert not has_queue_name or response.status_code == 403, path
    listing = client.get("/api/v1/clusters/local/queues").json()
    assert [item["name"] for item in listing["queues"]] == [OWN_QUEUE]
    assert client.get("/api/v1/clusters/local/nodes").status_code == 403


@pytest.mark.parametrize("has_limited_role", [False, True])
def test_operations_require_their_own_permission(
    row: Cluster, fake: FakeCluster, create_user: Callable[[str], User], has_limited_role: bool
) -> None:
    fake.put(queue(OTHER_QUEUE))
    user = create_user("viewer")
    permission = Permission.objects.get(codename="view_operation")
    user.groups.get().permissions.remove(permission)
    if has_limited_role:
        role = user.groups.create(name="shop")
        role.permissions.add(permission)
        RoleLimit.objects.create(role=role, queues="shop-*")
    params = {"vhost": "/", "name": OTHER_QUEUE, "node": "x", "backup": OTHER_QUEUE}
    for pk, kind in enumerate(("failover", "restore"), OTHER_PK):
        Operation.objects.create(
            pk=pk, cluster=row, kind=kind, target="secret-target", reason="secret-reason", params=params
        )
    _, key = ApiToken.issue(user, "deploy", "read", timezone.now() + timedelta(days=1))
    client = Client(headers={"Authorization": f"Bearer {key}"})
    client.force_login(user)
    for path, _ in all_urls(OTHER_QUEUE):
        response = client.get(path)
        assert b"secret-" not in (b"".join(response) if response.streaming else response.content), path


@pytest.mark.parametrize("name", OPERATION_TYPES)
def test_no_operation_touches_another_queue(
    limited_user: User, row: Cluster, fake: FakeCluster, name: str
) -> None:
    kind = OPERATION_TYPES[name]
    cluster = scoped_cluster(row, limited_user)
    with pytest.raises(PermissionDenied):
        kind.plan(cluster, fake, OTHER_QUEUE_PARAMS)
    with pytest.raises(PermissionDenied):
        runner.confirm(kind, cluster, Plan(params=kind.load(OTHER_QUEUE_PARAMS)), created_by=limited_user)


def test_messages_are_sent_to_no_other_queue(limited_user: User, row: Cluster) -> None:
    cluster = scoped_cluster(row, limited_user)
    own = {"vhost": "/", "name": OWN_QUEUE}
    into_own = {**own, "exchange": "", "routing_key": OWN_QUEUE, "payload": "", "properties": {}}
    cluster.authorize(PublishMessage().requirements(cluster, PublishMessage().load(into_own)))
    cluster.authorize(ReplayOperation().requirements(cluster, ReplayOperation().load(own)))
    cluster.authorize(Redrive().requirements(cluster, Redrive().load(own)))
    attempts: tuple[tuple[OperationType, dict[str, Any]], ...] = (
        (PublishMessage(), {**into_own, "exchange": "amq.fanout"}),
        (PublishMessage(), {**into_own, "properties": {"headers": {"CC": [OTHER_QUEUE]}}}),
        (ReplayOperation(), {**own, "to_queue": OTHER_QUEUE}),
        (ReplayOperation(), {**own, "to_exchange": "", "to_key": OTHER_QUEUE}),
        (Redrive(), {**own, "exchange": "", "routing_key": OTHER_QUEUE}),
        (ReleaseDelayed(), own),  # here the name refers to an exchange
    )
    for kind, params in attempts:
        with pytest.raises(PermissionDenied):
            cluster.authorize(kind.requirements(cluster, kind.load(params)))


def test_queues_within_scope_are_visible_and_operable(
    limited_user: User, row: Cluster, fake: FakeCluster
) -> None:
    client = Client()
    client.force_login(limited_user)
    assert client.get("/").headers["Location"] == "/clusters/local/queues/"
    for path in ("queues/", f"queues/~2F/{OWN_QUEUE}/", "search/?q=shop", "alerts/", "operations/", "lag/"):
        assert OWN_QUEUE in client.get(f"/clusters/local/{path}").content.decode(), path
    assert [operation.target for operation in visible_operations(scoped_cluster(row, limited_user))] == [
        OWN_QUEUE
    ]
    _, key = ApiToken.issue(limited_user, "deploy", "operate", timezone.now() + timedelta(days=1))
    api_client = Client(headers={"Authorization": f"Bearer {key}"})
    for name, status in ((OWN_QUEUE, 201), (OTHER_QUEUE, 403)):
        request = {"type": "failover", "params": {"vhost": "/", "name": name}}
        response = api_client.post(
            "/api/v1/clusters/local/operations", request, content_type="application/json"
        )
        assert response.status_code == status, response.content
    assert [name for _, name, _ in fake.transfers] == [OWN_QUEUE]


def test_scopes_of_multiple_roles_are_combined(row: Cluster, limited_user: User) -> None:
    limited_user.groups.add(Group.objects.get(name="viewer"))
    user = User.objects.get(pk=limited_user.pk)
    assert Principal(user).scope(VIEW, row.slug).is_whole_cluster
    assert Principal(user).scope(OPERATE, row.slug) == Scope(frozenset({("*", "shop-*")}))


def test_role_limited_to_other_clusters_hides_this_cluster(row: Cluster, limited_user: User) -> None:
    RoleLimit.objects.update(clusters="test-*", queues="*")
    client = Client()
    client.force_login(limited_user)
    assert client.get("/clusters/local/queues/").status_code == 404
    Cluster.objects.create(slug="test-1", name="test 1")
    assert client.get("/").headers["Location"] == "/clusters/test-1/"


def test_limited_admin_cannot_use_the_django_admin(
    limited_user: User, login_as: Callable[[str], Any]
) -> None:
    RoleLimit.objects.create(role=Group.objects.get(name="admin"), queues="shop-*")
    assert login_as("admin").get("/admin/", follow=True).status_code == 403


@pytest.mark.parametrize("limit", [{"queues": "shop-*"}, {"vhosts": "/", "queues": "*"}])
def test_tails_and_logs_stay_within_the_scope(limited_user: User, limit: dict[str, str]) -> None:
    RoleLimit.objects.update(**limit)
    resolve_live_page(f"/clusters/local/queues/~2F/{OWN_QUEUE}/tail/", limited_user)
    for path in (
        f"queues/other/{OTHER_QUEUE}/tail/",
        f"queues/other/{OTHER_QUEUE}/publishers/",
        f"topology/exchanges/of/~2F/{OWN_QUEUE}/tail/",  # an exchange with the name of a permitted queue
        "nodes/node1/log/",
    ):
        with pytest.raises(PermissionDenied):
            resolve_live_page(f"/clusters/local/{path}", limited_user)


@pytest.mark.parametrize(
    ("vhost", "name", "is_included"),
    [
        ("/", "celeryev.worker", True),
        ("/", "celeryev.mqconsole-0a1b", False),
        ("/", "mqconsole.tail.0a1b", False),
        ("/", "mqconsole-move-0a1b", False),
        ("/", "amq.deleted.0a1b", False),
        ("/", "mqconsole-history-celery", True),
        ("/", "mqconsole-history-payroll", False),
        ("/", "mqconsole-history-mqconsole-history-payroll", False),
        ("/", "mqconsole-history-celeryev.mqconsole-0a1b", False),
        ("mqconsole.rollback", "celery", False),
    ],
)
def test_no_pattern_matches_the_consoles_own_names(vhost: str, name: str, is_included: bool) -> None:
    assert Scope(frozenset({("*", "celery*, mq*, *0a1b")})).includes(vhost, name) is is_included
    assert Scope(frozenset({("/, mq*", "*")})).includes(vhost, name) is (vhost == "/")
    assert WHOLE_CLUSTER.includes(vhost, name)


def test_no_page_or_operation_reaches_the_task_event_queue(
    limited_user: User, row: Cluster, fake: FakeCluster
) -> None:
    name = "celeryev.mqconsole-0a1b"
    fake.put(queue(name, messages=3))
    RoleLimit.objects.update(queues="celery*")
    client = Client()
    client.force_login(limited_user)
    for url, has_queue in all_urls(OTHER_QUEUE):
        if has_queue and url.startswith("/clusters/"):
            assert client.get(url.replace(OTHER_QUEUE, name)).status_code == 403, url
    assert name not in client.get("/clusters/local/queues/").text
    cluster = scoped_cluster(row, limited_user)
    for access in (Access(reads=(Resource(("/", name)),)), Access(writes=(Resource(("/", name)),))):
        assert not cluster.allows(access)


def test_events_are_scoped_by_queue_and_not_by_display_name(row: Cluster, limited_user: User) -> None:
    RoleLimit.objects.update(vhosts="a", queues="*")
    keys = [("a", "b"), ("a", "b: c\0"), ("/", "a: b"), ("a: b", "c\0")]
    record_events(row, (), [ClientAction(time.time(), "purged", *key, "u", "", messages=0) for key in keys])
    ambiguous = row.events.create(subject="a: b")
    assert sorted(Event.objects.visible_to(limited_user).values_list("vhost", "queue")) == keys[:2]
    assert ambiguous in Event.objects.visible_in(row).about(("a", "b"))


def test_migrations_name_only_unambiguous_queues(row: Cluster) -> None:
    keys = {("/", "q"), ("/", "a: b"), ("a", "b: c"), ("a: %3A %", "\0")}
    for key in keys:
        create_lagging_alert(row, subject_of_queue(*key))
    Alert.objects.update(vhost="", queue="")
    Event.objects.bulk_create(Event(cluster=row, subject=subject) for subject in ("q", "a: b", ""))
    for name in ("brokers.migrations.0008_event_queue", "monitoring.migrations.0005_alert_queue"):
        import_module(name).set_queues(apps, Mock(connection=connection))
    assert set(Alert.objects.values_list("vhost", "queue")) == keys
    assert set(Event.objects.values_list("vhost", "queue")) == {("/", "q"), ("", "")}


def test_no_page_shows_records_outside_the_scope_of_their_own_permission(
    row: Cluster, limited_user: User, client: Client
) -> None:
    """Another role opens all pages, including the Django admin, but grants no access to the records."""
    role = Group.objects.get(name="admin")
    role.permissions.remove(
        *Permission.objects.filter(codename__in=("view_alert", "view_event", "view_rule", "view_operation"))
    )
    limited_user.groups.add(role)
    Alert.objects.filter(queue=OTHER_QUEUE).update(text="canary")
    Event.objects.update(text="canary", severity="warning")
    Rule.objects.create(name="canary", slug="canary", subject_kind="queue", metric="depth")
    hidden = row.operations.create(kind="purge", params={"queues": [["other", OTHER_QUEUE]]})
    # An update bypasses the audit log, which the other role may read.
    row.operations.filter(pk=hidden.pk).update(target="canary")
    client.force_login(limited_user)
    names = ("brokers/event", "brokers/operation", "monitoring/alert", "monitoring/rule")
    admin_urls = [f"/admin/{name}/" for name in names]
    assert all(client.get(url).status_code == 200 for url in admin_urls)
    urls = [url for url, _has_queue in all_urls(OTHER_QUEUE) if url.startswith("/clusters/")]
    assert [
        url for url in (*urls, *admin_urls) if b"canary" in getattr(client.get(url), "content", b"")
    ] == []


@pytest.mark.parametrize("reason", ["dead_lettered", "stalled", "missed"])
def test_a_flow_alert_names_nothing_outside_the_scope(
    limited_user: User, row: Cluster, client: Client, reason: Reason
) -> None:
    own = Alert.objects.visible_to(limited_user)[0]
    now = timezone.now().timestamp()
    refusal = Refusal("canary", "/", "closed", "queue", "canary", text="canary", client="canary")
    changes = (
        Change(now, "binding_removed", f"orders → {own.queue}", "key", actor="canary"),
        Change(now, "new_route", "canary", "canary", actor="canary"),
        Change(now, "consumers_restarted", "canary"),
        Change(now, "refusal", refusal=refusal),
    )
    problem = Problem(
        subject=own.subject,
        vhost=own.vhost,
        reason=reason,
        since=now,
        count=7,
        publishers=("canary",),
        targets=("canary",),
        starved=("canary",),
        changes=changes,
        incident_keys=("queue canary",),
    )
    alert = create_flow_alert(row, problem)
    assert "canary" in alert.text
    limited = Alert.objects.visible_in(scoped_cluster(row, limited_user)).get(pk=alert.pk)
    assert "canary" not in str(limited.problem)
    assert limited.text.endswith("Affected: 7 messages.")
    client.force_login(limited_user)
    page = reverse("alert", args=("local", alert.pk))
    report = reverse("alert-report", args=("local", alert.pk))
    for path in (page, report, *(f"/clusters/local/alerts/{name}" for name in ("", "history/"))):
        html = client.get(path, follow=True).text
        assert "7 messages" in html, path
        assert "canary" not in html, path
    for path in ("", "history/"):
        assert page not in client.get(f"/clusters/local/alerts/{path}?q=canary").text
    detail = ApiClient(limited_user, "read").get(f"/api/v1/clusters/local/alerts/{alert.pk}")
    assert not detail.json()["flow"]["can_publish_again"]
    assert "canary" not in detail.text


def test_an_alert_of_an_earlier_release_names_no_error_queue_outside_the_scope(
    limited_user: User, client: Client
) -> None:
    alert = Alert.objects.visible_to(limited_user)[0]
    alert.rule = Rule.objects.get(slug="dead-letters-arriving")
    alert.diagnosis = {"cause": "none", "at": 0, "dead_letter_queues": ["canary"]}
    alert.text = f"{alert.subject} is dead-lettering messages. The dead letters are in queue canary."
    alert.save()
    alert.changes.create(state="firing", text=alert.text)
    assert "canary" in alert.text
    client.force_login(limited_user)
    for path in ("", "history/", f"of/{alert.pk}/"):
        response = client.get(f"/clusters/local/alerts/{path}")
        assert response.status_code == 200
        assert "canary" not in response.text
