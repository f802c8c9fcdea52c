"""Lists the tasks of a virtual host, newest first, for the Tasks page and the REST API.

A filter chooses the cheapest sources of candidates. ``TaskReader`` computes the task of each candidate, and
``TaskFilter.matches`` decides on the masked task. A task is listed for only one of its candidates.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Final, NamedTuple, Self

from django.http import QueryDict
from django.utils.translation import gettext as _

from brokers.adapters.interfaces.browser import (
    ALL_CRITERIA,
    MessageSelection,
    ScanPage,
    check_selection,
    criteria_of,
    remainder,
)
from brokers.adapters.interfaces.messages import TASK_FAILURE_HEADER, Message, MessageSearch
from brokers.domain.console_queues import FAILED_TASK_QUEUE_PREFIX, TASK_OUTCOME_STREAM
from brokers.domain.errors import ClusterError
from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.messages import Place, find_by_task_id, is_canceled, is_native_delay_queue
from brokers.features.celery_tasks.outcomes import MAX_OUTCOME_BYTES, Outcome, decode_outcome
from brokers.features.celery_tasks.reader import TaskReader, mask_outcome, select_attempts
from brokers.features.celery_tasks.tasks import (
    ENDED_STATES,
    EVENT_DELAY_S,
    TASK_STATES,
    Task,
    TaskState,
    list_broker_states,
)
from brokers.features.messages.merge import Hit, MergedScan
from brokers.framework.message_audit import ALL_QUEUES, record_message_access
from brokers.framework.ui.selection_query import selection_from_query, selection_to_query
from brokers.models import Cluster
from brokers.text.naming import queue_name

logger = logging.getLogger(__name__)

QUEUED_STATES: Final = ("scheduled", "waiting", "retrying")
FAILED_STATES: Final = ("failed", "lost")
CRITERIA: Final = frozenset({"search", "ids", "since", "until"})
"""The fields of ``MessageSelection`` that a list of tasks supports."""
BACKLOG_PAGE_SIZE: Final = 500
"""The page size of a longer search for retries or canceled tasks, which the broker cannot filter."""
MAX_BATCH_SOURCES: Final = 256
"""The sources whose candidates share their lookups in all task queues."""
MAX_CACHED_TASKS: Final = 20_000
_ACKED: Final = ("acked", "unknown")

Entry = Task | Outcome
"""A masked task, or the masked outcome of a run that matched no message."""


@dataclass(frozen=True)
class TaskFilter:
    """Selects the tasks that meet all given criteria.

    The times of ``selection`` apply to the end of a task in a list of ended tasks, otherwise to its last message.
    """

    state: TaskState | None = None
    name: str = ""
    """A part of the name, or a pattern with ``*`` for all of it. The case is ignored."""
    queue: str = ""
    worker: str = ""
    """Like ``name``, but a complete name, which has an ``@``, matches only itself."""
    is_unresolved: bool = False
    """True for only the tasks that wait for an operator in a failed-task queue."""
    hides_dismissed: bool = False
    selection: MessageSelection = field(default_factory=MessageSelection)

    @classmethod
    def from_query(cls, query: QueryDict) -> Self:
        """Parse URL parameters. Raises a translated ``ValueError``, and ``RequestRejected``."""
        selection = selection_from_query(query)
        if unsupported := criteria_of(selection) - CRITERIA:
            raise ValueError(_("This list cannot be filtered by %s.") % ", ".join(sorted(unsupported)))
        state = next((state for state in TASK_STATES if state == query.get("state")), None)
        if state is None and query.get("state"):
            raise ValueError(_("The state must be one of: %s.") % ", ".join(TASK_STATES))
        task_filter = cls(
            state=state,
            name=query.get("name", "").strip(),
            queue=query.get("queue", ""),
            worker=query.get("worker", "").strip(),
            is_unresolved=query.get("unresolved", "") not in ("", "0"),
            selection=selection,
        )
        # This has the most search terms, so every other selection of the filter is valid too.
        check_selection(task_filter.select_copies(), ALL_CRITERIA)
        return task_filter

    def to_query(self) -> list[tuple[str, str]]:
        values = {
            "state": self.state or "",
            "name": self.name,
            "queue": self.queue,
            "worker": self.worker,
            "unresolved": "1" if self.is_unresolved else "",
        }
        return [
            *((key, value) for key, value in values.items() if value),
            *selection_to_query(self.selection),
        ]

    @property
    def is_search(self) -> bool:
        return bool(self.selection.search or self.selection.ids)

    @property
    def lists_failures(self) -> bool:
        return self.state in FAILED_STATES or self.is_unresolved

    def audit(self, cluster: Cluster, vhost: str) -> None:
        """Record that the principal of ``cluster`` reads this list."""
        record_message_access(
            cluster, "searched" if self.is_search else "viewed", (vhost, self.queue or ALL_QUEUES)
        )

    @property
    def name_pattern(self) -> str:
        return _to_pattern(self.name)

    @cached_property
    def _name_search(self) -> MessageSearch:
        return MessageSearch.parse(_add_terms(MessageSelection(), {"task": self.name_pattern}).search)

    def matches_name(self, name: str) -> bool:
        return all(term.matches_value(name) for term in self._name_search.terms)

    @property
    def is_worker_exact(self) -> bool:
        """Whether one worker is meant, so that ``celery@web1`` does not select ``celery@web10``."""
        return "@" in self.worker and "*" not in self.worker

    @property
    def worker_pattern(self) -> str:
        return self.worker if self.is_worker_exact else _to_pattern(self.worker)

    @cached_property
    def _worker_search(self) -> MessageSearch:
        return MessageSearch.parse(_add_terms(MessageSelection(), {"worker": self.worker_pattern}).search)

    def matches_worker(self, worker: str) -> bool:
        if self.is_worker_exact:
            return worker == self.worker
        return all(term.matches_value(worker) for term in self._worker_search.terms)

    def select_messages(self) -> MessageSelection:
        """Return the criteria that a broker can apply. They also select bodies with a matching field ``task``."""
        return _add_terms(self.selection, {"task": self.name_pattern})

    def select_copies(self) -> MessageSelection:
        """Return the criteria for the copies of the tasks in their failed-task queue."""
        failure = {"state": self.state or "", "worker": self.worker_pattern}
        terms = {f"{TASK_FAILURE_HEADER}.{name}": value for name, value in failure.items()}
        return _add_terms(self.select_messages(), terms)

    def matches(self, entry: Entry) -> bool:
        if isinstance(entry, Outcome):
            name = entry.name
            worker = entry.worker
        else:
            name = entry.last.message.task.name
            worker = entry.last.worker
        if self.is_unresolved and (isinstance(entry, Outcome) or entry.open_copy is None):
            return False
        copy = None if isinstance(entry, Outcome) else entry.last.copy
        if self.hides_dismissed and copy is not None and copy.resolution == "dismissed":
            return False
        return (
            self.state in (None, entry.state)
            and self.queue in ("", entry.queue)
            and self.matches_worker(worker)
            and self.matches_name(name)
        )


def _to_pattern(part: str) -> str:
    return f"*{part}*" if part and "*" not in part else part


def _add_terms(selection: MessageSelection, fields: dict[str, str]) -> MessageSelection:
    terms = [f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in fields.items() if value]
    return replace(selection, search=" ".join([selection.search, *terms]).strip())


class Kind(StrEnum):
    """The type of a source's rows. The values are ordered so that the fastest sources are searched first."""

    COPIES = "1"
    OPEN_RUNS = "2"
    """The messages whose IDs the workers hold."""
    OUTCOMES = "3"
    MESSAGES = "4"
    STAND_INS = "5"
    """The copies whose originals the history has lost. They are old, so the other sources mostly fill the page."""
    UNMATCHED = "6"
    """The outcomes without a message."""
    CANCELED = "7"
    """The queued messages, among which are the revoked tasks that no worker has discarded yet."""


class _Source(NamedTuple):
    kind: Kind
    queue: str
    selection: MessageSelection


class TaskList(MergedScan[Entry]):
    """One page of the tasks that match a filter. The key of a source is its ``Kind`` and its queue.

    Raises ``ValueError`` if the filter is not permitted, and ``ClusterError``.
    """

    def __init__(self, reader: TaskReader, task_filter: TaskFilter, page_size: int) -> None:
        self._reader = reader
        self._filter = task_filter
        self._existing = {queue.name for queue in reader.queues}
        if task_filter.queue and not reader.can_read(task_filter.queue):
            name = queue_name(reader.vhost, task_filter.queue)
            raise ValueError(_("The queue %s does not exist, or you may not read it.") % name)
        reader.cluster.masking.masker.reject_filter((reader.vhost, ""), task_filter.selection.ids)
        self._sources = {(source.kind.value, source.queue): source for source in self._choose_sources()}
        self._kinds = {source.kind for source in self._sources.values()}
        self._held_rows: dict[str, list[Message]] = {}
        self._tasks: dict[Place, Task | None] = {}
        adapter = reader.cluster.adapter()
        self._browser = adapter.unmasked().browser()
        self._search_browser = adapter.browser() if reader.mask else self._browser
        # A search of masked messages takes seconds in this process, and a batch cannot stop at the deadline.
        is_masked_search = bool(reader.mask and task_filter.select_messages().search)
        self._is_batched = reader.has_index and not is_masked_search
        super().__init__(self._sources, page_size, self._browser.max_concurrent_scans)

    def _choose_sources(self) -> Iterator[_Source]:
        reader = self._reader
        wanted = self._filter
        state = wanted.state
        messages = replace(wanted.select_messages(), history=True)
        # On RabbitMQ, each search of a queue would consume and requeue all of its messages.
        if reader.has_index and state in (None, "unknown", *FAILED_STATES):
            kind = Kind.COPIES if wanted.lists_failures else Kind.STAND_INS
            for name in reader.failed_task_queues:
                if wanted.queue in ("", name.removeprefix(FAILED_TASK_QUEUE_PREFIX)):
                    yield _Source(kind, name, replace(messages, history=not wanted.is_unresolved))
        if wanted.is_unresolved:
            return
        if state in (None, "scheduled", "retrying"):
            for name in reader.delay_queues:
                if wanted.queue in ("", name):
                    yield _Source(Kind.MESSAGES, name, select_attempts(name, messages))
        queues = [
            name
            for name in ([wanted.queue] if wanted.queue else reader.task_queues)
            if name in self._existing
            and name not in reader.queues_without_history
            and not is_native_delay_queue(name)
        ]
        has_outcomes = reader.subscription is not None
        if state in ENDED_STATES and not wanted.is_search:
            if has_outcomes:
                yield _Source(Kind.OUTCOMES, TASK_OUTCOME_STREAM, self._select_outcomes(wanted.queue or None))
            broker_states = list_broker_states(state) if reader.has_index else ()
            if broker_states:
                yield from (
                    _Source(Kind.MESSAGES, name, replace(messages, outcomes=broker_states)) for name in queues
                )
            if state == "revoked" and reader.has_index:
                queued = self._require_eta(replace(messages, history=False, outcomes=("ready", "unacked")))
                yield from (_Source(Kind.CANCELED, name, queued) for name in queues)
            return
        if state == "running" and reader.has_index and not wanted.is_search:
            yield from self._choose_running_sources(queues, messages)
            return
        if state in QUEUED_STATES and reader.has_index:
            messages = replace(messages, history=False)
        if state == "scheduled":
            messages = self._require_eta(messages)
        yield from (_Source(Kind.MESSAGES, name, messages) for name in queues)
        can_be_unmatched = state in (None, "unknown", *ENDED_STATES) and not wanted.queue
        # A search of the stored outcomes could reveal their masked texts.
        if (
            has_outcomes
            and can_be_unmatched
            and reader.can_read_vhost
            and not (reader.mask and wanted.is_search)
        ):
            yield _Source(Kind.UNMATCHED, TASK_OUTCOME_STREAM, self._select_outcomes(""))

    def _require_eta(self, messages: MessageSelection) -> MessageSelection:
        """Let the broker skip the messages without an ETA, unless masking could hide that header."""
        return messages if self._reader.mask else _add_terms(messages, {"eta": "*-*"})

    def _choose_running_sources(self, queues: Sequence[str], messages: MessageSelection) -> Iterator[_Source]:
        if (read_until := self._reader.observation.read_until) is None:
            return
        # A task counts as running from its ack until its events must have arrived.
        just_acked = replace(messages, outcomes=_ACKED, settled_since=read_until - EVENT_DELAY_S)
        for name in queues:
            yield _Source(Kind.OPEN_RUNS, name, replace(self._filter.selection, history=True))
            yield _Source(Kind.MESSAGES, name, just_acked)

    def _select_outcomes(self, queue: str | None) -> MessageSelection:
        wanted = self._filter
        selection = replace(wanted.selection, history=True)
        headers: dict[str, str | None] = {"state": wanted.state, "queue": queue}
        if not self._reader.mask:  # Otherwise, the progress of the search could confirm a guess.
            terms = {"name": wanted.name_pattern}
            if wanted.is_worker_exact:
                headers["worker"] = wanted.worker
            else:
                terms["worker"] = wanted.worker_pattern
            selection = _add_terms(selection, terms)
        return replace(
            selection, headers={name: value for name, value in headers.items() if value is not None}
        )

    def name_queue(self, key: QueueKey) -> str:
        return queue_name(self._reader.vhost, key[1])

    def choose_batch(self, keys: Sequence[QueueKey]) -> Sequence[QueueKey]:
        # The matches of one kind limit the time range in which the slower kinds are searched.
        same_kind = [key for key in keys[:MAX_BATCH_SOURCES] if key[0] == keys[0][0]]
        return same_kind if self._is_batched else keys[:1]

    def scan(self, key: QueueKey, end: int | None, count: int, resume_at: int | None) -> ScanPage:
        source = self._sources[key]
        if source.kind is Kind.OPEN_RUNS:
            return self._scan_open_runs(
                source, remainder(MessageSelection(end=end), resume_at, True).end, count
            )
        selection = replace(source.selection, end=end)
        if self.cutoff is not None:  # A source without matches would otherwise be searched to its start.
            since = (self.cutoff.at_ms - 1) / 1000
            selection = replace(selection, since=max(since, selection.since or 0))
        is_sparse = self._filter.state == "retrying" or source.kind is Kind.CANCELED
        if is_sparse and resume_at is not None:
            count = BACKLOG_PAGE_SIZE
        page = self._read(source, selection, count, resume_at)
        # The name is in a header, so a body that cannot be searched hides no match.
        return page if self._filter.is_search else replace(page, search_gaps={})

    def _read(
        self, source: _Source, selection: MessageSelection, count: int, resume_at: int | None
    ) -> ScanPage:
        is_stream = source.queue == TASK_OUTCOME_STREAM
        # Only the positions of messages are used, so masking matters only for the choice of the messages.
        browser = self._search_browser if selection.search and not is_stream else self._browser
        return browser.scan(
            (self._reader.vhost, source.queue),
            selection,
            count=count,
            max_bytes=MAX_OUTCOME_BYTES if is_stream else 0,
            newest_first=True,
            resume_at=resume_at,
        )

    def _scan_open_runs(self, source: _Source, end: int | None, count: int) -> ScanPage:
        if source.queue not in self._held_rows:
            self._held_rows[source.queue] = self._find_held_messages(source)
        rows = [row for row in self._held_rows[source.queue] if end is None or row["position"] < end]
        page = rows[:count]
        return ScanPage(
            page, page[-1]["position"] if len(rows) > count else None, len(page), len(rows) - len(page)
        )

    def _find_held_messages(self, source: _Source) -> list[Message]:
        """Return the messages that may be running, newest first. A task that is only prefetched is unacked."""
        open_runs = self._reader.open_runs
        started = {
            task_id for task_id, runs in open_runs.items() if any(item.run.is_running for item in runs)
        }
        browser = self._browser
        key = self._reader.vhost, source.queue
        rows = [
            *find_by_task_id(browser, key, source.selection, started, 0),
            *find_by_task_id(
                browser, key, replace(source.selection, outcomes=_ACKED), open_runs.keys() - started, 0
            ),
        ]
        return sorted(rows, key=lambda row: row["position"], reverse=True)

    def accept_newest(self, candidates: Mapping[QueueKey, dict[Hit, Message]]) -> dict[Hit, Entry]:
        """Compute the newest tasks of all sources together, because each lookup asks every task queue."""
        remaining = sorted((hit for rows in candidates.values() for hit in rows), reverse=True)
        entries: dict[Hit, Entry] = {}
        count = 2 * (self._page_size + 1)  # Earlier attempts are candidates too.
        while remaining and len(entries) <= self._page_size:
            hits = set(remaining[:count])
            del remaining[:count]
            count *= 2
            part = {key: {hit: rows[hit] for hit in rows.keys() & hits} for key, rows in candidates.items()}
            try:
                entries |= self._accept_together(part)
            except (
                ClusterError
            ) as error:  # ``accept`` repeats the lookup, and the page names each failed source.
                logger.info("Cannot read the newest tasks of %s: %s", self._reader.vhost, error)
                break
        return entries

    def _accept_together(self, candidates: Mapping[QueueKey, dict[Hit, Message]]) -> dict[Hit, Entry]:
        self._find_tasks(
            [
                Place(queue, hit.position)
                for (kind, queue), rows in candidates.items()
                for hit, row in rows.items()
                if queue != TASK_OUTCOME_STREAM and self._may_match(Kind(kind), row)
            ]
        )
        return {
            hit: entry for key, rows in candidates.items() for hit, entry in self.accept(key, rows).items()
        }

    def accept(self, key: QueueKey, messages: dict[Hit, Message]) -> dict[Hit, Entry]:
        source = self._sources[key]
        if source.queue == TASK_OUTCOME_STREAM:
            entries = self._join_outcomes(messages)
        else:
            places = {
                hit: Place(source.queue, hit.position)
                for hit, row in messages.items()
                if self._may_match(source.kind, row)
            }
            tasks = self._find_tasks(list(places.values()))
            entries = {
                hit: tasks[place]
                for hit, place in places.items()
                if place in tasks and self._choose_candidate(tasks[place]) == (source.kind, place)
            }
        return {hit: entry for hit, entry in entries.items() if self._filter.matches(entry)}

    def _may_match(self, kind: Kind, row: Message) -> bool:
        """Return False if the headers rule out the state. That saves reading the tasks of a whole backlog."""
        if kind is Kind.CANCELED and not row.get("masked", False):
            return is_canceled(row)
        return (
            self._filter.state != "retrying" or row.get("masked", False) or row["headers"].get("retries") != 0
        )

    def _find_tasks(self, places: Sequence[Place]) -> dict[Place, Task]:
        if missing := [place for place in places if place not in self._tasks]:
            if len(self._tasks) > MAX_CACHED_TASKS:
                self._tasks = {place: self._tasks[place] for place in places if place in self._tasks}
            self._tasks |= dict.fromkeys(missing) | self._reader.find_at(missing)
        return {place: task for place in places if (task := self._tasks[place]) is not None}

    def _join_outcomes(self, rows: dict[Hit, Message]) -> dict[Hit, Entry]:
        outcomes = {
            hit: outcome
            for hit, row in rows.items()
            if (outcome := decode_outcome(self._reader.vhost, row)) is not None
        }
        tasks = self._find_tasks(
            [Place(item.queue, item.position) for item in outcomes.values() if item.queue]
        )
        entries: dict[Hit, Entry] = {}
        for hit, outcome in outcomes.items():
            place = Place(outcome.queue, outcome.position)
            if not outcome.queue and self._reader.can_read_vhost:
                entries[hit] = mask_outcome(self._reader.mask, outcome)
            elif place in tasks and self._is_listed_for(tasks[place], outcome):
                entries[hit] = tasks.pop(place)
        return entries

    def _is_listed_for(self, task: Task, outcome: Outcome) -> bool:
        decisive = task.last.outcome
        if decisive is None or decisive.run != outcome.run:
            return False
        return self._choose_candidate(task) == (Kind.OUTCOMES, Place(outcome.queue, outcome.position))

    def _choose_candidate(self, task: Task) -> tuple[Kind, Place]:
        """Return the one source and message for which ``task`` is listed."""
        last = task.last
        if last.copy is not None and self._filter.lists_failures:
            return Kind.COPIES, last.copy.place
        if last.copy is not None and last.copy.is_original_gone:
            return Kind.STAND_INS, last.copy.place
        if Kind.OUTCOMES in self._kinds and last.outcome is not None and last.reason != "by_broker":
            return Kind.OUTCOMES, last.message.place
        if Kind.CANCELED in self._kinds and last.reason == "canceled":
            return Kind.CANCELED, last.message.place
        # A running task has a worker exactly if it has an open run.
        is_held = Kind.OPEN_RUNS in self._kinds and bool(last.worker)
        return Kind.OPEN_RUNS if is_held else Kind.MESSAGES, last.message.place

    def read_page(self) -> list[Entry]:
        """Return the entries of all ``hits``, newest first."""
        entries = self._read_entries(self.group_hits(self.hits))
        return [entries[hit] for hit in sorted(entries, reverse=True)]

    def read_entries(self, key: QueueKey, hits: Sequence[Hit]) -> dict[Hit, Entry]:
        """Return the entries of ``hits``. Those of earlier requests are read again, if they still match."""
        return self._read_entries({key: hits})

    def _read_entries(self, by_source: Mapping[QueueKey, Sequence[Hit]]) -> dict[Hit, Entry]:
        entries = {
            hit: self.matches[hit] for hits in by_source.values() for hit in hits if hit in self.matches
        }
        rows = {
            key: self._read_rows(key, [hit for hit in hits if hit not in entries])
            for key, hits in by_source.items()
        }
        return entries | self._accept_together(rows)

    def _read_rows(self, key: QueueKey, hits: Sequence[Hit]) -> dict[Hit, Message]:
        by_position = {hit.position: hit for hit in hits}
        selection = MessageSelection(history=True, positions=tuple(sorted(by_position)))
        rows: dict[Hit, Message] = {}
        resume_at = None
        while hits:
            page = self._read(self._sources[key], selection, len(hits), resume_at)
            rows |= {by_position[row["position"]]: row for row in page.messages}
            if (resume_at := page.resume_at) is None:
                break
        return rows
