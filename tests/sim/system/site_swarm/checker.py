"""The guarantees of a pair of sites, on top of the swarm's model of where a message may be."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import permutations
from math import inf
from typing import NamedTuple

from brokers.embedded.engine.core.metadata.site import ROLLBACK_VHOST
from brokers.embedded.engine.core.mqtt.topics import get_replicated_queue
from tests.sim.system.loop import Loop
from tests.sim.system.sites.ledger import Property, require
from tests.sim.system.sites.site import Contents
from tests.sim.system.swarm.checker import Checker, Finding, Message
from tests.sim.system.swarm.topology import MQTT_SESSION, Queue

Copy = tuple[str, int]
"""The name of a queue or a delayed exchange, and the ID of a message in it."""


class Term(NamedTuple):
    """A period in which one cluster is the primary."""

    site: str
    epoch: int
    cluster: str


def list_copies(*sites: Contents) -> set[Copy]:
    """Return the stored messages. Those that a rollback has retained count for their former queue."""
    return {
        (name.partition(".")[2] if vhost == ROLLBACK_VHOST else name, message)
        for contents in sites
        for (vhost, name), messages in contents.items()
        for message in messages.values()
    }


class SiteChecker(Checker):
    """It has no samples, because both sites can use a position. Any length limit therefore excuses a loss."""

    clock_error_s = 1.0

    def __init__(self, loop: Loop) -> None:
        super().__init__([])
        self._loop = loop
        self.terms: dict[Message, Term] = {}
        """The primary to which each message was sent, except those of MQTT devices."""
        self.stranded: set[Copy] = set()
        self.erased: set[Copy] = set()
        """The copies that only a destroyed primary had. The model may have counted them as gone at that time."""
        self.discarded: set[Message] = set()
        """The messages whose queue a client has deleted, or whose only copy was on a destroyed disk."""
        self.is_forked = False
        """True once a promotion or a rollback may have given the sites different histories."""
        self.destroyed_at = -inf
        """When a site's disks were last erased or rolled back."""
        self.unfenced_epoch = 0
        """An operator has accepted that the primaries up to this epoch serve beside a successor."""
        self._stored: set[Copy] = set()
        self._exceptions: Collection[str] = ()

    def _get_time(self) -> float:
        return self._loop.now

    def _find_exit_time(self, message: Message, queue: Queue) -> float:
        return inf

    def _may_overflow(self, message: Message, queue: Queue, *, is_rejected: bool) -> bool:
        has_limit = any(self._list_limits(queue, key, 0, inf) for key in ("max-length", "max-length-bytes"))
        return has_limit and is_rejected == ("x-overflow" in queue.arguments)

    def _is_destroyed(self, message: Message, name: str) -> bool:
        """Return whether the search for a message ends in this queue."""
        name = get_replicated_queue(name) if name == MQTT_SESSION else name
        return name in self._exceptions or (name, message.id) in self._stored

    def find_missing(
        self, messages: Iterable[Message], stored: set[Copy], exceptions: Collection[str] = ()
    ) -> dict[Message, str]:
        """Return the messages that are neither finished, stranded nor ``stored``, each with its queue."""
        self._stored = stored | self.stranded | self.erased
        self._exceptions = exceptions
        for history in self.histories.values():
            for period, _ in history.policies:
                period.end = inf  # Its deletion can fail, or miss the next primary.
        return {
            message: queue.name
            for message in messages
            if message.channel is not None and message not in self.discarded
            if (queue := self._find_loss_behind(message, message.route, may_reject=False))
        }

    def check_durability(self, stored: set[Copy]) -> None:
        missing = self.find_missing((message for message in self.messages if message.confirmed < inf), stored)
        require(not missing, Property.DURABILITY, self._describe(missing))

    def check_recovery_point(
        self, stored: set[Copy], time: float, term: Term, exceptions: Collection[str]
    ) -> None:
        """Check the queues of a standby that follows ``term``, and whose recovery point is ``time``."""
        covered = (
            message
            for message in self.messages
            if self.destroyed_at < message.sent and message.confirmed < time
            if not self.is_forked or self.terms.get(message) == term
        )
        missing = self.find_missing(covered, stored, exceptions)
        require(not missing, Property.RECOVERY_POINT, f"it is at {time:.3f} s, but {self._describe(missing)}")

    def _describe(self, missing: dict[Message, str]) -> str:
        examples = [f"{m} of {self.terms.get(m)} in {name}" for m, name in [*missing.items()][:3]]
        return f"{len(missing)} messages are missing at {self._loop.now:.3f} s: {'; '.join(examples)}"

    def check_one_active_site(self) -> None:
        """Find a message that one site has accepted and confirmed between two messages of another."""
        confirmed: defaultdict[Term, list[Message]] = defaultdict(list)
        for message, term in self.terms.items():
            if message.confirmed < inf and term.epoch > self.unfenced_epoch:
                confirmed[term].append(message)
        for (term, ours), (other, theirs) in permutations(confirmed.items(), 2):
            start, end = min(message.confirmed for message in ours), ours[-1].sent
            for message in theirs if term.site != other.site else ():
                is_between = start < message.sent and message.confirmed < end
                require(
                    not is_between,
                    Property.ONE_ACTIVE_SITE,
                    f"{other} has confirmed {message}, but {term} {ours[-1]}",
                )

    def check(self, queues: list[Queue]) -> Iterator[Finding]:
        """Check the copies and the order, which only switchovers preserve."""
        self._stored = set()
        self._exceptions = ()
        for queue in () if self.is_forked else queues:
            for message, deliveries in self.histories[queue.name].by_message.items():
                yield from self._check_copies(message, queue, deliveries)
            yield from self._check_order(queue)
