"""Direct replies wait for a node that may only be paused, but their publishers do not."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from brokers.embedded.engine.node.listeners.direct_reply_to import (
    ADDRESS_PREFIX,
    MAX_HELD_BYTES,
    DirectReplies,
)
from tests.unit.engine.node.harness import Broker, Run


def test_replies_for_a_silent_node_are_held_in_order_and_up_to_a_limit() -> None:
    silent = {2}
    sent = list[bytes]()

    def send(node: int, parts: Sequence[bytes], address: str) -> bool:
        sent.append(parts[-1].strip())
        return True

    replies = DirectReplies(1, send, is_silent=silent.__contains__)
    for node, body in ((2, b"first"), (3, b"other"), (2, b"large".ljust(MAX_HELD_BYTES)), (2, b"excess")):
        replies.deliver(f"{ADDRESS_PREFIX}{node}.token", b"", b"", body)
    replies.tick()
    assert sent == [b"other"]
    silent.clear()
    replies.deliver(f"{ADDRESS_PREFIX}2.token", b"", b"", b"last")
    assert sent == [b"other", b"first", b"large", b"last"]


def test_an_address_on_a_silent_node_exists_without_a_query() -> None:
    results: list[bool] = []
    replies = DirectReplies(1, lambda *frame: False, is_silent=lambda node: True)
    replies.exists(f"{ADDRESS_PREFIX}2.token", results.append)
    assert results == [True]


@pytest.mark.parametrize("may_be_paused", [True, False])
def test_a_query_ends_when_its_node_stops_responding(may_be_paused: bool) -> None:
    silent = set[int]()
    connected = {2}
    results = list[bool]()
    replies = DirectReplies(
        1, lambda *frame: True, is_silent=silent.__contains__, is_connected=connected.__contains__
    )
    replies.exists(f"{ADDRESS_PREFIX}2.token", results.append)
    replies.tick()
    assert replies.needs_tick()
    assert not results
    if may_be_paused:
        silent.add(2)
    else:
        connected.clear()
    replies.tick()
    assert results == [may_be_paused]
    assert not replies.needs_tick()


@pytest.mark.parametrize("is_silent", [True, False])
def test_only_the_backlog_of_a_responsive_node_throttles_replies(
    run: Run, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    async def scenario(broker: Broker) -> None:
        node = broker.node
        with monkeypatch.context() as patch:
            patch.setattr(node.peers, "connections", {2: None})
            patch.setattr(node.peers, "is_backlogged", lambda peer, channel: True)
            patch.setattr(node.clients.replies, "is_silent", lambda peer: is_silent)
            node.clients.replies.sending_vhosts.add("/")
            node.clients.components.alarms.tick()
        assert node.broker.flow.blocks("/") is not is_silent

    run(scenario)
