"""Ctrl-C in a command that runs an operation, and how the operation is continued afterward.

The console's worker takes over a background operation whose process has exited. An interrupted command therefore
pauses or cancels its operation first. See docs/guides/automation.md#interrupt-a-command.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from django.core.management.base import CommandError

from brokers.framework.operations import OPERATION_TYPES, worker
from brokers.framework.operations.base import BackgroundOperation
from brokers.models import Operation

DEFAULT_CLUSTER: Final = "local"
INTERRUPTED_EXIT_STATUS: Final = 128 + signal.SIGINT
STDERR_DESCRIPTOR: Final = 2


class Interrupted(CommandError):
    """The user has pressed Ctrl-C. The message reports the state of the operation."""

    def __init__(self, message: str) -> None:
        super().__init__(message, returncode=INTERRUPTED_EXIT_STATUS)


class _Paused(Exception):
    """Ends the wait for an operation that an interrupt has paused."""


def is_resumable(operation: Operation) -> bool:
    kind = OPERATION_TYPES.get(operation.kind)
    return operation.state in Operation.OPEN_STATES and isinstance(kind, BackgroundOperation)


def describe_controls(operation: Operation) -> str:
    """Return the commands that resume and cancel ``operation``."""
    slug = operation.cluster.slug
    command = "mqconsole operate" if slug == DEFAULT_CLUSTER else f"mqconsole operate --cluster {slug}"
    return (
        f"To resume it, run '{command} --resume {operation.pk}'. "
        f"To cancel it, run '{command} --cancel {operation.pk}'."
    )


def run_interruptibly(
    kind: BackgroundOperation[Any, Any, Any], operation: Operation, on_step: Callable[[Operation], None]
) -> None:
    """Run a background operation until it ends. On Ctrl-C, pause or cancel it and raise ``Interrupted``.

    The first Ctrl-C takes effect at the next checkpoint, so that no step is repeated. The second one exits
    at once, and leaves the request to the next process that takes the operation's lease.
    """
    stop = worker.cancel if kind.cancels_on_interrupt else worker.pause
    is_interrupted = threading.Event()

    def check_interrupt(current: Operation) -> None:
        with suppress(BrokenPipeError):  # Ctrl-C also ends the reader of a pipe, such as tee.
            on_step(current)
        if is_interrupted.is_set():
            if current.state == Operation.State.PAUSED and not kind.cancels_on_interrupt:
                raise _Paused
            stop(operation)

    try:
        with _deferred_interrupt(is_interrupted), suppress(_Paused):
            worker.run_to_completion(operation, check_interrupt)
    except KeyboardInterrupt:
        is_interrupted.set()
        stop(operation)
    # Also if the operation has ended in the meantime, because the command may have further operations to run.
    if is_interrupted.is_set():
        operation.refresh_from_db()
        raise Interrupted(_describe_outcome(operation))


def _describe_outcome(operation: Operation) -> str:
    subject = f"Operation {operation.pk} ({operation.title})"
    if (
        operation.control_request == Operation.ControlRequest.CANCEL
        or operation.state == Operation.State.CANCELLED
    ):
        return f"{subject} is canceled."
    if operation.state not in Operation.OPEN_STATES:
        return f"{subject} had already ended ({operation.state}): {operation.error or operation.step}"
    lines = [f"{subject} is paused at {operation.progress} %.", describe_controls(operation)]
    if operation.state != Operation.State.PAUSED:
        lines[0] = (
            f"{subject} will be paused. Work that it has started on the cluster can continue until then."
        )
    return "\n".join(lines)


@contextmanager
def _deferred_interrupt(is_interrupted: threading.Event) -> Iterator[None]:
    """Let the first SIGINT set ``is_interrupted`` instead of raising ``KeyboardInterrupt``."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return

    def handle_signal(*_: object) -> None:
        is_interrupted.set()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        # sys.stderr is not reentrant. If it is a pipe, Ctrl-C may have ended its reader.
        with suppress(OSError):
            os.write(
                STDERR_DESCRIPTOR, b"\nStopping after the current step. Press Ctrl-C again to exit now.\n"
            )

    signal.signal(signal.SIGINT, handle_signal)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
