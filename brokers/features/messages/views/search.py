"""The message browser for several queues, whose matches are merged by time."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any, Final
from urllib.parse import urlencode

from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from brokers.adapters.interfaces.browser import MessageSelection, ScanPage, check_selection
from brokers.adapters.interfaces.messages import Message
from brokers.domain.errors import ClusterError
from brokers.domain.types import QueueKey
from brokers.features.messages.merge import Hit, MergedScan, Progress
from brokers.features.messages.views.browser import MessageBrowserView, Row
from brokers.framework.live.watcher import get_state
from brokers.framework.ui.message_display import MESSAGES_PER_PAGE
from brokers.framework.ui.selection_query import queues_from_query, selection_from_query, selection_to_query
from brokers.text.naming import queue_name

MAX_NAMED_QUEUES: Final = 10


class _HistoryScan(MergedScan[Message]):
    def __init__(self, view: MessageSearchView, queues: list[QueueKey], selection: MessageSelection) -> None:
        # A lookup by ID mostly waits for the broker. Other searches would only compete for its reader.
        super().__init__(queues, MESSAGES_PER_PAGE, view.browser.max_concurrent_scans if selection.ids else 1)
        self._view = view
        self._selection = selection

    def scan(self, key: QueueKey, end: int | None, count: int, resume_at: int | None) -> ScanPage:
        return self._view.browser.scan(
            key,
            self._selection if end is None else replace(self._selection, end=end),
            count=count,
            max_bytes=self._view.max_bytes,
            newest_first=True,
            resume_at=resume_at,
        )

    def accept(self, key: QueueKey, messages: dict[Hit, Message]) -> dict[Hit, Message]:
        return messages


class MessageSearchView(MessageBrowserView):
    """Search the histories of the queues in the URL, or of all readable queues."""

    required_capability = "replay"
    template = "messages/search.html"
    list_url_name = "message-search"
    message_url_name = "retained-message"
    is_history = True
    is_sortable = False
    status_heading = gettext_lazy("Outcome")
    _has_searched = False

    @property
    def criteria(self) -> Collection[str]:
        return {*super().criteria} - {"first", "end"}

    def audit_message_access(self) -> None:
        if self._has_searched:
            super().audit_message_access()

    def list_context(self) -> dict[str, Any]:
        self._has_searched = "queue" in self.query or selection_from_query(self.query) != MessageSelection()
        return super().list_context() if self._has_searched else {}

    def bound(self, selection: MessageSelection) -> MessageSelection:
        check_selection(selection, self.browser.criteria(True))
        return selection  # Positions differ by queue. An action starts from one queue's list.

    def _list_queues(self, progress: Progress) -> list[QueueKey]:
        """Return the selected queues that the user may read, and report those that cannot be searched."""
        histories = self.cluster.adapter().histories()
        state = get_state(self.cluster)
        all_queues = state.queues.copy()
        if histories is None:
            if state.connection_error is not None and not all_queues:
                raise ClusterError(
                    _("The cluster is unreachable, so no queue was searched. Try again later.")
                )
            searchable = set(all_queues)
        else:
            searchable = set(histories.limits_by_queue())
            history_streams = {(key[0], histories.stream_name(key)) for key in searchable}
            all_queues = {key: queue for key, queue in all_queues.items() if key not in history_streams}
            searchable |= {key for key, queue in all_queues.items() if queue.type == "stream"}
        selected = set(queues_from_query(self.query))
        readable = {key for key in {*all_queues, *searchable} if self.cluster.read_scope.includes(*key)}
        if unknown := selected - readable:
            raise ValueError(
                _("The queue %s does not exist, or you may not read it.") % queue_name(*min(unknown))
            )
        if (skipped := sorted((selected or readable) - searchable)) and not progress.warnings:
            text = ngettext(
                "%(count)s queue was not searched because it has no history:",
                "%(count)s queues were not searched because they have no history:",
                len(skipped),
            ) % {"count": len(skipped)}
            names = ", ".join(queue_name(*key) for key in skipped[:MAX_NAMED_QUEUES])
            progress.warn(f"{text} {names}{', …' if len(skipped) > MAX_NAMED_QUEUES else ''}")
        return sorted((selected or readable) & searchable)

    def find_rows(self, selection: MessageSelection, progress: Progress) -> list[Row]:
        scan = _HistoryScan(self, self._list_queues(progress), selection)
        return self.merge_rows(
            scan, progress, lambda key, hits: self._build_queue_rows(key, hits, scan.matches, selection)
        )

    def _build_queue_rows(
        self, key: QueueKey, hits: list[Hit], messages: dict[Hit, Message], selection: MessageSelection
    ) -> dict[Hit, Row]:
        # Without JavaScript, the matches of earlier requests are read again.
        retained = self.cluster.adapter().retained()
        matches = [messages.get(hit) or retained.message(key, hit.position, self.max_bytes) for hit in hits]
        query = urlencode(selection_to_query(replace(selection, history=False)))
        url = f"{reverse('queue-history', args=(self.cluster.slug, *key))}?{query}"
        return {
            hit: row | {"queue": queue_name(*key), "queue_url": url}
            for hit, row in zip(hits, self.build_rows(key, matches, selection), strict=True)
        }
