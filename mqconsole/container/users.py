"""The user ``rabbitmq`` of RabbitMQ's images, whose IDs the files of existing deployments have."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple


class User(NamedTuple):
    uid: int
    gid: int


DEFAULT: Final = User(999, 999)
ALPINE: Final = User(100, 101)
GROUPS: Final = (DEFAULT.gid, ALPINE.gid)
"""The server is a member of both groups."""


def choose_user(paths: Collection[Path]) -> User:
    """Return the user that can read ``paths``, which must have no links. Call this as root.

    Mounted files are often read-only, so the server adapts to their owner.
    """
    if not any(_is_private_to(ALPINE, path) for path in paths):
        return DEFAULT
    for path in paths:
        # 'chown rabbitmq' in a Dockerfile meant the same user. The server reports a file that stays unreadable.
        if _is_private_to(DEFAULT, path):
            with suppress(OSError):
                os.chown(path, ALPINE.uid, -1, follow_symlinks=False)
    return ALPINE


def _is_private_to(user: User, path: Path) -> bool:
    try:
        status = path.lstat()
    except OSError:
        return False
    shared = stat.S_IROTH | (stat.S_IRGRP if status.st_gid in GROUPS else 0)
    if stat.S_ISDIR(status.st_mode):
        shared >>= 2  # A directory needs the execute permission instead.
    return status.st_uid == user.uid and not status.st_mode & shared
