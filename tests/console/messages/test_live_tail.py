"""A live tail runs only for authorized, audited subscribers, and sends each message once."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import SimpleQueue

import pytest
from django.core.exceptions import PermissionDenied
from django.test import Client

from brokers.adapters.interfaces.tails import Tail, TailBatch
from brokers.features.messages.tail_reader import MAX_LIVE_TAILS, MAX_LIVE_TAILS_PER_USER, TailSlots
from brokers.features.messages.views.tail import TailPage
from brokers.framework.live.page import Renderer
from brokers.framework.ui.base import resolve_live_page
from brokers.models import Cluster
from monitoring.websockets.hub import Hub
from mqconsole.accounts.models import User
from tests.console.accounts.test_authorization import message_events
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.messages import message
from tests.timeouts import WAIT_TIMEOUT_S

QUEUE_URL = "/clusters/local/queues/~2F/hello/tail/"
EXCHANGE_URL = "/clusters/local/topology/exchanges/of/~2F/shop/tail/"


class OneMessageTail(Tail):
    def __init__(self) -> None:
        self.batches = [TailBatch([message(1, "secret")], seen=3)]
        self.closed = threading.Event()

    def read(self) -> TailBatch:
        return self.batches.pop() if self.batches else TailBatch()

    def close(self) -> None:
        self.closed.set()


@pytest.mark.parametrize("url", [QUEUE_URL, EXCHANGE_URL])
def test_subscription_needs_the_read_permission_and_is_audited(
    row: Cluster, create_user: Callable[[str], User], url: str
) -> None:
    with pytest.raises(PermissionDenied):
        resolve_live_page(url, create_user("observer"))
    assert message_events() == []
    resolve_live_page(url, create_user("viewer"))
    assert [event[:2] for event in message_events()] == [("messages.tailed", "the-viewer")]


def test_only_an_operator_starts_a_tail_that_binds_a_queue(
    row: Cluster, fake: FakeCluster, create_user: Callable[[str], User]
) -> None:
    fake.tail_binds_queue = True
    viewer = create_user("viewer")
    operator = create_user("operator")

    def start_url(user: User) -> str:
        page = resolve_live_page(EXCHANGE_URL, user)
        assert isinstance(page, TailPage)
        return f"{EXCHANGE_URL}?start={page.start_token}"

    with pytest.raises(PermissionDenied):
        resolve_live_page(start_url(viewer), viewer)
    for forged_url in (
        f"{EXCHANGE_URL}?start=1",
        start_url(viewer),
        start_url(operator).replace("shop", "other"),
    ):
        resolve_live_page(forged_url, operator)
    assert message_events() == []
    resolve_live_page(start_url(operator), operator)
    assert len(message_events()) == 1


def test_one_user_cannot_take_all_tails() -> None:
    slots = TailSlots()
    assert [slots.acquire(0) for _ in range(MAX_LIVE_TAILS)].count("") == MAX_LIVE_TAILS_PER_USER
    others = [slots.acquire(user_id) for user_id in range(1, MAX_LIVE_TAILS + 1)]
    assert others.count("") == MAX_LIVE_TAILS - MAX_LIVE_TAILS_PER_USER
    slots.release(0)
    assert slots.acquire(0) == ""


def test_an_invalid_search_is_explained(row: Cluster, viewer: Client) -> None:
    assert "quotation mark is missing" in viewer.get(QUEUE_URL, {"search": '"open'}).content.decode()


@pytest.mark.django_db(transaction=True)
def test_tail_runs_while_it_has_a_subscriber(
    row: Cluster, fake: FakeCluster, create_user: Callable[[str], User], monkeypatch: pytest.MonkeyPatch
) -> None:
    tail = OneMessageTail()
    hub = Hub()
    received = SimpleQueue[str]()
    monkeypatch.setattr(fake, "tail", lambda source: tail)
    page = resolve_live_page(QUEUE_URL, create_user("viewer"))
    view, subscription = hub.subscribe(page, received.put)
    try:
        while "secret" not in received.get(timeout=WAIT_TIMEOUT_S):
            hub.acknowledge(subscription)
        renderer = Renderer(page)
        renders = (renderer.render_all, renderer.render_changes, renderer.render_changes, renderer.render_all)
        assert ["secret" in "".join(render()) for render in renders] == [True, True, False, True]
        assert not tail.closed.is_set()
    finally:
        hub.unsubscribe(view, subscription)
    assert tail.closed.wait(WAIT_TIMEOUT_S)
