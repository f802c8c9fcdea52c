"""Ensures that only one machine of a cluster runs a console with its own SQLite database.

The cluster records that machine's address (``engine/management/console_host.py``). Another machine takes over only
on request, because it has no database, or an outdated one, until an administrator restores a backup.
"""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.system.files import write_atomically

DATABASE: Final = "console.sqlite3"
WORKER_GONE_TIMEOUT_S: Final = 20.0
"""Time for which the Celery worker of a failed machine may still appear as a consumer of the task queue."""
_POLL_INTERVAL_S: Final = 0.5
_TAKEOVER_FILE: Final = "console-takeover"
_CLAIM_FILE: Final = "console-token"


class ConsoleElsewhere(Exception):
    """Another machine runs the cluster's console. The message names it and says how to move the console."""

    def __init__(self, host: str) -> None:
        self.host = host or "another machine"
        super().__init__(
            f"the cluster's console runs on {self.host}, so only nodes run here. To move "
            "it, stop it there, run 'mqconsole console_database restore' here, and run this command "
            "again"
        )


def is_exclusive(home: Path, database: str) -> bool:
    """Return whether only one machine may run the console: it uses SQLite, and the cluster is not loopback-only."""
    if database != str(home / DATABASE) or not ClusterConfig.path(home).exists():
        return False
    return ClusterConfig.load(home).host != LOOPBACK


def request_takeover(home: Path) -> None:
    """Request that the next start moves the console from another machine to this one."""
    write_atomically(home / _TAKEOVER_FILE, b"")


def cancel_takeover(home: Path) -> None:
    """Delete the request to move the console to this machine, if there is one.

    A request is valid for one start only. Otherwise, a later start could take over with an outdated database.
    """
    (home / _TAKEOVER_FILE).unlink(missing_ok=True)


def ensure_token(home: Path) -> None:
    """Store a placeholder console token until ``claim`` runs. A cluster with a registered console rejects it."""
    if not (home / _CLAIM_FILE).exists():
        write_atomically(home / _CLAIM_FILE, b"unclaimed")


def remove_token(home: Path) -> None:
    """Delete the token that identifies the cluster's only console. Use it when several consoles may run."""
    (home / _CLAIM_FILE).unlink(missing_ok=True)


def with_token[Result](home: Path, command: api.Command[Result]) -> api.Command[Result]:
    """Add this console's token to ``command`` if it needs one, and return the command."""
    if command.effect != "read" and (home / _CLAIM_FILE).exists():
        command.console_token = (home / _CLAIM_FILE).read_text(encoding="ascii")
    return command


def claim(home: Path, tasks_queue: str) -> None:
    """Record that the console runs on this machine, with a new console token.

    Raises ``ConsoleElsewhere`` if it belongs to another machine, and ControlError if the cluster has no majority.
    """
    config = ClusterConfig.load(home)
    control = ControlClient.from_config(config)
    host = _call_local_node(config, control, api.GetConsoleHost()).host
    is_alone = len(config.local_nodes) == len(config.nodes)
    if host != config.host and not is_alone:
        if host and not (home / _TAKEOVER_FILE).exists():
            raise ConsoleElsewhere(host)
        deadline = time.monotonic() + WORKER_GONE_TIMEOUT_S
        while _has_consumers(control, tasks_queue):
            if time.monotonic() > deadline:
                raise ConsoleElsewhere(host)
            time.sleep(_POLL_INTERVAL_S)
    token = secrets.token_hex(16)
    write_atomically(home / _CLAIM_FILE, token.encode())
    _call_local_node(config, control, api.SetConsoleHost(config.host, token))


def check(home: Path) -> None:
    """Raise ``ConsoleElsewhere`` if another machine now runs the console, and ControlError without a majority."""
    config = ClusterConfig.load(home)
    host = _call_local_node(config, ControlClient.from_config(config), api.GetConsoleHost()).host
    if host not in ("", config.host):
        raise ConsoleElsewhere(host)


def _call_local_node[Result](
    config: ClusterConfig, control: ControlClient, command: api.Command[Result]
) -> Result:
    """Call a node of this machine, if it has one."""
    *others, last = config.nearest_nodes
    for node in others:
        with suppress(ControlError):  # The last node's error is reported.
            return control.send(command, node=node.name)
    return control.send(command, node=last.name)


def _has_consumers(control: ControlClient, queue: str) -> bool:
    try:
        return bool(control.send(api.GetQueue(vhost=CONSOLE_VHOST, name=queue)).consumers)
    except ControlError as error:
        if error.code == NOT_FOUND:
            return False
        raise
