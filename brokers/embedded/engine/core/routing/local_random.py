"""The local random exchange (``x-local-random``): https://www.rabbitmq.com/docs/local-random-exchange.

Each message goes to one bound queue, chosen at random among those on the publisher's node. A replicated queue is
on every node that has one of its replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from hashlib import blake2b

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.metadata.topology import Binding, Destination, QueueInfo, ResourceKind

LOCAL_RANDOM = "x-local-random"


def check_local_random_binding(binding: Binding, queues: Mapping[str, QueueInfo]) -> None:
    """Raise ``AmqpError`` 406, with RabbitMQ's text, unless a classic queue is bound with an empty key."""
    if binding.routing_key:
        raise errors.precondition_failed(f"Non empty binding '{binding.routing_key}' key not permitted")
    if binding.kind is not ResourceKind.QUEUE:
        raise errors.precondition_failed("Destination not found")
    type_ = queues[binding.destination].type
    if type_ != "classic":
        raise errors.precondition_failed(f"Queue type rabbit_{type_}_queue not valid for this exchange type")


class LocalChooser:
    """Picks the destination queue of each message for one local random exchange on one node.

    The choices are hashes of a counter, so that a simulation can be reproduced. The counter is not replicated.
    """

    def __init__(self) -> None:
        self._count = 0

    def choose(
        self,
        bound: Collection[Destination],
        queues: Mapping[str, QueueInfo],
        node: int | None,
        origin: tuple[int, int] | None = None,
    ) -> Collection[Destination]:
        """Return one of the ``bound`` queues on ``node``, or none if it has none. None stands for any node.

        For ``origin``, see ``router.route``.
        """
        candidates = [
            (kind, name)
            for kind, name in bound
            if (queue := queues.get(name)) is not None and (node is None or node in queue.members)
        ]
        if not candidates:
            return ()
        if origin is not None:
            # The lowest hash wins, so that the choice survives changes to the bindings of other queues.
            return (min(candidates, key=lambda item: blake2b(ascii((origin, item[1])).encode()).digest()),)
        self._count += 1
        draw = int.from_bytes(blake2b(self._count.to_bytes(8, "big"), digest_size=8).digest(), "big")
        return (candidates[draw % len(candidates)],)
