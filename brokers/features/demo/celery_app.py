"""The demo's Celery application: a worker and its client in one process, which does not import Django.

It reads the broker URL from standard input, and exits when that is closed or the broker is lost.
"""

from __future__ import annotations

import gc
import itertools
import os
import select
import sys
import threading
import time
from typing import Any, Final

from celery import Celery
from kombu import Queue

ORDER_INTERVAL_S: Final = 2.0
FAILURE_PERIOD: Final = 15
"""One receipt in this many fails, which is too few for an alert."""

app = Celery("shop", set_as_current=False, fixups=[])


@app.task(name="shop.award_points", shared=False)
def award_points(order: int) -> None:
    time.sleep(0.01)


@app.task(
    name="shop.render_receipt",
    shared=False,
    bind=True,
    autoretry_for=(TimeoutError,),
    max_retries=2,
    default_retry_delay=0,
)
def render_receipt(task: Any, order: int, email: str) -> None:
    time.sleep(0.05)
    # The PDF service has recovered by the time an operator retries the task.
    if order % FAILURE_PERIOD == 0 and not task.request.get("x-replayed-from"):
        raise TimeoutError("pdf.example.com did not respond within 30 s")


def _send_tasks() -> None:
    try:
        for order in itertools.count(4709):
            if select.select([sys.stdin], [], [], ORDER_INTERVAL_S)[0]:
                break
            award_points.delay(order)
            render_receipt.delay(order, email=f"c-{order % 1000}@example.com")
            if order % FAILURE_PERIOD == 0:
                # Celery leaves the traceback of each retry, about 250 kB, in a reference cycle. It has too few
                # tracked objects to trigger a full collection.
                gc.collect()
    finally:
        os._exit(1 if sys.exception() else 0)  # The collector logs the status, and starts a new process.


if __name__ == "__main__":
    app.conf.update(
        broker_url=input(),
        broker_connection_retry=False,
        task_default_queue=sys.argv[1],
        task_queues=[Queue(sys.argv[1], no_declare=True)],
        task_send_sent_event=True,
        worker_enable_remote_control=False,
    )
    threading.Thread(target=_send_tasks, daemon=True).start()
    options = "-E -P solo -n receipts@demo -l critical --without-gossip --without-mingle --without-heartbeat"
    app.worker_main(["--quiet", "worker", *options.split()])
