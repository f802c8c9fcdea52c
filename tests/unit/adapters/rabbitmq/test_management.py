"""Node selection and thread safety in the management API client."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from brokers.adapters.rabbitmq.management import Management
from brokers.system.network import safe_http

URLS = ("http://a:15672", "http://b:15672", "http://c:15672")


@pytest.fixture
def frequent_thread_switches() -> Iterator[None]:
    """Switch threads as often as possible, to expose races."""
    previous_interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(previous_interval)


def test_last_responding_node_is_tried_first() -> None:
    requested_hosts = []

    def respond(method: str, url: str, *rest: object, **limits: object) -> safe_http.Response:
        requested_hosts.append(url[7])
        if "a:" in url:
            raise safe_http.RequestFailed("a is down", sent=False)
        return safe_http.Response(200, {}, b"{}")

    management = Management(URLS, "ann", "s3cret", respond)
    for _ in range(2):
        assert management.get(dict, "overview") == {}
    assert requested_hosts == ["a", "b", "b"]


def test_address_selection_is_thread_safe(frequent_thread_switches: None) -> None:
    management = Management(URLS, "ann", "s3cret", lambda *_, **__: safe_http.Response(200, {}, b"{}"))
    with ThreadPoolExecutor(4) as pool:
        assert all(
            response == {} for response in pool.map(lambda _: management.get(dict, "overview"), range(4000))
        )
