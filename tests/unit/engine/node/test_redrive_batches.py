"""The selection of the messages for one batch of a redrive or discard."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest

from brokers.embedded.engine.management import browse, redrive
from brokers.embedded.engine.management.history import StoredMessage


def test_a_slow_search_advances_by_one_message(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = [StoredMessage(position, 0, b"", b"", b"needle") for position in range(2)]

    async def scan(*_: object) -> AsyncIterator[StoredMessage]:
        for message in stored:
            clock.return_value += 2 * browse.SEARCH_TIME_LIMIT_S
            yield message

    clock = Mock(return_value=0.0)
    monkeypatch.setattr(redrive, "scan", scan)
    monkeypatch.setattr(redrive, "perf_counter", clock)
    monkeypatch.setattr(browse, "perf_counter", clock)
    selection = Mock(matches=AsyncMock(return_value=True))
    assert asyncio.run(redrive.collect_batch(Mock(), selection, 10)) == (stored[:1], 1)
