"""The operations that delete MQTT sessions and retained messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import ClassVar

from pydantic import Field

from brokers import models
from brokers.adapters.control.mqtt import REPLICATED_QUEUES, RETAINED_QUEUE, topic_of
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import Message
from brokers.adapters.statistics import total
from brokers.domain.counts import Count
from brokers.domain.effects import Effect
from brokers.domain.errors import NotFound
from brokers.domain.types import QueueKey
from brokers.framework.operations.base import WRITES_QUEUES, OperationType, Plan, PreconditionFailed, Report
from brokers.framework.operations.filters import Filter
from brokers.framework.operations.parameters import Internal, Name, NonNegativeInt, VHostParameters
from brokers.framework.operations.results import Result
from brokers.text.formatting import format_utc, size
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop


def session_queues(vhost: str) -> list[QueueKey]:
    """Return the queues that a role must include for access to the sessions of a virtual host."""
    return [(vhost, name) for name in REPLICATED_QUEUES]


class DeleteSessionParameters(VHostParameters):
    client_id: str = Field(description="Client ID of the session.")
    session: Internal[str] = Field(default="", description="ID of the session, which a clean start changes.")


class DeleteSessionResult(Result):
    client_id: str


class DeleteSession(OperationType[DeleteSessionParameters, DeleteSessionResult]):
    """Deletes an MQTT session with its subscriptions and queued messages, and disconnects its client."""

    name: ClassVar[str] = "delete-mqtt-session"
    title = gettext_lazy("Delete MQTT session")
    access = WRITES_QUEUES
    parameter_model = DeleteSessionParameters
    result_model = DeleteSessionResult
    required_capability = "mqtt"
    success_message = gettext_noop("Deleted the MQTT session of %(client_id)s.")

    def target(self, params: DeleteSessionParameters) -> str:
        return queue_name(params.vhost, params.client_id)

    def queues(self, params: DeleteSessionParameters) -> Sequence[QueueKey]:
        return session_queues(params.vhost)

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: DeleteSessionParameters
    ) -> Plan[DeleteSessionParameters]:
        session = cluster.mqtt().session(params.vhost, params.client_id).session
        count = total((session.queued, session.unacked))
        messages = _("unknown") if count is None else f"{count:,}"
        line = _(
            "The session will be deleted with its subscriptions (%(subscriptions)s) and "
            "undelivered messages (%(messages)s)."
        ) % {"subscriptions": f"{session.subscription_count:,}", "messages": messages}
        warnings = []
        if session.state == "connected":
            warnings.append(
                _("The client will be disconnected. Most clients reconnect and start a new session.")
            )
        if session.has_will:
            warnings.append(_("The client's will message will be published."))
        basis = {"session": session.id, "has_will": session.has_will}
        effects = [
            Effect("delete", "session", params.vhost, params.client_id),
            Effect(
                "delete",
                "message",
                params.vhost,
                count=Count.estimated(session.queued) + Count.estimated(session.unacked),
            ),
        ]
        return Plan((line,), tuple(warnings), basis, params.replace(session=session.id), effects=effects)

    def run(self, cluster: Cluster, params: DeleteSessionParameters, report: Report) -> DeleteSessionResult:
        cluster.mqtt().delete_session(params.vhost, params.session)
        return DeleteSessionResult(client_id=params.client_id)

    def verify_result(
        self, cluster: Cluster, params: DeleteSessionParameters, result: DeleteSessionResult
    ) -> Iterable[str]:
        with suppress(NotFound):
            if cluster.mqtt().session(params.vhost, params.client_id).session.id == params.session:
                return [_("The session still exists.")]
        return []


class DeleteRetainedParameters(VHostParameters):
    topic: Name = Field(default="", description="Topic of the message, without wildcards.")
    position: NonNegativeInt | None = Field(
        default=None,
        description="Position of the message, as in a plan. A newer message of its topic is then kept.",
    )
    name: Internal[str] = Field(default="", description="Queue of the retained messages.")
    masking_rules: Internal[list[str]] = Field(
        default=[], description="Masking rules that apply to the plan."
    )

    @property
    def is_search(self) -> bool:
        return bool(self.topic)


class DeleteRetainedResult(Result):
    position: int | None


class DeleteRetained(OperationType[DeleteRetainedParameters, DeleteRetainedResult]):
    """Deletes the retained message of an MQTT topic. Subscribers receive nothing."""

    name: ClassVar[str] = "delete-retained-message"
    title = gettext_lazy("Delete retained message")
    access = WRITES_QUEUES
    parameter_model = DeleteRetainedParameters
    result_model = DeleteRetainedResult
    required_capability = "mqtt"
    success_message = gettext_noop("Deleted the retained message.")

    def target(self, params: DeleteRetainedParameters) -> str:
        return f"{queue_name(params.vhost, RETAINED_QUEUE)}@{params.position}"

    def queues(self, params: DeleteRetainedParameters) -> Sequence[QueueKey]:
        return [(params.vhost, RETAINED_QUEUE)]

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: DeleteRetainedParameters
    ) -> Plan[DeleteRetainedParameters]:
        if "#" in params.topic or "+" in params.topic or (not params.topic and params.position is None):
            raise PreconditionFailed(_("Specify a topic without wildcards, or the position of a message."))
        if (message := _find_retained(cluster, params)) is None:
            raise PreconditionFailed(
                _("This retained message does not exist. It may have been replaced or deleted.")
            )
        lines = (
            _("The message from %(time)s (%(size)s) will be deleted, unless a newer one replaces it first.")
            % {"time": format_utc(message["at"] or 0), "size": size(message["payload_bytes"])},
            _(
                "Current subscribers are not notified. New subscribers will get no retained message for this topic."
            ),
        )
        # A topic is message content. Only the filters hide it from users who may not read messages.
        rules = sorted(row.masking.mask_for(params.vhost).rules)
        resolved = params.replace(
            topic="", position=message["position"], name=RETAINED_QUEUE, masking_rules=rules
        )
        filters = (Filter(text=_("Only one topic"), content=topic_of(message)),)
        return Plan(
            lines,
            (),
            {"position": message["position"], "at": message["at"]},
            resolved,
            filters=filters,
            effects=[Effect("delete", "message", params.vhost, RETAINED_QUEUE)],
        )

    def run(self, cluster: Cluster, params: DeleteRetainedParameters, report: Report) -> DeleteRetainedResult:
        cluster.mqtt().delete_retained(params.vhost, params.position or 0)
        return DeleteRetainedResult(position=params.position)

    def verify_result(
        self, cluster: Cluster, params: DeleteRetainedParameters, result: DeleteRetainedResult
    ) -> Iterable[str]:
        return [_("The retained message still exists.")] if _find_retained(cluster, params) else []


def _find_retained(cluster: Cluster, params: DeleteRetainedParameters) -> Message | None:
    if params.topic:
        messages = cluster.mqtt().retained_messages(params.vhost, params.topic, 0, 1, 0).messages
    else:
        queue = params.vhost, RETAINED_QUEUE
        messages = cluster.messages().peek(queue, first=params.position or 0, count=1, max_bytes=1).messages
    return next((message for message in messages if params.position in (None, message["position"])), None)
