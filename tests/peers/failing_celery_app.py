"""Celery tasks that fail until the file ``ledger`` exists in the working directory."""

from __future__ import annotations

import os

from celery import Celery
from kombu import Exchange, Queue

QUEUES = ("celery", "payments")


def create_app(url: str, queue_type: str) -> Celery:
    """Return the application. With quorum queues and a topic exchange, Celery uses native delayed delivery."""
    application = Celery(broker=url, set_as_current=False, fixups=[])
    exchange = Exchange("tasks", "topic" if queue_type == "quorum" else "direct")
    route = (
        {"queue": "payments"} if queue_type == "quorum" else {"exchange": "tasks", "routing_key": "payments"}
    )
    application.conf.update(
        task_queues=[
            Queue(name, exchange, name, queue_arguments={"x-queue-type": queue_type}) for name in QUEUES
        ],
        task_routes={"charge": route},
        broker_transport_options={"confirm_publish": True},
        broker_native_delayed_delivery_queue_type="classic",
    )
    return application


app = create_app(os.environ.get("TASKS_URL", ""), os.environ.get("TASKS_QUEUE_TYPE", ""))


@app.task(name="charge", shared=False, autoretry_for=(OSError,), max_retries=2, default_retry_delay=1)
def charge(text: str) -> None:
    with open(os.open("ledger", os.O_WRONLY | os.O_APPEND), "w") as ledger:
        ledger.write(f"{text}\n")
