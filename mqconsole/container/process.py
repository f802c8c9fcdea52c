"""Adapts a process to the container. ``docker exec`` bypasses the entry point, so every command does this."""

from __future__ import annotations

import os
import re
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from brokers.system.environment import env
from mqconsole import paths
from mqconsole.container import users

USER_NAME: Final = "rabbitmq"
SERVICE_LINK: Final = re.compile(
    r"(MQ|RABBITMQ)(_\w+)?_(PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)|SERVICE_(HOST|PORT))"
)
"""Matches ``NAME=value`` for the variables that Kubernetes derives from the names of a namespace's Services."""


def adapt_to_container() -> None:
    """Clean the environment, and make root act as the owner of the data. Do nothing outside the image."""
    if not env.MQ_CONTAINER:
        return
    remove_service_links(os.environ)
    # getpass.getuser fails for a UID that has no passwd entry.
    os.environ.setdefault("LOGNAME", USER_NAME)
    home = paths.data_dir()
    if not os.path.isdir(home):
        return
    owner = home.stat()
    if os.geteuid() == 0 and owner.st_uid != 0:
        # The broker could not open files that root has created. Without capabilities, root cannot create any here.
        with suppress(PermissionError):
            switch_user(owner.st_uid, owner.st_gid)
    if os.path.isdir(temporary_dir(home)) and needs_temporary_dir():
        os.environ["TMPDIR"] = str(temporary_dir(home))


def remove_service_links(environment: MutableMapping[str, str]) -> None:
    """Remove variables such as ``MQ_HTTP_PORT=tcp://10.0.0.1:80``, which stems from a Service named mq-http."""
    for name, value in list(environment.items()):
        if SERVICE_LINK.match(f"{name}={value}"):
            del environment[name]


def switch_user(uid: int, gid: int) -> None:
    """Give up root permanently, but keep added groups, such as Kubernetes's fsGroup."""
    os.setgroups(sorted({*os.getgroups(), *users.GROUPS} - {0}))
    os.setgid(gid)
    os.setuid(uid)


def temporary_dir(home: Path) -> Path:
    """Return the replacement for /tmp on a read-only root file system."""
    return home / "tmp"


def needs_temporary_dir() -> bool:
    return not os.access(os.environ.get("TMPDIR") or "/tmp", os.W_OK)  # noqa: S108  only tested
