"""Message contents require the read permission. Other users see only metrics, on every page."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import timedelta

import pytest
from django.contrib.auth.models import Group, Permission
from django.test import Client
from django.utils import timezone

from brokers.models import Cluster, Operation
from mqconsole.accounts.models import ApiToken, User
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import KEY, FakeDeadLetters, make_dead_letter
from tests.url_patterns import path_of, patterns

pytestmark = pytest.mark.slow

SECRET = "4711-0815"
"""Appears in message bodies, in a header and in an operation's result."""
QUEUE_URLS = [
    path_of(pattern, names, {"cluster": "local", "vhost": KEY[0], "name": KEY[1]})
    for pattern, names in patterns()
    if {"vhost", "name"} <= names.keys()
]


@pytest.fixture
def _secrets(row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.put(queue(KEY[1], messages=1))
    fake.messages().stored[KEY] = [make_dead_letter(1, "aa", SECRET, card=SECRET)]
    letters = FakeDeadLetters(make_dead_letter(1, "aa", SECRET, card=SECRET))
    monkeypatch.setattr(fake, "dead_letters", lambda: letters, raising=False)
    result = {"originals": [{"payload": SECRET, "headers": {}}]}
    params = {"vhost": KEY[0], "name": KEY[1], "edit": {"properties": {}}}
    plan = {"filters": [{"text": "Only messages that match a search", "content": SECRET}]}
    Operation.objects.create(
        pk=1,
        cluster=row,
        kind="redrive",
        target=KEY[1],
        params=params,
        plan=plan,
        result=result,
        state="done",
    )


def pages_revealing_secret(user: User) -> set[str]:
    """Return the last segment of each queue or operation URL that shows the secret to ``user``."""
    client = Client()
    client.force_login(user)
    segments = set()
    for path in [*QUEUE_URLS, "/clusters/local/operations/1/"]:
        for query in ("", "?position=1", "?group=aa"):
            response = client.get(path + query)
            text = b"".join(response) if response.streaming else response.content
            if SECRET.encode() in text or b"JSON {id}" in text:
                segments.add(path.rstrip("/").rpartition("/")[2])
    return segments


@pytest.mark.usefixtures("_secrets")
def test_pages_hide_contents_without_the_read_permission(create_user: Callable[[str], User]) -> None:
    assert pages_revealing_secret(create_user("observer")) == set()
    no_read_role = Group.objects.create(name="acts without reading")
    no_read_role.permissions.set(
        Permission.objects.filter(group__name="operator").exclude(codename="read_messages").distinct()
    )
    user = User.objects.create_user("blind")
    user.groups.add(no_read_role)
    assert pages_revealing_secret(user) == set()
    client = Client()
    client.force_login(user)
    assert client.get(f"/clusters/local/queues/~2F/{KEY[1]}/publish/?template=1").status_code == 403
    assert pages_revealing_secret(create_user("operator")) >= {"messages", "redrive", "orders.dead", "1"}


@pytest.mark.usefixtures("_secrets")
@pytest.mark.parametrize(("role", "is_revealed"), [("observer", False), ("viewer", True)])
def test_api_hides_contents_without_the_read_permission(
    create_user: Callable[[str], User], role: str, is_revealed: bool
) -> None:
    _, key = ApiToken.issue(create_user(role), "deploy", "read", timezone.now() + timedelta(days=1))
    client = Client(headers={"Authorization": f"Bearer {key}"})
    for path, expected in (("operations/1", is_revealed), ("operations", False)):
        body = client.get(f"/api/v1/clusters/local/{path}").json()
        assert (SECRET in json.dumps(body)) == expected
