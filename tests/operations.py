"""Helpers that run background operations in the test process."""

from __future__ import annotations

from brokers.framework.operations import worker
from brokers.models import Operation


def run_until_finished(operation: Operation, seconds: float = 60.0) -> Operation:
    """Run the operation in slices of ``seconds`` until it finishes, with any result."""
    while worker.run_slice(operation.pk, seconds):
        pass
    operation.refresh_from_db()
    return operation


def run_to_success(operation: Operation, seconds: float = 60.0) -> Operation:
    """Run the operation until it finishes and assert that it succeeded."""
    run_until_finished(operation, seconds)
    assert operation.state == Operation.State.DONE, operation.error
    return operation
