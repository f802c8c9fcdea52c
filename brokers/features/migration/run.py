"""Runs a migration or a rollback: its phases, the transfer of its links, and the bridges of its virtual hosts."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from typing import Final

from brokers import models
from brokers.adapters.interfaces.clients import Connection
from brokers.domain.counts import Count
from brokers.domain.effects import Effect
from brokers.features.migration.bridge import VHostBridge
from brokers.features.migration.cursor import BridgeState, MigrationCursor, RemainingClient, RemainingQueue
from brokers.features.migration.usage import describe_client, list_clients
from brokers.features.moves.controller import Decision, Mode, Route, Start, State, Stop
from brokers.features.moves.direction import Side
from brokers.features.moves.driver import Transport, supervise
from brokers.features.moves.execution import MAX_REPORTED_QUEUES
from brokers.features.moves.expiry import ExpiringQueue
from brokers.features.moves.observation import Observation, Phase, QueueObservation
from brokers.features.moves.shovels import POLL_INTERVAL_S, rules_for
from brokers.framework.operations.base import Step
from brokers.framework.operations.cluster_checks import format_names
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

MAX_REPORTED_CLIENTS: Final = 50
LINK_SLICE_S: Final = 120.0
"""Time for which a transfer of links stays in one process. Another process would start its waits again."""


def format_sorted(names: Iterable[str]) -> str:
    return format_names(sorted(set(names)))


class MigrationRun(Transport):
    """Bridges virtual hosts until their clients have left the old side, then moves the links and the backlog."""

    def __init__(
        self,
        old: models.Cluster,
        new: models.Cluster,
        vhosts: Sequence[str],
        cursor: MigrationCursor,
        *,
        is_accepted: Callable[[Effect], bool],
        link_notes: Iterator[str],
    ) -> None:
        """Each ``next`` of ``link_notes`` advances the transfer of the links. ``cursor`` is updated in place."""
        self.clusters = {"old": old.adapter(), "new": new.adapter()}
        self._old_name = old.name
        self._bridges = {
            vhost: VHostBridge(old, new, vhost, cursor.bridges.get(vhost, BridgeState())) for vhost in vhosts
        }
        self._cursor = cursor
        self._rules = rules_for(Mode.MIGRATION)
        self._is_accepted = is_accepted
        self._link_notes = link_notes
        self._link_note: str | None = None
        self._links_started_at: float | None = None
        self._clients: list[Connection] = []
        self._connected: set[tuple[str, Side]] = set()

    def steps(self) -> Generator[Step[MigrationCursor]]:
        """Yield a checkpoint for each poll, and delete the temporary resources at the end."""
        # The interval is fixed, because the rule for ``basic.get`` counts polls.
        poller = Poller(POLL_INTERVAL_S, is_resumed=True, limits_load=True)
        with ExitStack() as resources:
            for bridge in self._bridges.values():
                for cluster in bridge.clusters.values():
                    resources.enter_context(cluster.batch())
            decisions = supervise(self, self._rules, self._cursor.load_state(), poller)
            for decision in resources.enter_context(closing(decisions)):
                yield self._checkpoint(decision)
        for bridge in self._bridges.values():
            bridge.close()

    def list_expiring(self) -> Sequence[ExpiringQueue]:
        return [expiring for bridge in self._bridges.values() for expiring in bridge.list_expiring()]

    def observe(self, state: State) -> Observation:
        self._connected.clear()
        phase = self._advance_phase(state)
        listed = {side: cluster.snapshot().queues for side, cluster in self.clusters.items()}
        queues: list[QueueObservation] = []
        for bridge in self._bridges.values():
            queues += bridge.observe(listed, state, phase, self._is_accepted)
        exchanges = [
            exchange for bridge in self._bridges.values() for exchange in bridge.count_delayed_messages()
        ]
        return Observation(phase, queues, exchanges)

    def _advance_phase(self, state: State) -> Phase:
        """Read the old side's clients, and continue the transfer of the links once they have left."""
        cursor = self._cursor
        now = clock.time()
        self._clients = list_clients(self.clusters["old"], list(self._bridges))
        cursor.unused_since = None if self._clients else cursor.unused_since or now
        # A single application that restarts must not start the cutover.
        is_cutover = (
            cursor.unused_since is not None and now >= cursor.unused_since + self._rules.idle_period_s / 2
        )
        cursor.links = cursor.links or "waiting"
        self._link_note = None
        if cursor.links == "moving" or (cursor.links == "waiting" and is_cutover):
            self._links_started_at = self._links_started_at or clock.monotonic()
            self._link_note = next(self._link_notes, None)
            cursor.links = "moving" if self._link_note else "moved"
        return Phase(
            now,
            started_at=cursor.started_at or now,
            cutover_at=cursor.unused_since if is_cutover else None,
            is_ending=is_cutover and cursor.links == "moved" and state.progress.left == 0,
            has_links_to_move=cursor.links != "moved",
        )

    def prepare(self, decision: Decision) -> None:
        for vhost, routes in self._group_routes(decision).items():
            self._bridges[vhost].update_definitions(routes, decision.observation.phase)

    def connect(self, action: Start) -> None:
        vhost = action.queue.key.vhost
        if (vhost, action.source) not in self._connected:
            self._bridges[vhost].links[action.source].open()
            self._connected.add((vhost, action.source))

    def start(self, action: Start) -> None:
        self._bridges[action.queue.key.vhost].shovel(action.queue, action.source).open(action)

    def stop(self, action: Stop) -> None:
        self._bridges[action.queue.key.vhost].shovel(action.queue, action.source).close()

    def _group_routes(self, decision: Decision) -> dict[str, list[Route]]:
        groups: dict[str, list[Route]] = {vhost: [] for vhost in self._bridges}
        for route in decision.routes:
            groups[route.queue.key.vhost].append(route)
        return groups

    def _checkpoint(self, decision: Decision) -> Step[MigrationCursor]:
        cursor = self._cursor
        cursor.set_progress(decision.progress)
        rows: list[RemainingQueue] = []
        for vhost, routes in self._group_routes(decision).items():
            cursor.bridges[vhost] = self._bridges[vhost].save(routes)
            rows += self._bridges[vhost].list_remaining(routes, decision.observation.phase)
        rows += [
            RemainingQueue(
                vhost=exchange.vhost,
                name=exchange.name,
                left=exchange.messages,
                status=_("waiting in the delayed exchange"),
            )
            for exchange in decision.observation.delayed_exchanges
        ]
        rows.sort(key=lambda row: -Count.estimated(row.left).known_part)
        cursor.queues = rows[:MAX_REPORTED_QUEUES]
        cursor.clients = [
            RemainingClient(
                name=client.name,
                peer=client.peer,
                user=client.user,
                protocol=client.protocol,
                vhost=client.vhost,
            )
            for client in self._clients[:MAX_REPORTED_CLIENTS]
        ]
        unreachable = [name for bridge in self._bridges.values() for name in bridge.list_unreachable()]
        cursor.unreachable = unreachable[:MAX_REPORTED_QUEUES]
        is_in_link_slice = (
            self._links_started_at is not None and clock.monotonic() < self._links_started_at + LINK_SLICE_S
        )
        return Step(
            cursor,
            cursor.done,
            cursor.max_backlog or None,
            note=self._describe_progress(),
            is_uninterruptible=bool(self._link_note) and is_in_link_slice,
        )

    def _describe_progress(self) -> str:
        """Return the step's note. A command prints each new note, so it has no counts that change at every poll."""
        by_status: dict[str, list[str]] = {}
        for row in self._cursor.queues:
            if row.status and not (self._clients and row.status in (_("moving"), _("has consumers"))):
                by_status.setdefault(row.status, []).append(row.name)
        parts = [f"{status}: {format_sorted(names)}" for status, names in sorted(by_status.items())]
        if self._clients:
            values = {
                "cluster": self._old_name,
                "clients": format_sorted(map(describe_client, self._clients)),
            }
            parts.insert(0, _("still connected to %(cluster)s: %(clients)s") % values)
            if self._cursor.unreachable:
                parts.append(
                    _("not reachable from the other side: %s") % format_sorted(self._cursor.unreachable)
                )
        if self._link_note:
            parts.append(self._link_note)
        return join_texts("; ", parts) or _("checking that %s stays idle") % self._old_name
