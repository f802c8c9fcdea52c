"""Changes to directories that survive a power failure."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Make the names in the directory ``path`` durable."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def create_directory(
    path: Path, mode: int = 0o700, sync: Callable[[Path], None] = sync_directory, *, parents: bool = True
) -> None:
    """Create ``path`` if it is missing, so that a power failure cannot remove it.

    Syncing a directory does not make its own name durable, so ``sync`` is called with the parent of each new one.
    As with ``Path.mkdir``, ``parents`` creates missing parents, to which ``mode`` does not apply.
    """
    if path.is_dir():
        return
    if parents and not path.parent.exists():
        create_directory(path.parent, 0o777, sync)
    path.mkdir(mode=mode, exist_ok=True)
    try:
        if os.access(path.parent, os.R_OK):
            sync(path.parent)
        else:  # A directory that is only writable cannot be opened for a sync.
            os.sync()
    except OSError:
        with suppress(OSError):
            path.rmdir()  # Otherwise the next call would skip the sync.
        raise
