"""Counts the messages of a replay that were already redriven or replayed.

See docs/design/queues.md#delivery-journal.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property
from itertools import chain
from typing import Final, NamedTuple

from django.db.models import Q

from brokers import models
from brokers.adapters.interfaces.browser import MessageDigests, MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.republishing import INSPECTION_TIMEOUT_S
from brokers.domain.console_queues import find_failed_task_source
from brokers.domain.counts import UNKNOWN, ZERO, Count
from brokers.domain.errors import ClusterError, NotFound
from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.operations.parameters import JsonObject
from brokers.framework.operations.results import StoredModel
from brokers.framework.operations.selection import MessageParameters
from brokers.system import clock
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _

REPLAY: Final = "replay"
REDRIVE: Final = "redrive"
RETRY: Final = "retry-tasks"
RETRY_ALL: Final = "retry-all-tasks"
REPUBLISHING_TYPES: Final = (REPLAY, REDRIVE, RETRY, RETRY_ALL)
MAX_OPERATIONS: Final = 200
MAX_CONSOLE_SKEW_S: Final = 60.0
MAX_NODE_SKEW_S: Final = 1.0
_DEAD_LETTERED: Final = MessageSelection(history=True, outcomes=("dead_lettered",))

_log = logging.getLogger(__name__)


class _Progress(StoredModel):
    """The fields of a stored cursor or result that show how far a replay or a redrive got."""

    at: int | None = None
    done: int = 0
    unroutable: int = 0


class _Origins(StoredModel):
    origins: tuple[str, ...] = ()


class _Redrives(StoredModel):
    redrives: tuple[JsonObject, ...] = ()


class _EarlierOperation(NamedTuple):
    type_name: str
    params: MessageParameters
    started_at: float
    has_reached_end: bool
    progress: _Progress
    origins: tuple[str, ...]
    """The queues to which a redrive returned its messages. Empty if it had another destination."""


@dataclass
class _Republished:
    """The positions of the messages of one queue that were published again."""

    certain: set[int] = field(default_factory=set)
    possible: set[int] = field(default_factory=set)
    is_complete: bool = True
    """False if any other message may have been published again too."""

    @property
    def is_empty(self) -> bool:
        return self.is_complete and not self.certain and not self.possible

    def count_by_digest(self, messages: MessageDigests) -> tuple[Counter[int], Counter[int]]:
        """Return how many of ``messages`` were at least, and at most, published again."""
        at_least = Counter[int]()
        at_most = Counter[int]()
        for position, digest in messages.by_position.items():
            is_certain = position in self.certain
            at_least[digest] += 1 if is_certain else 0
            at_most[digest] += 1 if is_certain or position in self.possible or not self.is_complete else 0
        return at_least, at_most


def count_repeats(row: models.Cluster, cluster: Cluster, resolved: MessageParameters) -> Count:
    """Count the selected messages that were redriven or replayed, themselves or as dead letters.

    If the count is not known, its ``known_part`` is a lower bound.
    """
    try:
        return _RepeatCounter(row, cluster.unmasked(), resolved).count()
    except ClusterError as error:
        _log.info("Cannot count the messages of %s that were published again: %s", resolved.name, error)
        return UNKNOWN


def describe_repeats(repeats: Count) -> str:
    if repeats.is_zero:
        return _("No earlier redrive or replay of these messages is recorded.")
    if repeats.is_known:
        return format_plural(
            "%(count)s of these messages was already redriven or replayed.",
            "%(count)s of these messages were already redriven or replayed.",
            repeats.known_part,
        )
    if repeats.known_part:
        return format_plural(
            "At least %(count)s of these messages was already redriven or replayed.",
            "At least %(count)s of these messages were already redriven or replayed.",
            repeats.known_part,
        )
    return _(
        "It is unknown how many of these messages were already redriven or replayed. Check the operation log."
    )


class _RepeatCounter:
    """A dead letter does not record its former position, so it is related to its original by a digest.

    Messages with equal digests cannot be told apart. The count is exact if every assignment gives the same one.
    """

    def __init__(self, row: models.Cluster, cluster: Cluster, params: MessageParameters) -> None:
        self._row = row
        self._cluster = cluster
        self._browser = cluster.browser()
        self._params = params
        self._selection = params.selection
        self._has_journal = "outcomes" in self._browser.criteria(True)
        self._deadline = clock.monotonic() + INSPECTION_TIMEOUT_S
        self._is_complete = True

    def count(self) -> Count:
        source = self._params.name
        operations = self._find_operations()
        own = self._find_republished(source, operations.get(source, []))
        others = {
            name: self._find_republished(name, operations.get(name, []))
            for name in sorted(self._find_related_queues(operations) - {source})
        }
        others = {name: republished for name, republished in others.items() if not republished.is_empty}
        if own.is_empty and not others:
            return ZERO if self._is_complete else UNKNOWN
        selected = self._require(self._read(source, self._selection))
        at_least, at_most = own.count_by_digest(selected)
        for name, republished in others.items():
            for messages, twins in self._find_twins(selected, name):
                lower, upper = _transfer_counts(messages, twins, republished)
                at_least |= lower
                at_most += upper
        at_most &= Counter(selected.by_position.values())
        repeats = at_least.total()
        is_exact = repeats == self._params.count or (self._is_complete and repeats == at_most.total())
        return Count.exact(repeats) if is_exact else Count.exact(repeats) + UNKNOWN

    @cached_property
    def _since(self) -> float:
        """The Unix time at which the oldest selected message arrived, or 0."""
        pages = self._browser.pages(self._params.source, self._selection, count=1, max_bytes=0)
        return next((message["at"] or 0.0 for page in pages for message in page.messages), 0.0)

    @cached_property
    def _dead_letter_queues(self) -> dict[str, bool]:
        """The dead-letter queues of the virtual host, and whether the source may dead-letter to each."""
        return {
            queue.name: self._params.name in queue.sources or queue.source_count > len(queue.sources)
            for queue in self._cluster.dead_letters().queues()
            if queue.vhost == self._params.vhost
        }

    def _find_operations(self) -> dict[str, list[_EarlierOperation]]:
        """Return the operations that ran after the oldest selected message had arrived, by their queue."""
        if not self._row.pk:  # An unsaved cluster has no operation log.
            self._is_complete = False
            return {}
        since = datetime.fromtimestamp(max(0.0, self._since - MAX_CONSOLE_SKEW_S), UTC)
        kinds = [kind for name in REPUBLISHING_TYPES for kind in models.Operation.kinds_of(name)]
        rows = self._row.operations.filter(
            Q(finished=None) | Q(finished__gte=since), kind__in=kinds, started__isnull=False
        )[: MAX_OPERATIONS + 1]
        if len(rows) > MAX_OPERATIONS:
            self._is_complete = False
        by_queue = defaultdict(list)
        for operation in chain.from_iterable(map(_read_operations, rows)):
            if operation.params.vhost == self._params.vhost:
                by_queue[operation.params.name].append(operation)
        return by_queue

    def _find_related_queues(self, operations: dict[str, list[_EarlierOperation]]) -> set[str]:
        """Return the queues that may have held a dead letter, or the original, of a selected message."""
        names = {name for name, is_target in self._dead_letter_queues.items() if is_target}
        if self._has_journal:  # Reading a queue shows whether it is related.
            return names | operations.keys()
        is_dead_letter_queue = self._params.name in self._dead_letter_queues
        for name, earlier in operations.items():
            redrives = [operation for operation in earlier if operation.type_name == REDRIVE]
            if is_dead_letter_queue or any(self._may_have_moved_ours(redrive) for redrive in redrives):
                names.add(name)
        return names

    def _may_have_moved_ours(self, redrive: _EarlierOperation) -> bool:
        return not redrive.origins or self._params.name in redrive.origins

    def _find_republished(self, name: str, operations: Sequence[_EarlierOperation]) -> _Republished:
        republished = _Republished()
        redrives = [operation for operation in operations if operation.type_name == REDRIVE]
        if redrives or (self._has_journal and name in self._dead_letter_queues):
            self._add_redriven(republished, name, redrives)
        for operation in operations:
            if operation.type_name == REPLAY:
                self._add_replayed(republished, name, operation)
            elif operation.type_name != REDRIVE:  # It does not record the positions.
                republished.is_complete = False
        return republished

    def _add_redriven(
        self, republished: _Republished, name: str, redrives: Sequence[_EarlierOperation]
    ) -> None:
        since = min(
            [self._since - MAX_NODE_SKEW_S, *(redrive.started_at - MAX_NODE_SKEW_S for redrive in redrives)]
        )
        selection = MessageSelection(history=True, outcomes=("redriven",), settled_since=max(0.0, since))
        redriven = self._read(name, selection)
        republished.certain.update(redriven.by_position)
        # The journal lacks the messages that retention has removed, and the last second before a crash.
        is_journaled = len(redriven.by_position) >= sum(redrive.progress.done for redrive in redrives)
        if redriven.is_complete and is_journaled and all(redrive.has_reached_end for redrive in redrives):
            return
        if name == self._params.name or not redrives or any(map(self._may_have_moved_ours, redrives)):
            republished.is_complete = False

    def _add_replayed(self, republished: _Republished, name: str, replay: _EarlierOperation) -> None:
        """Evaluate the selection of a replay again. It was bounded, so it has not gained any messages."""
        selection = replay.params.selection
        is_source = name == self._params.name
        if is_source:
            end = min(selection.end or 0, self._selection.end or 0)
            selection = replace(selection, first=max(selection.first, self._selection.first), end=end)
            if selection.first >= end:
                return
        try:
            replayed = self._browser.digests((self._params.vhost, name), selection, "", self._deadline)
        except NotFound:  # The positions belong to a deleted queue.
            republished.is_complete &= is_source
            return
        republished.is_complete &= replayed.is_complete
        progress = replay.progress
        for position in replayed.by_position:
            is_handled = replay.has_reached_end or position < (progress.at or 0)
            is_certain = is_handled and not progress.unroutable
            (republished.certain if is_certain else republished.possible).add(position)

    def _find_twins(
        self, selected: MessageDigests, name: str
    ) -> Iterable[tuple[MessageDigests, MessageDigests]]:
        """Yield selected messages, and the messages of the queue ``name`` among which their twins are."""
        source = self._params.name
        in_range = replace(_DEAD_LETTERED, first=self._selection.first, end=self._selection.end)
        positions = (
            self._require(self._read(source, in_range)).by_position.keys() & selected.by_position.keys()
        )
        if positions:
            originals = MessageDigests({position: selected.by_position[position] for position in positions})
            arrivals = MessageSelection(history=True, since=max(0.0, self._since - MAX_NODE_SKEW_S))
            yield originals, self._read(name, arrivals, died_in=source)
        dead_letters = self._require(self._read(source, self._selection, died_in=name))
        if dead_letters.by_position:
            yield dead_letters, self._read(name, _DEAD_LETTERED)

    def _read(self, name: str, selection: MessageSelection, died_in: str = "") -> MessageDigests:
        try:
            return self._browser.digests((self._params.vhost, name), selection, died_in, self._deadline)
        except ClusterError as error:
            _log.info("Cannot read which messages of %s were published again: %s", name, error)
            return MessageDigests(is_complete=False)

    def _require(self, digests: MessageDigests) -> MessageDigests:
        self._is_complete &= digests.is_complete
        return digests


def _transfer_counts(
    messages: MessageDigests, twins: MessageDigests, republished: _Republished
) -> tuple[Counter[int], Counter[int]]:
    """Return how many of ``messages`` have, at least and at most, a twin that was published again."""
    totals = Counter(messages.by_position.values())
    if not twins.is_complete:
        return Counter(), totals
    twin_totals = Counter(twins.by_position.values())
    at_least, at_most = republished.count_by_digest(twins)
    untouched = twin_totals - at_least
    return (totals & twin_totals) - untouched, totals & at_most if republished.is_complete else totals


def _read_operations(row: models.Operation) -> Iterator[_EarlierOperation]:
    """Yield the operation once for each queue. A redrive of failed tasks is also a retry in their own queue."""
    if row.type_name == RETRY_ALL:
        for stored in _Redrives.load(row.params).redrives:
            yield _read_operation(row, RETRY, MessageParameters(vhost=stored["vhost"], name=stored["queue"]))
        return
    params: MessageParameters = OPERATION_TYPES[row.type_name].load(row.params)
    yield _read_operation(row, row.type_name, params)
    if (task_queue := find_failed_task_source(params.name)) is not None:
        yield _read_operation(row, RETRY, MessageParameters(vhost=params.vhost, name=task_queue))


def _read_operation(row: models.Operation, type_name: str, params: MessageParameters) -> _EarlierOperation:
    has_reached_end = row.state in (models.Operation.State.DONE, models.Operation.State.PARTIAL)
    return _EarlierOperation(
        type_name=type_name,
        params=params,
        started_at=(row.started or row.created).timestamp(),
        has_reached_end=has_reached_end,
        progress=_Progress.load(row.result if has_reached_end else row.cursor),
        origins=_Origins.load(row.params).origins,
    )
