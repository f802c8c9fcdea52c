"""The operation that publishes a single message from the console."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.effects import Effect
from brokers.domain.errors import RequestRejected, TemporarilyUnavailable
from brokers.domain.types import QueueKey
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    WRITES_QUEUES,
    OperationType,
    Plan,
    PreconditionFailed,
    Report,
    refuse_if_mqtt,
)
from brokers.framework.operations.parameters import Internal, JsonObject, Name, VHostParameters
from brokers.framework.operations.results import Result
from brokers.framework.operations.routing import reachable_queues
from brokers.framework.operations.routing_access import has_routing_headers
from brokers.framework.operations.side_effects import displacement_risks
from brokers.framework.permissions.authorization import Access
from brokers.text.bodies.editable_body import encode_text, encoding_of
from brokers.text.bodies.masking import MASK
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop

MAX_LISTED_QUEUES: Final = 8


class PublishParameters(VHostParameters):
    routing_key: Name = Field(title=gettext_noop("Routing key"), description="Routing key of the message.")
    payload: str = Field(description="Message body, as text.")
    exchange: Name = Field(
        default="",
        title=gettext_noop("Exchange"),
        description="Exchange to publish to. Default: the default exchange.",
    )
    properties: JsonObject = Field(
        default={}, description="AMQP properties of the message, including headers."
    )
    name: Internal[str | None] = Field(
        default=None, description="Queue from whose page the message was published."
    )


class PublishResult(Result):
    queues: list[str]
    """The queues that confirmed the message."""


class PublishMessage(OperationType[PublishParameters, PublishResult]):
    """Publishes one message. The payload and properties are stored with the operation for auditing."""

    name: ClassVar[str] = "publish"
    title = gettext_lazy("Publish")
    access = WRITES_QUEUES
    required_capability = "publish"
    parameter_model = PublishParameters
    result_model = PublishResult

    def target(self, params: PublishParameters) -> str:
        if params.name is not None:
            return queue_name(params.vhost, params.name)
        return queue_name(params.vhost, params.exchange or params.routing_key)

    def queues(self, params: PublishParameters) -> Sequence[QueueKey]:
        # The default exchange routes to the queue that the key names. Bindings of other exchanges can change.
        return () if params.exchange else [(params.vhost, params.routing_key)]

    def extra_access(self, row: models.Cluster, params: PublishParameters) -> Iterator[Access]:
        if has_routing_headers(params.properties):
            yield WRITES_CLUSTER

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: PublishParameters
    ) -> Plan[PublishParameters]:
        size = len(_encode_body(params))  # refuses text that the declared charset cannot encode
        if row.masking.rules and MASK in f"{params.routing_key} {params.payload} {params.properties}":
            raise PreconditionFailed(
                _("The message contains %s. Enter the real values, or redrive or replay the original.") % MASK
            )
        if not params.exchange:
            refuse_if_mqtt(cluster.find_queue(params.vhost, params.routing_key))
        effects = [Effect("create", "message", params.vhost, params.exchange or params.routing_key)]
        has_ttl = "expiration" in params.properties
        headers = params.properties.get("headers") or {}
        try:
            routed = cluster.topology().route(params.vhost, params.exchange, params.routing_key, headers)
        except TemporarilyUnavailable:
            raise
        except RequestRejected as error:  # the message can still be published
            names = reachable_queues(cluster, params.vhost, params.exchange, params.routing_key)
            effects += displacement_risks(cluster, params.vhost, names, 1, size, has_ttl=has_ttl)
            return Plan(
                (),
                (_("The destination queues cannot be determined: %s.") % error,),
                {},
                params,
                effects=effects,
            )
        if routed.unroutable:
            return Plan(
                (), (_("This message is unroutable: no binding matches it."),), {}, params, effects=effects
            )
        names = [reached.queue for reached in routed.reached]
        effects += displacement_risks(cluster, params.vhost, names, 1, size, has_ttl=has_ttl)
        lines = (_("The message will be routed to %s.") % _format_names(names),)
        return Plan(lines, (), {}, params, effects=effects)

    def run(self, cluster: Cluster, params: PublishParameters, report: Report) -> PublishResult:
        published = cluster.messages().publish(
            params.vhost,
            params.exchange,
            params.routing_key,
            _encode_body(params),
            params.properties,
        )
        return PublishResult(queues=list(published.queues))

    def verify_result(
        self, cluster: Cluster, params: PublishParameters, result: PublishResult
    ) -> Iterable[str]:
        # The publisher confirm is the authoritative answer. A consumer may already have taken the message.
        if not result.queues:
            yield _("The message is unroutable: no binding matches it.")

    def summary(self, result: PublishResult) -> str:
        return _("Published and confirmed by %s.") % _format_names(result.queues)


def _encode_body(params: PublishParameters) -> bytes:
    """Encode the text of the payload with the charset and the compression that the properties declare."""
    encoding = encoding_of(params.properties)
    try:
        return encoding.compress(encode_text(params.payload, encoding.charset))
    except ValueError as error:
        raise PreconditionFailed(str(error)) from error


def _format_names(queues: list[str]) -> str:
    return ", ".join(queues[:MAX_LISTED_QUEUES]) + (", …" if len(queues) > MAX_LISTED_QUEUES else "")
