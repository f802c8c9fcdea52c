"""CSV export of live page tables: all rows that match the filters, in the page's order."""

from __future__ import annotations

import csv
from dataclasses import replace

import pytest
from django.test import Client

from brokers.adapters.interfaces.clients import Connection
from brokers.adapters.interfaces.topology import PolicyRow
from tests.console.fakes.cluster import FakeCluster, queue

pytestmark = pytest.mark.slow

CLUSTER_URL = "/clusters/local/"


def get_csv_rows(client: Client, path: str) -> list[dict[str, str]]:
    response = client.get(CLUSTER_URL + path)
    assert response.headers["Content-Type"].startswith("text/csv"), response.content
    return list(csv.DictReader(response.getvalue().decode().splitlines()))


def test_queue_csv_is_filtered_and_sorted(viewer: Client, fake: FakeCluster) -> None:
    fake.put(*(queue(f"shop.{number}", ready=number) for number in range(60)), queue("=webshop.1", ready=99))
    rows = get_csv_rows(viewer, "queues/?q=shop.*&sort=-ready&format=csv")
    assert [row["ready"] for row in rows] == [str(number) for number in reversed(range(60))]
    assert get_csv_rows(viewer, "queues/?q=web&format=csv")[0]["name"] == "'=webshop.1"


@pytest.mark.parametrize(
    "path",
    [
        "queues/",
        "lag/",
        "replicas/",
        "nodes/",
        "topology/exchanges/",
        "topology/policies/",
        "connections/",
        "connections/channels/",
        "connections/consumers/",
        "dead-letters/",
        "queues/~2F/hello/consumers/",
        "backups/",
        "drills/",
        "alerts/rules/",
    ],
)
def test_every_table_links_to_its_csv_export(viewer: Client, fake: FakeCluster, path: str) -> None:
    assert f'href="{CLUSTER_URL}{path}?format=csv"' in viewer.get(CLUSTER_URL + path).content.decode()
    get_csv_rows(viewer, f"{path}?format=csv")


def test_long_lists_are_exported_completely(viewer: Client, fake: FakeCluster) -> None:
    template = Connection("0", "node1", "guest", "/", "127.0.0.1:1")
    fake.clients().all_connections = [replace(template, id=str(number)) for number in range(1200)]
    assert len(get_csv_rows(viewer, "connections/?format=csv")) == 1200
    fake.topology().all_policies.append(PolicyRow("p", ".*", vhost="/", definition={"max-length": 5}))
    assert get_csv_rows(viewer, "topology/policies/?format=csv")[0]["definition"] == '{"max-length": 5}'
