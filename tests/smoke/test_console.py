"""One path through the whole stack, started by ``manage.py run``: publish, fail over, and see it on a page."""

from __future__ import annotations

import html
import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from websockets.sync.client import connect
from websockets.typing import Origin

from tests.cluster.clients import channel_on
from tests.cluster.stack import Stack
from tests.smoke.test_broker import QUEUE, assert_queue_holds_bodies, publish_confirmed
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with closing(Stack(tmp_path / "home")) as stack:
        yield stack


@contextmanager
def open_live_page(stack: Stack, path: str) -> Iterator[Callable[[str], None]]:
    """Open a page's WebSocket. Yield a function that waits for a later update that contains a text."""
    live_url = re.search(r'ws-connect="([^"]+)"', stack.session.get(path))
    assert live_url is not None
    with connect(
        stack.url.replace("http://", "ws://") + html.unescape(live_url[1]),
        origin=Origin(stack.url),
        additional_headers={"Cookie": stack.session.cookie_header},
        proxy=None,
        open_timeout=WAIT_TIMEOUT_S,
    ) as websocket:
        first_update = str(websocket.recv(WAIT_TIMEOUT_S))

        def wait_for_update(text: str) -> None:
            update = first_update
            assert text not in update
            deadline = time.monotonic() + WAIT_TIMEOUT_S
            while text not in update:
                assert time.monotonic() < deadline, f"no update contained {text!r}"
                websocket.send(".")  # Like a browser, acknowledge each update to receive the next one.
                update = str(websocket.recv(WAIT_TIMEOUT_S))

        yield wait_for_update


def test_open_pages_show_a_new_queue_and_its_failover(stack: Stack) -> None:
    cluster = stack.cluster
    with open_live_page(stack, "/clusters/local/queues/") as wait_for_update:
        with channel_on(cluster, "node1") as channel:
            channel.queue_declare(QUEUE, durable=True)
        wait_for_update(f"/{QUEUE}/")
    publish_confirmed(cluster, "node1")

    leader = cluster.leader(QUEUE)
    successor = cluster.followers(QUEUE)[0]
    queue_path = f"queues/~2F/{QUEUE}/"
    with open_live_page(stack, f"/clusters/local/{queue_path}") as wait_for_update:
        plan = stack.session.get(f"/clusters/local/{queue_path}failover/", target=successor)
        fingerprint = re.search(r'name="fingerprint" value="([^"]+)"', plan)
        assert fingerprint is not None, plan
        stack.session.post(
            f"/clusters/local/{queue_path}failover/", target=successor, fingerprint=fingerprint[1]
        )
        wait_for_update(f"{leader} → {successor}")
    assert cluster.leader(QUEUE) == successor
    assert_queue_holds_bodies(cluster, successor)
