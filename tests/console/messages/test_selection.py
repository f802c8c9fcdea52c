"""One selection in the REST API, the commands and stored operations."""

from __future__ import annotations

import json
import weakref
from collections.abc import Callable
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.test import Client

from brokers.adapters.interfaces.browser import MessageSelection, ScanPage
from brokers.features.messages.views import browser
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.models import Cluster, MaskingRule, Operation
from mqconsole.accounts.models import User
from mqconsole.audit.models import Event
from tests.console.accounts.test_authorization import api_of
from tests.console.fakes.browser import FakeBrowser
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.dead_letters import FakeDeadLetters
from tests.console.fakes.messages import message
from tests.console.messages.test_replay import FakeRetained
from tests.plans import refusal_of

URL = "/api/v1/clusters/local"
HELLO = {"vhost": "/", "name": "hello"}


@pytest.fixture(autouse=True)
def _history(row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fake, "retained", FakeRetained)
    monkeypatch.setattr(fake, "dead_letters", FakeDeadLetters)
    for name in ("hello", "other"):
        fake.messages().stored["/", name] = [
            message(
                n,
                state="settled",
                outcome="acked" if n % 2 else "rejected",
                properties={"message_id": f"order-{n}"},
            )
            for n in range(6)
        ]


def test_the_api_lists_several_queues_and_replays_the_listed_messages(
    create_user: Callable[[str], User], fake: FakeCluster
) -> None:
    api = api_of(create_user("operator"), "operate")
    queries = ["queue=%252F/hello&queue=%252F/other&history=1&outcome=rejected&limit=2"]
    results = []
    while queries:
        response = api.get(f"{URL}/messages?{queries.pop(0)}").json()
        results += response["queues"]
        queries += response["next"]
    assert [row["position"] for result in results for row in result["messages"]] == [4, 2, 0] * 2
    assert Event.objects.filter(kind="messages.viewed").count() == len(results)
    fake.messages().stored["/", "hello"].append(message(6, state="settled", outcome="rejected"))
    request = {"type": "replay", "params": results[0]["params"]}
    assert api.post(f"{URL}/operations", request, "application/json").json()["type"] == "replay"
    assert Operation.objects.get().params["count"] == 3
    assert api.post(f"{URL}/operations", request | {"type": "discard"}, "application/json").status_code == 422
    assert api.get(f"{URL}/messages?queue=%252F/hello&outcomes=acked").status_code == 422
    assert api.get(f"{URL}/messages?queue=%252F/hello&outcome=lost").status_code == 409


def test_the_api_requires_the_permission_to_read(create_user: Callable[[str], User]) -> None:
    api = api_of(create_user("observer"), "read")
    assert api.get(f"{URL}/messages?queue=%252F/hello").status_code == 403


def test_commands_list_and_replay_by_outcome() -> None:
    listed = StringIO()
    planned = StringIO()
    call_command("messages", "hello", "other", "--history", "--outcome=rejected", "--limit=4", stdout=listed)
    assert [line.split()[1] for line in listed.getvalue().splitlines()] == ["4", "2", "0", "4"]
    call_command(
        "replay", "hello", "--outcome=rejected", "--until=2999-01-01", "--dry-run", "--json", stdout=planned
    )
    assert json.loads(planned.getvalue())["count"] == 3


@pytest.mark.parametrize(
    ("name", "stored", "expected"),
    [
        (
            "redrive",
            {"until": 7, "groups": ["a"], "routing_key": "new"},
            MessageSelection(end=7, causes=("a",)),
        ),
        ("release-delayed", {"until": 7, "positions": None}, MessageSelection(end=7)),
        (
            "replay",
            {"first": 1, "end": 7, "until": None, "key": None, "headers": None},
            MessageSelection(history=True, first=1, end=7),
        ),
    ],
)
def test_stored_operations_keep_their_meaning_and_type(
    name: str, stored: dict[str, Any], expected: MessageSelection
) -> None:
    kind = OPERATION_TYPES[name]
    params = kind.load(HELLO | stored)
    assert params.selection == expected
    assert kind.executor_for(params) == kind


def test_a_new_criterion_is_stored_under_a_type_that_older_workers_do_not_run(row: Cluster) -> None:
    kind = OPERATION_TYPES["replay"]
    assert runner.plan_and_confirm(kind, row, {**HELLO, "outcomes": ["acked"]}).kind == "replay-selected"
    with pytest.raises(runner.AlreadyInProgress):
        runner.plan_and_confirm(kind, row, HELLO)


def test_ids_are_stored_under_a_type_that_the_workers_of_1_0_0_do_not_run(row: Cluster) -> None:
    operation = runner.plan_and_confirm(OPERATION_TYPES["replay"], row, {**HELLO, "ids": ["order-3"]})
    assert operation.kind == "replay-by-id"
    assert operation.type_name == "replay"
    assert operation.params["count"] == 1


def test_messages_are_listed_by_id(create_user: Callable[[str], User]) -> None:
    api = api_of(create_user("operator"), "operate")
    url = f"{URL}/messages?queue=%252F/hello&history=1"
    [result] = api.get(f"{url}&id=order-1&id=order-3&id_field=message_id").json()["queues"]
    assert [row["position"] for row in result["messages"]] == [3, 1]
    assert "at least one ID" in api.get(f"{url}&id_field=task_id").content.decode()
    listed = StringIO()
    call_command("messages", "hello", "--history", "--id=order-2", "--id-field=message_id", stdout=listed)
    assert [line.split()[1] for line in listed.getvalue().splitlines()] == ["2"]


def test_a_user_with_masking_rules_cannot_confirm_an_id(create_user: Callable[[str], User]) -> None:
    MaskingRule.objects.create(kind="header", value="message_id")
    api = api_of(create_user("operator"), "operate")
    for value in ("order-1", "absent"):
        response = api.get(f"{URL}/messages?queue=%252F/hello&history=1&id={value}")
        assert "unmask_messages" in response.content.decode()


def test_a_slow_search_for_a_pasted_id_offers_the_lookup(
    client: Client, create_user: Callable[[str], User], monkeypatch: pytest.MonkeyPatch
) -> None:
    client.force_login(create_user("operator"))
    url = "/clusters/local/queues/~2F/hello/history/"
    with monkeypatch.context() as patch:
        patch.setattr(browser, "SEARCH_TIME_BUDGET_S", 0)
        patch.setattr(FakeBrowser, "scan", lambda *_, **__: ScanPage([], 1, 1, 1))
        assert (
            f'href="{url}?id=order-3">Look up as ID' in client.get(f"{url}?search=order-3").content.decode()
        )
        assert "Look up as ID" not in client.get(f"{url}?search=timeout").content.decode()
    offer = client.get(url, {"search": "task_id=Ab"}).content.decode()
    assert f'href="{url}?id=Ab&amp;id_field=task_id">Look up as ID' in offer
    assert [row["position"] for row in client.get(f"{url}?id=order-3").context["rows"]] == [3]
    monkeypatch.setattr(FakeRetained, "message", lambda *_: message(3, properties={"message_id": "order-3"}))
    assert client.get(f"{url}3/").context["related_url"] == "/clusters/local/search/messages/?id=order-3"


@pytest.mark.parametrize("name", ["redrive", "discard"])
def test_an_action_refuses_a_criterion_that_it_cannot_honor(row: Cluster, name: str) -> None:
    assert "filters: history" in refusal_of(
        OPERATION_TYPES[name].plan(row, row.adapter(), {**HELLO, "history": True})
    )


def test_a_continued_search_keeps_its_bound(create_user: Callable[[str], User], fake: FakeCluster) -> None:
    api = api_of(create_user("operator"), "operate")
    first = api.get(f"{URL}/messages?queue=%252F/hello&history=1&limit=2").json()
    del fake.messages().stored["/", "hello"][:2]
    second = api.get(f"{URL}/messages?{first['next'][0]}").json()
    assert second["queues"][0]["params"] == first["queues"][0]["params"]


def test_an_unknown_id_field_is_a_validation_error(create_user: Callable[[str], User]) -> None:
    api = api_of(create_user("operator"), "operate")
    body = {"type": "replay", "params": {**HELLO, "ids": ["a"], "id_field": "app_id"}}
    for response in (
        api.get(f"{URL}/messages?queue=%252F/hello&id=a&id_field=app_id"),
        api.post(f"{URL}/operations", body, content_type="application/json"),
    ):
        assert response.status_code == 422
        assert "must be one of message_id" in response.json()["error"]["message"]


def test_a_second_value_for_a_header_is_not_ignored(create_user: Callable[[str], User]) -> None:
    api = api_of(create_user("operator"), "operate")
    assert api.get(f"{URL}/messages?queue=%252F/hello&header=a=1&header=a=2").status_code == 422


@pytest.mark.parametrize("name", ["replay", "redrive", "discard"])
def test_a_routing_key_filter_requires_the_permissions_of_a_search(row: Cluster, name: str) -> None:
    kind = OPERATION_TYPES[name]
    by_key, by_search = (kind.load({**HELLO, criterion: "a"}) for criterion in ("key", "search"))
    assert kind.requirements(row, by_key) == kind.requirements(row, by_search)


@pytest.mark.parametrize("path", ["", "7/"])
def test_a_page_frees_its_browser_which_may_hold_messages(
    operator: Client, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    fake.messages().stored["/", "hello"].append(message(7))
    browsers = [fake.browser()]
    reference = weakref.ref(browsers[0])
    monkeypatch.setattr(fake, "browser", browsers.pop)
    response = operator.get(f"/clusters/local/queues/~2F/hello/messages/{path}")
    assert response.status_code == 200
    assert reference() is None
