"""Write an archive's manifest: resume after a restart, record archiving rounds and start new segment files."""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Final, Self

import msgspec

from brokers.backup_storage.archive.chunks import merge_chunks
from brokers.backup_storage.archive.coverage import Gap, Key, Reason, advance
from brokers.backup_storage.archive.manifest import (
    INITIAL_CHAIN_HASH,
    ArchiveHead,
    ArchiveSegment,
    Deletion,
    Round,
    create_archive,
    identity_file_content,
    read_head,
    read_segment,
    segment_path,
    write_head,
    write_segment,
)
from brokers.backup_storage.archive.queue_index import ArchivedLogs
from brokers.backup_storage.archive.store import IDENTITY_FILE, ArchiveStore, Fence, check_epoch
from brokers.backup_storage.errors import BackupError, KeyMismatch, StoreFailed
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.parts import get_file, put_file
from brokers.system import clock
from brokers.text.json_input import load_json
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

MAX_IDENTITY_BYTES: Final = 1_000
MAX_SEGMENT_ROUNDS: Final = 64
MAX_SEGMENT_FRAMES: Final = 4_000
"""A new manifest segment starts after this many archiving rounds or batches of log entries."""


class ManifestWriter:
    """The manifest of one archive. Only one process may write it at a time."""

    def __init__(
        self,
        store: ArchiveStore,
        keys: Keys,
        segment: ArchiveSegment,
        head: ArchiveHead,
        archived_logs: ArchivedLogs,
    ) -> None:
        self.head = head
        self.segment = segment
        self.archived_logs = archived_logs
        self._store = store
        self._keys = keys

    @classmethod
    def open(
        cls,
        store: ArchiveStore,
        keys: Keys,
        name: str,
        cluster_name: str,
        last_known_round: int,
        fence: Fence,
    ) -> Self:
        """Resume after the last intact round. Later rounds that were lost become a gap.

        Raises BackupError if the store does not have this archive, the key is not the archive's, or a site with a
        higher epoch has written it.
        """
        head = verify_archive_identity(store, keys, name)
        store.claim(name, fence, 0 if head is None else head.epoch)
        head = verify_archive_identity(store, keys, name)  # The previous writer may have finished a round.
        paths = store.list_folder(name, "segments")
        numbers = {int(path.removeprefix("segments/").partition(".")[0]) for path in paths}
        if head is not None:
            # A listing can be incomplete, and everything after the loaded segment is deleted below.
            numbers.update(range(head.first, head.segment + 1))
        segments = (load_segment(store, keys, name, number) for number in sorted(numbers, reverse=True))
        loaded = next(filter(None, segments), None)
        if verify_archive_identity(store, keys, name) != head:
            raise BackupError(f"archive {name} changed while it was opened; is another archiver running?")
        if loaded is None:
            archived_logs = ArchivedLogs()
            empty = ArchiveHead(name, 1, 0, INITIAL_CHAIN_HASH, 0.0)
            segment = _new_segment(store, keys, ("", cluster_name), empty, archived_logs)
        else:
            segment, archived_logs = loaded
            for round_ in segment.rounds:
                apply_round(archived_logs, round_)
        writer = cls(store, keys, segment, segment.head, archived_logs)
        # The head file is older if the previous writer stopped after it had written the segment.
        if head is not None and (head.segment, head.chain) == (segment.number, segment.head.chain):
            writer.head = head
        # The segment has the epoch if the head file is lost.
        check_epoch(name, writer.head.epoch, fence.epoch)
        known_round = max(last_known_round, 0 if head is None else head.round)
        if known_round > writer.head.round or (head is None and last_known_round):
            logger.error("archive %s has lost its head or the rounds after %d", name, writer.head.round)
            gap = Gap(writer.head.moment or clock.time(), None, "damage")
            writer.head = replace(writer.head, gaps=(*writer.head.gaps, gap))
        store.remove(name, [path for path in paths if path > segment_path(segment.number)])
        if loaded is None or writer.head != head:  # A full store must open, so that it can be pruned.
            writer._write_segment()
        store.check_fence(name)
        writer._delete_orphaned_chunks()
        return writer

    def check_head(self) -> None:
        """Raise BackupError unless the store still has the head that was written last."""
        if verify_archive_identity(self._store, self._keys, self.head.archive) != self.head:
            raise BackupError(
                _("the head of archive %(name)s in %(store)s was deleted or replaced")
                % {"name": self.head.archive, "store": self._store.url}
            )

    def append(
        self,
        round_: Round,
        lagging: Mapping[Key, Reason],
        *,
        deletions: Sequence[Deletion] = (),
        is_new_timeline: bool = False,
    ) -> None:
        """Record an archiving round whose files are already stored.

        A round without changes only advances the head. ``lagging`` are the queues that the round did not archive.
        """
        head = self.head
        moment = round_.moment
        previous = head.moment or moment
        gaps = (*head.gaps, Gap(previous, moment, "timeline")) if is_new_timeline else head.gaps
        gaps = advance(gaps, previous, moment, lagging)
        earliest = head.earliest
        if earliest is None and not lagging:
            earliest = moment
            gaps = tuple(gap for gap in gaps if gap.reason == "damage")
        head = replace(head, moment=moment, earliest=earliest, gaps=gaps, behind=len(round_.behind))
        if self._is_idle(round_):
            self.update_head(head)
            return
        apply_round(self.archived_logs, round_)
        segment = self.segment
        files = [round_.definitions, *(base.listing for base in round_.bases)]
        self.segment = replace(
            segment, rounds=(*segment.rounds, round_), deletions=(*segment.deletions, *deletions)
        )
        self.head = replace(
            head,
            round=round_.number,
            chain=round_.chain_hash(head.chain),
            timeline=head.timeline + 1 if is_new_timeline else head.timeline,
            queues=len(self.archived_logs.queues),
            written=head.written + sum(item.size for item in (*round_.frames, *files) if item is not None),
            last_deletion=moment if deletions else head.last_deletion,
        )
        self._write_segment()
        if (
            len(self.segment.rounds) >= MAX_SEGMENT_ROUNDS
            or sum(len(r.frames) for r in self.segment.rounds) >= MAX_SEGMENT_FRAMES
        ):
            self._roll_segment()

    def update_head(self, head: ArchiveHead) -> None:
        """Rewrite the head file."""
        self.head = head
        write_head(self._store, self._keys, head)

    def add_gaps(self, gaps: Sequence[Gap]) -> None:
        """Record gaps in earlier rounds, unless they were recorded before the archiver restarted."""
        self.update_head(replace(self.head, gaps=tuple(dict.fromkeys((*self.head.gaps, *gaps)))))

    def restart(self, groups: Collection[int], damaged_since: float) -> None:
        """Recover from damaged files by archiving the Raft ``groups`` and the definitions again from scratch.

        Records the gaps, and starts a manifest segment that depends on none of their stored data.
        """
        gaps = [Gap(damaged_since, None, "damage")]
        gaps += [
            Gap(self.head.moment, None, "restart", self.archived_logs.queues.pop(group).key)
            for group in groups
        ]
        self.archived_logs.definitions = None
        self.head = replace(self.head, gaps=(*self.head.gaps, *gaps))
        self.start_segment(self.segment.cluster_id)

    def start_segment(self, cluster_id: str) -> None:
        """Start a new manifest segment for the next archiving rounds of the cluster ``cluster_id``."""
        self.head = replace(self.head, segment=self.segment.number + 1)
        cluster = cluster_id, self.segment.cluster_name
        self.segment = _new_segment(self._store, self._keys, cluster, self.head, self.archived_logs)
        self._write_segment()

    def _write_segment(self) -> None:
        self.segment = replace(self.segment, head=self.head)
        write_segment(self._store, self._keys, self.segment)
        write_head(self._store, self._keys, self.head)

    def _is_idle(self, round_: Round) -> bool:
        has_changes = round_.frames or round_.gone or round_.begun or round_.bases or round_.definitions
        behind = set(round_.behind)
        all_applied = all(
            archived_log.cut == archived_log.end or group in behind
            for group, archived_log in self.archived_logs.queues.items()
        )
        return not has_changes and all_applied and round_.behind == self.archived_logs.behind

    def _roll_segment(self) -> None:
        """Close the current manifest segment, merge its log entry files into one, and start the next segment."""
        store = self._store
        closed = self.segment
        rounds = merge_chunks(store, closed.archive, closed.rounds)
        write_segment(store, self._keys, replace(closed, rounds=rounds))
        self.start_segment(closed.cluster_id)
        before, after = ({round_.chunk for round_ in round_list} for round_list in (closed.rounds, rounds))
        store.remove(closed.archive, sorted(before - after - {""}))

    def _delete_orphaned_chunks(self) -> None:
        """Delete log entry files that a killed process wrote but did not record in the manifest."""
        archive = self.segment.archive
        referenced = {round_.chunk for round_ in self.segment.rounds}
        present = self._store.list_folder(archive, "chunks")
        spans = {path: _round_range(path) for path in present}
        bundles = [(first, last) for first, last in spans.values() if first < last]
        first_round = self.segment.rounds[0].number if self.segment.rounds else self.head.round + 1
        self._store.remove(
            archive,
            [
                path
                for path, (first, last) in spans.items()
                if path not in referenced
                and (
                    first >= first_round
                    or (first == last and any(low <= first <= high for low, high in bundles))
                )
            ],
        )


def verify_archive_identity(store: ArchiveStore, keys: Keys, name: str) -> ArchiveHead | None:
    """Verify that ``store`` has the archive ``name``, and return its head, or None if that is missing or corrupt.

    Either the identity file or the signed head proves it. Raises BackupError if neither does.
    """
    is_identified = store.exists(name, IDENTITY_FILE) and (
        store.read_slice(name, IDENTITY_FILE, 0, MAX_IDENTITY_BYTES) == identity_file_content(keys, name)
    )
    try:
        head = read_head(store, keys, name)
    except StoreFailed:
        raise
    except BackupError as error:
        if is_identified:
            return None
        if isinstance(error, KeyMismatch):
            raise KeyMismatch(
                _(
                    "archive %s was signed with another key, so it cannot be continued: if you have set or changed "
                    "MQ_BACKUP_KEY, start a new archive with 'mqconsole archive on --new'; otherwise use the "
                    "previous MQ_BACKUP_KEY or, if there was none, the previous MQ_SECRET_KEY"
                )
                % name
            ) from error
        raise BackupError(
            _(
                "cannot find archive %(name)s in %(store)s (%(error)s); mount the store, or start a new archive "
                "if this one is lost"
            )
            % {"name": name, "store": store.url, "error": error}
        ) from error
    if not is_identified:
        create_archive(store, keys, name)
    return head


def load_segment(
    store: ArchiveStore, keys: Keys, name: str, number: int
) -> tuple[ArchiveSegment, ArchivedLogs] | None:
    """Return a segment and the state before it, or None if either file is missing or corrupt."""
    try:
        segment = read_segment(store, keys, name, number)
        return segment, read_initial_logs(store, keys, segment)
    except StoreFailed:
        raise
    except BackupError as error:
        logger.debug("segment %d of archive %s is unusable: %s", number, name, error)
        return None


def read_initial_logs(store: ArchiveStore, keys: Keys, segment: ArchiveSegment) -> ArchivedLogs:
    """Return the state of all archived queues at the start of a manifest segment. Raises BackupError."""
    raw = get_file(store, keys, segment.archive, segment.carry, encrypted=segment.encrypted)
    try:
        return msgspec.convert(load_json(raw), ArchivedLogs, str_keys=True)
    except ValueError as error:
        raise BackupError(
            f"cannot parse {segment.carry.path} of archive {segment.archive}: {error}"
        ) from error


def apply_round(archived_logs: ArchivedLogs, round_: Round) -> None:
    """Update the archived queues in ``archived_logs`` with the next round. Raises BackupError on a log gap."""
    try:
        archived_logs.add(round_)
    except (KeyError, ValueError) as error:
        raise BackupError(f"the archive's rounds are not contiguous: {error}") from error


def _new_segment(
    store: ArchiveStore, keys: Keys, cluster: tuple[str, str], head: ArchiveHead, archived_logs: ArchivedLogs
) -> ArchiveSegment:
    raw = json.dumps(asdict(archived_logs)).encode()
    carry = put_file(store, keys, head.archive, f"carry/{head.segment:08}.json.zst", raw)
    return ArchiveSegment(
        head.archive, *cluster, keys.encrypting is not None, head.segment, head.chain, carry, head
    )


def _round_range(path: str) -> tuple[int, int]:
    first, _, last = path.removeprefix("chunks/").removesuffix(".mqa").partition("-")
    return int(first), int(last or first)
