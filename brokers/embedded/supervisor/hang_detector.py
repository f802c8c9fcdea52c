"""Kill a child that stops sending heartbeats, as systemd's ``WatchdogSec`` does, and with the same protocol."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable
from typing import Final

from brokers.embedded.supervisor.child import Child

HANG_TIMEOUT_S: Final = 20.0
"""The same as ``WatchdogSec`` in deploy/systemd/mqconsole-services.service."""
STARTUP_TIMEOUT_S: Final = 180.0
"""The time until a new process's first heartbeat. It may have to import the console on a busy machine."""
POLL_INTERVAL_S: Final = 2.0
_MAX_HEARTBEATS_PER_POLL: Final = 64


class HangDetector:
    """Receives the heartbeats of one child, which must be started with ``variables`` in its environment."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind("")  # The kernel chooses an abstract address, which needs no file; see unix(7).
        self.variables = {"NOTIFY_SOCKET": f"@{self._socket.getsockname()[1:].decode()}"}

    async def watch(self, child: Child, report: Callable[[str], None]) -> None:
        """Kill each process of ``child`` that hangs, until canceled. The child then restarts as after a crash."""
        watched_pid = child.pid
        # Polls are counted instead of time, so that a pause of the whole machine or container kills nothing.
        silent_s = 0.0
        timeout_s = STARTUP_TIMEOUT_S
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            silent_s += POLL_INTERVAL_S
            has_heartbeat = self._receive_heartbeats()
            if child.pid != watched_pid:  # The heartbeats may be those of the previous process.
                watched_pid = child.pid
                silent_s = 0.0
                timeout_s = STARTUP_TIMEOUT_S
            elif has_heartbeat:
                silent_s = 0.0
                timeout_s = HANG_TIMEOUT_S
            elif watched_pid is not None and silent_s >= timeout_s:
                reason = f"has sent no heartbeat for {silent_s:g} s; killing it"
                report(f"{child.spec.name} {reason}")
                child.log_event(reason)  # Otherwise, its log would look as if the OOM killer had ended it.
                os.killpg(watched_pid, signal.SIGKILL)
                silent_s = 0.0

    def close(self) -> None:
        self._socket.close()

    def _receive_heartbeats(self) -> int:
        """Discard the waiting heartbeats, and return their number."""
        for count in range(_MAX_HEARTBEATS_PER_POLL):
            try:
                self._socket.recv(1)
            except BlockingIOError:
                return count
        return _MAX_HEARTBEATS_PER_POLL
