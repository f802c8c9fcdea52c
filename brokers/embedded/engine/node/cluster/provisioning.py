"""The default user and virtual host of a new cluster, and the definitions that a node imports when it starts."""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import json
import logging
import os
import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.config import IMPORTED_DEFINITIONS, ConfigError
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.passwords import SALT_BYTES, hash_password
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, NodeInfo, Permission, User
from brokers.embedded.engine.core.routing.patterns import check_pattern
from brokers.embedded.engine.node.local_node import LocalNode
from brokers.system.environment import env
from brokers.system.files import write_atomically
from brokers.text.json_input import load_json

LOCK_POLL_INTERVAL_S: Final = 0.05
RETRY_INTERVAL_S: Final = 1.0
MAX_REPORTED_ITEMS: Final = 10
_OPTIONAL_SECTIONS: Final = frozenset({"parameters", "global_parameters"})
"""The sections that configure plugins such as shovels. A rejected item in them does not stop the import.

All other items are required, because messages or access could be lost without them.
"""
_TRANSIENT_ERRORS: Final = frozenset(
    {protocol.TIMEOUT, protocol.OUTCOME_UNKNOWN, protocol.NO_QUORUM, protocol.BUSY}
)

_log = logging.getLogger(__name__)

Call = Callable[[str, dict[str, Any]], Awaitable[Any]]
Warn = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class DefaultAccess:
    """The user and the virtual host that are created with the cluster. ``user`` is empty for no user."""

    user: str
    password: str = field(repr=False)
    vhost: str
    tags: tuple[str, ...]
    permission: Permission

    @classmethod
    def from_environment(cls) -> DefaultAccess:
        """Read the ``MQ_DEFAULT_*`` variables. Raise ``ConfigError`` if one would prevent creating the cluster."""
        user = env.MQ_DEFAULT_USER
        vhost = env.MQ_DEFAULT_VHOST
        if user == CONSOLE_USER:
            raise ConfigError(
                f"MQ_DEFAULT_USER is {user!r}, which is reserved for the console; use another name"
            )
        if vhost == CONSOLE_VHOST or len(os.fsencode(vhost)) > 255:
            raise ConfigError(
                f"MQ_DEFAULT_VHOST must have at most 255 bytes and not be reserved, but is {vhost!r}"
            )
        permission = Permission(
            _read_pattern("MQ_DEFAULT_PERMISSIONS_CONFIGURE"),
            _read_pattern("MQ_DEFAULT_PERMISSIONS_WRITE"),
            _read_pattern("MQ_DEFAULT_PERMISSIONS_READ"),
        )
        user = "" if env.MQ_DEFINITIONS else user  # As in RabbitMQ, the definitions name all users.
        return cls(user, env.MQ_DEFAULT_PASSWORD, vhost, env.MQ_DEFAULT_USER_TAGS, permission)

    def bootstrap_command(self, cluster_id: str, nodes: Sequence[NodeInfo], format_: int) -> commands.Command:
        """Return the one command that creates the cluster and its user, so that no other user ever exists."""
        password_hash = hash_password(self.password, secrets.token_bytes(SALT_BYTES))
        user = User(self.user, password_hash, tuple(self.tags))
        return commands.Bootstrap(cluster_id, format_, user, tuple(nodes), self.vhost, self.permission)


def _read_pattern(variable: str) -> str:
    pattern: str = getattr(env, variable)
    try:
        check_pattern(pattern)
    except AmqpError as error:
        raise ConfigError(f"{variable}: {error.text}") from error
    return pattern


def read_definitions() -> dict[Path, dict[str, Any]]:
    """Return the documents in the file or directory ``MQ_DEFINITIONS``. May raise ``ConfigError``."""
    if not env.MQ_DEFINITIONS:
        return {}
    documents = {}
    path = Path(env.MQ_DEFINITIONS)
    try:
        files = sorted(file for file in path.iterdir() if file.suffix == ".json") if path.is_dir() else [path]
        for path in files:
            documents[path] = load_json(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"the definitions in {path} cannot be read: {error}") from error
    for path, document in documents.items():
        if not isinstance(document, dict):
            raise ConfigError(f"the definitions in {path} must be a JSON object, as RabbitMQ exports them")
    return documents


class StartupDefinitions:
    """Imports ``MQ_DEFINITIONS``. The nodes of a machine take turns, and record the last import in a file."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._documents = read_definitions()
        self._skips_unchanged = env.MQ_DEFINITIONS_SKIP_IF_UNCHANGED
        self._record_path = local.config.folder / IMPORTED_DEFINITIONS
        self._record_at_start = self._read_record() if self._documents else ""

    async def run(self, call: Call, cluster_id: str) -> None:
        """Import the definitions with the control API's ``call``. Raise ``ConfigError`` if that fails."""
        documents, self._documents = self._documents, {}
        if not documents:
            return
        digest = await asyncio.to_thread(_digest, cluster_id, list(documents.values()))
        with self._record_path.with_suffix(".lock").open("w") as lock:
            while not _try_lock(lock.fileno()):  # noqa: ASYNC110  Another process holds the lock.
                await asyncio.sleep(LOCK_POLL_INTERVAL_S)
            record = self._read_record()
            was_just_imported = record != self._record_at_start
            if record.startswith(digest) and (self._skips_unchanged or was_just_imported):
                _log.info("skipping the definitions, which have not changed since they were imported")
                return
            for path, document in documents.items():
                await import_document(call, path, document, _log.warning)
                _log.info("imported the definitions in %s", path)
            await asyncio.to_thread(
                write_atomically, self._record_path, f"{digest} {self._local.boot}".encode()
            )

    def _read_record(self) -> str:
        return self._record_path.read_text(encoding="ascii") if self._record_path.exists() else ""


def _digest(cluster_id: str, documents: list[dict[str, Any]]) -> str:
    return hashlib.sha256(json.dumps([cluster_id, documents]).encode()).hexdigest()


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


async def import_document(call: Call, path: Path, document: dict[str, Any], warn: Warn) -> None:
    """Import the definitions that were read from ``path``. Raise ``ConfigError`` if a required item is rejected."""
    command = api.ImportDefinitions(document, overwrite=True)
    while True:
        try:
            result = command.parse_result(await call(command.method, command.to_params()))
            break
        except ControlError as error:
            if error.code not in _TRANSIENT_ERRORS:
                raise ConfigError(f"the definitions in {path} cannot be imported: {error.text}") from error
            _log.warning("the import of %s was interrupted and will be repeated: %s", path, error.text)
            await asyncio.sleep(RETRY_INTERVAL_S)
    failures = []
    for section, index, reason in result.rejected:
        if section in _OPTIONAL_SECTIONS:
            warn(f"{path}: {section}[{index}] was not imported: {reason}")
        else:
            failures.append(f"{section}[{index}]: {reason}")
    if failures:
        raise ConfigError(
            f"{len(failures)} of the definitions in {path} cannot be imported; correct or remove them: "
            + "; ".join(failures[:MAX_REPORTED_ITEMS])
        )
