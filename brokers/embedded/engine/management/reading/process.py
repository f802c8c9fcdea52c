"""The reader: a child process of a node that runs jobs with the CPU time that no other process wants.

It keeps no state between jobs, so it can be replaced at any time. It exits when the node closes its socket.
"""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from threading import Thread
from typing import Final, cast

import brokers
from brokers.embedded.engine.control.protocol import unavailable
from brokers.embedded.engine.storage.view import LogView

STARVATION_TIMEOUT_S = 1.0
"""If a job takes this long, no CPU is idle. An operator needs results then too, so the priority is raised."""
MIN_CPU_SHARE = 0.05
"""Short jobs never time out. The time by which they fall behind this share of a CPU adds up instead."""
NORMAL_PRIORITY_S: Final = 30.0
"""The time after which a reader that replaced a starved one gets the idle priority again."""
JOB_TIMEOUT_S = 15.0
IDLE_TIMEOUT_S: Final = 120.0
MAX_NICENESS: Final = 19
MAX_PREPARED_JOBS: Final = 2

_log = logging.getLogger(__name__)


class Reader:
    """Runs jobs one at a time, and starts and stops the reader process as needed."""

    def __init__(self) -> None:
        self.slots = asyncio.Semaphore(MAX_PREPARED_JOBS)
        """Held while a view exists, which bounds the memory and the open files of all searches together."""
        self.job_count = 0
        """The number of jobs that were passed to the process."""
        self._thread = ThreadPoolExecutor(1, "reader")
        self._child: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        """Used only in ``_thread``."""
        self._idle_timer: asyncio.TimerHandle | None = None
        self._normal_priority_until = 0.0
        self._delay_s = 0.0

    @property
    def has_normal_priority(self) -> bool:
        return time.monotonic() < self._normal_priority_until

    async def run[Result](self, job: Callable[[LogView], Result], view: LogView, *, is_small: bool) -> Result:
        """Return ``job(view)``. Raise ControlError ``unavailable`` if two readers fail to run it.

        A job that ``is_small`` runs in a thread of the node, because starting a process would cost more.
        """
        if is_small:
            return await asyncio.to_thread(job, view)
        self.job_count += 1
        loop = asyncio.get_running_loop()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = loop.call_later(IDLE_TIMEOUT_S, loop.run_in_executor, self._thread, self._stop)
        return await loop.run_in_executor(self._thread, self._run_with_retry, job, view)

    def _run_with_retry[Result](self, job: Callable[[LogView], Result], view: LogView) -> Result:
        for _attempt in range(2):
            try:
                return self._exchange(job, view)
            except (OSError, EOFError, pickle.UnpicklingError) as error:
                # The exception itself would form a cycle with this frame, which keeps the view's files open.
                failure = repr(error)
                is_starved = isinstance(error, TimeoutError) and not self.has_normal_priority
                _log.log(
                    logging.INFO if is_starved else logging.WARNING,
                    "replacing the reader process: %s",
                    failure,
                )
                self._stop()
                self._normal_priority_until = time.monotonic() + NORMAL_PRIORITY_S
        raise unavailable(f"the process that reads messages failed twice ({failure}); see the node's log")

    def _exchange[Result](self, job: Callable[[LogView], Result], view: LogView) -> Result:
        process, connection = self._child or self._start()
        if not self.has_normal_priority and connection.gettimeout() != STARVATION_TIMEOUT_S:
            _lower_priority(process.pid)
            connection.settimeout(STARVATION_TIMEOUT_S)
        if self._delay_s > STARVATION_TIMEOUT_S:
            raise TimeoutError("the reader gets too little CPU time")
        started_at = time.monotonic()
        socket.send_fds(connection, [b"j"], view.descriptors)
        connection.sendall(pickle.dumps((job, replace(view, handles=[]))))
        with connection.makefile("rb") as results:
            result, cpu_s = pickle.load(results)  # noqa: S301  Only the child has the other end.
        if connection.gettimeout() == STARVATION_TIMEOUT_S:
            self._delay_s = max(0, self._delay_s + time.monotonic() - started_at - cpu_s / MIN_CPU_SHARE)
        return cast(Result, result)

    def _start(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        connection, child_end = socket.socketpair()
        with child_end:
            process = subprocess.Popen(  # noqa: S603  The arguments are constant.
                [sys.executable, "-m", __name__.rpartition(".")[0]],
                stdin=child_end.fileno(),
                cwd=Path(brokers.__file__).parent.parent,
                start_new_session=True,
            )
        self._child = (process, connection)
        self._delay_s = 0
        connection.settimeout(JOB_TIMEOUT_S)
        connection.recv(1)  # It has imported its modules.
        return self._child

    def _stop(self) -> None:
        if self._child is not None:
            (process, connection), self._child = self._child, None
            process.kill()
            connection.close()
            Thread(target=process.wait, daemon=True).start()  # A starved process is slow even to exit.


def _lower_priority(pid: int) -> None:
    """Let a process run only on idle CPUs. Undoing this needs privileges, so a starved reader is replaced."""
    try:
        os.setpriority(os.PRIO_PROCESS, pid, MAX_NICENESS)
        os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
        # Outside a container, a kernel with this file first shares the CPUs among sessions.
        Path(f"/proc/{pid}/autogroup").write_text(str(MAX_NICENESS), encoding="ascii")
    except OSError as error:
        _log.debug("cannot lower the priority of the reader any further: %s", error)
