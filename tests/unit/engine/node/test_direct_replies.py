"""Direct replies wait for a node that may only be paused."""

from __future__ import annotations

from collections.abc import Sequence

from brokers.embedded.engine.node.listeners.direct_reply_to import (
    ADDRESS_PREFIX,
    MAX_HELD_BYTES,
    DirectReplies,
)


def test_replies_for_a_silent_node_are_held_in_order_and_up_to_a_limit() -> None:
    silent, sent = {2}, list[bytes]()

    def send(node: int, parts: Sequence[bytes], address: str) -> bool:
        sent.append(parts[-1].strip())
        return True

    replies = DirectReplies(1, send, is_silent=silent.__contains__)
    for node, body in ((2, b"first"), (3, b"other"), (2, b"large".ljust(MAX_HELD_BYTES)), (2, b"excess")):
        replies.deliver(f"{ADDRESS_PREFIX}{node}.token", b"", b"", body)
    replies.resume_deliveries()
    assert sent == [b"other"]
    silent.clear()
    replies.deliver(f"{ADDRESS_PREFIX}2.token", b"", b"", b"last")
    assert sent == [b"other", b"first", b"large", b"last"]
