"""No page, live update, download or API response reveals a masked value, on either type of cluster."""

from __future__ import annotations

import base64
import gzip
import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

import msgpack
import pika
import pytest
from django.contrib.auth.models import Group
from django.core.exceptions import PermissionDenied
from django.http import Http404
from django.test import Client
from django.utils import timezone

from brokers.adapters.exported_messages import encode_exported
from brokers.adapters.interfaces.browser import MessageSelection, ScanPage
from brokers.adapters.interfaces.messages import body_of
from brokers.adapters.interfaces.tails import TailSource
from brokers.framework.live.page import Renderer
from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.base import resolve_live_page
from brokers.models import Cluster, MaskingRule, Operation
from brokers.text.bodies.masking import MASK
from mqconsole.accounts.models import ApiToken, User
from tests.peers import test_message_content
from tests.peers.operation_runner import Trial
from tests.peers.test_rabbitmq_dead_letter_pages import submit_operation
from tests.plans import refusal_of
from tests.timeouts import until
from tests.unit.bodies.test_masking import CARD
from tests.url_patterns import path_of, patterns

pytestmark = pytest.mark.slow

trial = test_message_content.trial

CANARY = re.compile(f"canary|{CARD[:10]}|{b'canary'.hex(' ')}|{CARD[:6].encode().hex(' ')}")
ORDER = {"ssn": "canary", "order": 815, "card": int(CARD)}
JSON = json.dumps(ORDER).encode()
BODIES = (
    ("application/json", JSON),
    ("application/json", gzip.compress(JSON)),
    ("text/plain; charset=utf-16", JSON.decode().encode("utf-16")),
    ("application/msgpack", msgpack.packb(ORDER)),
    ("application/octet-stream", b"\xff\0canary"),
    ("text/plain", f"{CARD:>{65536 + 4}}".encode()),
)
MATCH_COUNT = 4
HEADERS = {
    "x-secret": "canary",
    "x-exception": f"Declined {CARD} of canary7@example.com",
    "nested": {"list": [{"x-secret": "canary"}, CARD.encode()]},
    "task": "pay",
    "id": "1",
    "argsrepr": repr((CARD,)),
    "kwargsrepr": repr(ORDER),
}
QUEUE = {"cluster": "c", "vhost": "/", "name": "content"}
URL = "/clusters/c/dead-letters/~2F/content"


def publish(trial: Trial) -> None:
    with trial.channel() as channel:
        for content_type, body in BODIES:
            properties = pika.BasicProperties(content_type, headers=HEADERS, reply_to="canary@example.com")
            channel.basic_publish("amq.topic", "pay.canary@example.com", body, properties)


@pytest.fixture
def masked(trial: Trial) -> Cluster:
    """Fill the queue with ``BODIES``, add rules, and return the cluster as an operator sees it."""
    with trial.channel() as channel:
        channel.queue_purge("content")
        channel.queue_bind("content", "amq.topic", "pay.#")
        if trial.adapter.histories():
            channel.queue_bind("mqconsole-history-content", "amq.topic", "pay.#")
    publish(trial)
    for kind, value in (("pattern", "card"), ("pattern", "email"), ("path", "$.ssn"), ("header", "x-secret")):
        MaskingRule.objects.create(kind=kind, value=value)
    for role in ("operator", "admin"):
        User.objects.create_user(role).groups.add(Group.objects.get(name=role))
    return Cluster.objects.accessible_to(User.objects.get(username="operator"), VIEW, "c")[0]


def client_of(role: str) -> Client:
    user = User.objects.get(username=role)
    _, key = ApiToken.issue(user, "test", "operate", timezone.now() + timedelta(days=1))
    client = Client(headers={"Authorization": f"Bearer {key}"})
    client.force_login(user)
    return client


def stored_messages(trial: Trial, name: str = "content") -> list[Any]:
    return list(
        trial.adapter.browser().scan(("/", name), MessageSelection(), count=50, max_bytes=4096).messages
    )


def responses(role: str, messages: list[Any], only: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    """Yield the URL name and text of every page, live update and API response of the cluster."""
    client = client_of(role)
    user = User.objects.get(username=role)
    positions = {*(row["position"] for row in messages), len(test_message_content.MESSAGES)}
    variants = [{"position": position} for position in positions] + list(Operation.objects.values("pk"))
    selected = f"?position={messages[0]['position']}&template={len(test_message_content.MESSAGES)}"
    for pattern, names in patterns():
        name = str(pattern.name)
        if "cluster" not in names or (only and name not in only):
            continue
        queries = [""]
        if "position" in names:
            queries += ["?download"]
        elif "vhost" in names or "search" in name:
            queries += ["?search=815", selected, f"?group={messages[0]['group']}"]
        for path in {path_of(pattern, names, QUEUE | variant) for variant in variants}:
            for query in queries:
                response = (client.post if name == "queue-fetch-messages" else client.get)(path + query)
                yield name, response.getvalue().decode(errors="replace")
                if response.status_code == 403:
                    break
            with suppress(Http404, PermissionDenied):  # not a live page for this user
                yield f"live {name}", "".join(Renderer(resolve_live_page(path, user)).render_all())


def test_no_response_contains_a_canary(trial: Trial, masked: Cluster) -> None:
    admin = client_of("admin")
    operator = client_of("operator")
    first = stored_messages(trial)[0]
    edit = {"position": first["position"], "to": "queue", "to_queue": "target", "properties": "{}"}
    assert b"unmask_messages" in operator.post(f"{URL}/redrive/", edit).content
    submit_operation(admin, f"{URL}/export/", group=first["group"])
    submit_operation(admin, f"{URL}/export/", search="ssn=canary")
    submit_operation(admin, f"{URL}/redrive/", **edit)
    submit_operation(operator, f"{URL}/export/")
    download = operator.get(f"/clusters/c/operations/{Operation.objects.latest('pk').pk}/messages.jsonl")
    rows = [json.loads(line) for line in download.getvalue().splitlines()]
    assert json.loads(rows[0]["payload"]) == {"ssn": MASK, "order": 815, "card": MASK}
    assert {(row["payload_encoding"], "wire_headers" in row) for row in rows} == {("string", False)}
    assert base64.b64encode(CARD.encode()).decode() not in str(rows)
    with pytest.raises(ValueError, match="masked"):
        encode_exported(rows[0])

    # The administrator goes first, which fills the caches and proves that the walk finds the canaries.
    messages = stored_messages(trial)
    revealing = {
        "dead-letter-queue",
        "dead-letter-messages",
        "dead-letter-message",
        "retained-message",
        "redrive",
        "operation",
        "live operation",
        "live dead-letter-queue",
        "export-download",
        "api-get-operation",
        "message-search",
        "queue-history",
        "replay",
        "queue-publish",
    }
    assert {
        name for name, text in responses("admin", messages, revealing) if CANARY.search(text)
    } == revealing
    assert {name for name, text in responses("operator", messages) if CANARY.search(text)} == set()


def join_pages(pages: Sequence[ScanPage]) -> ScanPage:
    """Return a whole scan as one page. A page ends when its time is up, so two scans can differ in their pages."""
    return replace(
        pages[-1],
        messages=[row for page in pages for row in page.messages],
        searched=sum(page.searched for page in pages),
        search_gaps=sum((Counter(page.search_gaps) for page in pages), Counter[str]()),
        gaps=[gap for page in pages for gap in page.gaps],
    )


def test_a_right_guess_has_the_same_result_as_a_wrong_one(trial: Trial, masked: Cluster) -> None:
    adapter = masked.adapter()

    def scans(search: str) -> Iterator[ScanPage]:
        for history, newest_first in ((False, False), (True, False), (True, True)):
            selection = MessageSelection(history=history, search=search)
            pages = adapter.browser().pages(
                trial.queue, selection, count=5, max_bytes=0, newest_first=newest_first
            )
            yield join_pages(list(pages))

    def results(search: str) -> list[Any]:
        params = {"vhost": "/", "name": "content", "search": search, "queue": "target"}
        return [
            *scans(search),
            adapter.browser().count(trial.queue, MessageSelection(search=search)),
            *(
                OPERATION_TYPES[kind].plan(masked, adapter, params).refusal
                for kind in ("redrive", "discard", "export", "replay")
            ),
        ]

    wrong = results("ssn=wrong")
    for guess in ("canary", "ssn=c*", f"card={CARD[:4]}*", "x-secret=c*"):
        assert results(guess) == wrong, guess
    assert [len(scan.messages) for scan in scans("order=815 task=pay")] == [MATCH_COUNT] * 3
    for params in ({"key": "pay.#"}, {"headers": {"x-secret": "canary"}}):
        assert "unmask_messages" in refusal_of(
            OPERATION_TYPES["replay"].plan(masked, adapter, QUEUE | params)
        )


def test_redrive_and_replay_send_the_originals(trial: Trial, masked: Cluster) -> None:
    operator = client_of("operator")
    first = len(test_message_content.MESSAGES)
    submit_operation(operator, f"{URL}/redrive/", search="order=815", to="queue", to_queue="target")
    trial.row = masked
    trial.run("replay", vhost="/", name="content", first=first, end=first + 1, to_queue="target")
    trial.row = trial.other
    received = stored_messages(trial, "target")
    assert list(map(body_of, received)) == [*(body for _type, body in BODIES[:MATCH_COUNT]), JSON]
    assert {row["headers"]["x-secret"] for row in received} == {"canary"}


@pytest.mark.parametrize(("search", "count"), [("order=815", MATCH_COUNT), ("ssn=c*", 0)])
def test_a_tail_filters_masked_messages(trial: Trial, masked: Cluster, search: str, count: int) -> None:
    with closing(masked.adapter().tail(TailSource("exchange", "/", "amq.topic", search))) as tail:
        batches = [tail.read()]
        publish(trial)

        def has_seen_all() -> bool:
            batches.append(tail.read())
            return sum(batch.seen for batch in batches) == len(BODIES)

        until(has_seen_all, "the tail has seen all messages")
    assert sum(len(batch.messages) for batch in batches) == count
    assert not CANARY.search(str(batches))


def test_a_discard_by_search_selects_exactly_the_matches_of_all_pages(trial: Trial, masked: Cluster) -> None:
    with trial.channel() as channel:
        channel.queue_purge("content")
        for number in range(160):
            channel.basic_publish("", "content", json.dumps(ORDER | {"keep": number % 4 == 0}))
    assert masked.principal is not None
    masked.principal = replace(masked.principal, step_up=lambda authority: None)
    trial.row = masked
    trial.run("discard", vhost="/", name="content", search="keep=false")
    trial.row = trial.other
    assert [json.loads(body_of(row))["keep"] for row in stored_messages(trial)] == [True] * 40


def test_a_replay_by_search_sends_the_listed_messages(trial: Trial, masked: Cluster) -> None:
    trial.row = masked
    trial.run("replay", vhost="/", name="content", search="order=815", to_queue="target")
    trial.row = trial.other
    assert list(map(body_of, stored_messages(trial, "target"))) == [
        body for _type, body in BODIES[:MATCH_COUNT]
    ]
