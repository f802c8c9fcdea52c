"""However often the restore of stranded messages is interrupted or rejected, it restores each message once."""

from __future__ import annotations

import random
from contextlib import suppress
from unittest.mock import Mock

import pytest

from brokers.domain.content import BatchPosition, SourceKey
from brokers.embedded.engine.core.amqp.properties import HEADER as HEADER_STRUCT
from brokers.embedded.engine.core.messages.blocks import BlockReader, MessageBlock
from brokers.embedded.engine.core.queue.entries import message_prefix
from brokers.features.backups import message_loader
from brokers.features.backups.message_loader import (
    BatchResult,
    RestoreCursor,
    RestoreTarget,
    restore_remaining_messages,
)

HEADER = HEADER_STRUCT.pack(60, 0, 1, 0)
PREFIX = message_prefix(b"\0\0", HEADER) + b"\0\0" + HEADER
SIZE = len(PREFIX) + 1
BLOCKS = [
    MessageBlock(
        first, 0, range(SIZE, 8 * SIZE, SIZE), b"".join(PREFIX + bytes([first + n]) for n in range(7))
    )
    for first in (0, 10, 17)
]


def bodies(blocks: list[MessageBlock]) -> bytes:
    return b"".join(block.data[SIZE - 1 :: SIZE] for block in blocks)


class FlakyQueue:
    """Accepts a random part of each new batch, and sometimes loses the answer."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.data = b""
        self.accepted: list[int] = []

    def write(self, queue: SourceKey, data: bytes, place: BatchPosition, mark: str | None) -> tuple[int, int]:
        messages = bodies(BlockReader().feed(data))
        if place.serial > len(self.accepted):
            if place.is_query:
                return 0, 0
            assert place.serial == len(self.accepted) + 1
            self.accepted.append(min(len(messages), self.rng.randrange(8)))
            self.data += messages[: self.accepted[-1]]
            if self.rng.random() < 0.3:
                raise TimeoutError
        return self.accepted[place.serial - 1], len(messages) - self.accepted[place.serial - 1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_each_message_is_restored_once_and_in_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_loader, "REPEATABLE_BATCH_MESSAGES", 5)
    queue = FlakyQueue(random.Random(seed))
    backup = Mock(read_part=lambda part: part)
    target = RestoreTarget(Mock(parts=[BLOCKS[:2], BLOCKS[2:]], key=("/", "q")), ("/", "q"), None)
    for run in range(60):
        before = queue.data
        with suppress(TimeoutError):
            content = Mock(write=queue.write)
            may_write = bool(run % 3)
            results: list[BatchResult] = []
            # The run is resumed from its cursor after every batch.
            while result := next(
                restore_remaining_messages(
                    content, backup, target, results[-1].after if results else RestoreCursor(),
                    may_write=may_write and not any(result.refused for result in results),
                ),
                None,
            ):  # fmt: skip
                results.append(result)
            assert sum(result.repeated for result in results) == len(before)
            assert sum(result.written + result.refused for result in results) == 21 - len(before)
            assert may_write or queue.data == before
    assert queue.data == bodies(BLOCKS)
