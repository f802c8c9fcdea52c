"""``python -m tests.cluster.faulty_services FAULT``: run the real services, with one fault and short limits."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final
from unittest.mock import patch

import django

LIMIT_S: Final = 3
TASK: Final = "brokers.tasks.fail_abandoned_operations"
STUCK_FUNCTIONS: Final = {
    "beat": "monitoring.beat.Scheduler._renew_or_acquire_lease",
    "checks": "monitoring.alerts.watcher.checks.Watcher._has_lost_nodes",
    "collector": "monitoring.timeseries.collector.writer.SeriesWriter.write",
    "worker": "celery.concurrency.thread.TaskPool.on_apply",
    "task": "brokers.framework.operations.runner.fail_abandoned",
}


def hang(*_: object, **__: object) -> None:
    """Block forever, and shorten this thread's real deadline. Other threads keep theirs, however slow they are."""
    from brokers.system import watchdog

    deadline = watchdog._deadlines[threading.get_ident()]
    if deadline.limit_s <= 300:
        deadline.expires_at = time.monotonic() + LIMIT_S
    threading.Event().wait()


def fail_once(function: Callable[..., Any]) -> Callable[..., Any]:
    failures = [RuntimeError("an injected fault")]

    def call(*args: object, **kwargs: object) -> Any:
        if failures:
            raise failures.pop()
        return function(*args, **kwargs)

    return call


def work_slowly() -> None:
    print("the task has started")
    time.sleep(2 * LIMIT_S)
    print("the task has finished")


def main(fault: str) -> None:
    django.setup()

    from celery.worker.consumer import Consumer

    from mqconsole import services
    from mqconsole.celery import app

    if fault == "crashed collector":
        patch(
            "monitoring.timeseries.collector.runner.run", side_effect=RuntimeError("an injected fault")
        ).start()
    elif fault == "crashed worker":
        patch.object(Consumer, "create_task_handler", fail_once(Consumer.create_task_handler)).start()
        patch(STUCK_FUNCTIONS["task"], work_slowly).start()
    else:
        patch(STUCK_FUNCTIONS[fault], hang).start()
    if fault in ("worker", "task", "crashed worker"):
        app.send_task(TASK)
    services.run(services.ALL)


if __name__ == "__main__":
    main(sys.argv[1])
