"""A queue rejects the batches of superseded runners, and knows which messages of an operation it has stored."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.queue import entries, runners
from brokers.embedded.engine.core.queue.runners import RunnerId, RunnerTag, SourceRange, encode_range
from brokers.embedded.engine.core.queue.settings import DEFAULT_SETTINGS, QueueSettings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader

FIRST = RunnerId(operation=7, term=1)
SECOND = RunnerId(operation=7, term=2)


class Queue:
    """A leader whose proposals are committed by ``commit``."""

    def __init__(self, settings: QueueSettings = DEFAULT_SETTINGS) -> None:
        self.state = QueueState()
        self._log: dict[int, bytes] = {}
        self._serial = 0
        self.leader = QueueLeader(
            1, 1, self.state, (), lambda index: entries.EntryMessages(self._log[index]), settings
        )

    def publish(self, runner: RunnerId, positions: list[int], saved: int = 0) -> None:
        route = join_route("", "orders")
        header = encode_header(BasicProperties(), 0)
        message = entries.message_prefix(route, header) + route + header
        ends = [len(message) * count for count in range(1, len(positions) + 1)]
        tag = RunnerTag(runner, saved)
        keys = [
            encode_range(tag, SourceRange(index, position, 1)) for index, position in enumerate(positions)
        ]
        self._serial += 1
        batch = entries.encode_batch(1, self._serial, ends, [message] * len(positions), keys=keys)
        self.leader.receive(1, m.Publish(1, batch, b""))

    def commit(self) -> None:
        for payload, replies in self.leader.take_proposals(0):
            index = len(self._log) + 1
            self._log[index] = payload
            self.leader.proposed(index, replies)
            self.leader.applied(index, self.state.apply(index, payload))

    def register(self, runner: RunnerId) -> int:
        term = self.leader.publishes.register_runner(runner)
        self.commit()
        return term

    @property
    def stored(self) -> list[int]:
        """The operation's positions, as a replica knows them after loading a snapshot."""
        return list(QueueState.load(self.state.dump()).runners.records[FIRST.operation].stored)


def test_registration_rejects_earlier_terms_and_reports_their_messages() -> None:
    queue = Queue()
    queue.register(FIRST)
    queue.publish(FIRST, [3, 4, 9])
    queue.commit()
    queue.publish(FIRST, [10])  # It arrives before the registration, but is not proposed yet.
    queue.register(SECOND)
    queue.publish(FIRST, [11])
    queue.publish(SECOND, [12])
    queue.commit()
    assert queue.stored == [3, 4, 9, 12]
    assert queue.state.messages == 4
    assert queue.register(FIRST) == SECOND.term


def test_unregistered_runner_is_rejected() -> None:
    queue = Queue()
    queue.publish(FIRST, [0])
    queue.commit()
    assert queue.state.messages == 0


def test_checkpoint_frees_the_positions_below_it() -> None:
    queue = Queue()
    queue.register(FIRST)
    queue.publish(FIRST, [0, 2, 4])
    queue.publish(FIRST, [6], saved=3)
    queue.commit()
    assert queue.stored == [4, 6]
    assert queue.state.runners.records[FIRST.operation].floor == 3


def test_forgotten_positions_and_operations_are_known_to_be_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runners, "MAX_RUNS", 2)
    monkeypatch.setattr(runners, "MAX_OPERATIONS", 1)
    queue = Queue()
    queue.register(FIRST)
    queue.publish(FIRST, [0, 2, 4])
    queue.commit()
    assert queue.state.runners.records[FIRST.operation].floor == 5
    queue.register(RunnerId(operation=8, term=5))
    queue.register(SECOND)
    assert queue.state.runners.records[FIRST.operation].evicted_term >= FIRST.term
