"""Searching, viewing and editing encoded bodies, on the embedded cluster and on RabbitMQ."""

from __future__ import annotations

import gzip
import json
import re
from collections import Counter
from collections.abc import Iterator
from html import unescape
from typing import Any

import pika
import pytest
import zstandard
from django.contrib.auth.models import Group
from django.test import Client

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.embedded.engine.core.messages.searchable_body import MAX_DECODED_BYTES
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.framework.operations import OPERATION_TYPES, worker
from brokers.models import Cluster
from mqconsole.accounts.models import User
from tests.peers.operation_runner import Trial
from tests.peers.test_rabbitmq_dead_letter_pages import submit_operation, wait_for_text
from tests.plans import refusal_of
from tests.timeouts import until

pytestmark = pytest.mark.slow

ORDER = b'\n{"order":4711,\r\n"price":19.90,"price":12345678901234567.89}\n'
COMPRESSED = gzip.compress(ORDER, mtime=1)
MESSAGES = (
    ("gzip", COMPRESSED),
    ("zstd", zstandard.compress(ORDER)),
    ("utf-16", ORDER.decode().encode("utf-16")),
    ("gzip", gzip.compress(b"another order")),
    ("gzip", gzip.compress(bytes(MAX_DECODED_BYTES) + ORDER)),
    ("br", b"\x8b\xff"),
)
GAPS = {"too-large": 1, "undecodable": 1}
WARNING = "1 message was not fully searched"


@pytest.fixture(params=["embedded", "rabbitmq"])
def trial(
    request: pytest.FixtureRequest, db: None, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Trial]:
    """Yield a cluster with the queue "content", which holds ``MESSAGES``, and the empty queue "target"."""
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(dead_letter_operations, "POLL_INTERVAL_S", 0.0)
    if request.param == "embedded":
        config = request.getfixturevalue("nodes").config
        settings.MQ_HOME = config.home
        port = config.nodes[0].amqp
        row = Cluster.objects.create(slug="c", name="C", kind=Cluster.Kind.EMBEDDED)
    else:
        rabbit = request.getfixturevalue("rabbit")
        port = rabbit.ports[0]
        settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
        options = rabbit.options
        row = Cluster.objects.create(slug="c", name="C", kind=Cluster.Kind.RABBITMQ, settings=options)
    trial = Trial("content", row, row, port, vhost="/")
    with trial.channel() as channel:
        for name in ("content", "target"):
            arguments = {"x-queue-type": "classic"} if request.param == "rabbitmq" else None
            channel.queue_declare(name, durable=True, arguments=arguments)
        channel.queue_bind("content", "amq.direct", "content")
        if request.param == "rabbitmq":
            trial.run("keep-history", vhost="/", name="content", keep=True)
        for encoding, body in MESSAGES:
            properties = pika.BasicProperties("application/json", encoding, {"tenant": "acme"}, 2)
            channel.basic_publish("amq.direct", "content", body, properties)
    browser = trial.adapter.browser()
    until(
        lambda: browser.bound(trial.queue, MessageSelection(history=True)).end == len(MESSAGES),
        "all messages are retained",
    )
    yield trial
    with trial.channel() as channel:
        for name in ("content", "target", "mqconsole-history-content"):
            channel.queue_delete(name)


@pytest.fixture
def operator(db: None) -> Client:
    user = User.objects.create_user("the-operator")
    user.groups.add(Group.objects.get(name="operator"))
    client = Client()
    client.force_login(user)
    return client


def scan_all(
    trial: Trial, selection: MessageSelection, newest_first: bool = False
) -> tuple[list[int], Counter[str]]:
    """Return the matching positions and the gaps of all pages. A page ends when its time is up."""
    browser = trial.adapter.browser()
    pages = list(browser.pages(trial.queue, selection, count=50, max_bytes=0, newest_first=newest_first))
    gaps = sum((Counter(page.search_gaps) for page in pages), Counter[str]())
    return [row["position"] for page in pages for row in page.messages], gaps


def test_every_search_decodes_bodies_and_reports_gaps(trial: Trial, operator: Client) -> None:
    search = {"search": "order=4711"}
    matches, gaps = scan_all(trial, MessageSelection(search="4711"))
    assert len(matches) == 3
    assert gaps == GAPS
    size = trial.adapter.browser().count(trial.queue, MessageSelection(search="price=19.90"))
    assert size.messages == 3
    assert size.search_gaps == GAPS
    for newest_first, positions in ((False, [0, 1, 2]), (True, [2, 1, 0])):
        assert scan_all(trial, MessageSelection(history=True, search="4711"), newest_first) == (
            positions,
            GAPS,
        )

    for path in ("dead-letters/~2F/content/messages/", "queues/~2F/content/history/"):
        assert operator.get(f"/clusters/c/{path}", search).content.decode().count(WARNING) == 2
    html = wait_for_text(operator, "/clusters/c/search/messages/?search=4711", f"content: {WARNING}")
    assert "Everything was searched" not in html

    params = {"vhost": "/", "name": "content", **search}
    for kind, extra in (("redrive", {"queue": "target"}), ("discard", {}), ("export", {}), ("replay", {})):
        plan = OPERATION_TYPES[kind].plan(trial.row, trial.adapter, params | extra)
        assert plan.params.count == 3
        assert sum(WARNING in warning for warning in plan.warnings) == 2
        assert WARNING in refusal_of(
            OPERATION_TYPES[kind].plan(trial.row, trial.adapter, params | extra | {"search": "x1"})
        )
    assert trial.run("redrive", **params, queue="target")["done"] == 3


@pytest.mark.parametrize("trial", ["rabbitmq"], indirect=True)
def test_queues_and_messages_that_were_not_read_are_reported(
    trial: Trial, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait_for_text(operator, "/clusters/c/search/messages/?search=4711", "no history")
    monkeypatch.setattr("brokers.adapters.rabbitmq.consume.MAX_READ_MESSAGES", 2)
    page = trial.adapter.browser().scan(trial.queue, MessageSelection(search="4711"), count=50, max_bytes=0)
    assert page.search_gaps == {"not-read": len(MESSAGES) - 2}


def test_search_resumes_after_timeout_without_missing_messages(
    trial: Trial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("brokers.adapters.rabbitmq.retained.SEARCH_TIMEOUT_S", 0.0)
    pages = trial.adapter.browser().pages(
        trial.queue, MessageSelection(history=True, search="4711"), count=2, max_bytes=100, newest_first=True
    )
    assert [row["position"] for page in pages for row in page.messages] == [2, 1, 0]


@pytest.mark.parametrize("new_number", ["4711", "4712"], ids=["header only", "body"])
def test_a_compressed_body_is_edited_as_text(trial: Trial, operator: Client, new_number: str) -> None:
    position = (
        trial.adapter.browser()
        .scan(trial.queue, MessageSelection(), count=9, max_bytes=0)
        .messages[0]["position"]
    )
    queue_url = "/clusters/c/dead-letters/~2F/content/"
    html = wait_for_text(operator, f"{queue_url}messages/{position}/", "json-number")
    assert re.findall(r'"json-number">(.*?)<', html) == ["4711", "19.90", "12345678901234567.89"]

    html = wait_for_text(operator, f"{queue_url}redrive/?position={position}", "decompressed from gzip")
    form = {
        name: unescape(text)
        for name, text in re.findall(r'<textarea name="(\w+)"[^>]*>\n(.*?)</textarea>', html, re.DOTALL)
    }
    form["payload"] = form["payload"].replace("4711", new_number).replace("\n", "\r\n")
    form["properties"] = json.dumps(json.loads(form["properties"]) | {"headers": {"tenant": "other"}})
    submit_operation(
        operator, f"{queue_url}redrive/", position=position, to="queue", to_queue="target", **form
    )

    with trial.channel() as channel:
        _method, properties, body = channel.basic_get("target", auto_ack=True)
    assert properties.content_encoding == "gzip"
    assert properties.headers["tenant"] == "other"
    assert gzip.decompress(body) == ORDER.replace(b"4711", new_number.encode())
    assert (body == COMPRESSED) == (new_number == "4711")
