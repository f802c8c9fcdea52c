"""The base class of the control API handlers that read stored messages."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.message_selection import MessageSelection
from brokers.embedded.engine.control.protocol import bad_params
from brokers.embedded.engine.management.base import LeaderQueue, ManagementApi, check_cursor
from brokers.embedded.engine.management.reading.causes import CauseIndex
from brokers.embedded.engine.management.reading.id_indexer import IdIndexer
from brokers.embedded.engine.management.reading.process import Reader
from brokers.embedded.engine.management.reading.scanner import Scanner, Source
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.queues.replicas import QueueReplica


@dataclass
class ReadingComponents:
    reader: Reader
    id_indexer: IdIndexer
    cause_indexes: dict[int, CauseIndex] = field(default_factory=dict)
    """The indexes by Raft group."""


class ReadingApi(ManagementApi):
    def __init__(
        self, cluster: ClusterComponents, messaging: MessagingComponents, reading: ReadingComponents
    ) -> None:
        super().__init__(cluster, messaging)
        self._reading = reading

    def _source(self, replica: QueueReplica) -> Source:
        index = self._reading.cause_indexes.get(replica.group)
        names = {number: node.name for number, node in self._state.nodes.items()}
        known_causes = index if index and index.leader is replica.leader else None
        return Source(
            replica, self._reading.reader, names, known_causes, self._reading.id_indexer, self._peers.format
        )

    def _scanner(
        self, queue: LeaderQueue, selection: MessageSelection, *, newest_first: bool = False
    ) -> Scanner:
        if selection.cursor:
            check_cursor(queue.info.name, selection.cursor, queue.replica.state.term_history)
        return Scanner(self._source(queue.replica), selection, newest_first=newest_first)


def selection_of(command: api.Selection[Any]) -> MessageSelection:
    """Return the queued messages that ``command`` selects. Raise ControlError ``bad-params`` for a history."""
    selection = command.selection or MessageSelection(
        end=command.until,
        positions=None if command.positions is None else tuple(command.positions),
        causes=tuple(command.groups),
        search=command.search,
    )
    if selection.history:
        raise bad_params(f"{command.method!r} applies only to the messages in a queue, not to its history")
    return replace(selection, first=max(selection.first, command.first))
