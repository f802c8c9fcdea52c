"""An action stops at a damaged message, and continues after the repair."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.raft.records import UnreadableRecord
from brokers.embedded.engine.management.reading.scanner import Scanner
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.engine.node.test_shares import check_confirmed, connect


def test_a_batch_is_tried_again_after_a_repair(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await check_confirmed(await connect(broker, "shop"), "q", is_durable=True)
        params = {"vhost": "shop", "name": "q", "run": "r", "count": 1, "until": 1}
        with (
            patch.object(Scanner, "fill", side_effect=UnreadableRecord("damaged")),
            pytest.raises(ControlError, match="damaged"),
        ):
            await broker.call("discard", **params)
        assert (await broker.call("discard", **params))["done"] == 1

    run(scenario)
