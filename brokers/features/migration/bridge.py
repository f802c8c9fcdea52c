"""Runs the shovels that carry the messages of one virtual host to their consumers during a migration."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from math import inf
from typing import Any, Final

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX
from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE, ExchangeRow, ResourceKind
from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import Queue
from brokers.features.migration import direction
from brokers.features.migration.direction import (
    OPPOSITE,
    QueueHistory,
    Side,
    choose_source,
    free_capacity,
)
from brokers.features.migration.mirror import (
    STAND_IN_ARGUMENT,
    Mirror,
    VHostView,
    delete_stand_in,
    digest,
    stand_in_name,
)
from brokers.features.migration.survey import (
    EXPIRED,
    WORK_QUEUES,
    expiring_key,
)
from brokers.features.migration.usage import is_drained_by_migration, is_private
from brokers.features.moves import shovels as move_shovels
from brokers.features.moves.delays import (
    can_expire_with_messages,
    delay_risk,
    describe_wait,
    has_delayed_messages,
    inspect_delays,
    renew_expiry,
    track_release,
)
from brokers.features.moves.execution import START_TIMEOUT_S
from brokers.features.moves.shovels import (
    MoveParameters,
    QueueShovel,
    ShovelBridge,
    reconnect_delay_s,
    track_outage,
)
from brokers.framework.operations.conservation import baseline_of
from brokers.system import clock
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _

MAX_SHOVELS: Final = 100
"""Shovels per virtual host, apart from those of streams. Each has a connection to both clusters."""
MAX_RECOUNTED_QUEUES: Final = 200
"""With more queues, a poll counts only those with a recent shovel, and uses the statistics of the others."""
INSPECTION_PERIOD_S: Final = 15.0
"""Time in which one poll starts to read the messages of possible delay queues."""
STATISTICS_DELAY_S: Final = 60.0
"""Time for which RabbitMQ's statistics may still show a stopped shovel as a consumer."""


@dataclass(frozen=True, slots=True)
class Phase:
    """The state of the whole migration at one poll. Times are wall-clock."""

    now: float
    started_at: float
    cutover_at: float | None
    """The time since which the old side has no clients."""
    is_ending: bool
    """True if nothing publishes to the old side anymore, so that only a queue with messages needs a shovel."""
    is_draining_links: bool = False
    """True if the old side's links are about to stop, and must get no further messages."""


@dataclass(slots=True)
class Route:
    """A queue on both sides, or a temporary queue with its stand-in."""

    key: str
    """Identifies the route in the cursor and in the name of its shovel."""
    name: str
    history: QueueHistory
    queues: dict[Side, Queue] = field(default_factory=dict)
    source: Side | None = None
    """The side that needs a shovel."""
    max_messages: int | None = None
    status: str = ""

    @property
    def is_stream(self) -> bool:
        return any(queue.type == "stream" for queue in self.queues.values())

    @property
    def has_messages(self) -> bool:
        return self.source is not None and bool(self.queues[self.source].messages)


def overflow_risk(queue: Queue) -> Effect:
    text = _("Messages are moved into %s even if it has reached its length limit.")
    return side_effect("drop", "max-length", text % queue_name(*queue.key), queue.key)


class VHostBridge:
    """Connects a virtual host of RabbitMQ with that of the embedded cluster, in which all shovels run.

    The names of the temporary resources depend only on the clusters and the virtual host, so that a later operation
    takes over those that a failed one has left. All methods raise ``ClusterError``.
    """

    def __init__(
        self, old: models.Cluster, new: models.Cluster, vhost: str, state: Mapping[str, Any] | None = None
    ) -> None:
        self.vhost, state = vhost, state or {}
        self.clusters: dict[Side, Cluster] = {"old": old.adapter(), "new": new.adapter()}
        self.links: dict[Side, ShovelBridge] = {}
        """By the side from which the shovels take messages."""
        rows: dict[Side, models.Cluster] = {"old": old, "new": new}
        for side, source in rows.items():
            target = rows[OPPOSITE[side]]
            params = {"vhost": vhost, "to_vhost": vhost, "to_cluster": target.slug}
            identity = {
                "move": digest(source.slug, target.slug, vhost),
                "runs_in_destination": target.kind == models.Cluster.Kind.EMBEDDED,
            }
            self.links[side] = ShovelBridge(
                self.clusters[side], target, MoveParameters.load(params | identity)
            )
        self.histories = {key: QueueHistory(**item) for key, item in state.get("queues", {}).items()}
        self.survey = defaultdict[str, set[str]](
            set, {key: set(names) for key, names in state.get("survey", {}).items()}
        )
        self._expiring_keys = {side: expiring_key(row) for side, row in rows.items()}
        self.mirror = Mirror(state.get("shared", ()))
        self.rows: list[dict[str, Any]] = []
        """The queues and exchanges that have messages on the old side or a problem."""
        self.unreachable: list[str] = []
        self.remaining = self.consumers = self.activity = self.blocked = 0
        self.has_shovels = False

    def as_json(self) -> dict[str, Any]:
        stored = {
            key: {name: value for name, value in asdict(history).items() if value}
            for key, history in self.histories.items()
        }
        return {
            "queues": {key: item for key, item in stored.items() if item},
            "shared": sorted(self.mirror.shared),
            "survey": {key: sorted(names) for key, names in self.survey.items()},
        }

    @property
    def has_expiring_queues(self) -> bool:
        return any(self.survey[key] for key in self._expiring_keys.values())

    @property
    def is_feeding_old_side(self) -> bool:
        return any(history.shovel == "new" for history in self.histories.values())

    def stop_shovels(self) -> None:
        for link in self.links.values():
            link.stop_shovels()

    def close(self) -> None:
        """Delete the shovels and their resources. A stand-in with messages stays for a resumed migration."""
        for link in self.links.values():
            link.close()
        for cluster in self.clusters.values():
            for queue in cluster.snapshot().queues:
                if queue.vhost == self.vhost and STAND_IN_ARGUMENT in queue.arguments:
                    delete_stand_in(cluster, queue, if_empty=True)

    def poll(
        self, queues: Mapping[Side, Collection[Queue]], phase: Phase, *, is_accepted: Callable[[Effect], bool]
    ) -> None:
        """Update the definitions, the shovels and the progress. ``queues`` are those of each whole cluster."""
        views = {side: VHostView(self.clusters[side], self.vhost, queues[side]) for side in OPPOSITE}
        started = {name for link in self.links.values() for name in link.started()}
        routes = self._read_routes(views, started, phase)
        self._record_expired(views)  # The mirror can declare such a queue again.
        self.mirror.update(views, self._find_temporary_queues(routes, views, phase))
        for route in routes:
            if not self._hold_delayed(route, phase, is_accepted) and len(route.queues) == len(OPPOSITE):
                self._choose_source(route, phase, views["new"])
            # Clients that keep a queue from expiring do so on one side only.
            if any(queue.messages for queue in route.queues.values()):
                for end, queue in route.queues.items():
                    if is_drained_by_migration(queue) and STAND_IN_ARGUMENT not in queue.arguments:
                        renew_expiry(self.clusters[end], queue, views[end].behaviors[queue.name])
            if side := route.source:
                source, target = route.queues[side], route.queues[OPPOSITE[side]]
                behavior = views[OPPOSITE[side]].behaviors[target.name]
                if not (is_accepted(overflow_risk(target)) or route.is_stream):
                    route.max_messages = free_capacity(source, target, behavior)
                # A shovel also keeps an idle copy from expiring.
                is_urgent = STAND_IN_ARGUMENT in source.arguments or behavior.settings.expires is not None
                is_kept = not phase.is_ending and (is_urgent or route.history.shovel == side)
                if route.max_messages == 0:
                    route.source = None
                    route.status = _(
                        "the other side's queue is full; raise its limit, or accept the risk of loss"
                    )
                elif behavior.needs_consumers and not route.history.has_consumers(OPPOSITE[side], phase.now):
                    route.source = None
                    route.status = _("the other side's queue would expire; start its consumers")
                elif not (route.has_messages or is_kept or route.is_stream):
                    route.source = None
            self._update_survey(route, views)
        self._check_shovels(routes, views, phase.now)
        self._update_shovels(routes, views, started)
        self._measure(routes, views, phase)

    def _record_expired(self, views: Mapping[Side, VHostView]) -> None:
        for side, key in self._expiring_keys.items():
            # One listing can omit a queue.
            unlisted = self.survey[key].difference(views[side].queues)
            self.survey[key] = {
                name for name in unlisted if self.clusters[side].has_queue((self.vhost, name))
            }
            self.survey[EXPIRED] |= unlisted - self.survey[key]

    def _update_survey(self, route: Route, views: Mapping[Side, VHostView]) -> None:
        for side, queue in route.queues.items():
            if not is_drained_by_migration(queue) or STAND_IN_ARGUMENT in queue.arguments:
                continue
            if route.history.was_used and queue.dead_letter_exchange is not None:
                self.survey[WORK_QUEUES].add(queue.name)
            # A shovel keeps filling its destination while the operation is interrupted.
            is_filled = queue.message_count.may_be_positive or route.source == OPPOSITE[side]
            if is_filled and can_expire_with_messages(queue, views[side].behaviors[queue.name]):
                self.survey[self._expiring_keys[side]].add(queue.name)

    def _shovel(self, route: Route, side: Side) -> QueueShovel:
        """Return the shovel that takes the route's messages from ``side``."""
        source, target = (
            route.queues[end].name if end in route.queues else "" for end in (side, OPPOSITE[side])
        )
        return QueueShovel(self.links[side], source, f"-{digest(route.key)}", target)

    def _read_routes(
        self, views: Mapping[Side, VHostView], started: Collection[str], phase: Phase
    ) -> list[Route]:
        """Pair the queues of both sides, count them, and record their use."""
        routes: dict[str, Route] = {}
        for side, view in views.items():
            for name, queue in view.queues.items():
                # Both sides can have a private queue of the same name, and each has its own stand-in.
                is_alias = name.startswith(MOVE_PREFIX)
                owner = OPPOSITE[side] if is_alias else side if is_private(queue) else ""
                key = f"{owner}:{stand_in_name(queue)}"
                history = self.histories.get(key) or QueueHistory(stopped_at=phase.started_at)
                route = routes.setdefault(key, Route(key, name, history))
                route.queues[side], route.name = queue, route.name if is_alias else name
        is_exact = phase.is_ending or len(routes) <= MAX_RECOUNTED_QUEUES
        shovels, outdated = {}, []
        for route in routes.values():
            history = route.history
            shovel = next((side for side in OPPOSITE if self._shovel(route, side).name in started), None)
            had_shovel = phase.started_at < history.stopped_at > phase.now - STATISTICS_DELAY_S
            is_unknown = any(queue.lacks_statistics or not queue.led for queue in route.queues.values())
            if (is_exact or is_unknown or shovel or history.shovel or had_shovel) and not route.is_stream:
                outdated.append(route)
            shovels[route.key] = shovel
        for side, view in views.items():
            present = [route for route in outdated if side in route.queues]
            counted = self.clusters[side].recount_all([route.queues[side] for route in present])
            for route, queue in zip(present, counted, strict=True):
                route.queues[side] = view.queues[queue.name] = queue
        for route in routes.values():
            route.history.observe(route.queues, shovels[route.key], phase.now)
        self.histories = {key: route.history for key, route in routes.items()}
        return list(routes.values())

    def _find_temporary_queues(
        self, routes: Sequence[Route], views: Mapping[Side, VHostView], phase: Phase
    ) -> dict[Side, list[Queue]]:
        """Return the queues that need a stand-in, and delete the stand-ins whose queue is gone."""
        temporary: dict[Side, list[Queue]] = {"old": [], "new": []}
        for route in routes:
            history = route.history
            originals = {
                side: queue
                for side, queue in route.queues.items()
                if STAND_IN_ARGUMENT not in queue.arguments
                or history.has_consumers(side, phase.now)
                or has_delayed_messages(queue)
            }
            for side, queue in originals.items():
                is_subscribed = bool(queue.exclusive or queue.consumers or len(route.queues) > 1)
                has_bindings = any(views[side].bindings_to(ResourceKind.QUEUE, queue.name))
                needs_stand_in = is_subscribed and has_bindings if is_private(queue) else queue.auto_delete
                if needs_stand_in and not phase.is_ending:
                    temporary[side].append(queue)
            # One listing can omit a queue, and a client that switches needs a moment to take its stand-in over.
            history.orphaned_at = 0.0 if originals else history.orphaned_at or phase.now
            if (
                not originals
                and phase.now > max(history.orphaned_at, history.stopped_at) + direction.SETTLE_PERIOD_S
            ):
                for side, queue in route.queues.items():
                    delete_stand_in(self.clusters[side], queue, if_empty=False)
                route.queues.clear()
        return temporary

    def _hold_delayed(self, route: Route, phase: Phase, is_accepted: Callable[[Effect], bool]) -> bool:
        """Return whether the route's messages stay until they expire, and report when that ends."""
        history, previous = route.history, route.history.release
        history.release, history.is_timeless = [], history.is_timeless and phase.cutover_at is not None
        if route.name in self.survey[WORK_QUEUES] or not history.is_delay_queue(route.queues):
            return False
        old = route.queues["old"]
        if phase.cutover_at and is_accepted(delay_risk(old)):
            return False
        # Until the cutover, a client can still publish a message with a TTL.
        is_uninspected = phase.cutover_at and history.inspected_at < phase.cutover_at
        if is_uninspected and old.ready and clock.time() < phase.now + INSPECTION_PERIOD_S:
            history.is_timeless = not inspect_delays(self.clusters["old"], old)
            history.inspected_at = history.stopped_at = clock.time()  # Like a shovel, it resembles a client.
        if old.message_count.may_be_positive:
            history.release = track_release(previous, old, phase.now)
            route.status = _("no consumers") if history.is_timeless else describe_wait(old, history.release)
        return True

    def _choose_source(self, route: Route, phase: Phase, new_view: VHostView) -> None:
        history, old = route.history, route.queues["old"]
        stand_ins = [side for side, queue in route.queues.items() if STAND_IN_ARGUMENT in queue.arguments]
        if route.is_stream:
            route.source = "old" if self.links["old"].copies_streams else None
        elif len(stand_ins) == 1 and not history.has_consumers(stand_ins[0], phase.now):
            route.source = None if history.is_settling(phase.now) else stand_ins[0]
        else:
            route.source = choose_source(
                history, old, now=phase.now, started_at=phase.started_at, cutover_at=phase.cutover_at
            )
            if phase.is_draining_links and route.source == "new":
                settings = new_view.behaviors[route.queues["new"].name].settings
                # A queue with a limit could drop the messages that wait, which is worse than a duplicate.
                if (settings.ttl, settings.max_length, settings.max_bytes) == (None, None, None):
                    route.source = None
        if history.has_consumers("old", phase.now):
            route.status = _("has consumers")
        elif not route.source:
            route.status = _("counting consumers") if history.is_settling(phase.now) else _("no consumers")

    def _check_shovels(self, routes: Sequence[Route], views: Mapping[Side, VHostView], now: float) -> None:
        """Report the errors of the shovels, and withdraw those that cannot recover."""
        health = self.links["old"].shovel_cluster.health()
        links = {link.name: link for link in (health.shovels if health else ()) if link.vhost == self.vhost}
        for route in routes:
            history, side = route.history, route.source
            if side is None or history.shovel != side:
                history.outage = []
                continue
            name = self._shovel(route, side).name
            error = links[name].error if name in links and links[name].state != "running" else ""
            route.status = error or _("moving")
            is_source_down = error.startswith("source ") and links[name].state == "error"
            history.outage = list(track_outage(history.outage, now, connected=not is_source_down))
            limit = views[side].behaviors[route.queues[side].name].settings.delivery_limit
            # A message that breaks each connection to its source would be dropped after some more attempts.
            timeout_s = inf if limit is None else move_shovels.CONNECT_TIMEOUT_S + reconnect_delay_s(limit)
            if history.outage and history.outage[0] > timeout_s:
                history.failure, route.source = self.links[side].describe_connection_failure(), None
            # The exchange was deleted with its queue, which a client has declared again.
            elif (
                not self.links[side].runs_in_destination and name not in views[OPPOSITE[side]].move_exchanges
            ):
                route.source = None

    def _update_shovels(
        self, routes: Sequence[Route], views: Mapping[Side, VHostView], started: set[str]
    ) -> None:
        """Stop and start shovels. If there are too many, an idle one makes room for a queue with messages."""
        wanted = [(route, route.source) for route in routes if route.source]
        wanted.sort(
            key=lambda item: (not item[0].is_stream, not item[0].has_messages, not item[0].history.shovel)
        )
        del wanted[MAX_SHOVELS + sum(route.is_stream for route, _side in wanted) :]
        names = {self._shovel(route, side).name for route, side in wanted}
        for link in self.links.values() if started - names else ():
            link.stop_shovels(keep=names)
        deadline, opened = clock.monotonic() + START_TIMEOUT_S, set()
        for route, side in wanted:
            # A shovel in the other direction has only just been stopped, and must settle first.
            if route.history.shovel or clock.monotonic() > deadline:
                continue
            if side not in opened:
                self.links[side].open()
                opened.add(side)
            source, shovel = route.queues[side], self._shovel(route, side)
            try:
                if route.is_stream:
                    shovel.open_stream()
                else:
                    shovel.open(
                        views[side].behaviors[source.name].settings.delivery_limit, route.max_messages
                    )
            except TemporarilyUnavailable:
                raise
            except (NotFound, RequestRejected) as error:
                route.status = str(error)
                route.history.stopped_at = clock.time()  # This delays the next attempt.
                continue
            route.history.shovel, route.status = side, _("moving")
            if side == "old" and is_drained_by_migration(source) and not route.history.was_used:
                counts = {
                    "backlog": source.ready_count.known_part,
                    "destination": baseline_of(route.queues["new"]),
                }
                route.history.baseline = route.history.baseline or counts

    def _measure(self, routes: Sequence[Route], views: Mapping[Side, VHostView], phase: Phase) -> None:
        rows, link = [], self.links["old"]
        self.remaining = self.consumers = self.activity = self.blocked = 0
        copies = {route.key for route in routes if route.is_stream and route.source}
        caught_up = link.caught_up() if copies else frozenset()
        self.has_shovels = any(route.history.shovel for route in routes if route.key not in copies)
        for route in routes:
            history, old = route.history, route.queues.get("old")
            left: int | None = 0
            # The shovel of a stream without a leader is idle, as if it had caught up.
            is_copied = (
                route.key in copies
                and route.queues["old"].led
                and self._shovel(route, "old").name in caught_up
            )
            if not (is_copied and phase.is_ending):
                history.stream_end = None
            elif history.stream_end is None:
                offsets = self.clusters["old"].stream_offsets((self.vhost, route.name))
                history.stream_end = None if offsets is None else offsets.stop
            # A new reading restarts the idle period. The shovel must stay caught up for all of it, which shows
            # that it has copied everything before that offset.
            self.activity += history.stream_end or 0
            if route.key in copies and not is_copied:
                left, route.status = None, route.status or _("moving")
            elif old and (
                history.release or is_drained_by_migration(old) or STAND_IN_ARGUMENT in old.arguments
            ):
                # Without statistics, only the verification counts the unacked messages.
                left = old.messages if old.state == "running" else None
                history.backlog = max(history.backlog, old.message_count.known_part)
                if (left is None or old.held_count.value) and not history.failure:
                    self.blocked += 1 if left is None else left
                    route.status = (
                        _("its leader does not respond") if left is None else _(move_shovels.HELD_STATUS)
                    )
                self.consumers += history.has_consumers("old", phase.now)
                self.activity += sum(old.counts.values())
            problem = history.failure or self.mirror.errors.get(route.name, "")
            if not history.failure:
                self.remaining += 1 if left is None else left  # A count that is unknown is not zero.
            is_obstacle = phase.cutover_at and history.has_consumers("old", phase.now)
            if left != 0 or problem or is_obstacle or (history.shovel and route.status != _("moving")):
                rows.append((route.name, left, problem or route.status))
        for name, count in count_delayed_messages(self.clusters["old"], views["old"].exchanges):
            self.remaining += 1 if count is None else count
            self.blocked += count is None
            rows.append((name, count, _("waiting in the delayed exchange")))
        names = {route.name for route in routes}
        rows += [(name, 0, error) for name, error in self.mirror.errors.items() if name not in names]
        self.rows = [
            {"vhost": self.vhost, "name": name, "left": left, "status": status} for name, left, status in rows
        ]
        self.unreachable = [name for view in views.values() for name in view.unreachable_queues()]


def count_delayed_messages(
    cluster: Cluster, exchanges: Mapping[str, ExchangeRow]
) -> Iterator[tuple[str, int | None]]:
    """Yield the name and the message count (None if unknown) of each delayed exchange that is not empty."""
    for name, exchange in exchanges.items():
        if exchange.type == DELAYED_EXCHANGE_TYPE:
            count = cluster.messages().delayed_summary((exchange.vhost, name)).messages
            if count != 0:
                yield name, count
