"""The summary of a queue's sampled messages."""

from __future__ import annotations

from unittest.mock import Mock

from brokers.embedded.engine.control.frameworks import Annotations
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.management.queue_evidence import MAX_EXPIRY_S, EvidenceSampler, _Message
from brokers.text.ages import round_age


def test_a_quiet_queue_with_only_a_scheduled_message_has_evidence() -> None:
    leader = Mock(dispatcher=Mock(find_holder=lambda position: None))
    sampler = EvidenceSampler(Mock(state=QueueState(), clock=lambda: 100_000), leader, is_first_leader=True)
    sampler._backlog = [_Message(0, Annotations("celery", due_at=900), 900, MAX_EXPIRY_S, True, 0)]
    assert sampler.describe(round_age).holds_only_scheduled
