"""Validation of node-to-node calls about clients."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.control import protocol
from brokers.embedded.engine.control.api import ClientsHere
from brokers.embedded.engine.control.protocol import ControlError


@pytest.mark.parametrize("entries", [None, 1, False, [1], [[1, 2]], [[[], 1, 2]], "abc"])
def test_malformed_active_consumer_list_is_rejected(entries: object) -> None:
    with pytest.raises(ControlError) as caught:
        ClientsHere.from_params({"active": entries})
    assert caught.value.code == protocol.BAD_PARAMS
    assert ClientsHere.from_params({"active": [[7, 1, 2]]}).active == [(7, 1, 2)]
