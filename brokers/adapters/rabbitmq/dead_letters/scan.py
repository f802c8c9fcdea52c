"""Iterates over the selected messages of a RabbitMQ queue."""

from __future__ import annotations

from collections import Counter
from typing import Final

from brokers.adapters.interfaces.browser import (
    CONTENT_CRITERIA,
    ID_CRITERIA,
    MessageSelection,
    check_selection,
    selects_by_schedule,
)
from brokers.adapters.interfaces.messages import SCHEDULE_UNSUPPORTED
from brokers.adapters.rabbitmq.consume import QueueReader
from brokers.adapters.rabbitmq.dead_letters.identity import QueueEnd, UnackedMessage, encode_redrive_id_header
from brokers.domain.errors import RequestRejected
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.core.messages.searchable_body import SearchGap
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop

QUEUE_CRITERIA: Final = CONTENT_CRITERIA | ID_CRITERIA | {"end", "positions", "causes", "snapshot"}
ORIGINAL_KEYS_SNAPSHOT: Final = "original-keys"
"""Marks a bounded selection whose routing key also matches original keys. Those of 1.0.0 must not gain these."""
_UNSUPPORTED: Final = gettext_noop("RabbitMQ does not report the data for these filters: %s. Remove them.")


def build_filter(selection: MessageSelection, supported: frozenset[str]) -> HistoryFilter:
    """Return the filter for the content. Raises ``RequestRejected`` for a criterion that is not ``supported``."""
    if selects_by_schedule(selection):
        raise RequestRejected(_(SCHEDULE_UNSUPPORTED))
    is_own_snapshot = selection.snapshot in ("", ORIGINAL_KEYS_SNAPSHOT)
    check_selection(selection, supported if is_own_snapshot else supported - {"snapshot"}, _UNSUPPORTED)
    matches_original_key = selection.end is None or selection.snapshot == ORIGINAL_KEYS_SNAPSHOT
    return HistoryFilter.of(selection, matches_original_key=matches_original_key)


class MessageScan:
    """Iterates over the messages of a queue that match ``selection``.

    ``purpose`` is the ID of the redrive or discard operation, or a label such as "page".
    """

    def __init__(
        self, purpose: str, queue: QueueKey, selection: MessageSelection, reader: QueueReader
    ) -> None:
        self.purpose = purpose
        self.queue = queue
        self.selection = selection
        self.reader = reader
        self.next_position: int | None = None
        """The position with which the next page or batch is requested."""
        self.returned_count = 0
        """The number of messages seen that this same redrive had already sent and that were dead-lettered again."""
        self._run_marker = encode_redrive_id_header(purpose)
        self._filter = build_filter(selection, QUEUE_CRITERIA)
        self._end = QueueEnd.parse(selection.end)
        self._remaining_positions = None if selection.positions is None else set(selection.positions)
        self._lookahead: list[UnackedMessage] = []
        self._gaps: Counter[str] = Counter()

    def take(self) -> UnackedMessage | None:
        """Return the next selected message, or None at the end."""
        if self._lookahead:
            return self._lookahead.pop(0)
        while self._remaining_positions is None or self._remaining_positions:
            message = self.reader.next()
            if message is None:
                unread = min(self.reader.ready, self._end.queue_index) - self.reader.delivered_count
                if unread > 0 and (unread := min(unread, self.reader.unread)):
                    self._gaps[SearchGap.NOT_READ] = unread
                break
            if self._run_marker in message.delivery.header:
                self.returned_count += 1
            elif self._is_selected(message):
                if self._remaining_positions is not None:
                    self._remaining_positions.discard(message.position)
                return message
        return None

    def peek(self) -> UnackedMessage | None:
        """Return the next selected message without advancing."""
        message = self.take()
        if message is not None:
            self._lookahead.insert(0, message)
        return message

    def take_batch(self, count: int, size: int) -> list[UnackedMessage]:
        """Return the next ``count`` messages, or fewer at the end or once their bodies reach ``size`` bytes."""
        batch: list[UnackedMessage] = []
        while len(batch) < count and size > 0 and (message := self.take()) is not None:
            batch.append(message)
            size -= len(message.delivery.body)
        return batch

    def put_back(self, messages: list[UnackedMessage]) -> None:
        """Push ``messages`` back onto this iterator, so that it returns them again next."""
        self._lookahead[:0] = messages

    def pop_search_gaps(self) -> dict[str, int]:
        """Return and reset the counts of messages that could not be fully searched, keyed by the reason."""
        gaps, self._gaps = self._gaps, Counter()
        return dict(gaps)

    def skip_to(self, cursor: int) -> bool:
        """Advance to the message that a pagination cursor names.

        Return False if it is gone or is now further from the head.
        """
        queue_index, position_bits = UnackedMessage.parse_cursor(cursor)
        while (message := self.peek()) is not None and message.queue_index <= queue_index:
            if UnackedMessage.parse_cursor(message.cursor)[1] == position_bits:
                self._gaps.clear()  # earlier pages have reported these
                return True
            self.take()
        return False

    def reject_partial_duplicates(self) -> None:
        """Raise ``RequestRejected`` if the user selected only some of several identical dead letters.

        After a crash, it would be unknown whether the selected ones are gone, and others could be removed
        instead.
        """
        if self.selection.positions is None or self._lookahead:
            return
        while (message := self.reader.next()) is not None:
            if self._is_selected(message):
                self._lookahead.append(message)
        selected_counts = Counter(message.digest for message in self._lookahead)
        self._remaining_positions = set()
        for message in self._lookahead:
            if (copies := self.reader.identifier.count_copies(message)) > selected_counts[message.digest]:
                raise RequestRejected(
                    _(
                        "%s messages in the queue are identical and cannot be distinguished, so you cannot "
                        "redrive or discard only some of them. Select all of them, or select the whole group of"
                        " messages that were dead-lettered for the same reason."
                    )
                    % copies
                )

    def _is_selected(self, message: UnackedMessage) -> bool:
        selection = self.selection
        return (
            (self._remaining_positions is None or message.position in self._remaining_positions)
            and (not selection.causes or message.cause.identity in selection.causes)
            and self._end.includes(message)
            and self._matches_search(message)
        )

    def _matches_search(self, message: UnackedMessage) -> bool:
        is_match, gap = self._filter.examine(message.route, message.delivery.header, message.delivery.body)
        if gap is not None:
            self._gaps[gap] += 1
        return is_match
