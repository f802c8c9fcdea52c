"""Timeouts of client requests: a refused request has no effect, and any other failure is reported as unknown."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from brokers.embedded.engine.control import protocol
from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.lease import MAX_EFFECT_DELAY_S
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.node.cluster.metadata_service import MetadataService
from brokers.embedded.engine.node.cluster.rpc import to_control_error
from brokers.embedded.engine.node.listeners.requests import (
    LEADER_TIMEOUT_S,
    NO_LEADER_TIMEOUT_S,
    NOWAIT_GRACE_S,
    Dependency,
    Requests,
)

CHANNEL = Mock(connection=Mock(is_direct=False))


class Waiting:
    """One request that waits for a metadata command, as in ``TopologyRequests``."""

    def __init__(self, *, has_leader: bool, is_nowait: bool = False) -> None:
        self.now = 0.0
        self.has_leader = has_leader
        self.is_isolated = False
        self.sent: list[bytes] = []
        self.answers: list[AmqpError] = []
        self.requests = Requests(lambda: self.now, lambda grace_s: self.is_isolated)
        self.service = MetadataService(Metadata(), 1, forward=self._forward, on_event=lambda event: None)
        request = self.requests.start(self.answers.append, CHANNEL, is_nowait=is_nowait)
        serial = self.service.submit(commands.DeleteQueue("/", "orders"), request.finish, self.now)
        request.wait_for(
            Dependency("the cluster", errors.internal_error, lambda: self.has_leader),
            lambda: self.now if self.service.withdraw(serial) else None,
        )

    def _forward(self, payload: bytes) -> bool:
        if self.has_leader:
            self.sent.append(payload)
        return self.has_leader

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self.requests.tick()

    def is_sent_to_next_leader(self) -> bool:
        before = len(self.sent)
        self.has_leader = True
        self.service.leader_changed(self.now)
        return len(self.sent) > before


def test_a_refused_command_is_never_sent() -> None:
    waiting = Waiting(has_leader=False)
    waiting.advance(NO_LEADER_TIMEOUT_S - 1)
    assert not waiting.answers
    waiting.advance(1)
    assert to_control_error(waiting.answers[0]).code == protocol.NO_QUORUM
    assert not waiting.is_sent_to_next_leader()


def test_a_node_without_a_majority_refuses_before_the_timeout() -> None:
    waiting = Waiting(has_leader=False)
    waiting.is_isolated = True
    waiting.advance(1)
    assert "try another node" in waiting.answers[0].text


def test_sent_command_is_reported_as_unknown_once_it_can_no_longer_take_effect() -> None:
    waiting = Waiting(has_leader=True)
    waiting.advance(LEADER_TIMEOUT_S)
    assert not waiting.answers
    assert not waiting.is_sent_to_next_leader()
    waiting.advance(MAX_EFFECT_DELAY_S)
    assert "outcome is unknown" in waiting.answers[0].text
    assert to_control_error(waiting.answers[0]).code == protocol.OUTCOME_UNKNOWN


def test_the_command_of_a_client_that_has_left_is_withdrawn() -> None:
    waiting = Waiting(has_leader=False, is_nowait=True)
    waiting.requests.abandon(CHANNEL)
    assert not waiting.is_sent_to_next_leader()
    assert not waiting.answers


def test_a_nowait_command_in_progress_outlives_its_client_briefly() -> None:
    waiting = Waiting(has_leader=True, is_nowait=True)
    waiting.requests.abandon(CHANNEL)
    assert waiting.is_sent_to_next_leader()
    waiting.advance(NOWAIT_GRACE_S)
    assert not waiting.is_sent_to_next_leader()


def test_a_deferred_request_that_has_failed_does_not_resume() -> None:
    now = 0.0
    is_ready = False
    requests = Requests(lambda: now, lambda grace_s: False)
    events: list[object] = []
    request = requests.start(events.append)
    request.wait_for(Dependency("the queue", errors.not_found, lambda: False))
    requests.defer(request, lambda: is_ready, lambda: events.append("resumed"))
    now = NO_LEADER_TIMEOUT_S
    is_ready = True
    requests.tick()
    assert [type(event) for event in events] == [AmqpError]


@pytest.mark.parametrize("is_operator", [False, True])
def test_only_an_application_waits_for_as_long_as_a_node_may_be_paused(is_operator: bool) -> None:
    now = 0.0
    answers = list[AmqpError]()
    requests = Requests(lambda: now, lambda grace_s: False, grace_s=21)
    request = requests.start(answers.append, Mock(connection=Mock(is_direct=is_operator)))
    request.wait_for(Dependency("a transient queue", errors.internal_error, lambda: False))
    now = NO_LEADER_TIMEOUT_S + 20
    requests.tick()
    assert bool(answers) is is_operator
    now += 1
    requests.tick()
    assert answers
