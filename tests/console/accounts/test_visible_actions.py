"""Every link and button that a role can see leads to a URL that the role may use."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from html.parser import HTMLParser
from typing import Final

import pytest
from django.contrib.auth.models import Group
from django.test import Client
from django.urls import Resolver404, resolve, reverse

from brokers.models import Cluster, Operation
from mqconsole.accounts.models import User
from tests.console.alert_factories import create_lagging_alert, create_node_down_alert
from tests.console.fakes.clients import channel, connection, consumer
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import KEY, FakeDeadLetters, make_dead_letter
from tests.console.security.test_permission_matrix import URL_ARGUMENTS
from tests.url_patterns import path_of, patterns, permissions_of

pytestmark = pytest.mark.slow

VOID_ELEMENTS: Final = {
    "area",
    "base",
    "br",
    "col",
    "embed",
    "hr",
    "img",
    "input",
    "link",
    "meta",
    "source",
    "track",
    "wbr",
}
NON_READER: Final = "non-reader"
"""A custom role that operates without ``read_messages``."""
HIDDEN_CLASSES: Final = {
    "viewer": {"operators-only", "pick", "admins-only"},
    "operator": {"admins-only"},
    NON_READER: {"admins-only"},
}
"""CSS classes that the stylesheet hides from each role."""


class VisibleLinkParser(HTMLParser):
    """Collects the URLs that a page links to, except inside elements with a ``hidden`` class."""

    def __init__(self, hidden: set[str]) -> None:
        super().__init__()
        self.urls: set[str] = set()
        self._hidden = hidden
        self._open: list[bool] = [False]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        is_hidden = self._open[-1] or bool(self._hidden & set((attributes.get("class") or "").split()))
        if not is_hidden:
            self.urls |= {
                attributes.get(name) or "" for name in ("href", "hx-get", "hx-post", "action", "formaction")
            }
        if tag not in VOID_ELEMENTS:
            self._open.append(is_hidden)

    def handle_endtag(self, tag: str) -> None:
        if tag not in VOID_ELEMENTS:
            self._open.pop()


def forbidden_urls(urls: set[str], user: User) -> Iterator[str]:
    """Yield the URLs that ``user`` may not use."""
    for url in urls:
        try:
            view = getattr(resolve(url.partition("?")[0]).func, "view_class", None)
        except Resolver404:
            continue
        if not user.has_perms(permissions_of(view)):
            yield url


@pytest.fixture
def populated_cluster(row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Add alerts, clients, dead letters and operations, so that the pages have content."""
    create_lagging_alert(row, "hello", cause=create_node_down_alert(row))
    client = connection(1)
    fake.clients().add(client, channel(client), consumer(client, "hello"))
    fake.put(queue(KEY[1], messages=1, ready=1))
    monkeypatch.setattr(fake, "dead_letters", lambda: FakeDeadLetters(make_dead_letter(0)), raising=False)
    for state in ("running", "done"):
        Operation.objects.create(kind="purge", cluster=row, target="queue hello", state=state)
    Operation.objects.create(kind="redrive", cluster=row, target="queue hello", state="running")


@pytest.mark.parametrize("role", HIDDEN_CLASSES)
@pytest.mark.usefixtures("populated_cluster")
def test_role_sees_only_links_that_it_may_use(login_as: Callable[[str], Client], role: str) -> None:
    operator_permissions = Group.objects.get(name="operator").permissions.exclude(codename="read_messages")
    Group.objects.create(name=NON_READER).permissions.set(operator_permissions)
    client = login_as(role)
    user = User.objects.get()
    violations = {}
    paths = [
        path_of(pattern, names, URL_ARGUMENTS) for pattern, names in patterns() if pattern.name != "logout"
    ]
    paths += [reverse("dead-letter-queue", args=("local", *KEY))]
    paths += [reverse("operation", args=("local", operation.pk)) for operation in Operation.objects.all()]
    for path in paths:
        if path.startswith("/api/"):
            continue
        response = client.get(path)
        if response.status_code == 200 and "text/html" in response.headers["Content-Type"]:
            page = VisibleLinkParser(HIDDEN_CLASSES[role])
            page.feed(response.content.decode())
            if denied := sorted(forbidden_urls(page.urls, user)):
                violations[path] = denied
    assert violations == {}
