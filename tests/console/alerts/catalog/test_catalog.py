"""Each incident of the catalog sends one useful notification in time, and a healthy pattern sends none."""

from __future__ import annotations

import pytest

from brokers.models import Cluster
from tests.console.alerts.catalog.checks import ENTRIES, check_entry, list_cases
from tests.console.alerts.catalog.entry import Broker, Entry
from tests.console.fakes.cluster import FakeCluster

pytestmark = pytest.mark.slow


def test_ids_are_unique() -> None:
    assert len({entry.id for entry in ENTRIES}) == len(ENTRIES)


@pytest.mark.parametrize(("entry", "broker"), list_cases("embedded"))
def test_entry(
    request: pytest.FixtureRequest, row: Cluster, fake: FakeCluster, entry: Entry, broker: Broker
) -> None:
    check_entry(request, row, fake, entry, broker)
