"""The Celery application of the benchmarks. ``python -m tests.bench.celery_app`` runs one worker."""

from __future__ import annotations

import signal
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from celery import Celery, signals
from kombu import Exchange, Queue

TASK: Final = "work"
DISCONNECT_SIGNAL: Final = signal.SIGUSR2
"""Breaks a worker's connection, as a load balancer does when it restarts."""


def create_app(queue: str, queue_type: str, ports: Sequence[int]) -> Celery:
    """Return an application with one queue. For a quorum queue, a worker sets up native delayed delivery."""
    app = Celery("bench", set_as_current=False, fixups=[])
    app.conf.update(
        broker_url=[f"amqp://guest:guest@127.0.0.1:{port}//" for port in ports],
        broker_transport_options={"confirm_publish": True},
        broker_connection_retry_on_startup=True,
        task_acks_late=True,
        task_ignore_result=True,
        task_default_queue=queue,
        task_queues=[
            Queue(queue, Exchange("tasks", "topic"), queue, queue_arguments={"x-queue-type": queue_type})
        ],
        worker_cancel_long_running_tasks_on_connection_loss=True,
    )
    return app


def run_worker(completions: Path, processes: int, queue: str, queue_type: str, ports: Sequence[int]) -> None:
    """Run a worker that appends the ``time.monotonic_ns`` of each completed task to ``completions``."""
    app = create_app(queue, queue_type, ports)
    file = completions.open("ab", buffering=0)

    @app.task(name=TASK)
    def work(seconds: float) -> None:
        if seconds:
            time.sleep(seconds)
        file.write(time.monotonic_ns().to_bytes(8))

    def install_disconnect_handler(sender: Any, **_: object) -> None:
        signal.signal(
            DISCONNECT_SIGNAL, lambda *_: sender.connection.connection.sock.shutdown(socket.SHUT_RDWR)
        )

    signals.worker_ready.connect(install_disconnect_handler)
    # Mingle would add a fixed wait of one second to every connection.
    app.worker_main(
        ["worker", f"--hostname={completions.name}", f"--concurrency={processes}", "--without-mingle"]
    )


if __name__ == "__main__":
    run_worker(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4], [*map(int, sys.argv[5:])])
