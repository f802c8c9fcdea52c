"""Charts and the Explore page: series by URL, annotations, comparison and CSV, with and without JavaScript."""

from __future__ import annotations

import csv
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.http import QueryDict
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.models import Cluster, Event, Operation
from monitoring.models import Alert, Rule
from monitoring.timeseries.views.selection import MAX_SERIES, parse_series_query
from monitoring.timeseries.views.subject_charts import NODE_CHARTS, QUEUE_CHARTS
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.series_factories import ManualCollector

pytestmark = pytest.mark.slow

DAY_S = 86_400


def url_for(name: str, *args: str) -> str:
    return reverse(name, args=("local", *args))


@pytest.fixture
def collected_until(row: Cluster) -> float:
    """Collect two minutes from yesterday and the last two minutes, for three queues. Return the end time."""
    now = int(time.time())
    collector = ManualCollector(row)
    for start, base in ((now - DAY_S - 120, 100), (now - 120, 10)):
        for at in range(start, start + 120):
            names = ("orders", "=cmd", "billing: invoices")
            changed = [
                queue(
                    name.partition(": ")[2] or name,
                    "billing" if ": " in name else "/",
                    ready=base + at - start,
                    messages=base + at - start,
                    publish_rate=float(base),
                )
                for name in names
            ]
            collector.sample(at, *changed)
        collector.write(start + 119)
    collector.stop()
    return float(now)


def get_series(client: Client, **query: Any) -> dict[str, Any]:
    response = client.get(url_for("series"), {"range": "5m", **query})
    assert response.status_code == 200
    return response.json()


def test_series_include_times_extremes_and_annotations(
    row: Cluster, viewer: Client, collected_until: float
) -> None:
    timestamp = timezone.now() - timedelta(seconds=30)
    for subject, text in (("orders", "led by node2"), ("other", "of no interest")):
        Event.objects.create(cluster=row, severity="warning", subject=subject, text=text, started=timestamp)
    rule = Rule.objects.first() or Rule.objects.create(
        name="r", slug="r", subject_kind="queue", metric="depth"
    )
    alert = Alert.objects.create(
        rule=rule, cluster=row, subject_kind="queue", subject="orders", severity="critical", text="too many",
        fired=timestamp, state="firing",
    )  # fmt: skip
    Operation.objects.create(kind="purge", cluster=row, target="orders", state="done")
    data = get_series(viewer, kind="queue", of="orders", metric=["ready", "publish_rate"])
    ready = data["series"][0]
    assert ready["name"] == "Ready"
    assert ready["unit"] == "messages"
    assert [value for value in ready["values"] if value is not None][:3] == [10, 11, 12]
    assert len(data["times"]) == len(ready["values"]) == len(ready["worst"])
    assert {mark["text"]: mark["tone"] for mark in data["marks"]} == {
        "led by node2": "warn",
        "too many": "bad",
        "Purge: orders": "operation",
    }
    assert reverse("alert", args=("local", alert.pk)) in {mark["href"] for mark in data["marks"]}


def test_series_is_compared_with_the_previous_day(
    row: Cluster, viewer: Client, collected_until: float
) -> None:
    data = get_series(viewer, kind="queue", of="orders", metric="publish_rate", compare="day")
    line = data["series"][0]
    assert len(line["earlier"]) == len(line["values"])
    assert {value for value in line["values"] if value is not None} == {10}
    assert {value for value in line["earlier"] if value is not None} == {100}


def test_custom_time_range(row: Cluster, viewer: Client, collected_until: float) -> None:
    start, end = collected_until - DAY_S - 60, collected_until - DAY_S
    data = get_series(viewer, kind="cluster", metric="ready", **{"from": start, "to": end})
    values = [value for value in data["series"][0]["values"] if value is not None]
    assert values[0] == 3 * 160
    assert len(values) == 60


@pytest.mark.parametrize(
    "invalid", [{"kind": "nonsense"}, {"range": "2y"}, {"metric": "nonsense"}, {"from": "200", "to": "100"}]
)
def test_invalid_series_query_returns_404(row: Cluster, viewer: Client, invalid: dict[str, str]) -> None:
    assert viewer.get(url_for("series"), invalid).status_code == 404


def test_csv_names_units_and_escapes_formulas(row: Cluster, viewer: Client, collected_until: float) -> None:
    query = {"kind": "queue", "of": ["=cmd", "orders"], "metric": "ready", "range": "5m"}
    response = viewer.get(url_for("series-csv"), query)
    rows = list(csv.reader(response.getvalue().decode().splitlines()))
    assert rows[0] == [
        "time (UTC)", "'=cmd (messages)", "'=cmd (messages, max)", "orders (messages)", "orders (messages, max)",
    ]  # fmt: skip
    assert rows[1][1:] == ["10", "10", "10", "10"]
    assert (
        datetime.strptime(rows[1][0], "%Y-%m-%d %H:%M:%S").replace(tzinfo=UTC).timestamp()
        == collected_until - 120
    )


def test_explore_reads_its_selection_from_the_url(
    row: Cluster, viewer: Client, collected_until: float
) -> None:
    query = {"kind": "queue", "add": "*", "metric": ["ready", "publish_rate"], "range": "5m"}
    text = viewer.get(url_for("explore"), query).content.decode()
    assert text.count("<figure") == 2
    assert "billing: invoices" in text
    assert 'class="line series-1" d="M' in text
    assert "of=%3Dcmd" in text
    # The links contain the selection, so that they can be shared.
    assert "kind=queue&amp;range=7d&amp;of=" in text


def test_explore_reports_no_matches_and_missing_data(row: Cluster, viewer: Client, fake: FakeCluster) -> None:
    text = viewer.get(url_for("explore"), {"kind": "queue", "add": "nothing"}).content.decode()
    assert "No metrics found for nothing" in text
    assert "mqconsole services" in text
    assert viewer.get(url_for("explore"), {"kind": "<script>", "compare": "<script>"}).status_code == 200


def test_number_of_series_is_limited(row: Cluster, viewer: Client) -> None:
    query = QueryDict(mutable=True)
    query.setlist("of", [f"queue {number}" for number in range(30)])
    query.setlist("metric", ["ready", "unacked"])
    query["kind"] = "queue"
    selection = parse_series_query(query)
    assert len(selection.names) == MAX_SERIES
    assert selection.omitted_count == MAX_SERIES


def test_subject_names_are_autocompleted(row: Cluster, viewer: Client, collected_until: float) -> None:
    response = viewer.get(url_for("subjects"), {"kind": "queue", "q": "ORD"})
    assert response.json() == {"names": ["orders"]}


def test_queues_and_nodes_have_charts(
    row: Cluster, viewer: Client, fake: FakeCluster, collected_until: float
) -> None:
    fake.put(queue("orders", due_header="eta"), queue("plain"))
    assert "<h2>Scheduled</h2>" not in viewer.get(url_for("queue-charts", "/", "plain")).text
    for url, first, charts in (
        (url_for("queue-charts", "/", "orders"), "Ready, Unacked", QUEUE_CHARTS),
        (url_for("node-charts", "node1"), "Fsync latency, Event loop delay", NODE_CHARTS),
    ):
        response = viewer.get(url, {"range": "5m", "compare": "day"})
        assert response.status_code == 200
        text = response.content.decode()
        assert f"<h2>{first}</h2>" in text
        assert text.count("<figure") == len(charts)
        assert "compare=day" in text


@pytest.mark.parametrize("name", ["series", "series-csv", "subjects", "explore"])
def test_series_require_the_view_permission(row: Cluster, login_as: object, name: str) -> None:
    assert login_as("").get(url_for(name)).status_code == 403  # type: ignore[operator]  # a fixture
    assert Client().get(url_for(name)).status_code == 302
