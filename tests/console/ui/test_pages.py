"""Page contents for normal and unusual clusters."""

from __future__ import annotations

import re
from dataclasses import replace
from html import unescape

import pytest
from django.test import Client
from django.urls import reverse

from brokers.domain.types import LeaderChange, Node, Replica
from brokers.models import Cluster, Event, Operation
from tests.console.fakes.cluster import FakeCluster, queue

pytestmark = pytest.mark.slow

XSS_PAYLOAD = "<script>alert(1)</script>\"'><img src=x onerror=alert(2)>"
UNUSUAL_NAMES = [
    XSS_PAYLOAD,
    "..",
    ".",
    "a/b",
    "~2F",
    "100%25",
    "space and ü",
    "?q=1#x",
    "line\nbreak",
    "\\",
    "{{ 7|add:7 }}",
    "x" * 255,
]


def get_html(client: Client, name: str, *args: object, query: str = "") -> str:
    response = client.get(reverse(name, args=("local", *args)) + query)
    assert response.status_code == 200, response.status_code
    return response.content.decode()


def plain_text(html: str) -> str:
    return re.sub(r"\s+", " ", re.sub(r"<[^>]+>", " ", html))


def queue_names(html: str) -> list[str]:
    return re.findall(r'<a class="name" href="[^"]*">(?:<span class="vhost">[^<]*</span>)?([^<]*)</a>', html)


def test_overview_of_a_healthy_cluster(viewer: Client) -> None:
    text = plain_text(get_html(viewer, "overview"))
    assert "Cluster is healthy" in text
    assert "3 of 3 nodes running, 3 queues have a leader and a quorum" in text


def test_overview_lists_problems_with_their_impact(viewer: Client, fake: FakeCluster) -> None:
    fake.nodes[3] = Node(3, "node3", "127.0.0.1:5674", "down")
    fake.queues["/", "orders"] = queue(
        "orders",
        leader=None,
        state="no-quorum",
        replicas=(Replica("node1", "follower", 0), Replica("node2", "down"), Replica("node3", "down")),
    )
    text = plain_text(get_html(viewer, "overview"))
    assert "1 problem" in text
    assert "orders has no leader and cannot accept or deliver messages." in text
    assert re.search("node3 is down.*1 related alert", text)
    assert "2 of 3 nodes are running. One more failure would stop" in text


def test_pages_report_an_unavailable_cluster(viewer: Client, fake: FakeCluster) -> None:
    fake.unavailable_reason = "no node answered: connection refused"
    for name in ("overview", "queues", "nodes"):
        assert "Local cluster has been unreachable" in plain_text(get_html(viewer, name))
    response = viewer.get(reverse("queue", args=("local", "/", "hello")))
    assert response.status_code == 200
    assert b"does not exist" not in response.content


def test_empty_cluster_shows_the_getting_started_guide(viewer: Client, fake: FakeCluster) -> None:
    fake.queues.clear()
    for name in ("overview", "queues"):
        html = get_html(viewer, name)
        assert "import pika" in html
        assert "amqp://guest:guest@127.0.0.1:5672/%2F" in html


def test_operations_and_events_are_on_the_overview(viewer: Client, fake: FakeCluster) -> None:
    cluster = Cluster.objects.get()
    Operation.objects.create(
        kind="failover", cluster=cluster, target="hello", state="done", step="node2 leads now"
    )
    Event.objects.create(
        cluster=cluster, severity="warning", subject="hello", text="hello: node2 leads after node1."
    )
    text = plain_text(get_html(viewer, "overview"))
    assert "Failover: hello" in text
    assert "node2 leads now" in text
    assert "hello: node2 leads after node1." in text


@pytest.mark.parametrize("name", UNUSUAL_NAMES)
def test_any_name_is_escaped_and_has_a_page(viewer: Client, fake: FakeCluster, name: str) -> None:
    fake.queues.clear()
    unusual = queue(name, vhost=name)
    fake.queues[unusual.key] = unusual
    html = get_html(viewer, "queues")
    assert "<script>alert" not in html
    assert "<img src=x" not in html
    link = re.search(r'<a class="name" href="([^"]*)"', html)
    assert link is not None
    response = viewer.get(unescape(link[1]))
    assert response.status_code == 200, link[1]
    assert response.context["queue"] == unusual
    assert "<script>alert" not in response.content.decode()
    assert "/../" not in link[1]
    assert "/./" not in link[1]


def test_queue_page_shows_metrics_replicas_and_the_last_failover(viewer: Client, fake: FakeCluster) -> None:
    replicas = (Replica("node1", "leader"), Replica("node2", "follower", 1234), Replica("node3", "down"))
    leader_change = LeaderChange(1_700_000_000.0, "node2", "node1", 240.0, "crash")
    fake.queues["/", "hello"] = queue(
        "hello",
        messages=12_345,
        ready=12_000,
        unacked=345,
        publish_rate=1500.0,
        deliver_rate=2.5,
        consumers=2,
        bytes=5 * 1024 * 1024,
        oldest_age=75.0,
        replicas=replicas,
        last_failover=leader_change,
    )
    text = plain_text(get_html(viewer, "queue", "/", "hello"))
    for metric in (
        "Messages 12,345",
        "Ready 12,000",
        "Unacked 345",
        "Published 1,500 /s",
        "Delivered 2.5 /s",
    ):
        assert metric in text
    assert "Size 5.0 MiB" in text
    assert "Oldest 1 min" in text
    assert "1,234 entries" in text
    assert "node3 ■ down unknown" in text
    assert "Last leader change: node2 → node1 (crash)" in text
    assert "2023-11-14 22:13:20 UTC" in text
    assert "The queue was unavailable for 240 ms" in text


def test_unknown_queue_returns_404(viewer: Client) -> None:
    response = viewer.get(reverse("queue", args=("local", "/", "nope")))
    assert response.status_code == 404
    assert b"This queue does not exist" in response.content


def test_actions_are_offered_only_to_operators(viewer: Client, login_as: object) -> None:
    html = get_html(viewer, "queue", "/", "hello")
    assert 'id="failover"' not in html
    assert "requires the operator role" in html


def test_unsupported_action_is_disabled_with_a_reason(operator: Client, fake: FakeCluster) -> None:
    assert 'id="failover"' in get_html(operator, "queue", "/", "hello")
    fake.unsupported_capabilities = {"transfer_leadership": "this broker is too old for it"}
    html = get_html(operator, "queue", "/", "hello")
    assert 'id="failover"' not in html
    assert "This broker is too old for it." in html


def test_queues_are_searched_by_all_words_in_name_and_vhost(viewer: Client) -> None:
    assert queue_names(get_html(viewer, "queues", query="?q=OICE+bill")) == ["invoices"]
    assert queue_names(get_html(viewer, "queues", query="?q=hello+orders")) == []
    assert "No queues match" in plain_text(get_html(viewer, "queues", query="?q=zzz"))


def test_queues_are_sorted_by_any_column(viewer: Client, fake: FakeCluster) -> None:
    for name, ready in (("a", 5), ("b", 50), ("C", 1)):
        fake.queues["/", name] = queue(name, ready=ready)
    assert queue_names(get_html(viewer, "queues"))[:3] == ["a", "b", "C"]
    assert queue_names(get_html(viewer, "queues", query="?sort=-ready"))[:3] == ["b", "a", "C"]
    assert queue_names(get_html(viewer, "queues", query="?sort=ready"))[-3:] == ["C", "a", "b"]
    assert 'aria-sort="descending"' in get_html(viewer, "queues", query="?sort=-ready")
    for sort in ("state", "unacked", "publish", "deliver", "consumers", "leader", "-lag", "nonsense", "-"):
        assert len(queue_names(get_html(viewer, "queues", query=f"?sort={sort}"))) == 6


def test_queue_list_is_paginated(viewer: Client, fake: FakeCluster) -> None:
    fake.queues.clear()
    for number in range(120):
        numbered = queue(f"q{number:03}")
        fake.queues[numbered.key] = numbered
    first, last = get_html(viewer, "queues"), get_html(viewer, "queues", query="?page=3")
    assert queue_names(first) == [f"q{n:03}" for n in range(50)]
    assert queue_names(last) == [f"q{n:03}" for n in range(100, 120)]
    assert "1\N{EN DASH}50 of 120" in plain_text(first)
    assert queue_names(get_html(viewer, "queues", query="?page=99999")) == queue_names(last)
    for invalid in ("0", "-1", "x", "9" * 30, "²"):
        assert queue_names(get_html(viewer, "queues", query=f"?page={invalid}")) == queue_names(first)


def test_queues_are_filtered_by_state(viewer: Client, fake: FakeCluster) -> None:
    fake.queues["/", "orders"] = replace(fake.queues["/", "orders"], state="no-quorum", leader=None)
    assert queue_names(get_html(viewer, "queues", query="?state=no-quorum")) == ["orders"]


def test_operations_are_listed_with_error_and_escaped_reason(viewer: Client, fake: FakeCluster) -> None:
    assert "No operations yet" in plain_text(get_html(viewer, "operations"))
    operation = Operation.objects.create(
        kind="failover",
        cluster=Cluster.objects.get(),
        target="hello",
        state="failed",
        error="no quorum",
        reason=XSS_PAYLOAD,
    )
    html = get_html(viewer, "operations")
    assert "no quorum" in html
    assert "<script>alert" not in html
    assert "no quorum" in get_html(viewer, "operation", operation.pk)
    assert viewer.get(reverse("operation", args=("local", operation.pk + 1))).status_code == 404


def test_pages_have_no_inline_scripts_or_styles(operator: Client) -> None:
    for name, args in (
        ("overview", ()),
        ("queues", ()),
        ("queue", ("/", "hello")),
        ("nodes", ()),
        ("operations", ()),
    ):
        html = get_html(operator, name, *args)
        assert re.search(r"<script(?![^>]*\bsrc=)", html) is None
        assert re.search(r"<style|\sstyle=|\son[a-z]+=|javascript:", html) is None


def test_unknown_url_returns_404(viewer: Client) -> None:
    assert viewer.get("/clusters/none/").status_code == 404
    assert b"Page not found" in viewer.get("/nothing").content


def test_internal_queues_do_not_hide_the_getting_started_guide(viewer: Client, fake: FakeCluster) -> None:
    fake.queues.clear()
    fake.queues["amq.console", "mqconsole"] = queue("mqconsole", "amq.console")
    assert "import pika" in get_html(viewer, "overview")


def test_getting_started_guide_is_hidden_when_a_queue_exists(viewer: Client) -> None:
    assert "import pika" not in get_html(viewer, "overview")
