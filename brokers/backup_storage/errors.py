"""Backup exceptions."""

from __future__ import annotations

from brokers.domain.errors import ClusterError, ClusterUnavailable


class BackupError(ClusterError):
    """A backup cannot be written, read or validated. The message is shown to the operator."""


class KeyMismatch(BackupError):
    """A document names another signing key than the configured one."""


class StoreFailed(BackupError):
    """The store reported an error, so the state of the file is unknown."""


class StoreFull(StoreFailed):
    """A file was not written, because the disk has too little free space."""


class StoreUnavailable(StoreFailed, ClusterUnavailable):
    """The backup store is unreachable. Like an unavailable cluster, this can be retried."""
