"""Dialogs that move queues to another cluster or convert them to quorum queues."""

from __future__ import annotations

from typing import Any

from django.http import QueryDict
from django.utils.translation import gettext_lazy

from brokers.features.moves.operations.move import MoveQueue, MoveVHost
from brokers.features.moves.operations.to_quorum import ConvertToQuorum
from brokers.features.moves.shovels import QUEUE_TYPES, move_unsupported_reason
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import (
    OperationForm,
    ParsedField,
)
from brokers.framework.ui.queue_dialogs import BulkQueueOperationView, QueueOperationView
from brokers.framework.ui.settings_base import AccessControlView
from brokers.models import Cluster


class ToQuorumView(BulkQueueOperationView):
    """Redeclare RabbitMQ classic queues as quorum queues."""

    kind = ConvertToQuorum()
    confirm_label = gettext_lazy("Convert to quorum")
    title = gettext_lazy("Convert %s to the quorum queue type")


class MoveForm(OperationForm):
    """The destination of a move from ``source``, by default the first other cluster."""

    to_cluster = ParsedField(str)

    def __init__(self, data: QueryDict, source: Cluster) -> None:
        super().__init__(data)
        self._source = source

    def to_params(self) -> dict[str, Any]:
        others = self._source.other_operable_clusters()
        if not others:
            raise ValueError(move_unsupported_reason(self._source))
        return {"to_cluster": self.cleaned_data["to_cluster"] or others[0].slug}


class MoveView(OperationView):
    """Base view for moves, whose form selects the destination cluster."""

    confirm_label = gettext_lazy("Move")
    fields_template = "moves/_fields.html"
    has_live_preview = True

    def get_form(self, data: QueryDict) -> OperationForm:
        return MoveForm(data, self.cluster)

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        others = self.cluster.other_operable_clusters()
        targets = [other for other in others if other.slug == form.get("to_cluster")] or others
        is_rabbitmq = any(other.kind == Cluster.Kind.RABBITMQ for other in targets[:1])
        return {
            "cluster_choices": [(other.slug, other.name) for other in others],
            "selected_cluster": targets[0].slug if targets else "",
            "types": QUEUE_TYPES if is_rabbitmq else (),
        }


class MoveQueueView(MoveView, QueueOperationView):
    """Move a queue to another cluster. Defaults to the first other cluster and the same virtual host."""

    kind = MoveQueue()
    title = gettext_lazy("Move %s to another cluster")


class MoveVHostView(MoveView, AccessControlView):
    """Move a virtual host to another cluster, keeping its name."""

    kind = MoveVHost()
    title = gettext_lazy("Move the virtual host %s to another cluster")
    parent = ("settings-vhosts",)
