"""Predicts the route of a message published to RabbitMQ, which has no API for that."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from brokers.adapters.interfaces.topology import DeadLetterRoute, ReachedQueue, RoutingResult
from brokers.adapters.rabbitmq.model import unpredictable_exchange_type
from brokers.domain.errors import NotFound, RequestRejected
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata.policies import policy_definition
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.routing.router import check_sender_routes, sender_routes
from brokers.embedded.engine.core.routing.tracing import Trace, trace, trace_dead_letter
from brokers.text.translatable import gettext as _


def route(vhost: VHost, exchange: str, routing_key: str, headers: Mapping[str, object]) -> RoutingResult:
    """Return the exchanges and queues that a message would be routed through, without publishing it.

    Raises ``RequestRejected`` for an exchange type whose routing is unpredictable, such as random.
    """
    try:
        check_sender_routes(headers)
        traced = trace(vhost, exchange, routing_key, lambda: headers, sender_routes(headers))
        _check_predictable(vhost, traced)
        dead_letters = tuple(_dead_letter_routes(vhost, traced, routing_key, headers))
    except AmqpError as error:
        raise RequestRejected(error.text) from error
    except KeyError:
        values = {"name": repr(exchange), "vhost": repr(vhost.name)}
        raise NotFound(_("exchange %(name)s does not exist in virtual host %(vhost)s") % values) from None
    return RoutingResult(_reached_queues(traced), traced.steps, traced.dead_ends, dead_letters)


def _dead_letter_routes(
    vhost: VHost, traced: Trace, routing_key: str, headers: Mapping[str, object]
) -> Iterable[DeadLetterRoute]:
    for name in traced.reached:
        queue = vhost.queues[name]
        queue_settings = resolve_settings(queue.arguments, queue.type, policy_definition(vhost, queue))
        dead_letter = trace_dead_letter(vhost, name, queue_settings, routing_key, lambda: headers)
        if dead_letter is not None:
            _check_predictable(vhost, dead_letter.trace)
            yield DeadLetterRoute(
                name,
                dead_letter.exchange,
                dead_letter.routing_key,
                _reached_queues(dead_letter.trace),
                dead_letter.problem,
            )


def _check_predictable(vhost: VHost, traced: Trace) -> None:
    for name in dict.fromkeys((*(step.source for step in traced.steps), *traced.dead_ends)):
        if exchange_type := unpredictable_exchange_type(vhost, name):
            raise RequestRejected(
                _("the routing of exchange %(name)s cannot be predicted, because its type is %(kind)s")
                % {"name": repr(name), "kind": repr(exchange_type)}
            )


def _reached_queues(traced: Trace) -> tuple[ReachedQueue, ...]:
    return tuple(ReachedQueue(queue, path) for queue, path in traced.reached.items())
