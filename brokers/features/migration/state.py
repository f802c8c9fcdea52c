"""The state of a migration, as the operation log records it."""

from __future__ import annotations

import secrets
from typing import Final, Literal, NamedTuple

from django.db import transaction

from brokers import models
from brokers.domain.types import QueueKey
from brokers.features.migration.survey import (
    WORK_QUEUES,
    Survey,
    merge_surveys,
)
from brokers.framework.operations.base import PreconditionFailed
from brokers.models import Operation
from brokers.text.translatable import gettext as _

PREPARE: Final = "prepare-migration"
MIGRATE: Final = "migrate-vhost"
ROLL_BACK: Final = "roll-back-migration"
FINISH: Final = "finish-migration"
STEPS: Final = (PREPARE, MIGRATE, ROLL_BACK, FINISH)
_COMPLETED_STATES: Final = (Operation.State.DONE, Operation.State.PARTIAL)
VHostState = Literal[
    "not-prepared", "prepared", "migrating", "migrated", "rolling-back", "rolled-back", "incomplete"
]


class StreamCopy(NamedTuple):
    """The evidence, in a migration's result, that a stream was copied up to the offset ``end``."""

    vhost: str
    name: str
    end: int
    is_short: bool
    """True if the copy then had fewer messages than the stream. Later publishes to the copy would hide that."""


def embedded_row() -> models.Cluster:
    """Return the destination of every migration. Raises ``PreconditionFailed`` if the console has none."""
    if (row := models.Cluster.objects.filter(kind=models.Cluster.Kind.EMBEDDED).first()) is None:
        raise PreconditionFailed(_("This console has no embedded cluster. Add it under Settings, Clusters."))
    return row


def create_pause_secret(slug: str) -> None:
    """Give a RabbitMQ cluster the secret that signs its paused links, unless it has one.

    The secret is one of the cluster's encrypted settings, so it outlives a change of ``MQ_SECRET_KEY``.
    """
    rows = models.Cluster.objects.filter(slug=slug)
    with transaction.atomic():
        settings = rows.select_for_update().get().settings
        if "pause_secret" not in settings:
            rows.update(settings={**settings, "pause_secret": secrets.token_hex()})


class MigrationState:
    """The progress of the migration from the RabbitMQ cluster ``row``."""

    def __init__(self, row: models.Cluster) -> None:
        self._operations = list(row.operations.filter(kind__in=STEPS).order_by("pk")) if row.pk else []
        self.prepared: set[str] = set()
        self.latest: dict[str, Operation] = {}
        """The last migration or rollback of each virtual host."""
        self.finished: Operation | None = None
        for operation in self._operations:
            vhosts = operation.params.get("vhosts") or ()
            if operation.kind in (MIGRATE, ROLL_BACK):
                self.latest |= dict.fromkeys(vhosts, operation)
            elif operation.kind == PREPARE and operation.state in _COMPLETED_STATES:
                self.prepared.update(vhosts)
            elif operation.kind == FINISH and operation.state == Operation.State.DONE:
                self.finished = operation

    def find_open(self, kind: str, vhost: str | None = None) -> Operation | None:
        """Return an operation of type ``kind`` that has not ended, and that includes ``vhost`` if one is given."""
        candidates = (
            item for item in self._operations if item.kind == kind and item.state in Operation.OPEN_STATES
        )
        return next((item for item in candidates if not vhost or vhost in item.params["vhosts"]), None)

    def describe(self, vhost: str) -> VHostState:
        if (operation := self.latest.get(vhost)) is None:
            return "prepared" if vhost in self.prepared else "not-prepared"
        if operation.state in Operation.OPEN_STATES:
            return "migrating" if operation.kind == MIGRATE else "rolling-back"
        if operation.state != Operation.State.DONE:
            return "incomplete"
        return "migrated" if operation.kind == MIGRATE else "rolled-back"

    def list_stream_copies(self) -> dict[QueueKey, StreamCopy]:
        """Return the streams that the last migration of their virtual host has copied."""
        return {
            (vhost, row["name"]): StreamCopy(**row)
            for vhost, operation in self.latest.items()
            if self.is_migrated(vhost)
            for row in (operation.result or {}).get("streams", ())
            if row["vhost"] == vhost
        }

    def find_survey(self, vhost: str) -> Survey:
        """Return the work queues that earlier steps have seen, and the expiring queues that none has verified."""
        survey: Survey = {}
        for operation in self._operations:
            if operation.kind == PREPARE:
                survey = merge_surveys(survey, (operation.result or {}).get("surveys", {}).get(vhost, {}))
            elif bridge := operation.cursor.get("bridges", {}).get(vhost):
                survey = bridge.get("survey", {})
                if operation.state in _COMPLETED_STATES:
                    survey = {WORK_QUEUES: survey.get(WORK_QUEUES, [])}
        return survey

    def is_migrated(self, vhost: str) -> bool:
        return self.describe(vhost) == "migrated"
