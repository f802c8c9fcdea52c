"""Dialogs that move queues to another cluster or convert them to quorum queues."""

from __future__ import annotations

from typing import Any

from django.http import QueryDict
from django.utils.translation import gettext_lazy

from brokers.features.moves.operations.move import MoveQueue, MoveVHost
from brokers.features.moves.operations.to_quorum import ConvertToQuorum
from brokers.features.moves.shovels import QUEUE_TYPES, move_unsupported_reason
from brokers.framework.ui.queue_dialogs import BulkQueueOperationView, QueueOperationView
from brokers.framework.ui.settings_base import AccessControlView
from brokers.models import Cluster


class ToQuorumView(BulkQueueOperationView):
    """Redeclare RabbitMQ classic queues as quorum queues."""

    kind = ConvertToQuorum()
    confirm_label = gettext_lazy("Convert to quorum")
    title = gettext_lazy("Convert %s to the quorum queue type")


class MoveQueueView(QueueOperationView):
    """Move a queue to another cluster. Defaults to the first other cluster and the same virtual host."""

    kind = MoveQueue()
    confirm_label = gettext_lazy("Move")
    title = gettext_lazy("Move %s to another cluster")
    fields_template = "moves/_fields.html"
    has_live_preview = True

    def clean_to_cluster(self, form: QueryDict) -> str:
        return target_cluster_slug(self.cluster, form)

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        others = self.cluster.other_operable_clusters()
        targets = [other for other in others if other.slug == form.get("to_cluster")] or others
        is_rabbitmq = any(other.kind == Cluster.Kind.RABBITMQ for other in targets[:1])
        return {
            "cluster_choices": [(other.slug, other.name) for other in others],
            "selected_cluster": targets[0].slug if targets else "",
            "types": QUEUE_TYPES if is_rabbitmq else (),
        }


class MoveVHostView(AccessControlView):
    """Move a virtual host to another cluster, keeping its name."""

    kind = MoveVHost()
    confirm_label = gettext_lazy("Move")
    title = gettext_lazy("Move the virtual host %s to another cluster")
    parent = ("settings-vhosts",)
    fields_template = "moves/_fields.html"
    has_live_preview = True
    extra_context = MoveQueueView.extra_context

    def clean_to_cluster(self, form: QueryDict) -> str:
        return target_cluster_slug(self.cluster, form)


def target_cluster_slug(cluster: Cluster, form: QueryDict) -> str:
    """Return the slug in ``to_cluster``, or that of the first other cluster.

    Raises ``ValueError`` if there is no other cluster.
    """
    others = cluster.other_operable_clusters()
    if not others:
        raise ValueError(move_unsupported_reason(cluster))
    return form.get("to_cluster") or others[0].slug
