"""Control API methods that list a virtual host's topology and trace how a message would be routed.

Every node has the whole topology, so any node can answer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain
from typing import Any

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control import definition_rows as rows
from brokers.embedded.engine.control.listing import Listing, select
from brokers.embedded.engine.control.message_codec import parse_table
from brokers.embedded.engine.control.protocol import validate
from brokers.embedded.engine.control.traffic_rows import EXCHANGE_STATISTICS
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.messages.table_values import fields_to_json, to_json
from brokers.embedded.engine.core.metadata.policies import Policy, select_policy
from brokers.embedded.engine.core.metadata.setting_sources import (
    Candidate,
    matching_policies,
    setting_origins,
)
from brokers.embedded.engine.core.metadata.topology import (
    DEFAULT_EXCHANGE,
    RESERVED_PREFIX,
    Binding,
    Destination,
    Exchange,
    QueueInfo,
    ResourceKind,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.consistent_hash import MessageHeaders
from brokers.embedded.engine.core.routing.router import (
    check_sender_routes,
    get_alternate_exchange,
    sender_routes,
)
from brokers.embedded.engine.core.routing.tracing import (
    MAX_TRACE_STEPS,
    RoutingStep,
    Trace,
    trace,
    trace_dead_letter,
)
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.exchange_traffic import ClusterTraffic
from brokers.embedded.engine.node.cluster.rpc import check_exists, queue_of
from brokers.embedded.engine.node.pacing import Pacer


class TopologyApi(ManagementApi):
    """Read-only methods for exchanges, bindings, policies and routing."""

    def _vhosts(self, name: str) -> list[VHost]:
        return [vhost for vhost in self._state.application_vhosts() if name in ("", vhost.name)]

    # -- lists ----------------------------------------------------------------------------------------

    async def do_find_exchanges(self, command: api.FindExchanges) -> Listing[rows.ExchangeRow]:
        query = command.query
        has_statistics = command.statistics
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
            page_rows = await self._exchange_rows(page)
        else:
            page_rows, total = select(await self._exchange_rows(exchanges), narrowed, lambda row: (row.name,))
        return Listing(
            page_rows, total, await self._add_statistics(page_rows, traffic) if has_statistics else ()
        )

    async def do_exchange(self, command: api.GetExchange) -> rows.ExchangeRow:
        vhost, name = self._vhost(command.vhost), command.name
        if not command.statistics:
            check_exists(vhost, exchange=name)
            return self._exchange_row(vhost.exchanges[name])
        check_exists(vhost, exchange=name or None)
        exchange_rows = [*map(self._exchange_row, _exchanges(vhost, name))]
        await self._add_statistics(exchange_rows)
        return exchange_rows[0]

    async def _add_statistics(
        self, exchange_rows: list[rows.ExchangeRow], traffic: ClusterTraffic | None = None
    ) -> list[str]:
        """Add the statistics to ``exchange_rows``, and return the names of the nodes that did not answer."""
        keys = [(row.vhost, row.name) for row in exchange_rows]
        traffic = traffic or await ClusterTraffic.collect(self._calls, keys)
        pacer = Pacer()
        for index, key in enumerate(keys):
            exchange_rows[index] = replace(exchange_rows[index], **traffic.fields(*key))
            await pacer.pace()
        return traffic.silent

    async def _exchange_rows(self, exchanges: Iterable[Exchange]) -> list[rows.ExchangeRow]:
        exchange_rows = []
        pacer = Pacer()
        for exchange in exchanges:
            if exchange.vhost in self._state.vhosts:  # The vhost can be deleted during a pause.
                exchange_rows.append(self._exchange_row(exchange))
            await pacer.pace()
        return exchange_rows

    def _exchange_row(self, exchange: Exchange) -> rows.ExchangeRow:
        vhost = self._state.vhosts[exchange.vhost]
        if exchange.name == DEFAULT_EXCHANGE:
            return rows.ExchangeRow(**fields_to_json(exchange), predeclared=True)
        policy = select_policy(vhost.policies.values(), exchange.name, "exchanges")
        return rows.ExchangeRow(
            **fields_to_json(exchange),
            bindings_from=len(vhost.bindings_from(exchange.name)),
            bindings_to=len(vhost.bindings_to((ResourceKind.EXCHANGE, exchange.name))),
            policy=None if policy is None else policy.name,
            alternate=get_alternate_exchange(vhost, exchange),
            predeclared=exchange.name.startswith(RESERVED_PREFIX),
        )

    async def do_find_bindings(self, command: api.FindBindings) -> Listing[Binding]:
        query = command.query
        vhost = self._vhost("/" if command.vhost is None else command.vhost)
        bindings = _stored_bindings(vhost, command.source, _destination(command))
        if vhost.mqtt.subscriptions:  # Subscriptions would push other bindings off the first page.
            bindings = sorted(bindings, key=lambda binding: binding.destination in vhost.mqtt.tries)
        page, total = select(
            bindings,
            replace(query, vhost=""),
            lambda binding: (binding.source, binding.destination, binding.routing_key),
        )
        return Listing([*map(_in_json_form, page)], total)

    async def do_list_exchanges(self, command: api.ListExchanges) -> list[rows.ExchangeRow]:
        exchange_rows = await self._exchange_rows(
            exchange
            for vhost in self._selected_vhosts(command.vhost)
            for exchange in _exchanges(vhost, command.name)
        )
        if command.statistics:
            await self._add_statistics(exchange_rows)
        return exchange_rows

    async def do_list_bindings(self, command: api.ListBindings) -> list[Binding]:
        source = command.source
        target = _destination(command)
        binding_rows = []
        pacer = Pacer()
        for vhost in self._selected_vhosts(command.vhost):
            stored = list(_stored_bindings(vhost, source, target))  # Copied, because this loop yields.
            for binding in chain(_default_bindings(vhost, source, target), stored):
                binding_rows.append(_in_json_form(binding))
                await pacer.pace()
        return binding_rows

    def _selected_vhosts(self, name: str | None) -> list[VHost]:
        return self._vhosts("") if name is None else [self._vhost(name)]

    # -- policies -------------------------------------------------------------------------------------

    async def do_policies(self, command: api.ListPolicies) -> list[rows.PolicyRow]:
        policies = []
        for vhost in self._vhosts(command.vhost):
            queues = Counter(
                entry
                for info in (vhost.queues.values() if command.counts else ())
                for entry in enumerate(self._queues.policies_of(info.group))
            )
            exchanges = await self._exchanges_by_policy(vhost) if command.counts else Counter()
            policies += [
                _policy(vhost, policy, queues=queues[0, policy.name], exchanges=exchanges[policy.name])
                for policy in vhost.policies.values()
            ]
            policies += [
                _policy(vhost, policy, operator=True, queues=queues[1, policy.name])
                for policy in vhost.operator_policies.values()
            ]
        return policies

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

    async def do_queue_settings(self, command: api.GetQueueSettings) -> rows.EffectiveSettings:
        info = queue_of(self._state, command)
        vhost = self._vhost(command.vhost)
        candidates = _candidates(vhost.policies.values(), info)
        operators = _candidates(vhost.operator_policies.values(), info)
        settings = tuple(
            replace(
                setting,
                value=to_json(setting.value),
                sources=tuple((origin, to_json(value)) for origin, value in setting.sources),
            )
            for setting in setting_origins(vhost, info)
        )
        policy, operator_policy = (
            matches[0].policy if matches else None for matches in (candidates, operators)
        )
        return rows.EffectiveSettings(policy, operator_policy, candidates, operators, settings)

    # -- routing traces -------------------------------------------------------------------------------

    async def do_trace(self, command: api.TraceRoute) -> rows.RoutingResult:
        vhost = self._vhost(command.vhost)
        exchange = command.exchange
        key = command.routing_key
        header_table = parse_table(command.headers, "headers")
        headers = MessageHeaders(BasicProperties(headers=dict(header_table)), header_table)
        check_sender_routes(header_table)
        check_exists(vhost, exchange=exchange or None)
        result = trace(vhost, exchange, key, lambda: headers, sender_routes(header_table))
        dead_letter_routes = []
        # Each trace blocks the loop and needs its own budget; the total bounds the size of the response.
        total = WorkBudget(4 * MAX_TRACE_STEPS)
        pacer = Pacer()
        for name, group in [(name, vhost.queues[name].group) for name in result.reached]:
            await pacer.pace()
            settings = self._queues.settings(group)
            if settings is None:
                continue
            budget = WorkBudget(MAX_TRACE_STEPS)
            dead_letter = trace_dead_letter(vhost, name, settings, key, lambda: headers, budget)
            total.spend(budget.spent)
            if dead_letter is not None:
                route = dead_letter.exchange, dead_letter.routing_key
                dead_letter_routes.append(
                    rows.DeadLetterRoute(
                        name, *route, _reached_queue_rows(dead_letter.trace), dead_letter.problem
                    )
                )
        return rows.RoutingResult(
            _reached_queue_rows(result), _steps(result.steps), result.dead_ends, tuple(dead_letter_routes)
        )


def _exchanges(vhost: VHost, name: str | None) -> list[Exchange]:
    """Return the exchange called ``name``, or all if it is None. Both include the default exchange."""
    default = Exchange(vhost.name, DEFAULT_EXCHANGE, "direct")
    if name is None:
        return [default, *vhost.exchanges.values()]
    exchange = default if name == DEFAULT_EXCHANGE else vhost.exchanges.get(name)
    return [] if exchange is None else [exchange]


def _destination(query: api.BindingsQuery[Any]) -> Destination | None:
    return None if query.kind is None else (query.kind, validate(query.destination, str, "destination"))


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


def _in_json_form[Entity: (Binding, Policy, RoutingStep)](entity: Entity) -> Entity:
    """Return ``entity`` with its AMQP table in the form that the control API can send."""
    return type(entity)(**fields_to_json(entity))


def _candidates(policies: Iterable[Policy], queue: QueueInfo) -> tuple[Candidate, ...]:
    return tuple(
        replace(match, policy=_in_json_form(match.policy)) for match in matching_policies(policies, queue)
    )


def _policy(vhost: VHost, policy: Policy, **fields: Any) -> rows.PolicyRow:
    return rows.PolicyRow(**fields_to_json(policy), vhost=vhost.name, **fields)


def _steps(steps: Iterable[RoutingStep]) -> tuple[RoutingStep, ...]:
    return tuple(map(_in_json_form, steps))


def _reached_queue_rows(result: Trace) -> tuple[rows.ReachedQueue, ...]:
    return tuple(rows.ReachedQueue(queue, _steps(path)) for queue, path in result.reached.items())
