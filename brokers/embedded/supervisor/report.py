"""Builds the diagnostics report of this machine: versions, settings, status and recent logs.

The report is needed when something is broken, so no part depends on a node, the console or a valid configuration.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from brokers.embedded.engine import __version__, secret_files
from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.erlang_cookie import read_cookie
from brokers.embedded.engine.control.log_rows import LogQuery
from brokers.embedded.engine.control.protocol import ControlError, to_builtins
from brokers.embedded.engine.json_log import format_timestamp
from brokers.embedded.engine.log_files import log_dir, read_node_log
from brokers.embedded.supervisor.config_check import check_configuration
from brokers.embedded.supervisor.diagnosis import diagnose
from brokers.embedded.supervisor.engine_builds import node_build
from brokers.embedded.supervisor.home import HomeLock
from brokers.embedded.supervisor.redaction import format_log, redact
from brokers.system.environment import VARIABLES, env

MAX_PART_CHARS: Final = 100_000
MAX_LOG_FILES: Final = 24
MAX_LISTED_QUEUES: Final = 50
LIBRARIES: Final = ("Django", "celery", "cryptography", "msgspec")
QUEUE_FIELDS: Final = ("state", "leader", "replicas", "messages", "unacked", "bytes", "consumers", "fault")
TEXT_FIELDS: Final = frozenset(
    {"name", "state", "version", "amqp", "zone", "leader", "alarms", "relayed", "data_loss", "fault"}
    | {"restrictions", "replicas", "reason", "pending_format"}
)
"""The fields of status rows that are included in addition to numbers and flags."""

_SECRET_NAME: Final = re.compile(r"PASS(WORD)?$|SECRET(_ACCESS_KEY)?$|TOKEN$|COOKIE$")
"""Matches the secret variables of RabbitMQ, PostgreSQL and AWS, which the schema does not declare."""
_URL_PASSWORD: Final = re.compile(r"://[^/:]*:(.+)@")
_PLAIN_WORD: Final = re.compile(r"[a-z]{1,10}\d?")
"""Masking a password such as "guest" or "node1" in the report's predictable text would reveal it."""

Write = Callable[[str], None]


class Report(NamedTuple):
    text: str
    failures: list[str]
    """One line for each part that is missing or incomplete."""


class _Part(threading.Thread):
    """Collects one section. It is a daemon thread, so a hung node or disk cannot keep the command from exiting."""

    def __init__(self, title: str, collect: Callable[[Write], object]) -> None:
        super().__init__(name=title, daemon=True)
        self._collect = collect
        self.lines: list[str] = []
        self.failure = "timed out"
        self.start()

    def run(self) -> None:
        try:
            self._collect(lambda text: self.lines.extend(text.split("\n")))
        except (ConfigError, ControlError, OSError) as error:
            self.failure = str(error)
        except Exception as error:  # Its text could quote any data.
            self.failure = f"unexpected {type(error).__name__}"
        else:
            self.failure = ""


def build_report(home: Path, timeout_s: float) -> Report:
    """Collect the report in about ``timeout_s`` seconds at most. Applies the configuration to ``os.environ``."""
    parts: list[_Part] = []
    secrets: list[str] = []
    nodes: list[str] = []
    logs: list[str] = []

    def collect(share: float, collectors: Mapping[str, Callable[[Write], object]]) -> None:
        deadline = time.monotonic() + share * timeout_s
        started = [_Part(title, collector) for title, collector in collectors.items()]
        for part in started:
            part.join(max(0.0, deadline - time.monotonic()))
        parts.extend(started)

    collect(
        0.3,
        {
            "Versions": _write_versions,
            "Data directory": partial(_write_home, home),
            "Configuration": partial(check_configuration, home),
            "Members": partial(_write_members, home, nodes),
            "Log files": partial(_write_log_files, home, logs),
        },
    )
    # The configuration check has now added the secrets in rabbitmq.conf to the environment.
    collect(
        0.7,
        {
            "Secrets to mask": lambda _: _find_secrets(home, secrets.append),
            **{f"Status from {node}": partial(_write_status, home, node) for node in tuple(nodes)},
            **{f"Log of {name}, newest first": partial(_write_log, home, name) for name in tuple(logs)},
        },
    )
    return _format_report(
        parts, {secret for secret in secrets if secret and not _PLAIN_WORD.fullmatch(secret)}
    )


def _format_report(parts: Sequence[_Part], secrets: Collection[str]) -> Report:
    failures = [redact(f"{part.name}: {part.failure}", secrets) for part in parts if part.failure]
    sections = {"Failed parts": "\n".join(failures) or "none"}
    for part in parts:
        if text := "\n".join(redact(line, secrets) for line in tuple(part.lines)):
            if len(text) > MAX_PART_CHARS:
                text = f"{text[:MAX_PART_CHARS]} [truncated]"
            sections[part.name] = text
    body = "".join(f"\n== {title} ==\n{text}\n" for title, text in sections.items())
    return Report(f"mqconsole diagnostics report, {format_timestamp(time.time())}\n{body}", failures)


def _find_secrets(home: Path, add: Write) -> None:
    """Pass each secret of this machine to ``add``. Then raise ``ConfigError`` if one was unreadable."""
    for name, value in dict(os.environ).items():
        variable = VARIABLES.get(name)
        if variable.is_secret if variable else _SECRET_NAME.search(name):
            for item in (value, *value.splitlines(), *(value.split(",") if name.endswith("KEYS") else ())):
                add(item.strip())
        if url := _URL_PASSWORD.search(value):
            add(url[1])
            add(unquote(url[1]))
    files = [str(home / "admin-password"), str(home / "secret-key"), env.MQ_JOIN_SECRET_FILE]
    files += map(str, secret_files.find_files().values())
    errors = []
    for path in filter(os.path.isfile, files):
        try:
            add(secret_files.read_secret("a secret file", Path(path)).strip())
        except ConfigError as error:
            errors.append(str(error))
    add(os.fsdecode(read_cookie()))
    if errors:
        raise ConfigError("; ".join(errors))


def _write_versions(write: Write) -> None:
    write(f"mqconsole {__version__} ({node_build()})\nPython {platform.python_version()}")
    write(f"{platform.system()} {platform.release()} {platform.machine()}, {os.cpu_count()} CPUs")
    for library in LIBRARIES:
        write(f"{library} {metadata.version(library)}")


def _write_home(home: Path, write: Write) -> None:
    write(f"{home}, owner {home.stat().st_uid}, read by user {os.geteuid()}")
    write(f"disk bytes: {_format_fields(shutil.disk_usage(home)._asdict())}")
    holder = HomeLock.holder(home)
    write(f"in use by process {holder.pid} ({holder.command})" if holder else "not in use by a server")


def _write_members(home: Path, nodes_to_ask: list[str], write: Write) -> None:
    config = ClusterConfig.load(home)
    for node in config.nodes:
        write(f"{node.name} at {node.host}, AMQP port {node.amqp}, cluster port {node.peer}")
    nodes_to_ask += (node.name for node in config.local_nodes or config.nodes)


def _write_log_files(home: Path, names: list[str], write: Write) -> None:
    files = [log_dir(home) / name for name in sorted(os.listdir(log_dir(home))) if name.endswith(".log")]
    names += (path.stem for path in files[:MAX_LOG_FILES])
    for path in files:
        write(f"{path.name}: {path.stat().st_size} bytes{'' if path.stem in names else ', not included'}")


def _write_status(home: Path, node: str, write: Write) -> None:
    """Write the view of ``node``. Nodes disagree during a partition, so each local one is asked."""
    control = ControlClient.from_config(ClusterConfig.load(home))
    snapshot = control.send(api.GetSnapshot(), node=node)
    write(f"metadata: {_format_fields(to_builtins(snapshot.metadata))}")
    for status in snapshot.nodes:
        write(f"node: {_format_fields(to_builtins(status))}")
    write(f"{len(snapshot.queues)} queues. Unavailable ones are listed first, and then the longest.")
    queues = sorted(snapshot.queues, key=lambda row: (row.state == "running", -(row.messages or 0)))
    for row in queues[:MAX_LISTED_QUEUES]:
        fields = {name: to_builtins(getattr(row, name)) for name in QUEUE_FIELDS}
        write(f"queue {row.name!r} in vhost {row.vhost!r}: {_format_fields(fields)}")
    for line in diagnose(control, snapshot):
        write(line)


def _write_log(home: Path, name: str, write: Write) -> None:
    log = read_node_log(home, name, LogQuery())
    if log.last_exit:
        write(f"last exit: {_format_fields(asdict(log.last_exit))}")
    for entry in reversed(list(format_log(reversed(log.entries), is_complete=not log.older))):
        write(entry)


def _format_fields(row: Mapping[str, object]) -> str:
    return " ".join(
        f"{name}: {_format_value(value)},"
        for name, value in row.items()
        if isinstance(value, int | float) or (value and name in TEXT_FIELDS)
    ).removesuffix(",")


def _format_value(value: object) -> str:
    """Format ``value`` without quotes, which ``redact`` would mask."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_format_value(item)}" for key, item in value.items()) + "}"
    return f"[{', '.join(map(_format_value, value))}]" if isinstance(value, list | tuple) else str(value)
