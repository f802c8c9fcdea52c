"""Manages the queues, exchanges and bindings of RabbitMQ clusters, through their management API."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final
from uuid import uuid4

from brokers.adapters.compat.definitions import EMBEDDED_ONLY_KEYS
from brokers.adapters.compat.releases import parse_release
from brokers.adapters.interfaces.topology import (
    Arguments,
    Binding,
    EffectiveSettings,
    Exchange,
    ExchangeRow,
    ParameterKey,
    PolicyRow,
    ResourceKind,
    RoutingResult,
    Topology,
)
from brokers.adapters.listing import ALL, Listing, Query, paginate_rows, select
from brokers.adapters.queue_behavior import QueueBehavior
from brokers.adapters.rabbitmq import federation, responses
from brokers.adapters.rabbitmq.counts import QueueCounts
from brokers.adapters.rabbitmq.management import (
    DOT_SEGMENTS,
    WITHOUT_STATS,
    Management,
    expect_rabbitmq_response,
)
from brokers.adapters.rabbitmq.model import build_vhost_model, parse_binding
from brokers.adapters.rabbitmq.policies import (
    compute_effective_settings,
    declared_queue,
    read_policies,
    resolve_queue_behavior,
)
from brokers.adapters.rabbitmq.policy_resolution import RabbitMQPolicyMatcher
from brokers.adapters.rabbitmq.responses import NO_EXCHANGE_STATS, count_of, rate_of
from brokers.adapters.rabbitmq.route import route
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import Queue, QueueKey
from brokers.embedded.engine import PRODUCT_NAME
from brokers.embedded.engine.core.messages.table_values import canonical_json
from brokers.embedded.engine.core.metadata.authorization import DEFAULT_EXCHANGE_NAME
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.router import get_alternate_exchange
from brokers.text.translatable import gettext as _

MAX_SINGLE_LOOKUPS: Final = 20
"""The maximum number of queues to fetch one by one. Above it, listing the whole virtual host is cheaper."""
RESERVED_PREFIX: Final = "amq."
_EMBEDDED_ONLY_ARGUMENTS: Final = frozenset(f"x-{name}" for name in EMBEDDED_ONLY_KEYS)
UNSUPPORTED_ARGUMENTS: Final[Mapping[str, frozenset[str]]] = {
    "quorum": _EMBEDDED_ONLY_ARGUMENTS
    | {"x-max-priority", "x-queue-mode", "x-queue-version", "x-queue-master-locator"},
    "classic": _EMBEDDED_ONLY_ARGUMENTS
    | {
        "x-dead-letter-strategy",
        "x-delivery-limit",
        "x-max-in-memory-bytes",
        "x-max-in-memory-length",
        "x-queue-leader-locator",
        "x-quorum-initial-group-size",
    },
}
"""For each queue type, the arguments with which RabbitMQ rejects the declaration."""


class RabbitMQTopology(Topology):
    """Manages queues, exchanges and bindings through the management API."""

    if_empty_counts_unacked = False

    def __init__(self, management: Management, counts: QueueCounts | None = None) -> None:
        self._api = management
        self._counts = counts or QueueCounts(management)

    # -- Reading --

    def exchanges(self, query: Query = ALL) -> Listing[ExchangeRow]:
        return self._list_exchanges(query, includes_default=False)

    def exchanges_with_statistics(self, query: Query = ALL) -> Listing[ExchangeRow]:
        return self._list_exchanges(query, includes_default=True)

    def exchange_with_statistics(self, vhost: str, name: str) -> ExchangeRow:
        if name:
            return self.exchange(vhost, name)
        return _parse_exchange(
            self._api.get(responses.Exchange, "exchanges", vhost, DEFAULT_EXCHANGE_NAME), 0, 0, None
        )

    @expect_rabbitmq_response()
    def _list_exchanges(self, query: Query, *, includes_default: bool) -> Listing[ExchangeRow]:
        vhost = (query.vhost,) if query.vhost else ()
        rows = [
            row
            for row in self._api.get(list[responses.Exchange], "exchanges", *vhost)
            if row.name or includes_default
        ]
        if query.state:
            rows = [row for row in rows if row.type == query.state]
        bindings = self._get_bindings("bindings", *vhost)
        outgoing = Counter((row.vhost, row.source) for row in bindings)
        incoming = Counter(
            (row.vhost, row.destination) for row in bindings if row.destination_type == "exchange"
        )
        alternates = self._alternate_exchanges([row for row in rows if row.name], *vhost)
        exchanges = [
            _parse_exchange(row, outgoing[row.key], incoming[row.key], alternates.get(row.key))
            for row in rows
        ]
        page, total = select(exchanges, replace(query, vhost="", state=""), lambda row: (row.name,))
        return Listing(page, total)

    @expect_rabbitmq_response()
    def exchange(self, vhost: str, name: str) -> ExchangeRow:
        if not name:
            raise NotFound(_("the default exchange is implicit and has no page"))
        row = self._api.get(responses.Exchange, "exchanges", vhost, name)
        bindings = self._get_bindings("exchanges", vhost, name, "bindings", "source")
        incoming = self._get_bindings("exchanges", vhost, name, "bindings", "destination")
        alternate = self._alternate_exchanges([row], vhost)[vhost, name]
        return _parse_exchange(row, len(bindings), len(incoming), alternate)

    def all_bindings_from(self, vhost: str, exchange: str) -> list[Binding]:
        """Return the outgoing bindings of an exchange, without the page limit of ``bindings``."""
        rows = self._get_bindings("exchanges", vhost, exchange, "bindings", "source")
        return [parse_binding(row) for row in rows]

    def _alternate_exchanges(
        self, exchanges: Iterable[responses.Exchange], *vhost: str
    ) -> dict[tuple[str, str], str | None]:
        """Return the alternate exchange of each exchange, from its argument or policy."""
        policies = {
            (row.vhost, row.name): row for row in self._api.get(list[responses.Policy], "policies", *vhost)
        }
        alternates: dict[tuple[str, str], str | None] = {}
        for row in exchanges:
            # RabbitMQ reports the effective policy, so only that one is evaluated.
            policy = policies.get((row.vhost, row.policy or ""))
            model = build_vhost_model(row.vhost, exchanges=[row], policies=[policy] if policy else [])
            alternates[row.key] = get_alternate_exchange(model, model.exchanges[row.name])
        return alternates

    def _get_bindings(self, *path: str) -> list[responses.Binding]:
        """Return the bindings at ``path``, except those of the default exchange."""
        return [row for row in self._api.get(list[responses.Binding], *path) if row.source]

    def bindings(
        self,
        vhost: str,
        *,
        source: str | None = None,
        destination: tuple[ResourceKind, str] | None = None,
        query: Query = ALL,
    ) -> Listing[Binding]:
        if source == "":
            return Listing()
        if destination is not None and destination[0] == "queue":
            rows = self._get_bindings("queues", vhost, destination[1], "bindings")
        elif destination is not None:
            rows = self._get_bindings("exchanges", vhost, destination[1], "bindings", "destination")
        elif source is not None:
            rows = self._get_bindings("exchanges", vhost, source, "bindings", "source")
        else:
            rows = self._get_bindings("bindings", vhost)
        return paginate_rows((parse_binding(row) for row in rows if source in (None, row.source)), query)

    @expect_rabbitmq_response()
    def policies(self, vhost: str = "") -> tuple[PolicyRow, ...]:
        vhost_path = (vhost,) if vhost else ()
        policies = read_policies(self._api, *vhost_path)
        if not policies:
            return ()
        rows = self._api.get(list[responses.DeclaredQueue], "queues", *vhost_path, **WITHOUT_STATS)
        queues = Counter((row.vhost, row.policy, False) for row in rows)
        exchanges = Counter(
            (row.vhost, row.policy, False)
            for row in self._api.get(list[responses.Exchange], "exchanges", *vhost_path)
        )
        if any(policy.operator for policy in policies):
            # RabbitMQ reports the operator policy of a queue only with statistics.
            matcher = self.policy_matcher()
            selected = (matcher.select(declared_queue(row), policies, operator=True) for row in rows)
            queues.update((policy.vhost, policy.name, True) for policy in selected if policy)
        by_key = {(policy.vhost, policy.name, policy.operator): policy for policy in policies}
        return tuple(
            replace(policy, queues=queues[key], exchanges=exchanges[key]) for key, policy in by_key.items()
        )

    def exchanges_losing_backlog(
        self, policies: Sequence[PolicyRow], parameters: Sequence[ParameterKey]
    ) -> list[str]:
        return federation.exchanges_losing_backlog(self._api, policies, parameters)

    def policy_matcher(self) -> RabbitMQPolicyMatcher:
        return RabbitMQPolicyMatcher(parse_release(self._api.version()))

    @expect_rabbitmq_response()
    def effective_settings(self, queue: QueueKey) -> EffectiveSettings:
        row = self._api.get(responses.Queue, "queues", *queue)
        return compute_effective_settings(self.policy_matcher(), row, read_policies(self._api, queue[0]))

    @expect_rabbitmq_response()
    def behaviors(
        self, queues: Sequence[Queue], extra: Sequence[PolicyRow] = ()
    ) -> dict[QueueKey, QueueBehavior]:
        product = self._api.get(responses.Product, "overview")
        is_mqconsole = product.product_name == PRODUCT_NAME
        policies = read_policies(self._api)
        # Without policies there is nothing to report, and the virtual host may not exist yet.
        vhosts = {policy.vhost for policy in policies}
        reports = self._policy_reports([queue.key for queue in queues if queue.vhost in vhosts])
        return {
            queue.key: resolve_queue_behavior(
                product.rabbitmq_version,
                queue,
                policies,
                reports.get(queue.key),
                extra,
                is_mqconsole=is_mqconsole,
            )
            for queue in queues
        }

    def _policy_reports(self, keys: Sequence[QueueKey]) -> dict[QueueKey, responses.DeclaredQueue]:
        """Return the rows of the existing queues among ``keys``, with the policies that apply to them now."""
        rows: list[responses.DeclaredQueue] = []
        if len(keys) > MAX_SINGLE_LOOKUPS:
            for vhost in {vhost for vhost, _name in keys}:
                rows += self._api.get(list[responses.DeclaredQueue], "queues", vhost, **WITHOUT_STATS)
        else:
            for key in keys:
                with suppress(NotFound):  # The policies of a planned queue are predicted.
                    rows.append(self._api.get(responses.DeclaredQueue, "queues", *key, **WITHOUT_STATS))
        return {row.key: row for row in rows}

    def route(
        self, vhost: str, exchange: str, routing_key: str, headers: Mapping[str, object] | None = None
    ) -> RoutingResult:
        return route(self.model(vhost), exchange, routing_key, headers or {})

    def route_all(self, vhost: str, exchange: str, routing_keys: Iterable[str]) -> Iterator[RoutingResult]:
        model = self.model(vhost)
        return (route(model, exchange, key, {}) for key in routing_keys)

    def model(self, vhost: str) -> VHost:
        """Load a virtual host's topology into the embedded broker's model, to evaluate routing and policies."""
        return build_vhost_model(
            vhost,
            exchanges=self._api.get(list[responses.Exchange], "exchanges", vhost),
            queues=self._api.get(list[responses.DeclaredQueue], "queues", vhost, **WITHOUT_STATS),
            bindings=self._api.get(list[responses.Binding], "bindings", vhost),
            policies=self._api.get(list[responses.Policy], "policies", vhost),
            operator_policies=self._api.get(list[responses.Policy], "operator-policies", vhost),
        )

    # -- Modifying --

    def adapt_arguments(self, type: str, arguments: Arguments) -> Arguments:
        return {
            **{
                name: value
                for name, value in arguments.items()
                if name not in UNSUPPORTED_ARGUMENTS.get(type, ())
            },
            "x-queue-type": type,
        }

    def declare_queue(
        self,
        vhost: str,
        name: str,
        *,
        durable: bool = True,
        auto_delete: bool = False,
        arguments: Arguments | None = None,
    ) -> str:
        """Declare a queue. A durable queue defaults to the quorum type, so that it is replicated."""
        queue_arguments = dict(arguments or {})
        if durable and not auto_delete:
            queue_arguments.setdefault("x-queue-type", "quorum")
        name = name or f"gen-{uuid4().hex}"
        body = {"durable": durable, "auto_delete": auto_delete, "arguments": queue_arguments}
        self._api.put("queues", vhost, name, body=body)
        return name

    def delete_queue(
        self, queue: QueueKey, *, if_empty: bool = False, if_unused: bool = False, force: bool = False
    ) -> int | None:
        if (if_empty or if_unused) and self._is_stream(queue):
            raise RequestRejected(
                _(
                    "RabbitMQ would ignore the condition for a stream; check the stream, and delete it without one"
                )
            )
        ready = self._counts.ready(queue).value  # RabbitMQ's response has no count.
        self._api.delete("queues", *queue, **_condition_query({"if-empty": if_empty, "if-unused": if_unused}))
        return ready

    def _is_stream(self, queue: QueueKey) -> bool:
        return self._api.find_queue(responses.DeclaredQueue, *queue, **WITHOUT_STATS).type == "stream"

    def purge(self, queue: QueueKey) -> int | None:
        ready = self._counts.ready(queue).value  # RabbitMQ's response has no count.
        self._api.delete("queues", *queue, "contents")
        return ready

    def declare_exchange(self, exchange: Exchange) -> None:
        names = ("type", "durable", "auto_delete", "internal", "arguments")
        body = {name: getattr(exchange, name) for name in names}
        self._api.put("exchanges", exchange.vhost, exchange.name, body=body)

    def delete_exchange(self, vhost: str, name: str, *, if_unused: bool = False) -> None:
        self._api.delete("exchanges", vhost, name, **_condition_query({"if-unused": if_unused}))

    def bind(self, binding: Binding) -> None:
        """Create a binding. Raises ``RequestRejected`` if RabbitMQ would accept it but fail to list it."""
        if "~" in binding.routing_key and binding.arguments:
            # Once such a binding exists, every binding listing of the management API fails, for all
            # exchanges.
            raise RequestRejected(
                _(
                    "RabbitMQ's management API fails on bindings with both a ~ in the routing key and "
                    "arguments; remove one of them"
                )
            )
        body = {"routing_key": binding.routing_key, "arguments": dict(binding.arguments)}
        self._api.post(*_bindings_path(binding), body=body)

    @expect_rabbitmq_response()
    def unbind(self, binding: Binding) -> None:
        expected = binding.routing_key, canonical_json(binding.arguments)
        for row in self._api.get(list[responses.AddressedBinding], *_bindings_path(binding)):
            if (row.routing_key, canonical_json(row.arguments)) == expected:
                key = row.properties_key  # RabbitMQ unquotes this key twice.
                self._api.delete(
                    *_bindings_path(binding), key.replace(".", "%2E") if key in DOT_SEGMENTS else key
                )
                return
        names = {"destination": repr(binding.destination), "source": repr(binding.source)}
        raise NotFound(_("no such binding exists from %(source)s to %(destination)s") % names)


def _condition_query(conditions: Mapping[str, bool]) -> dict[str, Any]:
    """Return the enabled delete conditions (``if-empty``, ``if-unused``) as query parameters."""
    return {name: "true" for name, is_enabled in conditions.items() if is_enabled}


def _parse_exchange(
    row: responses.Exchange, outgoing: int, incoming: int, alternate: str | None
) -> ExchangeRow:
    # RabbitMQ omits ``message_stats`` both for an idle exchange and when statistics are disabled.
    stats = row.message_stats
    has_stats = stats != NO_EXCHANGE_STATS
    return ExchangeRow(
        row.vhost,
        row.name,
        row.type,
        row.durable,
        row.auto_delete,
        row.internal,
        row.arguments,
        bindings_from=outgoing,
        bindings_to=incoming,
        policy=row.policy,
        alternate=alternate,
        publish_rate=rate_of(stats.publish_in_details),
        predeclared=not row.name or row.name.startswith(RESERVED_PREFIX),
        published=stats.publish_in,
        published_out=count_of(stats.publish_out) if has_stats else None,
        publish_out_rate=stats.publish_out_rate if has_stats else None,
    )


def _bindings_path(binding: Binding) -> tuple[str, ...]:
    """Return the API path of the bindings between this binding's source and destination."""
    kind = "q" if binding.kind == "queue" else "e"
    return "bindings", binding.vhost, "e", binding.source, kind, binding.destination
