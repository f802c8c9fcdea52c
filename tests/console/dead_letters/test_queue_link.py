"""A queue's page links to its dead-letter queue."""

from __future__ import annotations

import pytest
from django.test import Client

from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.domain.errors import RequestRejected
from brokers.features.dead_letters.views import dead_letter_links
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.dead_letters import FakeDeadLetters, make_dead_letter

LINK_URL = "/clusters/local/queues/~2F/{}/dead-letters/"


def test_queue_links_to_its_dead_letter_queue(
    viewer: Client, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert LINK_URL.format("orders") in viewer.get("/clusters/local/queues/~2F/orders/").content.decode()
    monkeypatch.setattr(fake, "dead_letters", lambda: FakeDeadLetters(make_dead_letter(1)))
    target = 'href="/clusters/local/dead-letters/~2F/orders.dead/"'
    assert target in viewer.get(LINK_URL.format("orders")).content.decode()
    assert target in viewer.get(LINK_URL.format("orders.dead")).content.decode()
    assert "href" not in viewer.get(LINK_URL.format("hello")).content.decode()


def test_no_links_when_dead_letters_are_unsupported(
    viewer: Client, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject() -> FakeDeadLetters:
        raise RequestRejected("this cluster has none")

    monkeypatch.setattr(fake, "dead_letters", reject)
    response = viewer.get(LINK_URL.format("orders"))
    assert response.status_code == 200
    assert response.content.strip() == b""


def test_queue_of_the_same_name_in_another_vhost_is_ignored() -> None:
    dead_letter_queues = [DeadLetterQueue("other", "dead", ("orders",), 1, True)]
    assert dead_letter_links(("/", "orders"), dead_letter_queues) == {
        "is_dead_letter_queue": False,
        "targets": [],
    }
    assert dead_letter_links(("other", "orders"), dead_letter_queues)["targets"] == dead_letter_queues
    assert dead_letter_links(("other", "dead"), dead_letter_queues)["is_dead_letter_queue"]
