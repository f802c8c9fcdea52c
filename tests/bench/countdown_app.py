"""An ordinary Celery application with countdowns. It reads its folder and its broker from the environment."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from celery import Celery, signals

QUEUE: Final = "celery"
TASK: Final = "remind"


def create_app(folder: Path, urls: Sequence[str], serializer: str = "json") -> Celery:
    """Return the application. Workers append a line to ``folder/events`` when they receive and run a task."""
    app = Celery("countdowns", set_as_current=False, fixups=[])
    app.conf.update(
        broker_url=list(urls),
        broker_transport_options={"confirm_publish": True},
        broker_connection_retry_on_startup=True,
        result_backend=f"file://{folder}",
        task_acks_late=True,
        task_serializer=serializer,
        accept_content=["json", "pickle"],
        worker_cancel_long_running_tasks_on_connection_loss=False,
    )

    @app.task(name=TASK, bind=True, shared=False)
    def remind(task: Any, *_: object) -> None:
        _record(folder, "ran", task.request.id)

    return app


def _record(folder: Path, event: str, task_id: str) -> None:
    with (folder / "events").open("a", encoding="ascii") as events:
        events.write(f"{event} {task_id} {time.time()}\n")


def main() -> None:
    folder = Path(os.environ["COUNTDOWN_FOLDER"])

    def on_received(request: Any, **_: object) -> None:
        _record(folder, "received", request.id)

    signals.task_received.connect(on_received)
    app = create_app(folder, os.environ["COUNTDOWN_BROKER"].split(";"))
    app.worker_main(["worker", f"--hostname=worker{os.getpid()}", "--concurrency=1", "--loglevel=INFO"])


if __name__ == "__main__":
    main()
