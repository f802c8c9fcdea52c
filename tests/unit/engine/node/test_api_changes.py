"""The timeline entries of the commands that have an ``actor``."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.management.api_changes import RecordedCalls
from brokers.embedded.engine.node.listeners.client_activity import ClientActivity


@pytest.mark.parametrize(
    ("command", "target"),
    [
        (api.AddReplica("node2", vhost="/", name="orders"), "add_replica(/, orders, node2)"),
        (api.AddReplica("node2", vhost="shop", name="orders"), "add_replica(shop, orders, node2)"),
        (api.Drain("node2"), "drain(node2)"),
    ],
)
def test_other_call_names_its_vhost_even_if_it_is_the_default(command: api.Command[Any], target: str) -> None:
    command.actor = api.Actor("ada")
    activity = ClientActivity(lambda: 0)
    asyncio.run(RecordedCalls(Mock(), AsyncMock(), activity).call(command.method, command.to_params()))
    assert [row.target for row in activity.since(0)] == [target]
