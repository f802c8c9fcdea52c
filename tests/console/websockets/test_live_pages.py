"""Live pages: rendering of changes, delivery to subscribers, and revocation of access."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Hashable
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any
from urllib.parse import quote

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from channels.testing import WebsocketCommunicator
from django.contrib.auth.models import Group, Permission
from django.db import OperationalError
from django.http import QueryDict
from django.test import Client
from django.views import View as DjangoView

from brokers import adapters
from brokers.features.queues.views.pages import QueuePage, QueuesPage
from brokers.framework.live.locale import Locale
from brokers.framework.live.page import Renderer
from brokers.framework.live.state import Delta, State
from brokers.framework.ui.base import PageView, resolve_live_page
from brokers.models import Cluster, Operation
from brokers.templatetags.formatting import queue_id
from monitoring.websockets import guard as guard_module
from monitoring.websockets import hub as hub_module
from monitoring.websockets.hub import Hub, Subscription, View
from mqconsole.accounts.models import User
from mqconsole.asgi import application
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import FakeDeadLetters
from tests.timeouts import WAIT_TIMEOUT_S, until
from tests.url_patterns import path_of, patterns


def queues_page(row: Cluster, query: str = "") -> QueuesPage:
    return QueuesPage(row, "/clusters/local/queues/", {}, QueryDict(query))


def queue_page(row: Cluster, name: str = "hello") -> QueuePage:
    return QueuePage(row, f"/clusters/local/queues/~2F/{name}/", {"vhost": "/", "name": name}, QueryDict())


def wait_for_update(state: State, before: int) -> None:
    until(lambda: state.version > before, "the state changed")


# --- rendering


def test_first_render_is_complete_and_second_is_empty(row: Cluster, fake: FakeCluster) -> None:
    renderer = Renderer(queues_page(row))
    first = "".join(renderer.render_all())
    assert all(f'id="{part}"' in first for part in ("cluster", "queue-rows", "row-count"))
    assert renderer.render_changes() == []


def test_only_the_rows_that_changed_are_rendered(row: Cluster, fake: FakeCluster) -> None:
    page = queues_page(row)
    renderer = Renderer(page)
    renderer.render_all()
    version = page.state.version
    hello = replace(fake.queues["/", "hello"], ready=77)
    fake.put(hello)
    wait_for_update(page.state, version)
    (text,) = renderer.render_changes()
    assert text.startswith(f'<tr id="{queue_id(hello)}"')
    assert text.count("<tr") == 1
    assert ">77<" in text


def test_a_change_that_the_page_does_not_show_is_not_sent(row: Cluster, fake: FakeCluster) -> None:
    page = queues_page(row)
    renderer = Renderer(page)
    renderer.render_all()
    version = page.state.version
    fake.put(replace(fake.queues["/", "hello"], bytes=123_456))
    wait_for_update(page.state, version)
    assert renderer.render_changes() == []


def test_added_removed_or_reordered_rows_replace_the_table(row: Cluster, fake: FakeCluster) -> None:
    page = queues_page(row, "sort=-ready")
    renderer = Renderer(page)
    renderer.render_all()
    for change in (
        lambda: fake.put(queue("new")),
        lambda: fake.drop(("/", "new")),
        lambda: fake.put(replace(fake.queues["/", "orders"], ready=9)),
    ):
        version = page.state.version
        change()
        wait_for_update(page.state, version)
        assert any(text.startswith('<tbody id="queue-rows"') for text in renderer.render_changes())


@pytest.mark.parametrize("section", ["queues", "nodes"])
def test_table_rows_are_sent_separately_from_other_parts(
    row: Cluster, fake: FakeCluster, create_user: Callable[[str], User], section: str
) -> None:
    """A browser drops table rows from a fragment that mixes them with other elements."""
    for text in Renderer(resolve_live_page(f"/clusters/local/{section}/", create_user("admin"))).render_all():
        assert text.startswith("<t") == ("<tbody" in text or "<tr" in text.partition(">")[0])


def test_a_page_and_its_live_update_are_the_same_html(
    viewer: Client, row: Cluster, fake: FakeCluster
) -> None:
    loaded = viewer.get("/clusters/local/queues/").content.decode()
    for text in Renderer(queues_page(row)).render_all():
        if "queue-rows" in text:
            assert text.strip() in loaded
            return
    pytest.fail("the rows were not rendered")


def test_queue_page_is_affected_only_by_its_own_queue(row: Cluster, fake: FakeCluster) -> None:
    page = queue_page(row)
    assert page.is_affected_by(Delta(queues=frozenset({("/", "hello")})))
    assert not page.is_affected_by(Delta(queues=frozenset({("/", "orders")})))
    assert page.is_affected_by(Delta(affects_all=True))
    assert not page.is_affected_by(Delta())


def test_equivalent_views_have_the_same_canonical_url(row: Cluster) -> None:
    assert queues_page(row, "page=1&sort=state&q=+&x=y").url == "/clusters/local/queues/"
    assert queues_page(row, "sort=-ready&q=a b").url == queues_page(row, "q=a+b&sort=-ready&page=01").url


def test_between_two_samples_charts_are_not_sent_again(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = queue_page(row)
    page.state.sample()
    monkeypatch.setattr(State, "sample", lambda self: Delta())  # prevents new samples during the test
    renderer = Renderer(page)
    renderer.render_all()
    version = page.state.version
    fake.put(replace(fake.queues["/", "hello"], ready=77))
    wait_for_update(page.state, version)
    (text,) = renderer.render_changes()
    assert ">77<" in text
    assert "<svg" not in text


class ThreadRecordingCluster(FakeCluster):
    """Records the threads from which it is queried."""

    def __init__(self) -> None:
        self.thread_ids: set[int] = set()
        super().__init__(queue("hello"))

    def dead_letters(self) -> FakeDeadLetters:
        self._check_available()
        return FakeDeadLetters()

    def _check_available(self) -> None:
        self.thread_ids.add(threading.get_ident())
        super()._check_available()


@pytest.mark.slow
def test_live_pages_never_query_the_cluster_while_rendering(
    row: Cluster, create_user: Callable[[str], User], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hub renders all pages in one thread, so a hanging node would stall every browser."""
    cluster = ThreadRecordingCluster()
    monkeypatch.setitem(adapters.ADAPTER_FACTORIES, adapters.EMBEDDED, lambda options: cluster)
    admin = create_user("admin")
    values = {"cluster": row.slug, "vhost": "/", "name": "hello", "node": "node1", "user": "guest"}
    blocking_pages = []
    for pattern, names in patterns():
        if issubclass(getattr(pattern.callback, "view_class", DjangoView), PageView):
            page = resolve_live_page(path_of(pattern, names, values), admin)
            Renderer(page).render_all()
            if threading.get_ident() in cluster.thread_ids:
                blocking_pages.append(pattern.name)
                cluster.thread_ids.clear()
    assert blocking_pages == []


# --- the hub


class FakeSocket:
    """Collects the hub's updates and acknowledges them only on request."""

    def __init__(self, hub: Hub, page: Any) -> None:
        self.received: list[str] = []
        self.hub = hub
        self.view, self.subscription = hub.subscribe(page, self.received.append)

    def acknowledge(self) -> None:
        while self.subscription.unacked:
            self.hub.acknowledge(self.subscription)

    def unsubscribe(self) -> None:
        self.hub.unsubscribe(self.view, self.subscription)


@pytest.mark.django_db(transaction=True)
def test_view_is_rendered_once_for_all_subscribers(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    renderings: list[str] = []
    render = Renderer.render_changes

    def counted(self: Renderer) -> list[str]:
        renderings.append(self.page.url)
        return render(self)

    monkeypatch.setattr(Renderer, "render_changes", counted)
    hub = Hub()
    sockets = [FakeSocket(hub, queue_page(row)) for _ in range(20)]
    until(lambda: all(socket.received for socket in sockets), "every socket got the page")
    for socket in sockets:
        socket.acknowledge()
        socket.received.clear()
    renderings.clear()
    fake.put(replace(fake.queues["/", "hello"], ready=4711, messages=4711))
    until(
        lambda: all(any("4,711" in text for text in socket.received) for socket in sockets),
        "every socket got the update",
    )
    texts = {id(next(text for text in socket.received if "4,711" in text)) for socket in sockets}
    assert len(texts) == 1
    assert len(renderings) <= 3  # not once per socket: one for the change, and possibly clock ticks
    for socket in sockets:
        socket.unsubscribe()
    assert hub._views == {}


@pytest.mark.django_db(transaction=True)
def test_slow_browser_gets_the_full_view_later(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_module, "MAX_RENDERS_PER_S", 100.0)
    monkeypatch.setattr(hub_module, "IDLE_RATIO", 0.0)
    socket = FakeSocket(Hub(), queue_page(row))
    number = 0
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not (socket.subscription.needs_resync and len(socket.received) >= hub_module.MAX_UNACKED_MESSAGES):
        assert time.monotonic() < deadline, "the hub never stopped sending"
        number += 1
        fake.put(replace(fake.queues["/", "hello"], ready=number))
        time.sleep(0.01)
    fake.put(replace(fake.queues["/", "hello"], ready=99_999))
    state = socket.view.renderer.page.state
    until(lambda: state.queues["/", "hello"].ready == 99_999, "the state changed")
    received = len(socket.received)
    socket.acknowledge()
    until(lambda: len(socket.received) > received, "the hub sent again")
    assert "99,999" in socket.received[-1]
    assert 'id="replicas"' in socket.received[-1]
    socket.unsubscribe()


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_operations_created_by_another_process_appear(row: Cluster, fake: FakeCluster) -> None:
    socket = FakeSocket(Hub(), queue_page(row))
    until(lambda: bool(socket.received), "the socket got the page")
    socket.acknowledge()
    params = {"vhost": "/", "name": "hello"}
    Operation.objects.create(
        kind="failover", cluster=row, target="hello", params=params, state="done", step="node3 leads now"
    )
    until(lambda: any("node3 leads now" in text for text in socket.received), "the socket got the notice")
    socket.unsubscribe()


@pytest.mark.django_db(transaction=True)
def test_a_page_that_cannot_be_rendered_does_not_stop_the_others(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = queue_page(row, "orders")
    monkeypatch.setattr(broken, "context", lambda state: 1 / 0)
    hub = Hub()
    bad = FakeSocket(hub, broken)
    good = FakeSocket(hub, queue_page(row))
    until(lambda: bool(good.received), "the other socket got the page")
    assert bad.received == []
    bad.unsubscribe()
    good.unsubscribe()


# --- sockets


class Browser:
    """The WebSocket of a signed-in browser."""

    def __init__(self, client: Client | None, view: str, origin: str | None = "http://testserver") -> None:
        headers = [(b"host", b"testserver")]
        if origin is not None:
            headers.append((b"origin", origin.encode()))
        if client is not None:
            cookies = "; ".join(f"{name}={morsel.value}" for name, morsel in client.cookies.items())
            headers.append((b"cookie", cookies.encode()))
        path = f"/live/?view={quote(view, safe='')}"
        self.socket = WebsocketCommunicator(application, path, headers=headers)

    async def __aenter__(self) -> Browser:
        self.accepted, _ = await self.socket.connect(timeout=WAIT_TIMEOUT_S)
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.socket.disconnect(timeout=WAIT_TIMEOUT_S)

    async def text(self) -> str:
        return await self.socket.receive_from(timeout=WAIT_TIMEOUT_S)

    async def wait_for_close(self) -> int:
        deadline = asyncio.get_running_loop().time() + WAIT_TIMEOUT_S
        while True:
            remaining_s = deadline - asyncio.get_running_loop().time()
            message = await self.socket.receive_output(timeout=max(remaining_s, 0.01))
            if message["type"] == "websocket.close":
                return message["code"]


@pytest.fixture
def _hosts(settings: Any) -> None:
    settings.ALLOWED_HOSTS = ["testserver"]


QUEUE_URL = "/clusters/local/queues/~2F/hello/"


@pytest.mark.usefixtures("_hosts")
@pytest.mark.django_db(transaction=True)
def test_socket_gets_the_full_view_and_then_changes(viewer: Client, fake: FakeCluster) -> None:
    async def scenario() -> None:
        async with Browser(viewer, QUEUE_URL) as browser:
            assert browser.accepted
            assert 'id="queue-stats"' in await browser.text()
            await browser.socket.send_to(text_data=".")
            fake.put(replace(fake.queues["/", "hello"], ready=4711))
            while "4,711" not in await browser.text():
                pass

    async_to_sync(scenario)()


@pytest.mark.slow
@pytest.mark.usefixtures("_hosts")
@pytest.mark.parametrize(
    "origin",
    [
        None,
        "null",
        "",
        "http://evil.example",
        "http://testserver.evil.example",
        "http://testserver:81",
        "file://",
        "http://[",
        "javascript:testserver",
    ],
)
@pytest.mark.django_db(transaction=True)
def test_socket_from_another_origin_is_denied(viewer: Client, origin: str | None) -> None:
    async def scenario() -> None:
        async with Browser(viewer, QUEUE_URL, origin) as browser:
            assert not browser.accepted

    async_to_sync(scenario)()


@pytest.mark.slow
@pytest.mark.usefixtures("_hosts")
@pytest.mark.parametrize(
    ("view", "code"),
    [
        ("/clusters/none/", 4404),
        ("/nowhere/", 4404),
        ("/login/", 4404),
        ("/admin/", 4404),
        ("/clusters/local/queues/~2F/hello/failover/", 4404),
        ("", 4404),
        ("//evil.example/", 4404),
        ("/" + "x" * 5000, 4404),
    ],
)
@pytest.mark.django_db(transaction=True)
def test_socket_for_a_non_live_page_is_closed(viewer: Client, view: str, code: int) -> None:
    async def scenario() -> None:
        async with Browser(viewer, view) as browser:
            assert await browser.wait_for_close() == code

    async_to_sync(scenario)()


@pytest.mark.usefixtures("_hosts")
@pytest.mark.django_db(transaction=True)
def test_socket_requires_a_user_with_a_role(row: Cluster, login_as: Callable[[str], Client]) -> None:
    roleless = login_as("")

    async def scenario() -> None:
        async with Browser(None, QUEUE_URL) as browser:
            assert await browser.wait_for_close() == 4401
        async with Browser(roleless, QUEUE_URL) as browser:
            assert await browser.wait_for_close() == 4403

    async_to_sync(scenario)()


@pytest.mark.usefixtures("_hosts", "row", "fake")
@pytest.mark.django_db(transaction=True)
def test_a_canceled_consumer_ends_its_subscription(viewer: Client) -> None:
    async def scenario() -> None:
        browser = Browser(viewer, QUEUE_URL)
        await browser.socket.connect(timeout=WAIT_TIMEOUT_S)
        await browser.text()
        assert hub_module.hub.subscriber_count == 1
        browser.socket.future.cancel()
        await asyncio.wait([browser.socket.future])
        assert hub_module.hub.subscriber_count == 0

    async_to_sync(scenario)()


def sign_out(client: Client) -> None:
    assert client.post("/logout/").status_code == 302


def disable(client: Client) -> None:
    User.objects.filter(username="the-viewer").update(is_active=False)


def remove_role(client: Client) -> None:
    User.objects.get(username="the-viewer").groups.clear()


def change_role(client: Client) -> None:
    group = Group.objects.get(name="viewer")
    group.permissions.remove(group.permissions.get(codename="view_cluster"))


def change_own_permissions(client: Client) -> None:
    permission = Permission.objects.get(codename="operate_cluster")
    User.objects.get(username="the-viewer").user_permissions.add(permission)


def change_password(client: Client) -> None:
    user = User.objects.get(username="the-viewer")
    user.set_password("another password")
    user.save()


@pytest.mark.slow
@pytest.mark.usefixtures("_hosts")
@pytest.mark.parametrize(
    "change_access", [sign_out, disable, remove_role, change_role, change_own_permissions, change_password]
)
@pytest.mark.django_db(transaction=True)
def test_socket_closes_when_permissions_change(
    viewer: Client, change_access: Callable[[Client], None]
) -> None:
    async def scenario() -> None:
        async with Browser(viewer, QUEUE_URL) as browser:
            await browser.text()
            await sync_to_async(change_access)(viewer)
            assert await browser.wait_for_close() == 4401

    async_to_sync(scenario)()


@pytest.mark.slow
@pytest.mark.usefixtures("_hosts")
@pytest.mark.django_db(transaction=True)
def test_failed_permission_check_closes_with_a_retryable_code(
    viewer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The browser reconnects after code 4503, but not after 4401."""

    def raise_database_error(users: set[int]) -> dict[int, Hashable]:
        raise OperationalError("the database is starting up")

    async def scenario() -> None:
        async with Browser(viewer, QUEUE_URL) as browser:
            await browser.text()
            with monkeypatch.context() as patch:
                patch.setattr(guard_module, "permission_fingerprints", raise_database_error)
                assert await browser.wait_for_close() == 4503
        async with Browser(viewer, QUEUE_URL) as browser:
            assert 'id="queue-stats"' in await browser.text()

    async_to_sync(scenario)()


def test_views_and_subscriptions_are_compared_by_identity() -> None:
    """Two sockets of one user remain distinct even with the same delivery callback."""
    first = Subscription(print)
    second = Subscription(print)
    assert len({first, second}) == 2
    assert View.__hash__ is object.__hash__


def test_the_pages_of_one_user_do_not_delay_other_users(
    row: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = Hub()
    rendered = list[Renderer]()
    monkeypatch.setattr("monitoring.websockets.hub._update", lambda renderer, *_: rendered.append(renderer))
    monkeypatch.setattr("time.thread_time", lambda: len(rendered))
    renderers = [Renderer(queue_page(row, f"quiet{number}")) for number in range(4)]
    for user_id, renderer in zip((1, 1, 1, 2), renderers, strict=True):
        key = (
            row.pk,
            renderer.page.url,
            Locale(),
            row.scope,
            row.read_scope,
            row.export_scope,
            tuple(row.record_scopes.values()),
            row.masking,
            None,
        )
        hub._views[key] = View(key, renderer, {Subscription(print, user_id)})
    for _ in range(3):
        hub._render()
    assert [renderers.index(renderer) for renderer in rendered] == [0, 3, 1, 3, 2, 3]


@pytest.mark.slow
@pytest.mark.usefixtures("_hosts")
@pytest.mark.django_db(transaction=True)
def test_a_user_gets_only_a_share_of_the_sockets(
    viewer: Client, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mqconsole.web_budgets._sockets.capacity", 12)

    async def scenario() -> None:
        for _ in range(2):
            async with AsyncExitStack() as stack:
                browsers = [
                    await stack.enter_async_context(Browser(client, QUEUE_URL))
                    for client in [viewer] * 7 + [None]
                ]
                assert [browser.accepted for browser in browsers] == [True] * 6 + [False, True]

    async_to_sync(scenario)()


def test_the_feed_is_polled_more_often_after_an_operation_starts(
    row: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = Hub()
    changes = list[Delta]()
    monkeypatch.setattr(hub, "_views", {"any": None})
    monkeypatch.setattr(hub, "_on_change", lambda cluster, delta: changes.append(delta))
    monkeypatch.setattr(hub_module, "close_old_connections", lambda: None)
    operation = Operation.objects.create(kind="replay", cluster=row)

    def is_change_seen(now: float) -> bool:
        changes.clear()
        operation.save()
        hub._poll_feed(now)
        return bool(changes)

    assert [now for now in (100, 100.1, 100.2, 200, 201, 202) if not is_change_seen(now)] == [201]


def test_no_page_starves_under_continuous_ticks(row: Cluster) -> None:
    hub = Hub()
    waiting = set()
    for number in range(20):
        page = queue_page(row, f"quiet{number}")
        view = View(
            (
                row.pk,
                page.url,
                Locale(),
                row.scope,
                row.read_scope,
                row.export_scope,
                tuple(row.record_scopes.values()),
                row.masking,
                None,
            ),
            Renderer(page),
        )
        hub._views[view.key] = view
        waiting.add(page.url)
    for _ in range(10):
        for view in hub._views.values():
            # the next sample arrives before every page has been rendered
            view.pending = Delta(tick=True)
        waiting -= {view.renderer.page.url for view in hub._due_views()}
    assert not waiting
