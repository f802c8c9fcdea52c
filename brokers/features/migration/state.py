"""The state of a migration, as the operation log records it."""

from __future__ import annotations

import secrets
from collections import defaultdict
from typing import Final, Literal

from django.db import transaction
from pydantic import Field

from brokers import models
from brokers.domain.types import QueueKey
from brokers.features.migration.cursor import (
    FinishResult,
    MigrationCursor,
    MigrationResult,
    PrepareResult,
    StreamCopy,
)
from brokers.features.migration.survey import Survey
from brokers.framework.operations.base import PreconditionFailed
from brokers.framework.operations.results import StoredModel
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


class StepScope(StoredModel):
    """The part of the parameters that the steps share. The finish has none of it."""

    vhost: str = ""
    """The virtual host that the user has named."""
    vhosts: list[str] = Field(default_factory=list)

    @classmethod
    def of(cls, operation: Operation) -> StepScope:
        return cls.load(operation.params)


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
            vhosts = StepScope.of(operation).vhosts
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
        return next((item for item in candidates if not vhost or vhost in StepScope.of(item).vhosts), None)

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
            (vhost, copy.name): copy
            for vhost, operation in self.latest.items()
            if self.is_migrated(vhost) and (result := MigrationResult.load_or_none(operation.result))
            for copy in result.streams
            if copy.vhost == vhost
        }

    def list_report(self) -> list[str]:
        """Return the report of the finish, which is empty until then."""
        result = FinishResult.load_or_none(self.finished.result) if self.finished else None
        return result.report if result else []

    def find_surveys(self) -> defaultdict[str, Survey]:
        """Return the work queues that earlier steps have seen, and the expiring queues that none has verified."""
        surveys = defaultdict[str, Survey](Survey)
        for operation in self._operations:
            if operation.kind == PREPARE and (result := PrepareResult.load_or_none(operation.result)):
                for vhost, survey in result.surveys.items():
                    surveys[vhost] = surveys[vhost].merge(survey)
            elif operation.kind in (MIGRATE, ROLL_BACK) and (
                cursor := MigrationCursor.load_or_none(operation.cursor)
            ):
                for vhost, bridge in cursor.bridges.items():
                    is_verified = operation.state in _COMPLETED_STATES
                    surveys[vhost] = (
                        Survey(work_queues=bridge.survey.work_queues) if is_verified else bridge.survey
                    )
        return surveys

    def is_migrated(self, vhost: str) -> bool:
        return self.describe(vhost) == "migrated"
