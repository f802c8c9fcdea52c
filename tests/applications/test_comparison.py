"""Both brokers, in all events but the pauses and the loss of machines."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.applications.__main__ import main
from tests.applications.events import EVENTS, MACHINE_EVENTS
from tests.bench.rabbitmq import REFERENCE
from tests.cluster.machines import require_namespaces
from tests.prerequisites import skip_loudly

pytestmark = pytest.mark.slow


PAUSES: Final = [event for event in EVENTS if event.startswith("pause-")]


def require_both_brokers() -> None:
    require_namespaces()
    if not REFERENCE.is_installed:
        skip_loudly(f"RabbitMQ is not installed: {REFERENCE.install_hint}")


def compare(events: list[str], folder: Path) -> None:
    require_both_brokers()
    assert main(["--out", str(folder), "--events", *events]) == 0


def test_no_event_costs_more_than_on_rabbitmq(tmp_path: Path) -> None:
    compare([event for event in EVENTS if event not in (*PAUSES, *MACHINE_EVENTS)], tmp_path)
