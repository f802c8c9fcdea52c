"""Queue operations from the queue pages: purge, delete, leadership transfer, declare and publish."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from brokers.models import Operation
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.messages import message
from tests.console.ui.test_pages import XSS_PAYLOAD, plain_text

pytestmark = pytest.mark.slow

HELLO = ("/", "hello")


@pytest.fixture
def reauthenticated(operator: Client) -> Client:
    """Return a client for an operator who has just re-authenticated."""
    session = operator.session
    session["account_authentication_methods"] = [{"method": "password", "at": time.time()}]
    session.save()
    return operator


def url_for(name: str, *args: str | int) -> str:
    return reverse(name, args=("local", *args))


def submit_dialog(client: Client, at: str, **fields: Any) -> Operation | str:
    """Open and submit a dialog. Return the new operation, or the page text if the form is rejected."""
    dialog = client.get(at, fields)
    response = client.post(at, {"fingerprint": dialog.context.get("fingerprint", ""), **fields})
    if response.status_code != 302:
        return plain_text(response.content.decode())
    return Operation.objects.latest("pk")


def assert_done(result: Operation | str) -> Operation:
    assert isinstance(result, Operation), result
    assert result.state == Operation.State.DONE, result.error
    return result


def test_purge_shows_its_plan_and_requires_the_name_and_a_reason(
    reauthenticated: Client, fake: FakeCluster
) -> None:
    fake.put(queue("hello", ready=1200, unacked=3, messages=1203))
    url = url_for("queue-purge", *HELLO)
    text = plain_text(reauthenticated.get(url).content.decode())
    assert "1,200 ready messages (0 B) in hello will be discarded" in text
    assert "3 unacked messages will not be purged." in text
    assert "Type hello to confirm. Nothing was changed." in str(
        submit_dialog(reauthenticated, url, typed="helo", reason="x")
    )
    assert "Enter a reason" in str(submit_dialog(reauthenticated, url, typed="hello"))
    assert fake.topology().purged == []
    operation = assert_done(submit_dialog(reauthenticated, url, typed="hello", reason="a test"))
    assert fake.topology().purged == [HELLO]
    assert operation.step == "Discarded 1,200 messages."
    assert operation.target == "hello"
    assert operation.reason == "a test"
    assert operation.title in plain_text(reauthenticated.get(url_for("queue", *HELLO)).content.decode())


def test_streams_are_not_purged(reauthenticated: Client, fake: FakeCluster) -> None:
    fake.put(queue("hello", ready=2, messages=2), queue("log", type="stream", ready=7, messages=7))
    text = plain_text(reauthenticated.get(url_for("queue-purge", "/", "log")).content.decode())
    assert "cannot be purged. Use max-age or max-length-bytes" in text
    fields = {"queue": ["~2F/hello", "~2F/log"], "reason": "x", "typed": "2 queues"}
    text = plain_text(reauthenticated.get(url_for("queues-purge"), fields).content.decode())
    assert "2 ready messages (0 B) in hello will be discarded" in text
    assert "be purged and will be skipped: log." in text
    assert_done(submit_dialog(reauthenticated, url_for("queues-purge"), **fields))
    assert fake.topology().purged == [HELLO]


@pytest.mark.parametrize("name", [" jobs", "jobs ", "two\nlines", " "])
def test_name_with_unusual_whitespace_can_be_confirmed(
    reauthenticated: Client, fake: FakeCluster, name: str
) -> None:
    """Browsers collapse runs of whitespace and trim it at both ends."""
    url = url_for("queue-purge", "/", name)
    for typed in (name.replace("\n", " "), " ".join(name.split()) or " "):
        fake.put(queue(name, ready=1, messages=1))
        for invalid in ("job", ""):
            assert "Nothing was changed" in str(
                submit_dialog(reauthenticated, url, typed=invalid, reason="a test")
            )
        assert_done(submit_dialog(reauthenticated, url, typed=typed, reason="a test"))


def test_purge_requires_recent_authentication(operator: Client, fake: FakeCluster) -> None:
    fake.put(queue("hello", ready=1, messages=1))
    session = operator.session
    session["account_authentication_methods"] = [{"method": "password", "at": time.time() - 9000}]
    session.save()
    operator.post(url_for("queue-purge", *HELLO), {"typed": "hello", "reason": "x"})
    assert fake.topology().purged == []


def test_bulk_delete_reports_failures(reauthenticated: Client, fake: FakeCluster) -> None:
    fake.put(queue("busy", ready=5, messages=5), queue("a/b", vhost="x/y"))
    fields = {"queue": ["~2F/hello", "~2F/busy", "x~2Fy/a~2Fb"], "if_empty": "1"}
    url = url_for("queues-delete")
    submit_dialog(reauthenticated, url, **fields, typed="3 queues", reason="spring")
    operation = Operation.objects.get()
    assert operation.state == Operation.State.PARTIAL
    assert set(fake.queues) == {("/", "busy"), ("/", "orders"), ("billing", "invoices")}
    assert operation.step.startswith(
        "Partially completed. Deleted 2 queues, including 0 ready messages. busy:"
    )
    assert "Select at least one queue" in str(submit_dialog(reauthenticated, url, typed="x", reason="x"))
    assert "invalid queue identifier: nonsense" in str(submit_dialog(reauthenticated, url, queue="nonsense"))


def test_bulk_leadership_transfer_skips_ineligible_queues(reauthenticated: Client, fake: FakeCluster) -> None:
    fake.put(queue("memory", type="classic", replicas=()))
    fields = {"queue": ["~2F/hello", "~2F/orders", "~2F/memory"], "target": "node2"}
    url = url_for("queues-transfer")
    text = plain_text(reauthenticated.get(url, fields).content.decode())
    assert "Leadership of 1 queue will be transferred." in text
    assert "Leadership will move to node2 from node1 (1 queue)." in text
    assert "orders, memory" in text or "memory, orders" in text
    assert_done(submit_dialog(reauthenticated, url, **fields))
    assert fake.transfers == [("/", "hello", "node2")]


def test_a_queue_is_declared(reauthenticated: Client, fake: FakeCluster) -> None:
    url = url_for("queue-declare")
    assert "Declare a queue" in plain_text(reauthenticated.get(url).content.decode())
    fields = {"vhost": "/", "name": "new", "ttl": "60000", "more": '{"x-priority": 1}'}
    assert_done(submit_dialog(reauthenticated, url, **fields))
    assert dict(fake.queues["/", "new"].arguments) == {"x-message-ttl": 60000, "x-priority": 1}
    assert "Queue new already exists" in str(submit_dialog(reauthenticated, url, **fields))
    assert "invalid JSON" in str(
        submit_dialog(reauthenticated, url, **{**fields, "name": "other", "more": "{"})
    )
    assert "x-message-ttl must be a whole number" in str(
        submit_dialog(reauthenticated, url, **{**fields, "name": "other", "ttl": "soon"})
    )
    assert ("/", "other") not in fake.queues


def test_a_long_queue_argument_is_rejected_instead_of_truncated(
    reauthenticated: Client, fake: FakeCluster
) -> None:
    url = url_for("queue-declare")
    response = submit_dialog(reauthenticated, url, vhost="/", name="new", dead_letter_exchange="x" * 256)
    assert "x-dead-letter-exchange: Ensure this value has at most 255 characters" in str(response)
    assert ("/", "new") not in fake.queues


def test_publish_reports_the_receiving_queues(reauthenticated: Client, fake: FakeCluster) -> None:
    url = url_for("queue-publish", *HELLO)
    form = reauthenticated.get(url).content.decode()
    assert 'name="routing_key" value="hello"' in form
    fields = {"exchange": "", "routing_key": "hello", "payload": '{"a": 1}', "headers": "who=me"}
    operation = assert_done(submit_dialog(reauthenticated, url, **fields, content_type="application/json"))
    assert operation.step == "Published and confirmed by hello."
    vhost, exchange, key, body, properties = fake.messages().published[-1]
    assert vhost == "/"
    assert exchange == ""
    assert key == "hello"
    assert body == b'{"a": 1}'
    assert properties == {"delivery_mode": 2, "content_type": "application/json", "headers": {"who": "me"}}
    assert "The message is unroutable" in str(
        submit_dialog(reauthenticated, url, **{**fields, "routing_key": "nowhere"})
    )


def test_messages_are_peeked_and_escaped(viewer: Client, fake: FakeCluster) -> None:
    messages = [
        message(n, XSS_PAYLOAD if n == 3 else f"body {n}", state="unacked" if n < 2 else "ready")
        for n in range(60)
    ]
    fake.messages().stored[HELLO] = messages
    url = url_for("queue-messages", *HELLO)
    html = viewer.get(url).content.decode()
    assert "<script>alert" not in viewer.get(url + "?order=oldest").text
    assert "body 10" in html
    assert "body 9" not in html
    assert "Show more" in html
    assert "body 1<" not in viewer.get(url + "?ready=1&from=0").content.decode()
    assert viewer.get(url + "?from=-1").status_code == 400
    detail = viewer.get(url_for("queue-message", *HELLO, 3))
    assert "<script>alert" not in detail.content.decode()
    assert viewer.get(url_for("queue-message", *HELLO, 3) + "?download").content.decode() == XSS_PAYLOAD
    assert viewer.get(url_for("queue-message", *HELLO, 99)).status_code == 404
    assert fake.messages().stored[HELLO] == messages


def test_peek_that_requeues_messages_needs_an_operators_request(
    login_as: Callable[[str], Client], fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.messages().stored[HELLO] = [message(n, XSS_PAYLOAD if n == 3 else f"body {n}") for n in range(60)]
    url = url_for("queue-messages", *HELLO)
    peek_url = url_for("queue-fetch-messages", *HELLO)
    operator = login_as("operator")
    # no request is needed: the page already shows them
    assert operator.post(peek_url).headers["Location"] == url
    monkeypatch.setattr(type(fake.messages()), "peek_requeues", True)
    assert login_as("viewer").post(peek_url).status_code == 403
    before = operator.get(url).content.decode()
    assert "marks them as redelivered" in before
    assert "body 1" not in before
    assert operator.get(url_for("queue-message", *HELLO, 3) + "?download").headers["Location"] == url
    html = operator.post(peek_url).content.decode()
    assert "body 19" in html
    assert "body 20" not in html
    assert "<script>alert" not in html
    assert "body 20" in operator.post(peek_url, {"more": "1"}).content.decode()


@pytest.mark.parametrize("name", ["queue-purge", "queue-delete", "queue-publish"])
def test_actions_are_offered_only_to_operators(
    login_as: Callable[[str], Client], fake: FakeCluster, row: object, name: str
) -> None:
    url = url_for(name, *HELLO)
    for role, offered in (("viewer", False), ("operator", True)):
        client = login_as(role)
        assert (f'href="{url}"' in client.get(url_for("queue", *HELLO)).content.decode()) == offered
        assert client.get(url).status_code == (200 if offered else 403)
