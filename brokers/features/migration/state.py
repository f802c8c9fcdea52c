"""The state of a migration, as the operation log records it."""

from __future__ import annotations

from typing import Final

from brokers import models
from brokers.framework.operations.base import PreconditionFailed
from brokers.models import Operation
from brokers.text.translatable import gettext as _

PREPARE: Final = "prepare-migration"
MIGRATE: Final = "migrate-vhost"
ROLL_BACK: Final = "roll-back-migration"
FINISH: Final = "finish-migration"
_COMPLETED_STATES: Final = (Operation.State.DONE, Operation.State.PARTIAL)


def embedded_row() -> models.Cluster:
    """Return the destination of every migration. Raises ``PreconditionFailed`` if the console has none."""
    if (row := models.Cluster.objects.filter(kind=models.Cluster.Kind.EMBEDDED).first()) is None:
        raise PreconditionFailed(_("This console has no embedded cluster. Add it under Settings, Clusters."))
    return row


class MigrationState:
    """The progress of the migration from the RabbitMQ cluster ``row``."""

    def __init__(self, row: models.Cluster) -> None:
        operations = list(
            row.operations.filter(kind__in=(PREPARE, MIGRATE, ROLL_BACK, FINISH)).order_by("pk")
        )
        self.open_operations = [item for item in operations if item.state in Operation.OPEN_STATES]
        self.prepared: set[str] = set()
        self.latest: dict[str, Operation] = {}
        """The last migration or rollback of each virtual host."""
        self.finished: Operation | None = None
        for operation in operations:
            vhosts = operation.params.get("vhosts") or ()
            if operation.kind in (MIGRATE, ROLL_BACK):
                self.latest |= dict.fromkeys(vhosts, operation)
            elif operation.kind == PREPARE and operation.state in _COMPLETED_STATES:
                self.prepared.update(vhosts)
            elif operation.kind == FINISH and operation.state == Operation.State.DONE:
                self.finished = operation

    def is_migrated(self, vhost: str) -> bool:
        operation = self.latest.get(vhost)
        return operation is not None and operation.kind == MIGRATE and operation.state in _COMPLETED_STATES
