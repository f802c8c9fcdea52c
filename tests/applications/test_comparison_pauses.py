"""A separate part of the release check: on RabbitMQ, each long pause can block Symfony for a minute."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.applications.test_comparison import PAUSES, compare

pytestmark = pytest.mark.slow


def test_no_pause_costs_more_than_on_rabbitmq(tmp_path: Path) -> None:
    compare(PAUSES, tmp_path)
