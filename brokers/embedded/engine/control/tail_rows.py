"""Builds the batches of a live tail, in the same way for the nodes and the RabbitMQ adapter."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from time import thread_time
from typing import Final

from brokers.embedded.engine.control.message_codec import message_to_json
from brokers.embedded.engine.control.message_rows import Message, TailBatch
from brokers.embedded.engine.core.amqp.properties import body_size
from brokers.embedded.engine.core.messages.sampling import MAX_SELECTED_MESSAGES, SampledMessage, select
from brokers.embedded.engine.core.messages.search import MessageSearch

LEASE_S: Final = 10.0
"""A node ends a tail that has not been read for this long."""


def build_batch(
    seen: int, candidates: Sequence[SampledMessage], search: MessageSearch, allowed_s: float
) -> tuple[TailBatch, float]:
    """Build a live tail's batch of matching messages in about ``allowed_s``. Also return the CPU time used."""
    started_at = thread_time()
    selection = select(candidates, search, lambda: thread_time() - started_at < allowed_s)
    rows = [_message_row(message) for message in selection.messages]
    return TailBatch(rows, seen, selection.unmatched, dict(selection.gaps)), thread_time() - started_at


def _message_row(message: SampledMessage) -> Message:
    row = message_to_json(message.route, message.header, message.body, len(message.body))
    size = body_size(message.header)
    return {**row, "at": message.at, "payload_bytes": size, "truncated": size > len(message.body)}


def merge_batches(batches: Sequence[TailBatch], silent: Sequence[str]) -> TailBatch:
    """Combine the batches of all nodes into one that has the newest messages."""
    messages = sorted((row for batch in batches for row in batch.messages), key=lambda row: row["at"] or 0)
    return TailBatch(
        messages[-MAX_SELECTED_MESSAGES:],
        sum(batch.seen for batch in batches),
        sum(batch.unmatched for batch in batches),
        dict(sum((Counter(batch.search_gaps) for batch in batches), Counter[str]())),
        silent,
    )
