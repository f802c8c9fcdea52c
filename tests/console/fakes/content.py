"""In-memory queue contents for backup tests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from brokers.adapters.interfaces.content import Content
from brokers.domain.content import (
    BatchPosition,
    Chunk,
    Definitions,
    DelayedExchange,
    OpenedQueue,
    PositionRanges,
    SourceKey,
)
from brokers.domain.definition_items import Item, Omission, items_of
from brokers.domain.entries import MessageBlock
from brokers.framework.operations import worker
from brokers.models import Operation
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.cluster import queue as create_queue

MESSAGE = b"\0\x02\0\0\0\x0e" + b"\0\0" + b"\0\x3c" + bytes(12) + b"<script>"


class FakeContent(Content):
    """Every queue holds ten messages, as does the delayed exchange if there is one."""

    def __init__(self, cluster: FakeCluster | None = None) -> None:
        self._cluster = cluster
        self.written: dict[SourceKey, int] = {}
        self.batch_positions: list[BatchPosition] = []
        self.imported: list[Definitions] = []
        self.exchanges: list[DelayedExchange] = []
        self.current_definitions: dict[str, list[dict[str, Any]]] = {
            "vhosts": [{"name": "/"}],
            "users": [{"name": "ann", "password_hash": "x"}],
            "exchanges": [{"vhost": "/", "name": "news", "type": "topic", "arguments": {}}],
            "queues": [{"vhost": "/", "name": "orders", "arguments": {"x-dead-letter-exchange": "news"}}],
            "bindings": [
                {
                    "vhost": "/",
                    "source": "news",
                    "destination_type": "queue",
                    "destination": "orders",
                    "routing_key": "#",
                }
            ],
        }

    def definitions(self) -> tuple[str, Definitions]:
        return "cafe", self.current_definitions

    def import_definitions(self, definitions: Definitions) -> list[Omission]:
        self.imported.append(definitions)
        for section, rows in definitions.items():
            known = items_of(self.current_definitions, section)
            self.current_definitions[section] = [
                *self.current_definitions.get(section, ()),
                *(dict(row) for row in rows if Item(section, row) not in known),
            ]
        return []

    def delayed_exchanges(self) -> list[DelayedExchange]:
        return self.exchanges

    def open(self, node: str, queues: Sequence[SourceKey]) -> list[OpenedQueue]:
        return [OpenedQueue("7", [(0, 6)], 6) for _ in queues]

    def end_positions(
        self, node: str, queues: Mapping[SourceKey, str]
    ) -> dict[SourceKey, tuple[str, int] | None]:
        return dict.fromkeys(queues, ("7", 10))

    def hold(self, node: str, positions: Mapping[str, int]) -> None:
        """Do nothing: the fake never removes messages."""

    def read(self, node: str, queue: SourceKey, identity: str, runs: PositionRanges, skip: int) -> Chunk:
        assert runs == [(0, 10)]
        ends = tuple(len(MESSAGE) * n for n in range(1, 11))
        return Chunk(MessageBlock(0, 1, ends, MESSAGE * 10).encode(), True, 10, 0, 0)

    def write(self, queue: SourceKey, data: bytes, place: BatchPosition, mark: str | None) -> tuple[int, int]:
        self.written[queue] = self.written.get(queue, 0) + 10
        self.batch_positions.append(place)
        if self._cluster is not None and len(queue) == 2 and queue not in self._cluster.queues:
            self._cluster.put(create_queue(queue[1], queue[0], messages=10, ready=10))
        return 10, 0


def run_to_success(operation: Operation) -> Operation:
    """Run a background operation and assert that it succeeds."""
    worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == Operation.State.DONE, operation.error
    return operation
