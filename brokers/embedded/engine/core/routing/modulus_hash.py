"""The modulus-hash exchange (``x-modulus-hash``, from RabbitMQ's sharding plugin).

Each message goes to one of the N bindings: number ``hash(routing keys) mod N``. Binding keys are ignored. Unlike
with the consistent-hash exchange, a change of the bindings remaps most routing keys.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.topology import Binding, BindingKey, Destination
    from brokers.embedded.engine.core.routing.budget import WorkBudget
    from brokers.embedded.engine.core.routing.tables import Headers

MODULUS_HASH = "x-modulus-hash"


class ModulusHashTable:
    """The bindings of one modulus-hash exchange."""

    def __init__(self) -> None:
        self._bindings: list[BindingKey] = []
        """The bindings, sorted so that the choice does not depend on the order in which they were added."""

    def add(self, binding: Binding) -> None:
        insort(self._bindings, binding.key)

    def remove(self, binding: Binding) -> None:
        del self._bindings[bisect_left(self._bindings, binding.key)]

    def match(self, keys: Sequence[str], headers: Headers, budget: WorkBudget) -> Collection[Destination]:
        if not self._bindings:
            return ()
        data = "\0".join(dict.fromkeys(keys)).encode("utf-8", "surrogateescape")
        budget.spend(4 + len(keys) + len(data) // 64)
        number = int.from_bytes(blake2b(data, digest_size=8).digest(), "big") % len(self._bindings)
        _, kind, destination, _, _ = self._bindings[number]
        return ((kind, destination),)
