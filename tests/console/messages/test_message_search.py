"""The message browser for one queue and for all, and operations on the messages of one queue."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from html import unescape
from unittest.mock import Mock

import pytest
from django.test import Client

from brokers.adapters.interfaces.browser import ScanPage
from brokers.adapters.interfaces.dead_letters import RedriveTarget
from brokers.adapters.interfaces.retained import Timeline
from brokers.domain.errors import ClusterError
from brokers.features.dead_letters.operations import Redrive
from brokers.features.messages.views import browser, search
from brokers.models import Cluster, MaskingRule
from mqconsole.accounts.models import User
from tests.console.accounts.test_authorization import api_of, start
from tests.console.fakes.browser import FakeBrowser
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import FakeDeadLetters, make_dead_letter
from tests.console.messages.test_replay import XSS_PAYLOAD, retained_message

SEARCH_URL = "/clusters/local/search/messages/"
HISTORY_URL = "/clusters/local/queues/~2F/b/history/"
PUBLISH_TIMES: dict[str, list[float | None]] = {
    "a": [1, 4, 5, 5, 5, 5, 5, 20],
    "b": [2, 5, 5, 30, 31, 32, 33, 34, 35],
    "c": [3, 9, 8, None, 21],  # A clock was set back, and one time is unknown.
}


@pytest.fixture
def searchable_cluster(fake: FakeCluster, row: Cluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """Every message matches "id", and each request scans at most two."""
    stored = fake.messages().stored
    scan = FakeBrowser.scan
    for name, times in PUBLISH_TIMES.items():
        fake.put(queue(name))
        stored["/", name] = [
            retained_message(n, at=at, payload=f"id m-{name}{n}") for n, at in enumerate(times)
        ]
    retained = Mock(
        timeline=lambda _key: Timeline([]), message=lambda key, position, _size: stored[key][position]
    )
    monkeypatch.setattr(fake, "retained", lambda: retained, raising=False)
    monkeypatch.setattr(
        FakeBrowser, "scan", lambda *args, count, **options: scan(*args, count=min(count, 2), **options)
    )
    monkeypatch.setattr(browser, "SEARCH_TIME_BUDGET_S", 0)
    return fake


def follow(client: Client, url: str, *, has_htmx: bool = True) -> Iterator[str]:
    """Yield the response to ``url`` and to each link that continues the list."""
    for _ in range(200):
        yield (html := client.get(url, headers={"HX-Request": "true"} if has_htmx else {}).text)
        if not (link := re.search(r'rel="next" href="([^"]+)"', html)):
            return
        url = unescape(link[1])
    pytest.fail("the list does not end")


def listed(client: Client, url: str) -> list[str]:
    """Return the messages in the order in which htmx leaves their rows."""
    table: dict[str, str] = {}
    for html in follow(client, url):
        for attribute, row_id, content in re.findall(
            r'<tbody ([\w-]+)="([^"]+)"(.*?)</tbody>', html, re.DOTALL
        ):
            if "hx-preserve" in content:
                table[row_id] = table.pop(row_id)
            elif attribute == "data-displaces":
                del table[row_id]
            else:
                assert row_id not in table
                table[row_id] = re.findall(r"m-([abc]\d)", content)[0]
        assert table, "the first response already has rows"
        assert XSS_PAYLOAD not in html
    assert f"{len(table)} messages" in html
    assert "Everything was searched" in html
    return list(table.values())


@pytest.mark.slow
@pytest.mark.parametrize("budget_s", [0, 60])
@pytest.mark.parametrize("page_size", [3, 50])
def test_results_are_newest_first_across_queues_requests_and_pages(
    viewer: Client,
    searchable_cluster: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    budget_s: int,
    page_size: int,
) -> None:
    monkeypatch.setattr(browser, "SEARCH_TIME_BUDGET_S", budget_s)
    for module in (browser, search):
        monkeypatch.setattr(module, "MESSAGES_PER_PAGE", page_size)
    monkeypatch.setattr(
        searchable_cluster.retained(), "message", lambda *_args: pytest.fail("a match was read again")
    )
    ids = listed(viewer, f"{SEARCH_URL}?search=id")
    assert " ".join(ids[:11]) == "b8 b7 b6 b5 b4 b3 c4 c3 a7 c2 c1"
    assert " ".join(sorted(ids[11:18])) == "a2 a3 a4 a5 a6 b1 b2"
    assert " ".join(ids[18:]) == "a1 c0 b0 a0"
    for url in (HISTORY_URL, f"{SEARCH_URL}?queue=%252F/b"):
        assert listed(viewer, url) == [f"b{n}" for n in reversed(range(9))]
    assert listed(viewer, f"{HISTORY_URL}?from=4") == [f"b{n}" for n in range(4, 9)]


@pytest.mark.parametrize("budget_s", [0, 60])
def test_a_concurrent_lookup_by_id_lists_the_same_messages(
    viewer: Client, searchable_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, budget_s: int
) -> None:
    monkeypatch.setattr(browser, "SEARCH_TIME_BUDGET_S", budget_s)
    monkeypatch.setattr(search, "MESSAGES_PER_PAGE", 15)
    for rows in searchable_cluster.messages().stored.values():
        for row in rows:
            row["properties"] = {"correlation_id": "order-1"}
    in_turn = listed(viewer, f"{SEARCH_URL}?id=order-1")
    monkeypatch.setattr(FakeBrowser, "max_concurrent_scans", 2)
    assert listed(viewer, f"{SEARCH_URL}?id=order-1") == in_turn


def test_a_lookup_by_id_does_not_wait_for_each_queue_in_turn(
    viewer: Client, searchable_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_started = threading.Barrier(2, timeout=30)

    def scan(_browser: FakeBrowser, key: tuple[str, str], *_args: object, **_options: object) -> ScanPage:
        all_started.wait()
        if key[1] == "b":
            raise ClusterError("no leader")
        return ScanPage([], None, 5, 0)

    monkeypatch.setattr(FakeBrowser, "scan", scan)
    monkeypatch.setattr(FakeBrowser, "max_concurrent_scans", 2)
    (html,) = follow(viewer, f"{SEARCH_URL}?id=order-1&queue=%252F/a&queue=%252F/b")
    assert "b was not searched: no leader" in html


def test_a_search_without_javascript_repeats_the_earlier_rows(
    viewer: Client, searchable_cluster: FakeCluster
) -> None:
    *_, html = follow(viewer, f"{SEARCH_URL}?search=id", has_htmx=False)
    assert len(set(re.findall(r"m-[abc]\d", html))) == sum(map(len, PUBLISH_TIMES.values()))


@pytest.mark.parametrize("url", [SEARCH_URL, HISTORY_URL])
@pytest.mark.parametrize(
    ("first_result", "warning"),
    [
        (ScanPage([], 5, 4, 5), ""),
        (ScanPage([], 5, 4, 5, {"too_large": 3}), "3 messages were not fully searched"),
        (ClusterError("no leader"), "no leader"),
    ],
)
def test_no_match_is_reported_only_if_everything_was_searched(
    viewer: Client,
    searchable_cluster: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    url: str,
    first_result: object,
    warning: str,
) -> None:
    monkeypatch.setattr(
        FakeBrowser, "scan", Mock(side_effect=[first_result, *[ScanPage([], None, 5, 0)] * 10])
    )
    *earlier, last = follow(viewer, f"{url}?search=absent")
    assert not any("No matching" in html for html in earlier)
    assert ("No matching" in last) == (not warning)
    assert warning in last


def test_an_action_carries_the_listed_selection(operator: Client, searchable_cluster: FakeCluster) -> None:
    rows = searchable_cluster.messages().stored["/", "b"]
    for row in rows:
        row["reason"] = "delivery_limit"
    rows[2]["outcome"] = "rejected"
    rows[5]["outcome"] = "expired"
    html = operator.get(f"{HISTORY_URL}?outcome=rejected&outcome=expired&search=id").text
    rows.append(retained_message(9, outcome="rejected", payload="id m-b9"))
    (link,) = re.findall(r'href="([^"]*/replay/[^"]*)"', html)
    dialog = operator.get(unescape(link)).text
    fields = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', dialog)
    resubmitted = operator.get(link.partition("?")[0], fields).text
    assert re.findall(r"m-b\d", dialog) == re.findall(r"m-b\d", resubmitted) == ["m-b2", "m-b5"]


def test_a_dialog_keeps_an_invalid_selection(operator: Client, searchable_cluster: FakeCluster) -> None:
    html = operator.get("/clusters/local/dead-letters/~2F/b/redrive/?since=soon&position=").text
    assert 'name="since" value="soon"' in html
    assert 'name="position" value=""' in html


def test_columns_and_previews_are_masked(operator: Client, searchable_cluster: FakeCluster) -> None:
    MaskingRule.objects.create(kind="pattern", value="email")
    searchable_cluster.messages().stored["/", "b"] = [
        retained_message(
            0, payload='{"to": "ann@example.com", "n": "m-b0"}', headers={"cc": "ann@example.com"}
        )
    ]
    for url in (HISTORY_URL, SEARCH_URL, HISTORY_URL.replace("history", "replay")):
        html = "".join(follow(operator, f"{url}?column=to&column=cc&outcome=dead_lettered"))
        assert "m-b0" in html, url
        assert "ann@" not in html


def test_rows_show_the_match_and_added_columns(viewer: Client, searchable_cluster: FakeCluster) -> None:
    body = '{"note": "%s", "customer": {"id": "<amp>"}, "total": 19.90}' % ("x" * 2000)
    searchable_cluster.messages().stored["/", "b"] = [
        retained_message(0, payload=body, headers={"tenant": "a&b"})
    ]
    html = viewer.get(HISTORY_URL, {"search": "amp", "column": ["customer.id", "Tenant", "total"]}).text
    assert re.findall(r'<td><span class="clip">(.*?)</span>', html) == [
        "&lt;<mark>amp</mark>&gt;",
        "a&amp;b",
        "19.90",
    ]
    assert html.count("<mark>") == 2


@pytest.mark.parametrize("url", [SEARCH_URL, HISTORY_URL])
@pytest.mark.parametrize("query", ["resume=1.2", "outcome=lost", "since=soon", "first=-1", "queue=a/b"])
def test_an_invalid_filter_is_an_error(
    viewer: Client, searchable_cluster: FakeCluster, url: str, query: str
) -> None:
    assert viewer.get(f"{url}?search=id&{query}").status_code == 400


def test_invalid_search_is_reported(viewer: Client, searchable_cluster: FakeCluster) -> None:
    response = viewer.get(SEARCH_URL, {"search": '"open'})
    assert response.status_code == 400
    assert "quotation mark" in response.content.decode()


def test_the_refusal_of_a_large_redrive_names_its_rule(
    fake: FakeCluster, row: Cluster, create_user: Callable[[str], User], monkeypatch: pytest.MonkeyPatch
) -> None:
    letters = FakeDeadLetters(*(make_dead_letter(n) for n in range(10)))
    monkeypatch.setattr(fake, "dead_letters", lambda: letters, raising=False)
    fake.put(queue("orders.dead", messages=10, ready=10))
    params = {"vhost": "/", "name": "orders.dead", "queue": "late", "oldest": 9}
    response = start(api_of(create_user("operator"), "operate"), "redrive", params)
    assert response.status_code == 403
    assert "at least 90% of a queue's ready messages" in response.json()["error"]["message"]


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
