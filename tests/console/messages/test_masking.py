"""Masking rules and their permissions. ``tests/peers/test_masking.py`` checks the pages against real brokers."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers.adapters.control.traffic_control import MessageGroup, MessageGroups, TrafficControl
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.clients import Clients
from brokers.adapters.interfaces.dead_letters import DeadLetters
from brokers.adapters.interfaces.messages import Messages
from brokers.adapters.interfaces.retained import Retained
from brokers.domain.errors import RequestRejected
from brokers.features.dead_letters.operations import Discard
from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.operations.base import PreconditionFailed, refuse_if_unmasking
from brokers.framework.permissions.authorization import EXPORT, UNMASK, VIEW
from brokers.framework.ui.base import resolve_live_page
from brokers.models import Cluster, Masking, MaskingRule, RoleLimit
from brokers.text.bodies.masking import MASK
from monitoring.websockets import guard
from monitoring.websockets.hub import Hub
from mqconsole.accounts.models import User
from mqconsole.accounts.roles import permissions_named
from mqconsole.audit.models import Event
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import KEY, FakeDeadLetters, make_dead_letter
from tests.console.fakes.messages import message
from tests.plans import refusal_of

pytestmark = pytest.mark.usefixtures("row")
CreateUser = Callable[[str], User]


def cluster_of(user: User) -> Cluster:
    return Cluster.objects.accessible_to(user, VIEW)[0]


def test_every_adapter_method_that_returns_content_is_masked() -> None:
    content = re.compile(
        r"\b(Message(Page|Groups)?|MessageCount|ScanPage|DeadLetterSummary|RefusedData|bytes)\b"
    )
    cluster = Masking().masker.wrap(Mock())
    for interface, adapter in (
        (Messages, cluster.messages()),
        (DeadLetters, cluster.dead_letters()),
        (Retained, cluster.retained()),
        (Clients, cluster.clients()),
        (TrafficControl, cluster.traffic_control()),
    ):
        for name, method in inspect.getmembers(interface, inspect.isfunction):
            if content.search(method.__annotations__["return"]):
                assert isinstance(getattr(adapter, name), partial), name


def test_rules_are_validated_and_audited(login_as: Callable[[str], Client]) -> None:
    admin = login_as("admin")
    url = "/admin/brokers/maskingrule/add/"
    login_as("operator").post(url, {"kind": "pattern", "value": "email", "vhosts": "*"})
    for kind, value in (("pattern", "iban"), ("path", "$"), ("pattern", "card")):
        admin.post(url, {"kind": kind, "value": value, "vhosts": "*"})
    admin.post(f"/admin/brokers/maskingrule/{MaskingRule.objects.get().pk}/delete/", {"post": "yes"})
    assert set(Event.objects.filter(kind__startswith="masking").values_list("kind", "subject")) == {
        ("masking.added", "pattern card in *"),
        ("masking.deleted", "pattern card in *"),
    }


@pytest.mark.parametrize(("queues", "is_masked"), [("*", False), ("mine", True)])
def test_unmasking_counts_for_entire_virtual_hosts(
    create_user: CreateUser, queues: str, is_masked: bool
) -> None:
    MaskingRule.objects.create(kind="pattern", value="card")
    user = create_user("operator")
    role = Group.objects.create(name="billing")
    role.permissions.set(permissions_named([UNMASK]))
    RoleLimit.objects.create(role=role, vhosts="billing", queues=queues)
    user.groups.add(role)
    masking = cluster_of(user).masking
    assert masking.mask_for("/")
    assert bool(masking.mask_for("billing")) == is_masked


def test_messages_cannot_be_copied_away_from_their_rules(create_user: CreateUser) -> None:
    MaskingRule.objects.create(kind="pattern", value="card", vhosts="/, shop")
    cluster = cluster_of(create_user("operator"))
    refuse_if_unmasking(cluster, ("local", "/"), ("other", "shop"))
    with pytest.raises(PreconditionFailed):
        refuse_if_unmasking(cluster, ("local", "/"), ("other", "billing"))
    params = {"vhost": "/", "name": "hello", "to_vhost": "billing", "to_queue": "invoices"}
    assert "would be visible" in refusal_of(
        OPERATION_TYPES["replay"].plan(cluster, cluster.adapter(), params)
    )


def test_the_placeholder_is_not_published(create_user: CreateUser) -> None:
    MaskingRule.objects.create(kind="pattern", value="card")
    cluster = cluster_of(create_user("operator"))
    params = {"vhost": "/", "routing_key": "hello", "payload": "", "properties": {"headers": {"a": MASK}}}
    assert MASK in refusal_of(OPERATION_TYPES["publish"].plan(cluster, cluster.adapter(), params))


@pytest.mark.parametrize(
    ("rule", "original", "name"),
    [
        ("header:user", "to a@example.com", MASK),
        ("pattern:email", "to a@example.com", f"to {MASK}"),
        ("path:$.user.pin", "F:" + b"\0\0\0\x0d\3pinS\0\0\0\x041234".hex(), MASK),
    ],
)
def test_message_group_names_are_masked(rule: str, original: str, name: str) -> None:
    adapter = Mock()
    groups = (MessageGroup(original, 1, 0, "ready", 0, 0),)
    adapter.traffic_control().message_groups.return_value = MessageGroups(
        "user", largest=groups, blocked=groups
    )
    masked = (
        Masking(frozenset({("*", rule)})).masker.wrap(adapter).traffic_control().message_groups(("/", "q"))
    )
    assert masked.largest[0].name == masked.blocked[0].name == name


def test_exporting_needs_its_own_permission(operator: Client) -> None:
    Group.objects.get(name="operator").permissions.remove(*permissions_named([EXPORT]))
    assert operator.get("/clusters/local/dead-letters/~2F/hello/export/").status_code == 403
    assert b"/export/" not in operator.get("/clusters/local/queues/~2F/hello/messages/").content


@pytest.mark.django_db(transaction=True)
def test_masked_users_share_no_live_view_with_others(create_user: CreateUser) -> None:
    MaskingRule.objects.create(kind="pattern", value="card")
    hub = Hub()
    pages = [
        resolve_live_page("/clusters/local/queues/", create_user(role)) for role in ("admin", "operator")
    ]
    first, second = (hub.subscribe(page, Mock()) for page in pages)
    hub.unsubscribe(*first)
    hub.unsubscribe(*second)
    assert first[0] is not second[0]


def test_a_new_rule_reconnects_open_sockets(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard, "close_old_connections", Mock())
    monkeypatch.setattr(guard.SocketGuard, "_run", Mock())
    pk = User.objects.get().pk
    revoke = Mock()
    sockets = guard.SocketGuard()
    fingerprint = guard.permission_fingerprints({pk})[pk]
    sockets.register(guard.SocketAuthorization(pk, viewer.session.session_key or "", fingerprint, revoke))
    sockets.check_all()
    revoke.assert_not_called()
    MaskingRule.objects.create(kind="pattern", value="card")
    sockets.check_all()
    revoke.assert_called_once_with(guard.CHECK_FAILED)


def test_the_id_of_a_cause_cannot_verify_a_guess(
    fake: FakeCluster, create_user: CreateUser, monkeypatch: pytest.MonkeyPatch
) -> None:
    MaskingRule.objects.create(kind="pattern", value="email", vhosts="*")
    secret = "ann@example.com"
    fake.put(queue(KEY[1]))
    letters = FakeDeadLetters(make_dead_letter(0, secret, error=secret), make_dead_letter(1))
    monkeypatch.setattr(fake, "dead_letters", lambda: letters)
    row = cluster_of(create_user("operator"))
    adapter = row.adapter()
    kind = Discard()
    cause = adapter.dead_letters().groups(KEY).groups[0].id
    (listed,) = adapter.browser().scan(KEY, MessageSelection(causes=(cause,)), count=9, max_bytes=99).messages
    assert secret not in str((cause, listed))
    plan = kind.plan(row, adapter, kind.load({"vhost": KEY[0], "name": KEY[1], "groups": [cause]}))
    assert plan.params.count == 1
    assert plan.params.groups == [secret]
    for guess in (secret, "wrong"):
        with pytest.raises(RequestRejected, match="no longer listed"):
            adapter.browser().count(KEY, MessageSelection(causes=(guess,)))


def test_a_masked_search_for_one_more_row_reads_full_pages(fake: FakeCluster) -> None:
    fake.messages().stored[KEY] = [
        message(n, payload="needle" if n in (70, 75) else "hay") for n in range(100)
    ]
    browser = Masking(frozenset({("*", "pattern:email")})).masker.wrap(fake).browser()
    pages = browser.pages(KEY, MessageSelection(search="needle"), count=1, max_bytes=99)
    assert [[row["position"] for row in page.messages] for page in pages] == [[], [70], [75]]
