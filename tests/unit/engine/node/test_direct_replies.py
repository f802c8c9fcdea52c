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
        if address:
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
    assert replies.dropped_count == 1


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


class Peer:
    """Node 2, which has no reply consumer and reads the frames of node 1 only on request."""

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.has_backlog = False
        self.sender = DirectReplies(1, self._queue_frame, has_backlog=lambda node: self.has_backlog)
        self.receiver = DirectReplies(2, self._answer)

    def _queue_frame(self, node: int, parts: Sequence[bytes], address: str) -> bool:
        self.frames.append(b"".join(parts))
        return True

    def _answer(self, node: int, parts: Sequence[bytes], address: str) -> bool:
        self.sender.receive(2, b"".join(parts), b"")
        return True

    def reply(self) -> None:
        self.sender.deliver(f"{ADDRESS_PREFIX}2.token", b"", b"", b"reply")
        self.sender.tick()

    def read(self) -> None:
        while self.frames:
            self.receiver.receive(1, self.frames.pop(0), b"")


def test_a_broken_connection_counts_only_the_replies_that_the_peer_has_not_confirmed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    peer = Peer()
    peer.reply()
    peer.read()
    assert not peer.sender.needs_tick()
    peer.reply()
    peer.reply()
    peer.sender.peer_down(2)
    assert peer.sender.dropped_count == 2
    assert "Up to 2 direct replies for the clients of node 2 were dropped" in caplog.text
    assert not peer.sender.needs_tick()


def test_a_barrier_does_not_confirm_a_reply_that_it_could_overtake() -> None:
    peer = Peer()
    peer.has_backlog = True
    peer.reply()
    peer.frames.pop(0)
    peer.read()
    peer.sender.peer_down(2)
    assert peer.sender.dropped_count == 1


def test_replies_without_a_channel_or_a_connection_are_counted() -> None:
    replies = DirectReplies(1, lambda *frame: False)
    for node in (1, 2):
        replies.deliver(f"{ADDRESS_PREFIX}{node}.token", b"", b"", b"reply")
    assert replies.dropped_count == 2


def test_a_node_reports_the_replies_that_were_in_transit_to_a_lost_peer(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        node = broker.node
        with monkeypatch.context() as patch:
            patch.setattr(node.peers, "send", lambda *frame: True)
            node.clients.replies.deliver(f"{ADDRESS_PREFIX}2.token", b"", b"", b"reply")
        node.peers.handler.on_peer_down(2)
        assert node.broker.replies.dropped_count == 1

    run(scenario)
