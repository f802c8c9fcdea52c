"""Control API methods that list a virtual host's topology and trace how a message would be routed.

Every node has the whole topology, so any node can answer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any

from brokers.engine.control import definition_rows as rows
from brokers.engine.control.listing import MAX_PAGE_SIZE, Query, select
from brokers.engine.control.params import Params, arguments, as_bad_params, flag, optional_text, table, text
from brokers.engine.control.rows import Row, row_of
from brokers.engine.control.traffic_rows import EXCHANGE_STATISTICS
from brokers.engine.core.amqp.properties import BasicProperties
from brokers.engine.core.messages.table_values import fields_to_json, to_json
from brokers.engine.core.metadata.policies import Policy, select_policy
from brokers.engine.core.metadata.setting_sources import Candidate, matching_policies, setting_origins
from brokers.engine.core.metadata.topology import (
    DEFAULT_EXCHANGE,
    RESERVED_PREFIX,
    Binding,
    Destination,
    Exchange,
    ResourceKind,
)
from brokers.engine.core.metadata.vhost import VHost
from brokers.engine.core.routing.budget import WorkBudget
from brokers.engine.core.routing.consistent_hash import MessageHeaders
from brokers.engine.core.routing.router import check_sender_routes, get_alternate_exchange, sender_routes
from brokers.engine.core.routing.tracing import MAX_TRACE_STEPS, RoutingStep, Trace, trace, trace_dead_letter
from brokers.engine.management.exchange_traffic import ClusterTraffic
from brokers.engine.node.cluster.rpc import Api, Calls, check_exists, queue_from_params
from brokers.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.engine.core.metadata.state_machine import Metadata
    from brokers.engine.node.queues.manager import Queues


class TopologyApi(Api):
    """Read-only methods for exchanges, bindings, policies and routing."""

    def __init__(self, metadata: Metadata, queues: Queues, calls: Calls) -> None:
        super().__init__(metadata)
        self._calls = calls
        self._queues = queues

    def _vhosts(self, name: str) -> list[VHost]:
        return [vhost for vhost in self._state.application_vhosts() if name in ("", vhost.name)]

    # -- lists ----------------------------------------------------------------------------------------

    async def do_find_exchanges(self, params: Params) -> object:
        """Return a page of exchanges. ``statistics`` adds their traffic, and the default exchanges."""
        query, has_statistics = _query(params), flag(params, "statistics", False)
        traffic = None
        if has_statistics and query.sort in EXCHANGE_STATISTICS:
            traffic = await ClusterTraffic.collect(self._calls, None)
        exchanges = [
            exchange
            for vhost in self._vhosts(query.vhost)
            for exchange in (_exchanges(vhost, None) if has_statistics else vhost.exchanges.values())
            if query.state in ("", exchange.type)
        ]
        narrowed = replace(query, vhost="", state="")
        if traffic is not None:
            value_of = traffic.value
            exchanges.sort(key=lambda e: value_of(e.vhost, e.name, query.sort), reverse=query.descending)
            narrowed = replace(narrowed, sort="")
        if narrowed.sort in ("vhost", "name", "type", ""):
            page, total = select(exchanges, narrowed, lambda exchange: (exchange.name,))
            page_rows = [self._exchange_row(exchange) for exchange in page]
        else:
            rows = [self._exchange_row(exchange) for exchange in exchanges]
            page_rows, total = select(rows, narrowed, lambda row: (row["name"],))
        if not has_statistics:
            return _listing(page_rows, total)
        return {**_listing(page_rows, total), "silent": await self._add_statistics(page_rows, traffic)}

    async def do_exchange(self, params: Params) -> object:
        vhost, name = self._vhost(params), text(params, "name")
        if not flag(params, "statistics", False):
            check_exists(vhost, exchange=name)
            return self._exchange_row(vhost.exchanges[name])
        check_exists(vhost, exchange=name or None)
        [row] = map(self._exchange_row, _exchanges(vhost, name))
        await self._add_statistics([row])
        return row

    async def _add_statistics(
        self, exchange_rows: list[Row], traffic: ClusterTraffic | None = None
    ) -> list[str]:
        """Add the statistics to ``exchange_rows``, and return the names of the nodes that did not answer."""
        keys = [(row["vhost"], row["name"]) for row in exchange_rows]
        traffic, pacer = traffic or await ClusterTraffic.collect(self._calls, keys), Pacer()
        for row, key in zip(exchange_rows, keys, strict=True):
            row.update(traffic.fields(*key))
            await pacer.pace()
        return traffic.silent

    def _exchange_row(self, exchange: Exchange) -> Row:
        vhost = self._state.vhosts[exchange.vhost]
        if exchange.name == DEFAULT_EXCHANGE:
            return row_of(rows.Exchange, **fields_to_json(exchange), predeclared=True)
        policy = select_policy(vhost.policies.values(), exchange.name, "exchanges")
        return row_of(
            rows.Exchange,
            **fields_to_json(exchange),
            bindings_from=len(vhost.bindings_from(exchange.name)),
            bindings_to=len(vhost.bindings_to((ResourceKind.EXCHANGE, exchange.name))),
            policy=None if policy is None else policy.name,
            alternate=get_alternate_exchange(vhost, exchange),
            predeclared=exchange.name.startswith(RESERVED_PREFIX),
        )

    async def do_find_bindings(self, params: Params) -> object:
        query, vhost = _query(params), self._vhost(params)
        page, total = select(
            _stored_bindings(vhost, optional_text(params, "source"), _destination(params)),
            replace(query, vhost=""),
            lambda binding: (binding.source, binding.destination, binding.routing_key),
        )
        return _listing([*map(fields_to_json, page)], total)

    async def do_list_exchanges(self, params: Params) -> object:
        name = optional_text(params, "name")
        exchange_rows, pacer = [], Pacer()
        for vhost in self._selected_vhosts(params):
            policies = list(vhost.policies.values())
            for exchange in _exchanges(vhost, name):
                policy = select_policy(policies, exchange.name, "exchanges") if exchange.name else None
                exchange_rows.append({**fields_to_json(exchange), "policy": policy and policy.name})
                await pacer.pace()
        if flag(params, "statistics", False):
            await self._add_statistics(exchange_rows)
        return exchange_rows

    async def do_list_bindings(self, params: Params) -> object:
        source, target = optional_text(params, "source"), _destination(params)
        binding_rows, pacer = [], Pacer()
        for vhost in self._selected_vhosts(params):
            stored = list(_stored_bindings(vhost, source, target))  # Copied, because this loop yields.
            for binding in chain(_default_bindings(vhost, source, target), stored):
                binding_rows.append(fields_to_json(binding))
                await pacer.pace()
        return binding_rows

    def _selected_vhosts(self, params: Params) -> list[VHost]:
        return self._vhosts("") if params.get("vhost") is None else [self._vhost(params)]

    # -- policies -------------------------------------------------------------------------------------

    async def do_policies(self, params: Params) -> object:
        rows = []
        for vhost in self._vhosts(text(params, "vhost", "")):
            queues = Counter(
                entry
                for info in vhost.queues.values()
                for entry in enumerate(self._queues.policies_of(info.group))
            )
            exchanges = await self._exchanges_by_policy(vhost)
            rows += [
                {
                    **_policy(vhost, policy, operator=False),
                    "queues": queues[0, policy.name],
                    "exchanges": exchanges[policy.name],
                }
                for policy in vhost.policies.values()
            ]
            rows += [
                {**_policy(vhost, policy, operator=True), "queues": queues[1, policy.name]}
                for policy in vhost.operator_policies.values()
            ]
        return rows

    async def _exchanges_by_policy(self, vhost: VHost) -> Counter[str]:
        counts: Counter[str] = Counter()
        policies = list(vhost.policies.values())
        pacer = Pacer()
        for name in list(vhost.exchanges) if policies else ():
            policy = select_policy(policies, name, "exchanges")
            if policy is not None:
                counts[policy.name] += 1
            await pacer.pace()
        return counts

    async def do_queue_settings(self, params: Params) -> object:
        info, vhost = queue_from_params(self._state, params), self._vhost(params)
        return {
            "candidates": _candidates(
                vhost, matching_policies(vhost.policies.values(), info), operator=False
            ),
            "operator_candidates": _candidates(
                vhost, matching_policies(vhost.operator_policies.values(), info), operator=True
            ),
            "settings": [
                row_of(
                    rows.Setting,
                    name=setting.name,
                    value=to_json(setting.value),
                    origin=setting.origin.value,
                    origins=tuple((origin.value, to_json(value)) for origin, value in setting.sources),
                )
                for setting in setting_origins(vhost, info)
            ],
        }

    # -- routing traces -------------------------------------------------------------------------------

    async def do_trace(self, params: Params) -> object:
        vhost, exchange = self._vhost(params), text(params, "exchange", DEFAULT_EXCHANGE)
        key = text(params, "routing_key", "")
        header_table = arguments(params, "headers", {})
        headers = MessageHeaders(BasicProperties(headers=dict(header_table)), header_table)
        check_sender_routes(header_table)
        check_exists(vhost, exchange=exchange or None)
        result = trace(vhost, exchange, key, lambda: headers, sender_routes(header_table))
        dead_letter_routes: list[Any] = []
        # Each trace blocks the loop and needs its own budget; the total bounds the size of the response.
        total, pacer = WorkBudget(4 * MAX_TRACE_STEPS), Pacer()
        for name, group in [(name, vhost.queues[name].group) for name in result.reached]:
            await pacer.pace()
            settings = self._queues.settings(group)
            if settings is None:
                continue
            budget = WorkBudget(MAX_TRACE_STEPS)
            dead_letter = trace_dead_letter(vhost, name, settings, key, lambda: headers, budget)
            total.spend(budget.spent)
            if dead_letter is not None:
                dead_letter_routes.append(
                    row_of(
                        rows.DeadLetterRoute,
                        queue=name,
                        exchange=dead_letter.exchange,
                        routing_key=dead_letter.routing_key,
                        reached=_reached(dead_letter.trace),
                        problem=dead_letter.problem,
                    )
                )
        return row_of(
            rows.RoutingResult,
            reached=_reached(result),
            steps=_steps(result.steps),
            dead_ends=result.dead_ends,
            dead_letters=tuple(dead_letter_routes),
        )


def _exchanges(vhost: VHost, name: str | None) -> list[Exchange]:
    """Return the exchange called ``name``, or all if it is None. Both include the default exchange."""
    default = Exchange(vhost.name, DEFAULT_EXCHANGE, "direct")
    if name is None:
        return [default, *vhost.exchanges.values()]
    exchange = default if name == DEFAULT_EXCHANGE else vhost.exchanges.get(name)
    return [] if exchange is None else [exchange]


def _destination(params: Params) -> Destination | None:
    kind = optional_text(params, "kind")
    if kind is None:
        return None
    with as_bad_params("'kind' must be queue or exchange: "):
        return ResourceKind(kind), text(params, "destination")


def _stored_bindings(vhost: VHost, source: str | None, target: Destination | None) -> Iterable[Binding]:
    if target is not None:
        return [binding for binding in vhost.bindings_to(target) if source in (None, binding.source)]
    return vhost.bindings if source is None else vhost.bindings_from(source)


def _default_bindings(vhost: VHost, source: str | None, target: Destination | None) -> Iterator[Binding]:
    """Yield the implicit bindings of the default exchange that match ``source`` and ``target``."""
    if source not in (None, DEFAULT_EXCHANGE):
        return
    for name in list(vhost.queues) if target is None else (target[1],):
        binding = Binding(vhost.name, DEFAULT_EXCHANGE, ResourceKind.QUEUE, name, name)
        if name in vhost.queues and target in (None, binding.target):
            yield binding


def _query(params: Params) -> Query:
    query = Query.from_params(table(params, "query", {}))
    return replace(query, count=min(query.count, MAX_PAGE_SIZE))


def _listing(rows: list[Row], total: int) -> Row:
    return {"rows": rows, "total": total, "silent": []}


def _candidates(vhost: VHost, matches: Iterable[Candidate], *, operator: bool) -> list[Row]:
    return [
        row_of(
            rows.PolicyCandidate,
            policy=_policy(vhost, candidate.policy, operator=operator),
            in_force=candidate.in_force,
            why=candidate.why,
        )
        for candidate in matches
    ]


def _policy(vhost: VHost, policy: Policy, *, operator: bool) -> Any:
    return {"vhost": vhost.name, **fields_to_json(policy), "operator": operator}


def _steps(steps: Iterable[RoutingStep]) -> tuple[Any, ...]:
    return tuple(map(fields_to_json, steps))


def _reached(result: Trace) -> tuple[Any, ...]:
    return tuple(
        row_of(rows.ReachedQueue, queue=queue, path=_steps(path)) for queue, path in result.reached.items()
    )
