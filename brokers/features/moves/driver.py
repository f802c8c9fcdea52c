"""The loop that supervises shovels: it reads an observation, asks the controller, and performs the actions."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import Queue
from brokers.features.moves.controller import Decision, Rules, Start, State, Stop, decide, record_starts
from brokers.features.moves.delays import inspect_delays
from brokers.features.moves.direction import Side
from brokers.features.moves.expiry import ExpiringQueue, ExpiryRenewer
from brokers.features.moves.observation import Inspection, Observation, RouteKey
from brokers.system import clock
from brokers.system.polling import Poller

START_TIMEOUT_S: Final = 5.0
"""Time that one poll spends on starting shovels. The next poll starts the remaining ones."""
INSPECTION_PERIOD_S: Final = 15.0
"""Time in which one poll of a migration starts to read the messages of possible delay queues."""


class Transport(ABC):
    """The queues and shovels of one operation. All methods raise ``ClusterError``."""

    clusters: Mapping[Side, Cluster]

    def list_expiring(self) -> Sequence[ExpiringQueue]:
        """Return the queues that must not expire during the first poll."""
        return ()

    @abstractmethod
    def observe(self, state: State) -> Observation:
        """Read the queues and the shovels. ``state`` only selects what to read."""

    def prepare(self, decision: Decision) -> None:  # noqa: B027  optional
        """Make other changes to the clusters, before the shovels are stopped and started."""

    def connect(self, action: Start) -> None:  # noqa: B027  optional
        """Create the resources that all shovels share. An error here ends the poll, and not only one queue."""

    @abstractmethod
    def start(self, action: Start) -> None: ...

    @abstractmethod
    def stop(self, action: Stop) -> None: ...


def supervise(transport: Transport, rules: Rules, state: State, poller: Poller) -> Generator[Decision]:
    """Poll until the transfer ends, and yield each decision after its actions. Raises ``ClusterError``.

    The caller saves the state and closes the generator. Shovels keep running until the caller deletes them.
    """
    if state.progress.is_finished:
        return
    with ExpiryRenewer() as renewer:
        renewer.renew(transport.list_expiring())
        while True:
            decision = _decide(transport, rules, state)
            decision = _perform(transport, rules, decision, renewer)
            state = decision.state
            yield decision
            if state.progress.is_finished:
                return
            poller.sleep()


def _decide(transport: Transport, rules: Rules, state: State) -> Decision:
    # A move has no stored record of an inspection, so it cannot leave one to the next poll.
    deadline = clock.monotonic() + (INSPECTION_PERIOD_S if rules.follows_consumers else inf)
    observation = transport.observe(state)
    decision = decide(rules, state, observation)
    inspections: dict[RouteKey, Inspection] = {}
    for queue in decision.inspections:
        # The first one always runs, because the observation alone can take the whole period.
        if not inspections or clock.monotonic() < deadline:
            has_ttl = inspect_delays(transport.clusters["old"], queue.queues["old"])
            inspections[queue.key] = Inspection(has_ttl, clock.time())
    if not inspections:
        return decision
    queues = [replace(queue, inspection=inspections.get(queue.key)) for queue in observation.queues]
    return decide(rules, state, replace(observation, queues=queues))


def _perform(transport: Transport, rules: Rules, decision: Decision, renewer: ExpiryRenewer) -> Decision:
    renewer.renew(
        ExpiringQueue(transport.clusters[renewal.side], renewal.queue, renewal.expires_ms)
        for renewal in decision.renewals
    )
    for deletion in decision.deletions:
        delete_stand_in(transport.clusters[deletion.side], deletion.queue, if_empty=False)
    transport.prepare(decision)
    for stop in decision.stops:
        transport.stop(stop)
    deadline = clock.monotonic() + START_TIMEOUT_S
    errors: dict[RouteKey, str | None] = {}
    for start in decision.starts:
        if clock.monotonic() > deadline:
            break
        transport.connect(start)
        try:
            transport.start(start)
        except TemporarilyUnavailable:
            raise
        except (NotFound, RequestRejected) as error:
            errors[start.queue.key] = str(error)
        else:
            errors[start.queue.key] = None
    return record_starts(rules, decision, errors, clock.time())


def delete_stand_in(cluster: Cluster, queue: Queue, *, if_empty: bool) -> None:
    """Delete a stand-in, unless a client has started to consume from it, or its shovel has not stopped yet."""
    with suppress(NotFound, RequestRejected):
        cluster.topology().delete_queue(queue.key, if_unused=True, if_empty=if_empty)
