"""``mqconsole diagnostics report``. It is not in ``brokers.embedded.ctl``, which may not import the supervisor."""

from __future__ import annotations

import os
import time
from functools import partial
from typing import Final

from brokers.embedded.ctl.errors import ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.output import Message
from brokers.embedded.ctl.registry import commands
from brokers.system.environment import env

STANDARD_OUTPUT: Final = "-"
TIMEOUT_S: Final = 20


def register() -> None:
    commands.add("report", "[<file>]", TIMEOUT_S)(report)


def report(cli: Invocation) -> Message:
    """Write this machine's versions, settings, status and recent logs to a new file (- for standard output)."""
    from brokers.embedded.supervisor.report import build_report  # On demand, to keep health checks fast.

    if "node" in cli.options and cli.remote_host:
        raise failure(ExitCode.USAGE, f"A report covers only this machine. Run it on {cli.remote_host}.")
    # In the image, scripts redirect the output, as they do with RabbitMQ.
    default = STANDARD_OUTPUT if env.MQ_CONTAINER else time.strftime("mqconsole-report-%Y%m%d-%H%M%S.txt")
    path = cli.arguments[0] if cli.arguments else default
    text, failures = build_report(cli.home, cli.timeout_s)
    if path == STANDARD_OUTPUT:
        return Message(text)
    try:
        # An existing file could be readable by other users.
        with open(path, "x", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file:
            file.write(text)
    except OSError as error:
        raise failure(
            ExitCode.UNAVAILABLE,
            f"Cannot create {path}: {error.strerror}. Name a new file, or {STANDARD_OUTPUT} for standard output.",
        ) from error
    lines = [f"Wrote {path}. Read it before you share it.", *(f"Not collected: {line}" for line in failures)]
    return Message("\n".join(lines), {"result": "ok", "file": path, "failures": failures})
