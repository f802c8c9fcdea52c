"""Message search across all queues, and operations on the messages of one queue."""

from __future__ import annotations

import pytest
from django.test import Client

from brokers.adapters.interfaces.dead_letters import RedriveTarget
from brokers.adapters.interfaces.retained import History, OutcomeFilter
from brokers.adapters.types import QueueKey
from brokers.features.dead_letters.operations import Redrive
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import FakeDeadLetters, make_dead_letter
from tests.console.messages.test_replay import XSS_PAYLOAD, FakeRetained, retained_message

SEARCH_URL = "/clusters/local/search/messages/"


class SearchableHistory(FakeRetained):
    """Every queue returns one empty page, then a page with one matching message."""

    def page(self, queue: QueueKey, **options: object) -> History:
        assert options["outcome"] == OutcomeFilter(search="order=4711")
        if options["before"] is None:
            return History(0, 100, 50, 100, [])
        return History(0, 100, 0, 50, [retained_message(7, payload=f"in {queue[1]}")])


@pytest.fixture
def searchable_cluster(fake: FakeCluster, row: Cluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    for name in ("a", "b", "c"):
        fake.put(queue(name))
    monkeypatch.setattr(fake, "retained", SearchableHistory, raising=False)
    return fake


def test_search_covers_the_whole_history_of_all_queues(
    viewer: Client, searchable_cluster: FakeCluster
) -> None:
    html = viewer.get(SEARCH_URL, {"search": "order=4711"}).content.decode()
    assert all(f"in {name}" in html for name in ("a", "b", "c"))
    assert "queues were searched" in html
    assert XSS_PAYLOAD not in html


def test_search_resumes_where_it_stopped(
    viewer: Client, searchable_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("brokers.features.clusters.views.search.BATCH_SIZE", 1)
    html = viewer.get(SEARCH_URL, {"search": "order=4711"}).content.decode()
    assert "in a" in html
    assert "in b" not in html
    assert "vhost=%2F&amp;name=b" in html
    next_query = {"search": "order=4711", "vhost": "/", "name": "b", "before": "50"}
    html = viewer.get(SEARCH_URL, next_query, headers={"HX-Request": "true"}).content.decode()
    assert "in b" in html
    assert "<html" not in html


def test_invalid_search_is_reported(viewer: Client, searchable_cluster: FakeCluster) -> None:
    response = viewer.get(SEARCH_URL, {"search": '"open'})
    assert response.status_code == 400
    assert "quotation mark" in response.content.decode()


def test_plan_shows_message_count_and_destination(
    fake: FakeCluster, row: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    letters = FakeDeadLetters(*(make_dead_letter(n) for n in range(8)))
    monkeypatch.setattr(fake, "dead_letters", lambda: letters, raising=False)
    fake.put(queue("orders.dead", messages=8))
    params = {"vhost": "/", "name": "orders.dead", "queue": "late", "oldest": 3}
    plan = Redrive().plan(row, fake, Redrive().load(params))
    assert plan.lines[0] == "3 messages in orders.dead will be moved to queue 'late'."
    assert Redrive().plan(row, fake, Redrive().load({**params, "queue": "orders.dead"})).refusal
    assert RedriveTarget(queue="late") != RedriveTarget()
