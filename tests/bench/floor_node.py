"""The least that a replica written in Python can do: pass a message on, sync it, and reply.

The arguments are the message size, and the descriptors of connected sockets: the sender's, then the followers'.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import tempfile
from collections.abc import Sequence
from typing import Final

LOG_MESSAGES: Final = 4096


def serve(size: int, sender: socket.socket, followers: Sequence[socket.socket]) -> None:
    """Reply with one byte once this process and, if it has followers, one of them have synced a message."""
    acked = dict.fromkeys(followers, 0)
    count = 0
    with tempfile.TemporaryFile(buffering=0) as log:
        log.write(bytes(LOG_MESSAGES * size))  # A sync of overwritten blocks needs no journal commit.
        os.fsync(log)
        while message := sender.recv(size, socket.MSG_WAITALL):
            for follower in followers:
                follower.sendall(message)
            os.pwrite(log.fileno(), message, count % LOG_MESSAGES * size)
            os.fdatasync(log)
            count += 1
            while followers and max(acked.values()) < count:
                for follower in select.select(followers, [], [])[0]:
                    if not (acks := follower.recv(LOG_MESSAGES)):
                        raise ConnectionError("a follower has exited")
                    acked[follower] += len(acks)
            sender.sendall(b"\1")


if __name__ == "__main__":
    sockets = [socket.socket(fileno=int(descriptor)) for descriptor in sys.argv[2:]]
    serve(int(sys.argv[1]), sockets[0], sockets[1:])
