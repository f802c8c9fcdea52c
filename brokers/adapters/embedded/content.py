"""Backup and restore of definitions and messages on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from brokers.adapters.definition_items import Omission, Row, items_of
from brokers.adapters.embedded.calls import Call, ControlCalls, queue_params
from brokers.adapters.embedded.definitions import omissions, supported_vhost
from brokers.adapters.errors import ClusterError, TemporarilyUnavailable
from brokers.adapters.interfaces.content import (
    DELAYED,
    BatchPosition,
    Chunk,
    Content,
    Definitions,
    DelayedExchange,
    ImportResult,
    OpenedQueue,
    PositionRanges,
    SourceKey,
)
from brokers.engine.control.definition_rows import SECTIONS

MAX_READ_BYTES: Final = 4 << 20
LEADER_TIMEOUT_S: Final = 5.0
"""How long to wait for a queue, which may have just been declared, to elect a leader."""
LEADER_POLL_INTERVAL_S: Final = 0.05
MAX_RANGES_PER_READ: Final = 4_096
IMPORT_BATCH_SIZE: Final = 500
CALL_TIMEOUT_S: Final = 60.0
"""The timeout for calls in which a node commits or collects data."""
READ_TIMEOUT_S: Final = 10.0
"""The timeout for reading from one replica, after which a backup tries another.

It must be shorter than the database lease of the Celery worker that runs the backup.
"""


class EmbeddedContent(ControlCalls, Content):
    """Reads and writes definitions and queue contents through the control API."""

    def __init__(self, call: Call) -> None:
        super().__init__(call)
        self._leaders: dict[SourceKey, str] = {}
        """The last known leader of each queue."""

    def definitions(self) -> tuple[str, Definitions]:
        response = self._call("definitions", {}, timeout=CALL_TIMEOUT_S)
        return response["cluster"], response["definitions"]

    def adapt_definitions(self, definitions: Definitions) -> Definitions:
        return {**definitions, "vhosts": [supported_vhost(row) for row in definitions.get("vhosts", ())]}

    def unsupported(self, definitions: Definitions) -> Iterable[Omission]:
        return [omission for item in items_of(definitions) for omission in omissions(*item)]

    def exports(self, section: str, row: Row) -> bool:
        return bool(row.get("durable", True)) and not (section == "queues" and row.get("auto_delete"))

    def import_definitions(self, definitions: Definitions) -> ImportResult:
        definitions = self.adapt_definitions(definitions)
        created: dict[str, int] = {}
        existing: dict[str, int] = {}
        rejected: list[Omission] = []
        order = {section: rank for rank, section in enumerate(SECTIONS)}
        for section in sorted(definitions, key=lambda section: order.get(section, len(order))):
            rows = definitions[section]
            for first in range(0, len(rows), IMPORT_BATCH_SIZE):
                part = {section: rows[first : first + IMPORT_BATCH_SIZE]}
                response = self._call("import_definitions", {"definitions": part}, timeout=CALL_TIMEOUT_S)
                created[section] = created.get(section, 0) + response["created"].get(section, 0)
                existing[section] = existing.get(section, 0) + response["kept"].get(section, 0)
                rejected += [
                    Omission(section, rows[first + index], reason)
                    for _section, index, reason in response["rejected"]
                ]
        return ImportResult(created, existing, rejected)

    def delayed_exchanges(self) -> list[DelayedExchange]:
        return [DelayedExchange(**row) for row in self._call("backup_delayed", {})["delayed"]]

    def open(self, node: str, queues: Sequence[SourceKey]) -> list[OpenedQueue]:
        response = self._call("backup_open", {"queues": list(queues)}, timeout=READ_TIMEOUT_S, node=node)
        return [
            OpenedQueue(q["group"], list(zip(q["runs"][0::2], q["runs"][1::2], strict=True)), q["next"])
            for q in response["queues"]
        ]

    def end_positions(self, node: str, queues: Sequence[SourceKey]) -> dict[SourceKey, tuple[int, int]]:
        response = self._call("backup_end", {"queues": list(queues)}, node=node)
        return {key: (q["group"], q["end"]) for key, q in zip(queues, response["queues"], strict=True)}

    def hold(self, node: str, positions: Mapping[SourceKey, int]) -> None:
        keys = list(positions)
        params = {"queues": keys, "positions": [positions[key] for key in keys]}
        self._call("backup_hold", params, node=node)

    def read(self, node: str, queue: SourceKey, group: int, runs: PositionRanges, skip: int) -> Chunk:
        requested = runs[:MAX_RANGES_PER_READ]
        params = {
            **queue_params(queue),
            "group": group,
            "runs": [position for run in requested for position in run],
            "skip": skip,
            "max_bytes": MAX_READ_BYTES,
        }
        response = self._call("backup_read", params, timeout=READ_TIMEOUT_S, node=node)
        done = response["done"] and len(requested) == len(runs)
        return Chunk(response["data"], done, response["at"], response["skip"], response["gone"])

    def write(self, queue: SourceKey, data: bytes, place: BatchPosition, mark: str | None) -> tuple[int, int]:
        params = {
            **queue_params(queue),
            "origin": place.origin,
            "serial": place.serial,
            "mark": mark,
            "data": data,
        }
        deadline = time.monotonic() + LEADER_TIMEOUT_S
        while True:
            try:
                node = self._leaders.get(queue) or self._find_leader(queue)
                response = self._call("backup_write", params, timeout=CALL_TIMEOUT_S, node=node)
            except TemporarilyUnavailable:
                self._leaders.pop(queue, None)  # The next attempt looks up the leader again.
                if time.monotonic() > deadline:
                    raise
                time.sleep(LEADER_POLL_INTERVAL_S)
            except ClusterError:
                self._leaders.pop(queue, None)
                raise
            else:
                self._leaders[queue] = node
                return response["written"], response["refused"]

    def _find_leader(self, queue: SourceKey) -> str:
        if queue[2:] == (DELAYED,):
            rows = [row for row in self.delayed_exchanges() if row.key == queue]
            leader = rows[0].leader if rows else None
        else:
            leader = self._call("queue", queue_params(queue))["leader"]
        if leader is None:
            raise TemporarilyUnavailable(f"queue {queue[1]!r} in vhost {queue[0]!r} has no leader")
        return str(leader)
