"""Queue filters, shared by the queue list and by bulk operations."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from django.http import QueryDict
from django.utils.translation import gettext_lazy as _

from brokers.adapters.listing import search_matcher
from brokers.domain.types import Queue
from brokers.framework.ui.form_values import parse_filters
from brokers.framework.ui.labels import status_labels

STATES: Final = status_labels("running", "electing", "no-quorum", "fenced")
TYPE_PREDICATES: Final[dict[str, Callable[[Queue], bool]]] = {
    "replicated": lambda queue: queue.replicated,
    "memory": lambda queue: queue.in_memory,
    "exclusive": lambda queue: queue.exclusive,
    "auto-delete": lambda queue: queue.auto_delete,
    "quorum": lambda queue: queue.type == "quorum",
    "classic": lambda queue: queue.type == "classic",
    "stream": lambda queue: queue.type == "stream",
    "grouped": lambda queue: queue.group_header is not None,
}
TYPE_LABELS: Final = {
    "replicated": _("replicated"),
    "memory": _("transient"),
    "exclusive": _("exclusive"),
    "auto-delete": _("auto-delete"),
    "grouped": _("message groups"),
}
RABBITMQ_TYPE_LABELS: Final = {
    "quorum": "quorum",
    "classic": "classic",
    "stream": _("stream"),
    "exclusive": _("exclusive"),
    "auto-delete": _("auto-delete"),
}
DELIVERY_PREDICATES: Final[dict[str, Callable[[Queue], bool]]] = {
    "paused": lambda queue: queue.is_paused,
    "breaker-open": lambda queue: queue.is_breaker_open,
    "rate-limited": lambda queue: queue.delivery_rate_limit is not None,
}
DELIVERY_LABELS: Final = status_labels(*DELIVERY_PREDICATES)
CHECKBOX_PREDICATES: Final[dict[str, Callable[[Queue], bool]]] = {
    "no_consumers": lambda queue: queue.consumers == 0 and not queue.mqtt_role,
    "backlog": lambda queue: bool(queue.depth),
    "dead_lettered": lambda queue: (
        queue.counts.get("dead_lettered", 0) > 0 or (queue.dead_letter_rate or 0) > 0
    ),
    "behind": lambda queue: bool(queue.max_replica_lag) or queue.online_replica_count < len(queue.replicas),
}
"""The queue list's checkbox filters, by query parameter. Saved views store these names; see ``CHECKBOX_LABELS``."""
CHECKBOX_LABELS: Final = {
    "no_consumers": _("no consumers"),
    "backlog": _("with messages"),
    "dead_lettered": _("has dead letters"),
    "behind": _("lagging replicas"),
}
HELPER_LABELS: Final = {"show": _("all helper queues"), "hide": _("no helper queues")}
WITHOUT_POLICY: Final = "-"
FILTER_PARAMS: Final = ("q", "vhost", "state", "type", "delivery", "policy", "helpers", *CHECKBOX_PREDICATES)


def parse_queue_filters(query: QueryDict) -> dict[str, str]:
    """Return the valid queue filters in ``query``."""
    checkboxes = dict.fromkeys(CHECKBOX_PREDICATES, ("1",))
    return parse_filters(
        query,
        "q",
        "vhost",
        "policy",
        state=STATES,
        type=TYPE_PREDICATES,
        delivery=DELIVERY_PREDICATES,
        helpers=HELPER_LABELS,
        **checkboxes,
    )


def queue_predicates(params: Mapping[str, str]) -> Iterator[Callable[[Queue], bool]]:
    """Yield the predicates that a queue must satisfy to match ``params``."""
    if vhost := params.get("vhost"):
        yield lambda queue: queue.vhost == vhost
    if state := params.get("state"):
        yield lambda queue: queue.state == state
    if queue_type := params.get("type"):
        yield TYPE_PREDICATES[queue_type]
    if delivery := params.get("delivery"):
        yield DELIVERY_PREDICATES[delivery]
    if params.get("helpers") == "hide":
        yield lambda queue: not queue.is_helper
    if policy := params.get("policy"):
        name = None if policy == WITHOUT_POLICY else policy
        yield lambda queue: queue.policy == name
    yield from (predicate for checkbox, predicate in CHECKBOX_PREDICATES.items() if checkbox in params)
    if search := params.get("q"):
        matches = search_matcher(search)
        yield lambda queue: matches(queue.key)
