"""Status and fault injection for node processes on the console's machine."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final, Literal

from brokers.adapters.interfaces.nodes import Process
from brokers.domain.errors import RequestRejected
from brokers.domain.types import Fault
from brokers.embedded.engine.processes import node_name, running_nodes
from brokers.text.translatable import gettext as _

MAX_PAUSE_S: Final = 30
"""A paused node is resumed after this time, even if the process that paused it has died."""

_SIGNALS: Final = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP, "resume": signal.SIGCONT}
_STATES: Final[dict[str, Literal["stopped", "blocked"]]] = {"T": "stopped", "t": "stopped", "D": "blocked"}
"""The relevant process states from proc_pid_stat(5)."""


def find_node_process(home: Path, name: str, *, is_supervised: bool) -> Process | None:
    """Return the local process of node ``name``, or None if it is not running."""
    pid = running_nodes(home).get(name)
    if pid is None:
        return None
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return None  # The process has just exited.
    # The command name, in parentheses, may contain any character.
    fields = text.rpartition(")")[2].split()
    started = int(fields[19]) / os.sysconf("SC_CLK_TCK")
    age = max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - started)
    return Process(name, pid, age, _STATES.get(fields[0], "normal"), is_supervised=is_supervised)


def signal_node(home: Path, name: str, pid: int | None, fault: Fault) -> None:
    """Kill, pause or resume process ``pid`` of node ``name``, whose data is under ``home``.

    Raises ``RequestRejected`` if the node is not running or the local process with that ID is not this node.
    """
    if pid is None:
        raise RequestRejected(_("%s is not running") % name)
    if node_name(home, pid) != name:
        raise RequestRejected(
            _(
                "%(node)s (process %(pid)s) does not run on this machine; only a console on the same "
                "machine can signal it"
            )
            % {"node": name, "pid": pid}
        )
    try:
        if fault == "pause":
            _start_resume_watchdog(pid)
        os.kill(pid, _SIGNALS[fault])
    except (ProcessLookupError, PermissionError) as error:
        raise RequestRejected(
            _("cannot signal process %(pid)s of %(node)s: %(reason)s")
            % {"pid": pid, "node": name, "reason": error.strerror}
        ) from error


_RESUME_WATCHDOG_SCRIPT: Final = """
import os, signal, sys, time
from pathlib import Path

pid, seconds = int(sys.argv[1]), int(sys.argv[2])
paused = False
try:
    for _ in range(2 * seconds):
        is_stopped = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[0] == "T"
        if paused and not is_stopped:
            sys.exit()  # the node was resumed
        paused = is_stopped
        clock.sleep(0.5)
    os.kill(pid, signal.SIGCONT)
except OSError:
    pass  # the node has exited
"""


def _start_resume_watchdog(pid: int) -> None:
    """Start a detached process that resumes the node even if this process is killed."""
    subprocess.Popen(  # noqa: S603  runs this interpreter with a fixed script and two integers
        [sys.executable, "-c", _RESUME_WATCHDOG_SCRIPT, str(pid), str(MAX_PAUSE_S)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
