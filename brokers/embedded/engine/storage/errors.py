"""Exceptions raised by the storage layer."""

from __future__ import annotations

from pathlib import Path

from brokers.embedded.engine.core.raft.records import UnreadableRecord


class StorageError(Exception):
    """Base class of the exceptions that affect the whole log."""


class FolderInUse(StorageError):
    """Another process has the log's folder open."""

    def __init__(self, folder: Path) -> None:
        super().__init__(
            f"the log in {folder} is in use by another process; stop that node first, or give this one "
            f"another data folder"
        )
        self.folder = folder


class UnsupportedFormat(StorageError):
    """A file was written by a newer release. It is neither read nor modified."""

    def __init__(self, path: Path, version: int, max_version: int) -> None:
        super().__init__(
            f"{path} has format version {version}, but this release supports versions up to "
            f"{max_version}; start the release that wrote it (nothing was changed)"
        )
        self.path = path
        self.version = version


class DamagedRecord(UnreadableRecord):
    """A record on disk is corrupt. Unlike a ``StorageError``, this affects only one Raft group."""

    def __init__(self, group: int, index: int, path: Path, offset: int) -> None:
        super().__init__(
            f"record {index} of Raft group {group} is damaged: checksum failed in {path} at byte {offset}; "
            "try again after the node has repaired it"
        )
        self.group = group
        self.index = index
        self.path = path
        self.offset = offset


class LogFailed(StorageError):
    """A write or fsync failed, so the disk contents are unknown and the log rejects further records.

    The operation is never retried. After a failed fsync, the kernel may drop the dirty pages and mark them
    clean, so a later successful fsync proves nothing (Rebello et al., "Can Applications Recover from fsync
    Failures?", ATC 2020). The process must exit and recover from disk.
    """

    def __init__(self, cause: BaseException) -> None:
        super().__init__(f"the log failed and accepts no more records: {cause}; restart the node")
        self.cause = cause


class LogFull(StorageError):
    """The disk is full. Pending records stay queued and are written when space becomes available."""

    def __init__(self, folder: Path, cause: OSError) -> None:
        super().__init__(
            f"no disk space for the log in {folder}: {cause}; free some disk space (no data was lost)"
        )
        self.folder = folder
        self.cause = cause


class LogClosed(StorageError):
    """The log was closed."""

    def __init__(self) -> None:
        super().__init__("the Raft log is closed and accepts no more operations")
