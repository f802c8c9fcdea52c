"""Client listings, and the validation of their node-to-node calls."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from brokers.embedded.engine.control import protocol
from brokers.embedded.engine.control.api import ClientsHere
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.management.clients import consumers_of


@pytest.mark.parametrize("entries", [None, 1, False, [1], [[1, 2]], [[[], 1, 2]], "abc"])
def test_malformed_active_consumer_list_is_rejected(entries: object) -> None:
    with pytest.raises(ControlError) as caught:
        ClientsHere.from_params({"active": entries})
    assert caught.value.code == protocol.BAD_PARAMS
    assert ClientsHere.from_params({"active": [[7, 1, 2]]}).active == [(7, 1, 2)]


def test_consumer_is_listed_only_once_it_has_a_queue() -> None:
    channel = Mock()
    waiting = Consumer(channel, "waiting")
    accepted = Consumer(channel, "accepted")
    accepted.queue = Mock(group=7)
    channel.consumers = {"waiting": waiting, "accepted": accepted}
    for groups in (None, frozenset({7})):
        assert list(consumers_of(Mock(channels={1: channel}), groups)) == [accepted]
