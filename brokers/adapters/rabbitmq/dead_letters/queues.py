"""Finds a RabbitMQ cluster's dead-letter queues from its queues, exchanges, bindings and policies."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import WITHOUT_STATS, Management
from brokers.adapters.rabbitmq.model import build_vhost_model, group_by_vhost
from brokers.domain.types import error_queue_stem
from brokers.embedded.engine.core.metadata.policies import policy_definition
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.routing.router import dead_letter_targets

MAX_LISTED_SOURCES: Final = 20
"""The maximum number of source queues that are named for one dead-letter queue."""


class DeadLetterQueues:
    """A snapshot of the dead-letter routing of one virtual host, or of all."""

    def __init__(self, management: Management, *vhost: str) -> None:
        queues = group_by_vhost(
            management.get(list[responses.DeclaredQueue], "queues", *vhost, **WITHOUT_STATS)
        )
        exchanges = group_by_vhost(management.get(list[responses.DeclaredExchange], "exchanges", *vhost))
        bindings = group_by_vhost(management.get(list[responses.Binding], "bindings", *vhost))
        policies = group_by_vhost(management.get(list[responses.Policy], "policies", *vhost))
        self._vhosts = {
            name: build_vhost_model(
                name,
                queues=rows,
                exchanges=exchanges.get(name, ()),
                bindings=bindings.get(name, ()),
                policies=policies.get(name, ()),
            )
            for name, rows in queues.items()
        }

    def all(self) -> tuple[DeadLetterQueue, ...]:
        """Return every queue that receives dead letters from other queues."""
        dead_letter_queues: list[DeadLetterQueue] = []
        for vhost, model in sorted(self._vhosts.items()):
            sources: dict[str, list[str]] = {}
            for queue, target in _dead_letter_routes(model):
                sources.setdefault(target, []).append(queue)
            for name in model.queues.keys() - sources.keys():
                if (stem := error_queue_stem(name)) and stem in model.queues:
                    sources[name] = [stem]
            dead_letter_queues += [
                DeadLetterQueue(vhost, name, tuple(names[:MAX_LISTED_SOURCES]), len(names), False)
                for name, names in sorted(sources.items())
            ]
        return tuple(dead_letter_queues)

    def dead_letter_targets(self, vhost: str, names: Iterable[str]) -> set[str]:
        """Return the queues that may receive the dead letters of the queues ``names``."""
        source_names = set(names)
        return {target for queue, target in _dead_letter_routes(self._vhosts[vhost]) if queue in source_names}

    def routing_targets(self, vhost: str, exchange: str, key: str | None) -> list[str]:
        """Return the queues that ``exchange`` may route to with ``key``, or with any key if it is None."""
        return dead_letter_targets(self._vhosts[vhost], exchange, key)


def _dead_letter_routes(vhost: VHost) -> Iterator[tuple[str, str]]:
    """Yield a (queue, target) pair for every queue that a queue's dead letters may reach."""
    for queue in vhost.queues.values():
        queue_settings = resolve_settings(queue.arguments, queue.type, policy_definition(vhost, queue))
        for target in dead_letter_targets(
            vhost, queue_settings.dead_letter_exchange, queue_settings.dead_letter_key
        ):
            yield queue.name, target
