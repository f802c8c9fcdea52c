"""Message search across all queues, and operations on the messages of one queue."""

from __future__ import annotations

import re
from html import unescape
from typing import Any
from unittest.mock import Mock

import pytest
from django.test import Client

from brokers.adapters.interfaces.dead_letters import RedriveTarget
from brokers.adapters.interfaces.retained import History, OutcomeFilter
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.message_rows import Message
from brokers.features.clusters.views import search
from brokers.features.dead_letters.operations import Redrive
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import FakeDeadLetters, make_dead_letter
from tests.console.messages.test_replay import XSS_PAYLOAD, FakeRetained, retained_message

SEARCH_URL = "/clusters/local/search/messages/"
NEXT_REQUEST = r'hx-get="(/clusters/local/search/messages/[^"]+)"'


class SearchableHistory(FakeRetained):
    """Every queue returns one empty page, then a page with one matching message."""

    def page(self, queue: QueueKey, **options: object) -> History:
        assert options["outcome"] == OutcomeFilter(search="order=4711")
        if options["before"] is None:
            return History(0, 100, 50, 100, [])
        return History(0, 100, 0, 50, [self.message(queue, 7, 0)])

    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        return retained_message(position, payload=f"in {queue[1]}")


PUBLISH_TIMES: dict[str, list[float | None]] = {
    "a": [1, 4, 5, 5, 5, 5, 5, 20],
    "b": [2, 5, 5, 30, 31, 32, 33, 34, 35],
    "c": [3, 9, 8, None, 21],  # A clock was set back, and one time is unknown.
}


class InterleavedHistory(FakeRetained):
    """Every message matches, and a page has at most two."""

    def page(self, queue: QueueKey, **options: Any) -> History:
        count = len(PUBLISH_TIMES.get(queue[1], ()))
        end = count if options["before"] is None else options["before"]
        first = max(0, end - 2)
        return History(0, count, first, end, [self._message(queue, n) for n in range(first, end)])

    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        return self._message(queue, position)

    def _message(self, queue: QueueKey, position: int) -> Message:
        return retained_message(
            position, at=PUBLISH_TIMES[queue[1]][position], payload=f"id-{queue[1]}{position}"
        )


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


@pytest.mark.parametrize("budget_s", [0, 60])
@pytest.mark.parametrize("page_size", [3, 50])
def test_results_are_newest_first_across_queues_requests_and_pages(
    viewer: Client,
    searchable_cluster: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    budget_s: int,
    page_size: int,
) -> None:
    monkeypatch.setattr(searchable_cluster, "retained", InterleavedHistory)
    monkeypatch.setattr(search, "SEARCH_TIME_BUDGET_S", budget_s)
    monkeypatch.setattr(search, "BATCH_SIZE", page_size)
    monkeypatch.setattr(InterleavedHistory, "message", lambda *_args: pytest.fail("a match was read again"))
    table: dict[str, str] = {}  # The message of each row ID, in the order in which htmx leaves the rows.
    urls = [f"{SEARCH_URL}?search=id"]
    while urls:
        html = viewer.get(unescape(urls[0]), headers={"HX-Request": "true"}).content.decode()
        for row_id, content in re.findall(r'<tr id="(hit-[^"]+)"(.*?)</tr>', html, re.DOTALL):
            if "hx-preserve" in content:
                table[row_id] = table.pop(row_id)
            elif 'hx-swap-oob="delete"' in content:
                del table[row_id]
            else:
                assert row_id not in table
                table[row_id] = re.findall(r"id-([abc]\d)", content)[0]
        assert table, "the first response already has rows"
        urls = re.findall(NEXT_REQUEST, html)
    ids = list(table.values())
    assert " ".join(ids[:11]) == "b8 b7 b6 b5 b4 b3 c4 c3 a7 c2 c1"
    assert " ".join(sorted(ids[11:18])) == "a2 a3 a4 a5 a6 b1 b2"
    assert " ".join(ids[18:]) == "a1 c0 b0 a0"
    assert "<html" not in html or page_size == 50


def test_older_messages_are_searched_from_the_last_listed_match(
    viewer: Client, searchable_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = Mock(wraps=InterleavedHistory())
    monkeypatch.setattr(searchable_cluster, "retained", lambda: history)
    monkeypatch.setattr(search, "SEARCH_TIME_BUDGET_S", 60)
    monkeypatch.setattr(search, "BATCH_SIZE", 3)
    (url,) = re.findall(NEXT_REQUEST, viewer.get(f"{SEARCH_URL}?search=id").content.decode())
    history.reset_mock()
    viewer.get(unescape(url), headers={"HX-Request": "true"})
    assert next(call.kwargs["before"] for call in history.page.mock_calls if call.args[0][1] == "b") == 6


def test_a_search_without_javascript_repeats_the_earlier_rows(
    viewer: Client, searchable_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(searchable_cluster, "retained", InterleavedHistory)
    monkeypatch.setattr(search, "SEARCH_TIME_BUDGET_S", 0)
    urls = [f"{SEARCH_URL}?search=id"]
    while urls:
        html = viewer.get(unescape(urls[0])).content.decode()
        urls = re.findall(NEXT_REQUEST, html)
    assert len(set(re.findall(r"id-[abc]\d", html))) == sum(map(len, PUBLISH_TIMES.values()))


def test_an_invalid_link_is_reported(viewer: Client, searchable_cluster: FakeCluster) -> None:
    assert viewer.get(SEARCH_URL, {"search": "id", "hit": "1.2"}).status_code == 400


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
