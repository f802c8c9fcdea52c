"""Atomic file writes and inter-process file locks."""

from __future__ import annotations

import fcntl
import os
import resource
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from brokers.system.directories import create_directory, sync_directory


def write_atomically(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replace ``path`` with ``data`` atomically. The new content is durable when this returns."""
    create_directory(path.parent)
    with _replacing(path, mode) as file:
        file.write(data)


@contextmanager
def open_output(path: Path) -> Iterator[BinaryIO]:
    """Open the output file of a command. It is replaced atomically if the block succeeds.

    Symbolic links are followed. An existing file keeps its mode and owner, and a new one is private. Pipes, devices
    and inherited descriptors, such as ``/dev/stdout``, cannot be replaced and are written directly.
    """
    previous = path.stat() if path.exists() else None
    while previous and path.is_symlink() and not path.parent.resolve().is_relative_to("/proc"):
        path = path.parent / path.readlink()
    if previous and not stat.S_ISREG(path.lstat().st_mode):
        with path.open("ab") as stream:
            yield stream
        return
    with _replacing(Path(os.path.realpath(path)), 0o600) as file:
        # In a shared directory such as /tmp, another user may have created the file in order to read the output.
        if previous and (previous.st_uid == os.geteuid() or not path.parent.stat().st_mode & stat.S_ISVTX):
            os.fchown(file.fileno(), previous.st_uid if os.geteuid() == 0 else -1, previous.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(previous.st_mode))
        yield file


@contextmanager
def _replacing(path: Path, mode: int) -> Iterator[BinaryIO]:
    # In a shared directory, another user could plant a link at a predictable name.
    temporary = path.with_name(f".{path.name:.50}.{secrets.token_hex(8)}.tmp")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def remove_durably(path: Path) -> None:
    """Delete ``path`` so that it cannot reappear after a power failure."""
    path.unlink()
    sync_directory(path.parent)


def rename_durably(path: Path, target: Path) -> None:
    """Rename ``path`` within its file system, so that a power failure cannot undo it."""
    path.rename(target)
    sync_directory(target.parent)


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold an exclusive lock on ``path``, waiting for it if necessary. The file is created if missing."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def raise_open_file_limit() -> None:
    """Raise this process's soft limit to the hard limit. systemd and containerd start a process with 1,024."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
