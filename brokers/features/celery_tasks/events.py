"""Turns untrusted Celery events into task runs, in bounded memory and without I/O."""

from __future__ import annotations

import json
import re
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from celery import Celery
from celery.events.receiver import EventReceiver
from kombu import Exchange

from brokers.text.naming import replace_unprintable

MAX_MESSAGE_BYTES: Final = 1 << 20
MAX_OPEN_TASKS: Final = 10_000
"""Tasks that were received and have not finished. Only their first event has the name and the arguments."""
MAX_NAME_CHARS: Final = 200
MAX_VALUE_CHARS: Final = 1100
"""Celery itself shortens the arguments to about 1,024 characters."""
MAX_TRACEBACK_CHARS: Final = 16_000
MAX_RUNTIME_S: Final = 365 * 86400
TRUNCATION_MARK: Final = "…"

_EXCEPTION_TYPE: Final = re.compile(r"<?([A-Za-z_][\w.]{0,99})[(:]")
_NOT_REGISTERED: Final = re.compile(r"NotRegistered\('([^'\n]{1,200})'\)")


@dataclass(frozen=True, slots=True)
class TaskRun:
    """One attempt at a task. A text is empty if no event has reported it."""

    id: str
    name: str = ""
    queue: str = ""
    args: str = ""
    kwargs: str = ""
    retries: int | None = None
    worker: str = ""
    outcome: str = ""
    """One of "succeeded", "retried" and "failed"."""
    runtime_s: float | None = None
    exception: str = ""
    traceback: str = ""

    @property
    def exception_type(self) -> str:
        return match[1] if (match := _EXCEPTION_TYPE.match(self.exception)) else ""


class RunReceiver(EventReceiver):
    """Celery's event receiver, for messages that the console's own AMQP client has read.

    Kombu's consumer has no prefetch limit here, and decompresses a body before it checks the content type.
    """

    exchange: Exchange
    routing_key: str

    def __init__(self) -> None:
        handlers = {
            **dict.fromkeys(("task-sent", "task-received"), self._on_announced),
            **dict.fromkeys(("task-succeeded", "task-retried", "task-failed"), self._on_finished),
        }
        app = Celery(set_as_current=False, fixups=[])
        super().__init__(None, handlers, routing_key="task.#", app=app)
        self.runs: list[TaskRun] = []
        """The finished runs. The caller empties this list."""
        self.ignored_count = 0
        self._open: OrderedDict[str, TaskRun] = OrderedDict()

    def feed(self, content_type: str | None, body: bytes) -> None:
        """Process a message with one event or a list of events. Anything else adds to ``ignored_count``."""
        is_acceptable = content_type == "application/json" and len(body) <= MAX_MESSAGE_BYTES
        try:
            content = json.loads(body) if is_acceptable else None
        except (ValueError, RecursionError):
            content = None
        events: list[Any] = content if isinstance(content, list) else [content]
        for event in events:
            match event:
                case {"type": str(event_type), "uuid": str(task_id)} if task_id:
                    self.process(event_type, event)
                case _:
                    self.ignored_count += 1

    def _on_announced(self, event: Mapping[str, Any]) -> None:
        task_id = _read_name(event, "uuid")
        retries = event.get("retries")
        earlier = self._open.pop(task_id, TaskRun(task_id))
        self._open[task_id] = TaskRun(
            task_id,
            _read_name(event, "name"),
            _read_name(event, "queue") or earlier.queue,
            _read_text(event, "args"),
            _read_text(event, "kwargs"),
            retries if type(retries) is int and 0 <= retries < 1 << 31 else None,
        )
        if len(self._open) > MAX_OPEN_TASKS:
            self._open.popitem(last=False)

    def _on_finished(self, event: Mapping[str, Any]) -> None:
        task_id = _read_name(event, "uuid")
        outcome = event["type"].removeprefix("task-")
        run = self._open.get(task_id, TaskRun(task_id))
        if outcome == "succeeded":  # Otherwise another worker may have announced the next attempt already.
            self._open.pop(task_id, None)
        if outcome == "failed":
            exception = _read_text(event, "exception")
            # A worker does not announce a task that it does not know.
            name = run.name or (match[1] if (match := _NOT_REGISTERED.match(exception)) else "")
            traceback = _read_text(event, "traceback", MAX_TRACEBACK_CHARS)
            run = replace(run, name=name, exception=exception, traceback=traceback)
        runtime = event.get("runtime")
        runtime_s = (
            float(runtime) if isinstance(runtime, int | float) and 0 <= runtime < MAX_RUNTIME_S else None
        )
        self.runs.append(
            replace(run, outcome=outcome, worker=_read_name(event, "hostname"), runtime_s=runtime_s)
        )


def _read_name(event: Mapping[str, Any], field: str) -> str:
    return _read_text(event, field, MAX_NAME_CHARS).replace("\n", " ")


def _read_text(event: Mapping[str, Any], field: str, max_chars: int = MAX_VALUE_CHARS) -> str:
    if not isinstance(text := event.get(field), str):
        return ""
    if len(text) > max_chars:
        text = text[: max_chars - 1] + TRUNCATION_MARK
    # Masking rules recognize values that contain white space, so it must stay white space.
    return text if text.isprintable() else replace_unprintable(re.sub(r"[^\S\n]", " ", text))
