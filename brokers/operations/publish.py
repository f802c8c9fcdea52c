"""Publish: an operator sends one message, as a program would."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final

from brokers import models
from brokers.adapters.base import Cluster, NotNow, QueueKey, Refused
from brokers.operations.base import WRITES_CLUSTER, WRITES_QUEUES, Impossible, Kind, Params, Plan, Report
from brokers.operations.parameters import LONG_TEXT, OBJECT, TEXT, optional, takes
from brokers.operations.routing_access import has_routing_headers
from brokers.shared.authorization import Access
from brokers.shared.editable_body import encode_text, encoding_of
from brokers.shared.naming import queue_name
from brokers.shared.translatable import gettext as _
from brokers.shared.translatable import gettext_lazy

NAMED: Final = 8
"""Queues that a sentence names."""


class PublishMessage(Kind):
    """Parameters: vhost, name (of the queue whose page it came from), exchange, routing_key, payload (text),
    properties. They are kept: what was put in among a program's messages can be read later."""

    name: ClassVar[str] = "publish"
    title = gettext_lazy("Publish")
    access = WRITES_QUEUES
    needs = "publish"
    parameters = takes(
        vhost=TEXT,
        routing_key=TEXT,
        payload=LONG_TEXT,
        exchange=optional(TEXT, ""),
        properties=optional(OBJECT, {}),
    )

    def target(self, params: Params) -> str:
        if "name" in params:
            return queue_name(params["vhost"], params["name"])
        return str(params["exchange"] or params["routing_key"])

    def queues(self, params: Params) -> Sequence[QueueKey]:
        # The default exchange routes to the queue that the key names. Bindings of other exchanges can change.
        return () if params["exchange"] else [(params["vhost"], params["routing_key"])]

    def extra_access(self, row: models.Cluster, params: Params) -> Iterator[Access]:
        if has_routing_headers(params["properties"]):
            yield WRITES_CLUSTER

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        _body(params)  # refuses text that the declared charset cannot encode
        headers = params["properties"].get("headers") or {}
        try:
            routed = cluster.topology().route(
                params["vhost"], params["exchange"], params["routing_key"], headers
            )
        except NotNow:
            raise
        except Refused as error:  # it can be published all the same
            return Plan((), (_("Where it comes to can't be told: %s.") % error,), {}, dict(params))
        if routed.unroutable:
            return Plan((), (_("No queue gets it: nothing is bound so that it fits."),), {}, dict(params))
        lines = (_("It comes into: %s.") % _names([reached.queue for reached in routed.reached]),)
        return Plan(lines, (), {}, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        published = cluster.messages().publish(
            params["vhost"],
            params["exchange"],
            params["routing_key"],
            _body(params),
            params["properties"],
        )
        return {"queues": list(published.queues)}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        # The publisher confirm is the authoritative answer. A consumer may already have taken the message.
        if not result["queues"]:
            yield _("The message is unroutable: no binding matches it.")

    def summary(self, result: Mapping[str, Any]) -> str:
        return _("Published and confirmed by %s.") % _names(result["queues"])


def _body(params: Params) -> bytes:
    """Encode the text of the payload with the charset and the compression that the properties declare."""
    encoding = encoding_of(params["properties"])
    try:
        return encoding.compress(encode_text(params["payload"], encoding.charset))
    except ValueError as error:
        raise Impossible(str(error)) from error


def _names(queues: list[str]) -> str:
    return ", ".join(queues[:NAMED]) + (", …" if len(queues) > NAMED else "")
