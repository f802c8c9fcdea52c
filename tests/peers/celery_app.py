"""A Celery application for the tests of a migration. Its broker is ``CELERY_BROKER_URL``."""

from __future__ import annotations

import os

from celery import Celery

app = Celery("ledger", backend="rpc://")
app.conf.task_acks_late = True


@app.task(name="record")
def record(number: int) -> int:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{number}\n")
    return number
