"""The data volume, in the places where deployments of RabbitMQ's image mount it."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from brokers.system.directories import create_directory

VOLUME: Final = Path("/var/lib/rabbitmq")
DEFAULT_HOME: Final = VOLUME / "mqconsole"
MNESIA_DIR: Final = VOLUME / "mnesia"
RABBITMQ_NODE_FILES: Final = frozenset({"cluster_nodes.config", "coordination", "msg_stores", "schema.DAT"})
"""A node's directory has at least one of these in every release of RabbitMQ, with Mnesia and with Khepri."""


def locate_home(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the data directory to use if ``MQ_HOME`` has its default value: one next to RabbitMQ's data directory.

    A deployment that mounts a volume only there would otherwise lose all data with its container.
    """
    return next(_relocated_data_dirs(environment), VOLUME) / DEFAULT_HOME.name


def find_rabbitmq_data(environment: Mapping[str, str] = os.environ, volume: Path = VOLUME) -> Path | None:
    """Return the directory of a RabbitMQ node on the volumes, if there is one. This only reads."""
    for base in (volume, volume / MNESIA_DIR.name, *_relocated_data_dirs(environment)):
        for directory in (base, *sorted(base.glob("*@*"))):
            try:
                if not RABBITMQ_NODE_FILES.isdisjoint(os.listdir(directory)):
                    return directory
            except FileNotFoundError, NotADirectoryError:
                continue
            except PermissionError:
                if directory != base:  # Only RabbitMQ creates names such as rabbit@host here.
                    return directory
    return None


def change_owner(home: Path, uid: int, gid: int) -> None:
    """Give ``home`` and its parents on the volume to a user. Raise ``OSError`` if not permitted.

    Change nothing if the path has a link that root does not own: the server could have pointed it at the system.
    """
    if any(path.is_symlink() and path.lstat().st_uid != 0 for path in (home, *home.parents)):
        return
    if not home.exists() and home.parent == VOLUME and VOLUME.stat().st_uid == uid:
        return  # The user can create it, so root does not need CAP_CHOWN.
    create_directory(home)

    def give(path: Path | str, directory: int | None = None) -> None:
        if os.lstat(path, dir_fd=directory).st_uid != uid:
            os.chown(path, uid, gid, dir_fd=directory, follow_symlinks=False)

    mount_points = set(_mount_points()) - {Path("/")}
    for parent in home.parents:
        if parent.is_relative_to(VOLUME) or (parent == home.parent and parent in mount_points):
            give(parent)
    give(home.resolve())
    # With descriptors, a directory that is replaced by a link during the walk is not followed either.
    first_error = None
    for _, directories, files, descriptor in os.fwalk(home.resolve()):
        for name in (*directories, *files):
            try:
                give(name, descriptor)
            except OSError as error:  # A read-only mount must not leave the remaining files unreadable.
                first_error = first_error or error
    if first_error is not None:
        raise first_error


def _relocated_data_dirs(environment: Mapping[str, str]) -> Iterator[Path]:
    for variable in ("RABBITMQ_MNESIA_DIR", "RABBITMQ_MNESIA_BASE"):
        if environment.get(variable):
            yield Path(environment[variable])
    for mount_point in _mount_points():
        if mount_point.is_relative_to(MNESIA_DIR) and mount_point.is_dir():
            yield mount_point


def _mount_points() -> list[Path]:
    # os.path.ismount misses a bind mount within one file system, which is the usual kind of volume.
    mounts = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace").splitlines()
    return sorted(Path(_unescape(line.split()[4])) for line in mounts)


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)
