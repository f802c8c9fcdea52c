"""Connects both sides of one virtual host during a migration: reads its queues, and runs its shovels."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Final

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX
from brokers.adapters.interfaces.topology import ResourceKind
from brokers.domain.effects import Effect, side_effect
from brokers.domain.health import Health
from brokers.domain.types import Queue
from brokers.features.migration.cursor import BridgeState, RemainingQueue
from brokers.features.migration.mirror import Mirror, VHostView, digest, stand_in_name
from brokers.features.migration.usage import is_drained_by_migration, is_private, is_stand_in
from brokers.features.moves.controller import Route, State
from brokers.features.moves.delays import DelayedExchange, count_delayed_messages, delay_risk
from brokers.features.moves.direction import OPPOSITE, QueueHistory, Side
from brokers.features.moves.driver import delete_stand_in
from brokers.features.moves.expiry import ExpiringQueue, can_expire_with_messages, select_expiring
from brokers.features.moves.observation import Phase, QueueObservation, RouteKey, ShovelObservation
from brokers.features.moves.shovels import MoveParameters, QueueShovel, ShovelBridge
from brokers.framework.operations.conservation import baseline_of, due_time_risks
from brokers.framework.operations.destinations import find_queues
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _

MAX_RECOUNTED_QUEUES: Final = 200
"""With more queues, a poll counts only those with a recent shovel, and uses the statistics of the others."""
STATISTICS_DELAY_S: Final = 60.0
"""Time for which RabbitMQ's statistics may still show a stopped shovel as a consumer."""


@dataclass(slots=True)
class _Pair:
    """A queue on both sides, or a temporary queue with its stand-in."""

    key: RouteKey
    name: str
    queues: dict[Side, Queue] = field(default_factory=dict)
    shovel: ShovelObservation | None = None

    @property
    def is_stream(self) -> bool:
        return any(queue.type == "stream" for queue in self.queues.values())


def overflow_risk(queue: Queue) -> Effect:
    text = _("Messages are moved into %s even if it has reached its length limit.")
    return side_effect("drop", "max-length", text % queue_name(*queue.key), queue.key)


class VHostBridge:
    """Connects a virtual host of RabbitMQ with that of the embedded cluster, in which all shovels run.

    The names of the temporary resources depend only on the clusters and the virtual host, so that a later operation
    takes over those that a failed one has left. All methods raise ``ClusterError``.
    """

    def __init__(self, old: models.Cluster, new: models.Cluster, vhost: str, state: BridgeState) -> None:
        self.vhost = vhost
        self._rows: dict[Side, models.Cluster] = {"old": old, "new": new}
        self.clusters: dict[Side, Cluster] = {"old": old.adapter(), "new": new.adapter()}
        self.links: dict[Side, ShovelBridge] = {}
        """By the side from which the shovels take messages."""
        for side, source in self._rows.items():
            target = self._rows[OPPOSITE[side]]
            params = MoveParameters.load(
                {
                    "vhost": vhost,
                    "to_vhost": vhost,
                    "to_cluster": target.slug,
                    "move": digest(source.slug, target.slug, vhost),
                    "runs_in_destination": target.kind == models.Cluster.Kind.EMBEDDED,
                }
            )
            self.links[side] = ShovelBridge(self.clusters[side], target, params)
        self._survey = state.survey.model_copy(deep=True)
        self._mirror = Mirror(state.shared)
        self._views: dict[Side, VHostView] = {}

    def shovel(self, queue: QueueObservation, side: Side) -> QueueShovel:
        """Return the shovel that takes a queue's messages from ``side``."""
        source = queue.queues.get(side)
        target = queue.queues.get(OPPOSITE[side])
        return QueueShovel(
            self.links[side], source.name if source else "", _suffix(queue.key), target.name if target else ""
        )

    def stop_shovels(self) -> None:
        for link in self.links.values():
            link.stop_shovels()

    def close(self) -> None:
        """Delete the shovels and their resources. A stand-in with messages stays for a resumed migration."""
        for link in self.links.values():
            link.close()
        for cluster in self.clusters.values():
            for queue in cluster.snapshot().queues:
                if queue.vhost == self.vhost and is_stand_in(queue):
                    delete_stand_in(cluster, queue, if_empty=True)

    def list_expiring(self) -> Iterator[ExpiringQueue]:
        """Yield the queues that could expire with their messages, according to the last poll or step."""
        for side, cluster in self.clusters.items():
            names = self._survey.expiring_on(self._rows[side])
            yield from select_expiring(cluster, find_queues(cluster, self.vhost, names))

    def observe(
        self,
        queues: Mapping[Side, Collection[Queue]],
        state: State,
        phase: Phase,
        is_accepted: Callable[[Effect], bool],
    ) -> list[QueueObservation]:
        """Read the queues and their shovels, and delete stray shovels. ``queues`` are those of each cluster."""
        self._views = {side: VHostView(self.clusters[side], self.vhost, queues[side]) for side in OPPOSITE}
        pairs = self._pair_queues()
        self._read_shovels(pairs)
        self._recount(pairs, state, phase)
        self._record_expired()  # The mirror can declare such a queue again.
        return [self._describe(pair, state.histories.get(pair.key), phase, is_accepted) for pair in pairs]

    def count_delayed_messages(self) -> Iterator[DelayedExchange]:
        return count_delayed_messages(self.clusters["old"], self._views["old"].exchanges.values())

    def _pair_queues(self) -> list[_Pair]:
        pairs: dict[RouteKey, _Pair] = {}
        for side, view in self._views.items():
            for name, queue in view.queues.items():
                # Both sides can have a private queue of the same name, and each has its own stand-in.
                is_alias = name.startswith(MOVE_PREFIX)
                owner = OPPOSITE[side] if is_alias else side if is_private(queue) else ""
                key = RouteKey(self.vhost, f"{owner}:{stand_in_name(queue)}")
                pair = pairs.setdefault(key, _Pair(key, name))
                pair.queues[side] = queue
                if not is_alias:
                    pair.name = name
        return list(pairs.values())

    def _read_shovels(self, pairs: Sequence[_Pair]) -> None:
        started = {name for link in self.links.values() for name in link.started()}
        if not started:
            return
        health = self.links["old"].shovel_cluster.health() or Health()
        statuses = {link.name: link for link in health.shovels if link.vhost == self.vhost}
        caught_up = self.links["old"].caught_up() if any(pair.is_stream for pair in pairs) else frozenset()
        describe_failure = cache(ShovelBridge.describe_connection_failure)
        known = set()
        for pair in pairs:
            for side, link in self.links.items():
                name = link.name + _suffix(pair.key)
                if name not in started or pair.shovel:
                    continue
                known.add(name)
                status = statuses.get(name)
                # Only a broken connection to the source counts toward its delivery limit.
                is_source_down = status and status.state == "error" and status.error.startswith("source ")
                has_exchange = link.runs_in_destination or name in self._views[OPPOSITE[side]].move_exchanges
                pair.shovel = ShovelObservation(
                    side,
                    outage=describe_failure(link) if is_source_down else None,
                    error=status.error if status and status.state != "running" else None,
                    is_caught_up=name in caught_up,
                    lacks_exchange=not has_exchange,
                )
        if started - known:
            for link in self.links.values():
                link.stop_shovels(keep=known)

    def _recount(self, pairs: Sequence[_Pair], state: State, phase: Phase) -> None:
        is_exact = phase.is_ending or len(pairs) <= MAX_RECOUNTED_QUEUES
        outdated = []
        for pair in pairs:
            history = state.histories.get(pair.key)
            had_shovel = history and (
                history.shovel or history.stopped_at > max(phase.started_at, phase.now - STATISTICS_DELAY_S)
            )
            is_unknown = any(queue.lacks_statistics or not queue.led for queue in pair.queues.values())
            if (is_exact or is_unknown or pair.shovel or had_shovel) and not pair.is_stream:
                outdated.append(pair)
        for side, view in self._views.items():
            present = [pair for pair in outdated if side in pair.queues]
            counted = self.clusters[side].recount_all([pair.queues[side] for pair in present])
            for pair, queue in zip(present, counted, strict=True):
                pair.queues[side] = queue
                view.queues[queue.name] = queue

    def _record_expired(self) -> None:
        for side, row in self._rows.items():
            expiring = self._survey.expiring_on(row)
            expiring.difference_update(
                self._views[side].queues
            )  # ``save`` adds those that are still at risk.
            # One listing can omit a queue.
            expired = {name for name in expiring if not self.clusters[side].has_queue((self.vhost, name))}
            expiring -= expired
            self._survey.expired |= expired

    def _describe(
        self, pair: _Pair, history: QueueHistory | None, phase: Phase, is_accepted: Callable[[Effect], bool]
    ) -> QueueObservation:
        old = pair.queues.get("old")
        new = pair.queues.get("new")
        behaviors = {side: self._views[side].behaviors[queue.name] for side, queue in pair.queues.items()}
        stand_ins = frozenset(side for side, queue in pair.queues.items() if is_stand_in(queue))
        lasting = frozenset(side for side, queue in pair.queues.items() if is_drained_by_migration(queue))
        offsets = None
        if pair.shovel and pair.shovel.is_caught_up and phase.is_ending and old and old.led:
            is_unread = history is None or history.stream_end is None
            offsets = self.clusters["old"].stream_offsets(old.key) if is_unread else None
        early_risks = due_time_risks(new, behaviors.get("old"), behaviors["new"]) if new else []
        return QueueObservation(
            pair.key,
            pair.name,
            pair.queues,
            behaviors,
            pair.shovel,
            lasting=lasting,
            stand_ins=stand_ins,
            is_work_queue=pair.name in self._survey.work_queues,
            accepts_delay=bool(old and old.dead_letter_exchange is not None and is_accepted(delay_risk(old))),
            accepts_early_delivery=bool(early_risks) and all(map(is_accepted, early_risks)),
            overflowing_sources=frozenset(
                OPPOSITE[side]
                for side, queue in pair.queues.items()
                if behaviors[side].is_bounded and is_accepted(overflow_risk(queue))
            ),
            is_copyable=self.links["old"].copies_streams,
            baseline=baseline_of(new) if new else None,
            stream_end=None if offsets is None else offsets.stop,
        )

    def update_definitions(self, routes: Sequence[Route], phase: Phase) -> None:
        """Copy the new definitions, and give the temporary queues their stand-ins."""
        temporary: dict[Side, list[Queue]] = {"old": [], "new": []}
        for route in () if phase.is_ending else routes:
            for side, queue in route.list_originals(phase.now).items():
                is_subscribed = bool(queue.exclusive or queue.consumers or route.queue.is_paired)
                has_bindings = any(self._views[side].bindings_to(ResourceKind.QUEUE, queue.name))
                needs_stand_in = is_subscribed and has_bindings if is_private(queue) else queue.auto_delete
                if needs_stand_in:
                    temporary[side].append(queue)
        self._mirror.update(self._views, temporary)

    def save(self, routes: Sequence[Route]) -> BridgeState:
        """Add the poll's findings to the survey, and return the state to store."""
        for route in routes:
            for side in route.queue.lasting:
                queue = route.queue.queues[side]
                if route.history.was_used and queue.dead_letter_exchange is not None:
                    self._survey.work_queues.add(queue.name)
                # A shovel keeps filling its destination while the operation is interrupted.
                is_filled = queue.message_count.may_be_positive or route.history.shovel == OPPOSITE[side]
                if is_filled and can_expire_with_messages(queue, route.queue.behaviors[side]):
                    self._survey.expiring_on(self._rows[side]).add(queue.name)
        return BridgeState(
            queues={route.queue.key.id: route.history for route in routes},
            shared=sorted(self._mirror.shared),
            survey=self._survey.model_copy(deep=True),
        )

    def list_remaining(self, routes: Sequence[Route], phase: Phase) -> Iterator[RemainingQueue]:
        """Yield the queues that have messages on the old side, and the queues and exchanges with a problem."""
        for route in routes:
            history = route.history
            name = route.queue.name
            problem = history.failure or self._mirror.errors.get(name)
            is_obstacle = phase.cutover_at is not None and history.has_consumers("old", phase.now)
            if route.left != 0 or problem or is_obstacle or (history.shovel and route.status != _("moving")):
                yield RemainingQueue(
                    vhost=self.vhost, name=name, left=route.left, status=problem or route.status
                )
        names = {route.queue.name for route in routes}
        for name, error in self._mirror.errors.items():
            if name not in names:
                yield RemainingQueue(vhost=self.vhost, name=name, left=0, status=error)

    def list_unreachable(self) -> list[str]:
        return [name for view in self._views.values() for name in view.unreachable_queues()]


def _suffix(key: RouteKey) -> str:
    return f"-{digest(key.id)}"
