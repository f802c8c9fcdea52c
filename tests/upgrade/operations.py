"""Start background operations with one release, and finish them with another.

Run this file by its path, with a release's code as the working directory and as ``PYTHONPATH``.
It may use only names that both releases have.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final

import django
from django.core.management import call_command

import brokers

OPERATIONS: Final[dict[str, dict[str, Any]]] = {
    "export": {"vhost": "log", "name": "classic"},
    "replay": {"vhost": "log", "name": "stream", "to_queue": "purged"},
    "discard": {"vhost": "snapshot", "name": "classic"},
    "discard-delayed": {"vhost": "log", "name": "x-delayed-message"},
    "backup": {"queues": [["log", "quorum"], ["log", "groups"]]},
}
"""The parameters for the stored data of a release, by operation type."""


def start() -> None:
    """Run each operation up to its first checkpoint, as a worker does that is then stopped for an upgrade."""
    from brokers.framework.operations import OPERATION_TYPES, runner, worker
    from brokers.models import Cluster

    cluster = Cluster.objects.get(slug="local")
    for name, params in OPERATIONS.items():
        operation = runner.plan_and_confirm(OPERATION_TYPES[name], cluster, params, rate=4)
        assert worker.run_slice(operation.pk, seconds=0), f"{name} has ended in its first step"
        operation.refresh_from_db()
        assert operation.cursor, name


def finish() -> None:
    from brokers.framework.operations import OPERATION_TYPES, worker
    from brokers.models import Operation

    running = Operation.objects.filter(state=Operation.State.RUNNING)
    running.update(rate=None)
    assert len(running) == len(OPERATIONS)
    for operation in running:
        worker.run_to_completion(operation)
    # These include the operations in the release's stored data.
    for operation in Operation.objects.all():
        assert operation.state == Operation.State.DONE, (operation.kind, operation.error or operation.step)
        kind = OPERATION_TYPES[operation.kind]
        if hasattr(kind, "result_model"):  # 1.0.0 has none.
            kind.result_model.load(operation.result)


if __name__ == "__main__":
    assert Path(brokers.__file__).is_relative_to(Path.cwd()), "this is not the code of the release"
    django.setup()
    call_command("migrate", verbosity=0, skip_checks=True)
    {"start": start, "finish": finish}[sys.argv[1]]()
