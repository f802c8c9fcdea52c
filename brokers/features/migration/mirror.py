"""Gives both sides of a migration the queues, exchanges and bindings that clients declare on one of them.

A temporary queue gets a *stand-in* on the other side: a queue with the same bindings, from which a shovel forwards
the messages. The stand-in of an auto-delete queue has the same name, so that the default exchange reaches it, and a
client that moves can declare it. A *private* queue belongs to one connection or link, which would be refused an
existing queue, so its stand-in has another name.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import cached_property, partial
from hashlib import sha256
from typing import Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.histories import HISTORY_STREAM_PREFIX
from brokers.adapters.interfaces.shovels import MOVE_PREFIX
from brokers.adapters.interfaces.topology import Binding, QueueBehavior, ResourceKind
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import INTERNAL_PURPOSE, Queue
from brokers.features.migration.definitions import CONSOLE_PREFIXES
from brokers.features.migration.usage import (
    STAND_IN_ARGUMENT,
    is_drained_by_migration,
    is_private,
    is_stand_in,
    is_temporary,
)
from brokers.features.moves.direction import OPPOSITE, Side
from brokers.features.moves.driver import START_TIMEOUT_S
from brokers.features.moves.planning import read_bindings, read_exchanges
from brokers.system import clock

STAND_IN_EXPIRY_MS: Final = 600_000


def digest(*parts: object) -> str:
    return sha256(ascii(parts).encode()).hexdigest()[:12]


def stand_in_name(queue: Queue) -> str:
    return f"{MOVE_PREFIX}stand-in-{digest(queue.name)}" if is_private(queue) else queue.name


class VHostView:
    """The queues, exchanges and bindings of a virtual host on one side, as of one poll. Raises ``ClusterError``."""

    def __init__(self, cluster: Cluster, vhost: str, queues: Collection[Queue]) -> None:
        self.cluster = cluster
        self.topology = cluster.topology()
        self.queues = {
            queue.name: queue
            for queue in queues
            if queue.vhost == vhost
            and not queue.mqtt_role
            and (is_stand_in(queue) or not queue.name.startswith(CONSOLE_PREFIXES))
        }
        self.exchanges = read_exchanges(self.topology, vhost)
        bindings = read_bindings(self.topology, vhost)
        self.move_exchanges = {item.source for item in bindings if item.source.startswith(MOVE_PREFIX)}
        self.bindings: dict[tuple[ResourceKind, str], list[Binding]] = {}
        """The users' bindings, by destination."""
        for binding in bindings:
            queue = self.queues.get(binding.destination)
            # Retries use the exchange of a move on either side, but it must not give a private queue a stand-in.
            is_ignored = binding.source in self.move_exchanges and (queue is None or is_private(queue))
            if binding.source in self.exchanges and not is_ignored:
                self.bindings.setdefault(binding.target, []).append(binding)

    @cached_property
    def behaviors(self) -> dict[str, QueueBehavior]:
        """The effective settings of the queues, by name."""
        behaviors = self.topology.behaviors(list(self.queues.values()))
        return {name: behavior for (_vhost, name), behavior in behaviors.items()}

    def is_shared_exchange(self, name: str) -> bool:
        is_internal = name not in self.exchanges or INTERNAL_PURPOSE in self.exchanges[name].arguments
        return not (is_internal or name.startswith(HISTORY_STREAM_PREFIX))

    def bindings_to(self, kind: ResourceKind, name: str) -> Iterator[Binding]:
        """Yield the bindings of a destination. Those of a federation link's own exchange replace that exchange."""
        for binding in self.bindings.get((kind, name), ()):
            if self.is_shared_exchange(binding.source):
                yield binding
            else:
                indirect = self.bindings.get((ResourceKind.EXCHANGE, binding.source), ())
                yield from (replace(item, kind=kind, destination=name) for item in indirect)

    def list_extra_queues(self, other: VHostView) -> Iterator[str]:
        """Yield the lasting queues that ``other`` lacks, or has with fewer bindings."""
        for name, queue in self.queues.items():
            own, others = (
                {item.key for item in view.bindings_to(ResourceKind.QUEUE, name)} for view in (self, other)
            )
            if is_drained_by_migration(queue) and (name not in other.queues or own - others):
                yield name

    def unreachable_queues(self) -> list[str]:
        """Return the private queues that only the default exchange reaches, so that no stand-in can serve them."""
        return [
            name
            for name, queue in self.queues.items()
            if is_private(queue) and (ResourceKind.QUEUE, name) not in self.bindings
        ]


class Mirror:
    """Copies new definitions in both directions, and maintains the stand-ins.

    ``shared`` has the digests of the definitions that both sides have had. If one of them disappears from one side,
    a client has deleted it: it is neither declared again, nor deleted on the other side. At the start, the new
    side's queues count as shared, because their originals may have been deleted since the preparation.
    """

    def __init__(self, shared: Collection[str]) -> None:
        self.shared = set(shared)
        self.errors: dict[str, str] = {}
        """The rejected changes, by the name of the queue or exchange. They are retried in the next time slice."""
        self._deadline = 0.0

    def update(self, views: Mapping[Side, VHostView], temporary: Mapping[Side, Collection[Queue]]) -> None:
        """Make the missing declarations. ``temporary`` has the queues of each side that need a stand-in."""
        self._deadline = clock.monotonic() + START_TIMEOUT_S
        self.shared = self.shared or {digest("queue", name) for name in views["new"].queues}
        shared: set[str] = set()
        for side, source in views.items():
            target = views[OPPOSITE[side]]
            for queue in temporary[side]:
                self._update_stand_in(source, target, queue)
            shared.update(self._copy_definitions(source, target))
        self.shared = shared

    def _copy_definitions(self, source: VHostView, target: VHostView) -> Iterator[str]:
        """Declare the new definitions of ``source`` in ``target``. Yield the digests that are shared."""
        destinations = []
        for name, exchange in source.exchanges.items():
            if not source.is_shared_exchange(name):
                continue
            if name in target.exchanges or digest("exchange", name) in self.shared:
                yield digest("exchange", name)
            elif not (exchange.auto_delete or exchange.predeclared):
                self._declare_exchange(source, target, name)
            if name in target.exchanges:
                destinations.append((ResourceKind.EXCHANGE, name))
        for name, queue in source.queues.items():
            if is_temporary(queue):
                continue
            if name in target.queues:
                yield digest("queue", name)
            elif digest("queue", name) in self.shared:
                # A queue in use is declared again, but only after a checkpoint has forgotten its bindings.
                if not (queue.message_count + queue.consumer_count).may_be_positive:
                    yield digest("queue", name)
                continue
            elif not self._declare_queue(target, queue):
                continue
            destinations.append((ResourceKind.QUEUE, name))
        for destination in destinations:
            present = {binding.key for binding in target.bindings.get(destination, ())}
            for binding in source.bindings_to(*destination):
                if binding.key in present or digest(*map(str, binding.key)) in self.shared:
                    yield digest(*map(str, binding.key))
                else:
                    self._bind(source, target, binding)

    def _update_stand_in(self, source: VHostView, target: VHostView, queue: Queue) -> None:
        name = stand_in_name(queue)
        if (stand_in := target.queues.get(name)) is None:
            stand_in = queue
            if is_private(queue):
                stand_in = Queue(queue.vhost, name, arguments={"x-expires": STAND_IN_EXPIRY_MS})
            stand_in = replace(stand_in, arguments={**stand_in.arguments, STAND_IN_ARGUMENT: True})
            if not self._declare_queue(target, stand_in):
                return
        wanted = [
            replace(item, destination=name) for item in source.bindings_to(ResourceKind.QUEUE, queue.name)
        ]
        missing = {binding.key: binding for binding in wanted}
        for binding in target.bindings.get((ResourceKind.QUEUE, name), ()):
            # A client may have made the bindings of a stand-in that has the queue's own name.
            if missing.pop(binding.key, None) is None and is_private(queue):
                self._apply(name, partial(target.topology.unbind, binding))
        for binding in missing.values():
            self._bind(source, target, binding)

    def _declare_queue(self, target: VHostView, queue: Queue) -> bool:
        # A client that declares the queue without a type would be refused a quorum queue.
        queue_type = str(queue.arguments.get("x-queue-type", "classic"))
        declare = partial(
            target.topology.declare_queue,
            *queue.key,
            durable=queue.durable,
            auto_delete=queue.auto_delete,
            arguments=target.topology.adapt_arguments(queue_type, queue.arguments),
        )
        return self._apply(queue.name, declare)

    def _declare_exchange(self, source: VHostView, target: VHostView, name: str) -> None:
        exchange = source.exchanges[name]
        if self._apply(name, partial(target.topology.declare_exchange, exchange)):
            target.exchanges[name] = exchange

    def _bind(self, source: VHostView, target: VHostView, binding: Binding) -> None:
        # An auto-delete exchange is copied with its first binding, or else it would never be deleted.
        if binding.source not in target.exchanges and source.exchanges[binding.source].auto_delete:
            self._declare_exchange(source, target, binding.source)
        if binding.source in target.exchanges:
            self._apply(binding.destination, partial(target.topology.bind, binding))

    def _apply(self, name: str, change: Callable[[], object]) -> bool:
        """Make a change to the queue or exchange ``name``, if this poll has time for it. Return whether it did."""
        if name in self.errors or clock.monotonic() > self._deadline:
            return False
        try:
            change()
        except TemporarilyUnavailable:
            raise
        except NotFound:  # A client has deleted one end of a binding since the poll.
            return False
        except RequestRejected as error:
            self.errors[name] = str(error)
        return name not in self.errors
