"""The message browser for several queues, whose matches are merged by time."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import replace
from hashlib import blake2b
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import msgspec
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from brokers.adapters.interfaces.browser import MessageSelection, ScanPage, check_selection
from brokers.adapters.interfaces.messages import Message
from brokers.domain.errors import ClusterError
from brokers.domain.types import QueueKey
from brokers.features.messages.views.browser import (
    SEARCH_TIME_BUDGET_S,
    MessageBrowserView,
    Progress,
    Row,
)
from brokers.framework.live.watcher import get_state
from brokers.framework.ui.message_display import MESSAGES_PER_PAGE
from brokers.framework.ui.selection_query import queues_from_query, selection_from_query, selection_to_query
from brokers.system import clock
from brokers.text.naming import queue_name

PROBE_SIZE: Final = 8
"""The number of matches first requested from a queue once the result page is full. Few will be newer."""
MAX_BOOKMARKS: Final = 20
"""Maximum queues whose search position the next page's URL stores. Others are searched from their end."""
MAX_NAMED_QUEUES: Final = 10


class Hit(NamedTuple):
    """The sort key of a matching message. It is short, so that a URL can hold a page of them."""

    at_ms: int
    queue_id: int
    position: int

    @property
    def row_id(self) -> str:
        return f"hit-{self.at_ms}-{self.queue_id}-{self.position}"


NEWEST: Final = Hit(10**15, 0, 0)
"""Sorts after every message."""


class Merge(msgspec.Struct):
    """The search for one page: the newest ``hits`` that sort before ``below``.

    Any queue can have the newest match, so all are visited. The search has reached ``resume_at`` and the time
    ``at_ms`` in ``queue``. ``bookmarks`` let it skip the matches of earlier pages.
    """

    below: Hit = NEWEST
    bookmarks: tuple[Hit, ...] = ()
    hits: tuple[Hit, ...] = ()
    queue: QueueKey = ("", "")
    resume_at: int | None = None
    at_ms: int = NEWEST.at_ms
    is_sequential: bool = False
    """True after concurrent scans were slow. A response discards those that it has not reached."""

    def find_bookmark(self, key: QueueKey) -> Hit | None:
        queue_id = _queue_id(key)
        return next((hit for hit in self.bookmarks if hit.queue_id == queue_id), None)


def _queue_id(key: QueueKey) -> int:
    return int.from_bytes(blake2b(repr(key).encode(), digest_size=6).digest())


def _is_unfinished(page: ScanPage | ClusterError) -> bool:
    return isinstance(page, ScanPage) and page.resume_at is not None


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
        """Return the page's rows. htmx keeps those of earlier responses, so only their IDs are sent again."""
        if progress.is_page_full:  # Each page visits all queues, and would report their gaps again.
            progress.search_gaps = {}
            progress.searched = 0
        queues = self._list_queues(progress)
        merge = msgspec.convert(progress.resume_at or {}, Merge)
        earlier = set(merge.hits[:MESSAGES_PER_PAGE])
        messages: dict[Hit, Message] = {}
        index = bisect_left(queues, merge.queue)
        deadline = clock.monotonic() + SEARCH_TIME_BUDGET_S
        pages: dict[QueueKey, ScanPage | ClusterError] = {}
        while index < len(queues):
            key = queues[index]
            if key not in pages:
                # A lookup by ID mostly waits for the broker. Other searches would only compete for its reader.
                is_concurrent = bool(selection.ids) and merge.resume_at is None and not merge.is_sequential
                count = self.browser.max_concurrent_scans if is_concurrent else 1
                pages |= self._scan_queues(queues[index : index + count], selection, merge)
            messages |= self._merge_page(key, pages.pop(key), merge, progress)
            messages = {hit: messages[hit] for hit in merge.hits if hit in messages}
            if merge.resume_at is None:
                index += 1
            if clock.monotonic() >= deadline and (merge.resume_at is not None or not pages):
                merge.is_sequential |= any(map(_is_unfinished, pages.values()))
                break
        hits = merge.hits[:MESSAGES_PER_PAGE]
        progress.listed += len(hits) - len(earlier)
        progress.percent = 100 * index // max(1, len(queues))
        progress.is_page_full = index == len(queues) and len(merge.hits) > len(hits)
        progress.resume_at = None
        if progress.is_page_full:
            bookmarks = sorted({hit.queue_id: hit for hit in (*merge.bookmarks, *hits)}.values())
            progress.resume_at = msgspec.to_builtins(Merge(hits[-1], tuple(bookmarks[:MAX_BOOKMARKS])))
        elif index < len(queues):
            merge.queue = queues[index]
            progress.resume_at = msgspec.to_builtins(merge)
        shown = earlier if self.in_dialog else set()
        rows = {hit: {"id": hit.row_id, "is_kept" if hit in hits else "is_displaced": True} for hit in shown}
        for key in queues:
            queue_id = _queue_id(key)
            if new := [hit for hit in hits if hit.queue_id == queue_id and hit not in shown]:
                rows |= self._build_queue_rows(key, new, messages, selection)
        return [rows[hit] for hit in sorted(rows, reverse=True)]

    def _scan_queues(
        self, keys: Sequence[QueueKey], selection: MessageSelection, merge: Merge
    ) -> dict[QueueKey, ScanPage | ClusterError]:
        """Search the next part of each queue concurrently."""
        if len(keys) == 1:
            return {keys[0]: self._scan_queue(keys[0], selection, merge)}
        with ThreadPoolExecutor(len(keys), "search") as pool:
            scans = {
                key: pool.submit(copy_context().run, self._scan_queue, key, selection, merge) for key in keys
            }
        return {key: scan.result() for key, scan in scans.items()}

    def _scan_queue(
        self, key: QueueKey, selection: MessageSelection, merge: Merge
    ) -> ScanPage | ClusterError:
        count = MESSAGES_PER_PAGE + 1  # One extra hit shows whether there is another page.
        bookmark = merge.find_bookmark(key)
        resume_at = merge.resume_at if merge.queue == key else None
        try:
            return self.browser.scan(
                key,
                replace(selection, end=bookmark.position) if bookmark else selection,
                count=PROBE_SIZE if len(merge.hits) == count and resume_at is None else count,
                max_bytes=self.max_bytes,
                newest_first=True,
                resume_at=resume_at,
            )
        except ClusterError as error:
            return error

    def _merge_page(
        self, key: QueueKey, page: ScanPage | ClusterError, merge: Merge, progress: Progress
    ) -> dict[Hit, Message]:
        """Add the next part of a queue, and return its matches. ``merge.resume_at`` becomes None at its end."""
        queue_id = _queue_id(key)
        count = MESSAGES_PER_PAGE + 1
        if merge.queue != key or merge.resume_at is None:
            merge.queue = key
            merge.at_ms = (merge.find_bookmark(key) or NEWEST).at_ms
        if isinstance(page, ClusterError):
            progress.warn(
                _("%(queue)s was not searched: %(error)s") % {"queue": queue_name(*key), "error": page}
            )
            merge.resume_at = None
            return {}
        progress.add(page, queue_name(*key))
        messages = {}
        hit = NEWEST
        for row in page.messages:
            # The position decides within a queue, even if a time is missing or a clock was set back.
            if row["at"] is not None:
                merge.at_ms = min(merge.at_ms, round(1000 * row["at"]))
            if (hit := Hit(merge.at_ms, queue_id, row["position"])) < merge.below:
                messages[hit] = row
        merge.hits = tuple(sorted({*merge.hits, *messages}, reverse=True)[:count])
        merge.resume_at = None if len(merge.hits) == count and hit <= merge.hits[-1] else page.resume_at
        return messages

    def _build_queue_rows(
        self, key: QueueKey, hits: list[Hit], messages: dict[Hit, Message], selection: MessageSelection
    ) -> dict[Hit, Row]:
        # Without JavaScript, the matches of earlier requests are read again.
        retained = self.cluster.adapter().retained()
        matches = [messages.get(hit) or retained.message(key, hit.position, self.max_bytes) for hit in hits]
        query = urlencode(selection_to_query(replace(selection, history=False)))
        url = f"{reverse('queue-history', args=(self.cluster.slug, *key))}?{query}"
        return {
            hit: row | {"id": hit.row_id, "queue": queue_name(*key), "queue_url": url}
            for hit, row in zip(hits, self.build_rows(key, matches, selection), strict=True)
        }
