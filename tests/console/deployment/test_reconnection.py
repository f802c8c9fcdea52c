"""The console's Celery connections return soon after their broker."""

from __future__ import annotations

import pytest
from kombu.exceptions import OperationalError
from kombu.utils import functional

from mqconsole.celery import MAX_RECONNECT_INTERVAL_S, app
from tests.cluster.harness import free_port


def test_the_interval_between_attempts_is_short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(functional, "sleep", lambda seconds: None)
    intervals_s: list[float] = []
    connection = app.connection_for_read(f"amqp://127.0.0.1:{free_port()}")
    with pytest.raises(OperationalError):
        connection.ensure_connection(lambda error, interval_s: intervals_s.append(interval_s), 6)
    assert intervals_s[0] < max(intervals_s) <= MAX_RECONNECT_INTERVAL_S
