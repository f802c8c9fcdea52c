"""Runs the controller against a model of queues and shovels, with random clients, outages and restarts."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Final, Literal

from hypothesis import given
from hypothesis import strategies as st

from brokers.adapters.queue_behavior import behavior_of
from brokers.domain.types import Queue
from brokers.features.moves.controller import Decision, Mode, Rules, State, decide, record_starts
from brokers.features.moves.cursor import MoveCursor
from brokers.features.moves.direction import OPPOSITE, QueueHistory, Side
from brokers.features.moves.observation import (
    Observation,
    Phase,
    QueueObservation,
    RouteKey,
    ShovelObservation,
)
from brokers.features.moves.progress import Progress

START: Final = 1_000_000.0
POLL_INTERVAL_S: Final = 4.0
MAX_FINAL_POLLS: Final = 60
KEY: Final = RouteKey("/", "orders")
Event = Literal["publish", "old-consumer", "new-consumer", "outage", "no-count", "restart", "pause", "wait"]


@dataclass
class Shovel:
    source: Side
    remaining: int | None
    """The shovel deletes itself after this number of messages."""


@dataclass
class World:
    """One queue on both sides. The new side drops its oldest message when it exceeds ``max_length``."""

    max_length: int | None
    is_delay_queue: bool
    speed: int
    """The messages that a shovel moves between two polls."""
    messages: dict[Side, list[int]] = field(default_factory=lambda: {"old": [], "new": []})
    has_consumer: dict[Side, bool] = field(default_factory=lambda: {"old": False, "new": False})
    shovel: Shovel | None = None
    is_disconnected: bool = False
    is_countable: bool = True
    published: int = 0
    consumed: list[int] = field(default_factory=list)
    dropped: list[int] = field(default_factory=list)
    shoveled: int = 0
    had_consumer: bool = False

    def publish(self, count: int) -> None:
        self.messages["old"] += range(self.published, self.published + count)
        self.published += count

    def advance(self) -> None:
        for _ in range(self.speed):
            self._shovel_one()
        for side, messages in self.messages.items():
            if self.has_consumer[side]:
                self.had_consumer = True
                self.consumed += messages[:3]
                del messages[:3]

    def _shovel_one(self) -> None:
        shovel = self.shovel
        if shovel is None or self.is_disconnected or not self.messages[shovel.source]:
            return
        self.messages[OPPOSITE[shovel.source]].append(self.messages[shovel.source].pop(0))
        self.shoveled += 1
        if self.max_length is not None and len(self.messages["new"]) > self.max_length:
            self.dropped.append(self.messages["new"].pop(0))
        if shovel.remaining is not None:
            shovel.remaining -= 1
            if not shovel.remaining:
                self.shovel = None

    def observe(self) -> QueueObservation:
        queues = {side: self._describe(side) for side in OPPOSITE}
        behaviors = {side: behavior_of(queue, {}) for side, queue in queues.items()}
        outage = "cannot connect" if self.is_disconnected else None
        shovel = ShovelObservation(self.shovel.source, outage) if self.shovel else None
        return QueueObservation(KEY, KEY.id, queues, behaviors, shovel)

    def _describe(self, side: Side) -> Queue:
        has_shovel = self.shovel is not None and self.shovel.source == side and not self.is_disconnected
        count = len(self.messages[side]) if self.is_countable else None
        has_limit = side == "new" and self.max_length is not None
        return Queue(
            *KEY,
            arguments={"x-max-length": self.max_length} if has_limit else {},
            leader="node1",
            messages=count,
            ready=count,
            consumers=[has_shovel, self.has_consumer[side]].count(True),
            dead_letter_exchange="" if self.is_delay_queue else None,
            message_ttl=3_600_000 if self.is_delay_queue else None,
        )

    def perform(self, decision: Decision) -> None:
        for stop in decision.stops:
            assert self.shovel
            assert self.shovel.source == stop.source
            self.shovel = None
        assert not (decision.stops and decision.starts), "a stopped shovel can still forward messages"
        for start in decision.starts:
            assert self.shovel is None, "a queue has one shovel at a time"
            assert start.max_messages != 0, "a broker reads 0 as no limit"
            self.shovel = Shovel(start.source, start.max_messages)


class Simulation:
    def __init__(self, mode: Mode, world: World) -> None:
        self.world = world
        self.rules = Rules(mode, idle_period_s=30.0, blocked_timeout_s=200.0, connect_timeout_s=60.0)
        self.state = State()
        self.now = START
        self.cutover_at: float | None = None

    @property
    def has_failed(self) -> bool:
        return bool(self.state.histories[KEY].failure)

    def poll(self) -> None:
        self.now += POLL_INTERVAL_S
        phase = Phase.final(self.now)
        if self.rules.mode is Mode.MIGRATION:
            is_ending = self.cutover_at is not None and self.state.progress.left == 0
            phase = Phase(self.now, START, self.cutover_at, is_ending)
        observation = Observation(phase, [self.world.observe()])
        before = deepcopy(self.state)
        decision = decide(self.rules, self.state, observation)
        errors = dict.fromkeys(start.queue.key for start in decision.starts)
        decision = record_starts(self.rules, decision, errors, self.now)
        assert self.state == before, "the controller changed its input"
        self.state = decision.state
        self.world.perform(decision)
        if self.state.progress.is_finished and not self.has_failed and not self.state.progress.blocked:
            assert self.world.is_countable
            assert not self.world.messages["old"]
            assert not self.world.has_consumer["old"]
            assert self.world.shovel is None
        self.world.advance()

    def restart(self) -> None:
        """Keep only the state that the operation stores."""
        if self.rules.mode is Mode.MOVE:
            cursor = MoveCursor()
            cursor.save_state(self.state)
            self.state = MoveCursor.load(json.loads(json.dumps(cursor.as_json()))).load_state(KEY.vhost)
            return
        histories = {
            key: QueueHistory.load(json.loads(json.dumps(history.as_json())))
            for key, history in self.state.histories.items()
        }
        self.state = State(histories, Progress.load(json.loads(json.dumps(self.state.progress.as_json()))))

    def apply(self, event: Event) -> None:
        world = self.world
        match event:
            case "publish":
                # A migration lets publishers fill a queue to its limit, as they would without a migration.
                if self.rules.mode is Mode.MOVE or world.max_length is None:
                    world.publish(7)
            case "old-consumer":
                world.has_consumer["old"] = not world.has_consumer["old"]
            case "new-consumer":
                world.has_consumer["new"] = not world.has_consumer["new"]
            case "outage":
                world.is_disconnected = not world.is_disconnected
            case "no-count":
                world.is_countable = not world.is_countable
            case "restart":
                self.restart()
            case "pause":
                world.shovel = None
                self.now += 600
                self.restart()

    def run(self, events: list[Event]) -> None:
        """Apply ``events``, and then repair everything and let the clients leave the old side."""
        for event in events:
            self.apply(event)
            self.poll()
            if self.state.progress.is_finished:
                return
        self.world.is_disconnected = False
        self.world.is_countable = True
        self.world.has_consumer["old"] = False
        self.cutover_at = self.now
        for _ in range(MAX_FINAL_POLLS + self.world.published):
            self.poll()
            if self.state.progress.is_finished:
                return


@given(
    mode=st.sampled_from([Mode.MOVE, Mode.MIGRATION]),
    backlog=st.integers(0, 30),
    max_length=st.none() | st.integers(1, 25),
    is_delay_queue=st.booleans(),
    speed=st.integers(1, 40),
    events=st.lists(st.from_type(Event), max_size=40),  # type: ignore[arg-type]  # it accepts a Literal
)
def test_a_transfer_loses_no_message_and_ends_when_it_can(
    mode: Mode, backlog: int, max_length: int | None, is_delay_queue: bool, speed: int, events: list[Event]
) -> None:
    world = World(max_length, is_delay_queue, speed)
    world.publish(backlog)
    simulation = Simulation(mode, world)
    simulation.run(events)
    assert not world.dropped
    assert sorted([*world.messages["old"], *world.messages["new"], *world.consumed]) == list(
        range(world.published)
    )
    if is_delay_queue and not world.had_consumer:
        assert not world.shoveled
    if mode is Mode.MOVE:
        assert world.messages["new"] == sorted(world.messages["new"])
    is_full = max_length is not None and len(world.messages["new"]) >= max_length
    may_wait = bool(world.messages["old"]) and (is_delay_queue or is_full)
    assert simulation.state.progress.is_finished or may_wait or simulation.has_failed
    if simulation.has_failed:
        assert "outage" in events
