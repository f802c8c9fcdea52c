"""Keeps the data directory private: it contains sessions, keys and messages."""

from __future__ import annotations

import errno
import logging
import os
import secrets
import stat
from pathlib import Path
from typing import Final

from brokers.system.directories import create_directory
from brokers.system.environment import env
from brokers.system.files import write_atomically

_GROUP_AND_OTHERS: Final = 0o077
_TRAVERSE: Final = 0o011

logger = logging.getLogger(__name__)


def make_home_private(home: Path, *, is_recursive: bool = False) -> None:
    """Create ``home``, close it to other users, and set the umask so that all new files are private.

    Existing subdirectories are searched if ``is_recursive`` is set or they are open, so the usual call is cheap.
    ``MQ_STATIC_ROOT`` stays readable for a web server. Raises OSError if ``home`` cannot be used.
    """
    os.umask(_GROUP_AND_OTHERS)
    create_directory(home)
    home = home.resolve()
    if home == home.parent or home.stat().st_mode & stat.S_ISVTX:
        raise OSError(errno.EPERM, "the directory is shared with other users", str(home))
    static_root = env.MQ_STATIC_ROOT
    _restrict_tree(home, Path(static_root).resolve() if static_root else None, is_recursive)


def read_or_create_secret(path: Path, length: int = 50) -> str:
    """Return the secret in ``path``, which is created with mode 600 if missing.

    Several processes may start at once on a new machine. The file appears atomically, and a process that
    loses the race reads the winner's secret.
    """
    if not path.exists():
        candidate = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
        write_atomically(candidate, f"{secrets.token_urlsafe(length)}\n".encode())
        try:
            os.link(candidate, path)
        except FileExistsError:
            pass  # another process won the race; use its secret
        finally:
            candidate.unlink()
    return path.read_text(encoding="ascii").strip()


def restrict(path: Path, allowed: int = 0) -> bool:
    """Remove the permissions of group and others from ``path``, except ``allowed``. Return whether it had any."""
    try:
        mode = path.lstat().st_mode
        excess = mode & _GROUP_AND_OTHERS & ~allowed
        # chmod follows symbolic links, and a socket's mode is chosen for the proxy that connects to it.
        if not excess or stat.S_ISLNK(mode) or stat.S_ISSOCK(mode):
            return False
        path.chmod(stat.S_IMODE(mode) & ~excess)
    except FileNotFoundError:
        return False  # A running process has deleted it.
    except OSError as error:
        logger.warning("%s is open to other users (%s). Run: chmod go= %s", path, error.strerror, path)
        return False
    return True


def _restrict_tree(directory: Path, static_root: Path | None, is_recursive: bool) -> None:
    try:
        entries = [entry for entry in directory.iterdir() if entry != static_root]
    except FileNotFoundError, PermissionError:
        return  # Deleted meanwhile, or another user's, such as lost+found.
    is_public_path = (static_root is not None and directory in static_root.parents) or any(
        entry.is_socket() for entry in entries
    )
    is_recursive |= restrict(directory, _TRAVERSE if is_public_path else 0)
    for entry in entries:
        if entry.is_symlink() or not entry.is_dir():
            restrict(entry)
        elif is_recursive or _is_open(entry):
            _restrict_tree(entry, static_root, is_recursive)


def _is_open(directory: Path) -> bool:
    try:
        return bool(directory.stat().st_mode & _GROUP_AND_OTHERS)
    except FileNotFoundError:
        return False
