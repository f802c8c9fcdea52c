"""The alert catalog with the statistics that RabbitMQ reports, and with the shipped Prometheus rules."""

from __future__ import annotations

import pytest

from brokers.models import Cluster
from tests.console.alerts.catalog.checks import check_entry, list_cases
from tests.console.alerts.catalog.entry import Broker, Entry
from tests.console.fakes.cluster import FakeCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("entry", "broker"), list_cases("rabbitmq", "prometheus"))
def test_entry(
    request: pytest.FixtureRequest, row: Cluster, fake: FakeCluster, entry: Entry, broker: Broker
) -> None:
    check_entry(request, row, fake, entry, broker)
