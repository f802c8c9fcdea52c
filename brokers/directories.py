"""Changes to directories that survive a power failure."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Make the names in the directory ``path`` durable."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def create_directory(path: Path, mode: int = 0o700, sync: Callable[[Path], None] = sync_directory) -> None:
    """Create ``path`` and its parents if they are missing, so that a power failure cannot remove them.

    Syncing a directory does not make its own name durable, so ``sync`` is called with the parent of each new one.
    As with ``Path.mkdir``, ``mode`` does not apply to the parents.
    """
    if path.is_dir():
        return
    if not path.parent.exists():
        create_directory(path.parent, 0o777, sync)
    path.mkdir(mode=mode, exist_ok=True)
    sync(path.parent)
