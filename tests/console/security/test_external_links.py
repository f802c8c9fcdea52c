"""A link on another site has no side effects until the user confirms it."""

from __future__ import annotations

import pytest
from django.test import Client
from django.urls import reverse

from brokers.models import Cluster
from tests.console.dialogs import risk_values
from tests.console.fakes.cluster import FakeCluster, queue

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("content")
@pytest.mark.parametrize(
    ("headers", "is_allowed"),
    [
        ({"Sec-Fetch-Site": "cross-site"}, False),
        ({"Sec-Fetch-Site": "same-site"}, False),
        ({"Sec-Fetch-Site": "same-origin"}, True),
        ({}, False),
        ({"Referer": "http://testserver.example.org/"}, False),
        ({"Referer": "http://testserver/"}, True),
    ],
)
def test_download(operator: Client, headers: dict[str, str], is_allowed: bool) -> None:
    url = reverse("definitions", args=["local"])
    response = operator.get(url, headers={"Upgrade-Insecure-Requests": "1", **headers})
    assert response.has_header("Content-Disposition") == is_allowed


@pytest.mark.parametrize("page", ["queue-messages", "dead-letter-queue", "queue-resume"])
def test_only_rabbitmq_needs_a_confirmation_to_read(operator: Client, fake: FakeCluster, page: str) -> None:
    fake.put(queue("orders"))
    url = reverse(page, args=["local", "/", "orders"])
    headers = {"Sec-Fetch-Site": "cross-site"}
    assert "Open this link?" not in operator.get(url, headers=headers).text
    Cluster.objects.update(kind="rabbitmq")
    assert "Open this link?" in operator.get(url, headers=headers).text


def test_a_link_cannot_accept_a_risk(operator: Client, fake: FakeCluster) -> None:
    fake.put(queue("full", ready=3, messages=3, arguments={"x-max-length": 3}))
    url = reverse("queue-pause", args=["local", "/", "full"])
    [risk] = risk_values(operator.get(url).text)
    html = operator.get(url, {"accept_risks": risk}).text
    assert "required checked" not in html
    assert "A link has set values" in html
