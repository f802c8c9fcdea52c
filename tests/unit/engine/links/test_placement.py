"""A link between a change of its node's state and the supervisor's reaction."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.links.shovel import Shovel, find_shovels
from brokers.embedded.engine.links.supervisor import MAX_INACTIVE_S, LinkSupervisor

VALUE = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
[SPEC] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", VALUE)}))


@pytest.mark.parametrize("is_claimed", [True, False])
def test_only_a_claimed_link_connects(is_claimed: bool) -> None:
    host = MagicMock(connect=AsyncMock(side_effect=OSError))
    host.find_holder.return_value = host.local.boot if is_claimed else None

    async def start() -> None:
        shovel = Shovel(host, SPEC)
        shovel.start()
        await asyncio.sleep(0)

    asyncio.run(start())
    assert host.connect.called == is_claimed


@pytest.mark.parametrize(("running_s", "is_stopped"), [(0.5, False), (MAX_INACTIVE_S, True)])
def test_a_pause_of_the_machine_does_not_count_as_inactive(running_s: float, is_stopped: bool) -> None:
    key = ("/", SPEC.key)
    link = Mock(spec=["spec", "stop", "update_status"])
    node = Mock(id=1, drain=False)
    link.spec = SPEC
    host = MagicMock(
        _links={key: link}, _active_at=0.0, is_active=bool, local=Mock(me=node, is_stopping=False)
    )
    host.metadata.state = Mock(nodes={1: node}, site=Mock(role="primary", is_rehearsal=False))
    host._directory.live_nodes.return_value = [1]
    host._directory.eligible_nodes.return_value = {1}
    host.find_holder.return_value = host.local.boot
    host._scheduler = Mock(now=lambda: 60.0, running_time=lambda: running_s)
    LinkSupervisor._find_change(host, key, SPEC)
    assert link.stop.called == is_stopped
