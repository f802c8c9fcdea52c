"""The main loop of the reader process. Its standard input is a socket to the node. See ``process``."""

from __future__ import annotations

import os
import pickle
import signal
import socket
from contextlib import suppress
from pathlib import Path
from time import process_time
from typing import Final

from brokers.embedded.engine.management.reading import jobs
from brokers.embedded.engine.management.reading.prefilter import HyperscanPrefilter
from brokers.embedded.engine.storage.view import MAX_FILES

YIELD_INTERVAL_S: Final = 0.0003
"""Linux can let even an idle process finish its time slice. Without yielding, p99 confirm latency tripled."""


def _yield_cpu(*_: object) -> None:
    os.sched_yield()
    signal.setitimer(signal.ITIMER_REAL, YIELD_INTERVAL_S)


def serve(connection: socket.socket) -> None:
    connection.sendall(b"r")
    while (request := socket.recv_fds(connection, 1, MAX_FILES))[0]:
        started_at = process_time()
        with connection.makefile("rb") as requests:
            job, view = pickle.load(requests)  # noqa: S301  Only the node has the other end.
        view.descriptors = request[1]
        if os.sched_getscheduler(0) == os.SCHED_IDLE:
            signal.signal(signal.SIGALRM, _yield_cpu)
            _yield_cpu()
        result = job(view)
        signal.signal(signal.SIGALRM, lambda *_: None)  # The next signal is the last.
        for descriptor in view.descriptors:
            os.close(descriptor)
        connection.sendall(pickle.dumps((result, process_time() - started_at)))


if __name__ == "__main__":
    with suppress(OSError):  # If the kernel allows it, this process is killed before any node.
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
    jobs.ScanJob.prefilter = HyperscanPrefilter()
    with suppress(ConnectionError, EOFError):  # The node has stopped.
        serve(socket.socket(fileno=0))
