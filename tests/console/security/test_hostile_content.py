"""Security tests: hostile names, headers and bodies are escaped, and large or binary bodies keep pages small."""

from __future__ import annotations

import base64
import gzip
from dataclasses import replace
from html.parser import HTMLParser
from typing import Final

import pytest
from django.http import QueryDict
from django.test import Client
from django.urls import reverse

from brokers.features.queues.views.pages import QueuesPage
from brokers.framework.live.page import Renderer
from brokers.models import Cluster, Operation
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import KEY, FakeDeadLetters, make_dead_letter

pytestmark = pytest.mark.slow

HOSTILE_STRINGS: Final = [
    "<script>window.hurt=1</script>",
    '"><img src=x onerror="hurt=1">',
    "<div hx-get=/evil hx-trigger=load>",
    "javascript:hurt()",
    "' hx-on:load='hurt()",
    "{{ 7|add:7 }}{% debug %}",
    "</textarea></pre></script><svg/onload=hurt()>",
    "a\r\nX-Evil: 1\x1b[31m",
    "../../../etc/passwd",
    "\u202egnp.exe",
]


class InjectionDetector(HTMLParser):
    """Finds markup that can appear in a console page only through injection."""

    def __init__(self) -> None:
        super().__init__()
        self.findings: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            text = value or ""
            # A field's value is plain text; any other attribute may be a URL.
            is_script_url = name != "value" and text.strip().lower().startswith("javascript:")
            is_dangerous = is_script_url or name.startswith(("on", "hx-on", "style"))
            if (
                is_dangerous
                or text.startswith("/evil")
                or (tag == "script" and name == "src" and "/static/" not in text)
            ):
                self.findings.append(f"<{tag} {name}={text}>")
        if tag == "script" and not dict(attrs).get("src"):
            self.findings.append("<script> without a source")
        if dict(attrs).get("src") == "x" or tag in ("iframe", "object", "embed", "base"):
            self.findings.append(f"<{tag}>")


def assert_no_injection(html: str) -> None:
    detector = InjectionDetector()
    detector.feed(html)
    assert detector.findings == []


@pytest.fixture
def dead_letters(row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeDeadLetters:
    fake_letters = FakeDeadLetters(
        *(make_dead_letter(n, body=evil, **{evil: evil}) for n, evil in enumerate(HOSTILE_STRINGS, 1))
    )
    monkeypatch.setattr(fake, "dead_letters", lambda: fake_letters, raising=False)
    return fake_letters


@pytest.mark.parametrize("evil", HOSTILE_STRINGS)
def test_names_are_escaped_on_every_page(
    operator: Client, fake: FakeCluster, row: Cluster, evil: str
) -> None:
    fake.put(queue(evil, vhost=evil, policy=evil, arguments={evil: evil}))
    fake.put(replace(fake.nodes[1], name=evil, version=evil))
    Operation.objects.create(
        kind="failover", cluster=row, target=evil, reason=evil, error=evil, state="failed"
    )
    pages = [
        reverse("overview", args=("local",)),
        reverse("queues", args=("local",)),
        reverse("queues", args=("local",)) + "?q=" + evil[:10],
        reverse("queue", args=("local", evil, evil)),
        reverse("failover", args=("local", evil, evil)),
        reverse("drill", args=("local", evil, evil)),
        reverse("nodes", args=("local",)),
        reverse("operations", args=("local",)),
        reverse("operation", args=("local", Operation.objects.get().pk)),
    ]
    for path in pages:
        response = operator.get(path)
        assert response.status_code in (200, 503), path
        assert_no_injection(response.content.decode())
        assert "X-Evil" not in response.headers


@pytest.mark.parametrize("evil", HOSTILE_STRINGS)
def test_names_are_escaped_in_live_updates(fake: FakeCluster, row: Cluster, evil: str) -> None:
    fake.put(queue(evil, vhost=evil))
    page = QueuesPage(row, "/clusters/local/queues/", {}, QueryDict())
    for text in Renderer(page).render_all():
        assert_no_injection(text)


def test_messages_are_escaped(operator: Client, dead_letters: FakeDeadLetters) -> None:
    assert_no_injection(operator.get(reverse("dead-letter-messages", args=("local", *KEY))).content.decode())
    for position in dead_letters.messages:
        path = reverse("dead-letter-message", args=("local", *KEY, position))
        response = operator.get(path)
        assert response.status_code == 200
        html = response.content.decode()
        assert_no_injection(html)
        assert "hx-disable" in html
        body = operator.get(path + "?download")
        assert body.headers["Content-Disposition"].startswith("attachment")
        assert body.headers["X-Content-Type-Options"] == "nosniff"
        assert "html" not in body.headers["Content-Type"]


@pytest.mark.parametrize(
    "body",
    [b"x" * 10_000_000, gzip.compress(b"\0" * 10_000_000), b"\xff\xfe\x00\xc0\xaf" * 1000, b"[" * 100_000],
    ids=["large", "bomb", "invalid", "deep"],
)
def test_page_size_is_bounded_for_any_body(
    operator: Client, dead_letters: FakeDeadLetters, body: bytes
) -> None:
    prefix = body[: 64 * 1024]
    message = make_dead_letter(1) | {
        "payload": base64.b64encode(prefix).decode(),
        "payload_encoding": "base64",
        "payload_bytes": len(body),
        "truncated": len(prefix) < len(body),
        "properties": {"content_encoding": "gzip", "content_type": "application/json"},
    }
    dead_letters.messages = {1: message}
    response = operator.get(reverse("dead-letter-message", args=("local", *KEY, 1)))
    assert response.status_code == 200
    assert len(response.content) < 2_000_000
