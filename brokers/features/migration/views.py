"""The Migration page of a RabbitMQ cluster, and the dialogs of its steps."""

from __future__ import annotations

from typing import Any

from django.http import QueryDict

from brokers.features.migration.operations.finish import FinishMigration
from brokers.features.migration.operations.migrate import MigrateVHost, RollBackMigration
from brokers.features.migration.operations.prepare import PrepareMigration
from brokers.features.migration.state import MigrationState
from brokers.features.migration.usage import read_usage
from brokers.framework.live.page import PollingPage
from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import MANAGE
from brokers.framework.ui.operation_dialog import OperationView
from brokers.models import Cluster


class MigrationPage(PollingPage):
    """The steps of the migration, and the clients and messages of each virtual host that remain on RabbitMQ."""

    permission = MANAGE
    section = "settings"
    template = "migration/page.html"
    partials = ("migration/_steps.html",)
    poll_interval_s = 5.0

    def context(self, state: State) -> dict[str, Any]:
        if self.cluster.kind != Cluster.Kind.RABBITMQ:
            return {"is_loaded": True}
        result = self.query_cluster("migration", lambda: read_usage(self.cluster.adapter()))
        migration = MigrationState(self.cluster)
        rows = [
            (vhost, migration.describe(vhost), migration.latest.get(vhost), usage)
            for vhost, usage in (result.value or {}).items()
        ]
        states = {row[1] for row in rows}
        return {
            **result.as_context(),
            "migration": migration,
            "rows": rows,
            "needs_preparation": "not-prepared" in states,
            "can_finish": states == {"migrated"},
        }


class StepView(OperationView):
    parent = ("migration",)

    def heading(self, form: QueryDict) -> str:
        return str(self.kind.title)


class PrepareView(StepView):
    kind = PrepareMigration()
    inputs = ("ignore_blockers",)
    has_live_preview = True


class MigrateView(StepView):
    kind = MigrateVHost()
    fields_template = "moves/_skip_delays.html"
    has_live_preview = True


class RollBackView(StepView):
    kind = RollBackMigration()
    fields_template = "moves/_skip_delays.html"
    has_live_preview = True


class FinishView(StepView):
    kind = FinishMigration()

    def confirmation_text(self, form: QueryDict) -> str:
        return self.cluster.name
