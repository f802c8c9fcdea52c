"""The main loop of the reader process. Its standard input is a socket to the node. See ``process``."""

from __future__ import annotations

import os
import pickle
import socket
from contextlib import suppress
from pathlib import Path

from brokers.embedded.engine.management.reading import jobs
from brokers.embedded.engine.management.reading.prefilter import HyperscanPrefilter
from brokers.embedded.engine.storage.view import MAX_FILES


def serve(connection: socket.socket) -> None:
    connection.sendall(b"r")
    while (request := socket.recv_fds(connection, 1, MAX_FILES))[0]:
        with connection.makefile("rb") as requests:
            job, view = pickle.load(requests)  # noqa: S301  Only the node has the other end.
        view.descriptors = request[1]
        result = job(view)
        for descriptor in view.descriptors:
            os.close(descriptor)
        connection.sendall(pickle.dumps(result))


if __name__ == "__main__":
    with suppress(OSError):  # If the kernel allows it, this process is killed before any node.
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
    jobs.ScanJob.prefilter = HyperscanPrefilter()
    with suppress(ConnectionError, EOFError):  # The node has stopped.
        serve(socket.socket(fileno=0))
