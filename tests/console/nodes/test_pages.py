"""The node list, the node page and the replica matrix, and the related notes on the overview."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator

import pytest
from django.core.cache import caches
from django.http import QueryDict
from django.test import Client

from brokers.adapters.interfaces.nodes import Process
from brokers.domain.types import ClusterUpdate, Queue, Replica
from brokers.features.clusters.views.overview import OverviewPage
from brokers.features.nodes.views.replicas import ReplicasPage
from brokers.features.queues.views.lag import Lag
from brokers.framework.live import placement
from brokers.framework.live.state import State
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.timeouts import WAIT_TIMEOUT_S

CLUSTER_URL = "/clusters/local/"


@pytest.fixture(autouse=True)
def _clear_cache() -> Iterator[None]:
    caches["local"].clear()
    yield
    caches["local"].clear()


def get_html(client: Client, path: str) -> str:
    return client.get(CLUSTER_URL + path).content.decode()


def replicas_with_roles(*roles: str, lag: int = 0) -> tuple[Replica, ...]:
    return tuple(
        Replica(f"node{number}", role, lag if role == "follower" else None)  # type: ignore[arg-type]  # roles all
        for number, role in enumerate(roles, 1)
    )


def test_node_page_shows_resource_usage_and_queues(
    viewer: Client, operator: Client, fake: FakeCluster
) -> None:
    html = get_html(viewer, "nodes/node1/")
    assert "2 queues" in html
    assert "83.0 MiB of 763 MiB" in html
    assert "57 of 65,536" in html
    # viewers get no actions
    assert "hx-get" not in html.split('id="node-usage"')[0].split("page-head")[1]
    assert "nodes/node1/drain/" in get_html(operator, "nodes/node1/")
    assert viewer.get(f"{CLUSTER_URL}nodes/node9/").status_code == 404


def test_pages_name_the_build_of_a_node_that_reports_one(viewer: Client, fake: FakeCluster) -> None:
    fake.nodes[1] = node(1, build="compiled")
    fake.nodes[2] = node(2, build="interpreted")

    assert re.findall(r"(\w+) engine", get_html(viewer, "nodes/")) == ["compiled", "interpreted"]
    assert "compiled engine" in get_html(viewer, "nodes/node1/")


def test_a_node_that_is_down_has_a_page(viewer: Client, fake: FakeCluster) -> None:
    fake.put(node(2, state="down", memory=None, pid=None))
    html = get_html(viewer, "nodes/node2/")
    assert "The node is down" in html
    assert "nodes/invite/" not in html


def test_node_page_explains_how_to_replace_its_machine(
    operator: Client, login_as: Callable[[str], Client], fake: FakeCluster
) -> None:
    fake.put(node(2, state="down", host="10.0.0.2"))
    assert "nodes/invite/" not in get_html(operator, "nodes/node2/")
    html = get_html(login_as("admin"), "nodes/node2/")
    assert "its machine 10.0.0.2 is unreachable" in html
    assert "nodes/invite/" in html


def test_hung_node_can_be_killed_from_its_page_and_the_overview(operator: Client, fake: FakeCluster) -> None:
    fake.put(node(2, state="down", memory=None, pid=None), node(3, state="down"))
    fake.node_control().processes["node2"] = Process("node2", 1002, 7200.0)
    fake.node_control().processes["node3"] = Process("node3", 1003, 0.5)  # still starting
    kill = f'hx-get="{CLUSTER_URL}nodes/%s/kill/"'
    html = get_html(operator, "nodes/node2/")
    assert "data-unresponsive" in html
    assert "running but unresponsive" in html
    assert kill % "node2" in html
    assert "data-unresponsive" not in get_html(operator, "nodes/node3/")
    html = get_html(operator, "")
    assert kill % "node2" in html
    assert kill % "node3" not in html


def test_overview_offers_kill_when_the_whole_cluster_hangs(row: Cluster, fake: FakeCluster) -> None:
    now = 0.0
    state = State(lambda: now)
    state.apply(fake.snapshot())
    state.apply(ClusterUpdate(lost="no node answers"))
    now = 60.0
    fake.node_control().processes["node1"] = Process("node1", 1001, 7200.0)
    (note,) = OverviewPage(row, CLUSTER_URL, {}, QueryDict()).context(state)["notes"]
    assert [(remedy.href, remedy.is_operation) for remedy in note.remedies] == [
        (f"{CLUSTER_URL}nodes/node1/kill/", True)
    ]


def test_the_matrix_has_a_cell_for_each_node(viewer: Client, fake: FakeCluster) -> None:
    fake.put(queue("hello", replicas=replicas_with_roles("leader", "follower", "down", lag=4200)))
    html = get_html(viewer, "replicas/?q=hello")
    row = html.split('<tr id="r')[1].split("</tr>")[0]
    assert [mark for mark in ("★", "▲", "4,200", "■", "2 of 3") if mark not in row] == []
    assert "operators-only" in row


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("", ["far", "fine", "lonely", "short"]),
        ("show=degraded", ["far", "short"]),
        ("show=behind", ["far"]),
        ("show=memory", ["lonely"]),
        ("show=nonsense", ["far", "fine", "lonely", "short"]),
        ("node=node3", ["far", "fine", "short"]),
        ("node=node2&leads=1", ["fine"]),
        ("sort=-behind&q=f", ["far", "fine"]),
    ],
)
def test_the_matrix_is_filtered_and_sorted(
    row: Cluster, fake: FakeCluster, query: str, names: list[str]
) -> None:
    fake.queues = {
        item.key: item
        for item in (
            queue("fine", leader="node2"),
            queue("far", replicas=replicas_with_roles("leader", "follower", "follower", lag=5000)),
            queue("short", replicas=replicas_with_roles("leader", "follower", "down")),
            Queue("/", "lonely", type="classic", durable=False, leader="node1"),
        )
    }
    page = ReplicasPage(row, f"{CLUSTER_URL}replicas/", {}, QueryDict(query))
    assert page.state.is_initialized.wait(WAIT_TIMEOUT_S)
    assert [item.name for item in page.context(page.state)["rows"]] == names


@pytest.mark.slow
def test_ten_thousand_queues_are_paged(row: Cluster, fake: FakeCluster) -> None:
    fake.queues = {(q.vhost, q.name): q for q in (queue(f"q{number:05}") for number in range(10_000))}
    page = ReplicasPage(row, f"{CLUSTER_URL}replicas/", {}, QueryDict("page=200"))
    assert page.state.is_initialized.wait(WAIT_TIMEOUT_S)
    context = page.context(page.state)
    assert len(context["rows"]) == 50
    assert context["slice"].last == 10_000
    assert context["rows"][-1].name == "q09999"


def test_matrix_row_ignores_changes_that_it_does_not_show() -> None:
    nodes = ("node1", "node2")
    matrix_row = placement.replica_row(queue("a", ready=1, publish_rate=3.0), nodes)
    assert matrix_row == placement.replica_row(queue("a", ready=9, publish_rate=7.0), nodes)
    assert matrix_row != placement.replica_row(queue("a", leader="node2"), nodes)


def test_replica_page_offers_transfer_add_move_and_remove(operator: Client, fake: FakeCluster) -> None:
    fake.put(node(4))
    html = get_html(operator, "queues/~2F/hello/replicas/")
    for label in (
        "Transfer leadership to node2",
        "Add a replica on node4",
        "Move the replica on node1 to node4",
        "Remove the replica on",
    ):
        assert label in html
    fake.put(queue("temporary", type="classic", replicas=()))
    assert "Only durable queues have replicas" in get_html(operator, "queues/~2F/temporary/replicas/")


def test_overview_offers_remedies_to_operators(operator: Client, viewer: Client, fake: FakeCluster) -> None:
    fake.put(node(2, state="draining"), node(3, state="down"))
    html = get_html(operator, "")
    assert "node2 is drained for maintenance" in html
    assert "nodes/node2/resume/" in html
    assert f'href="{CLUSTER_URL}nodes/node3/"' in html
    assert 'class="can-operate"' in html
    assert 'class="can-operate"' not in get_html(viewer, "")


def test_overview_reports_unbalanced_leaders(viewer: Client, fake: FakeCluster) -> None:
    fake.put(queue("third", leader="node3"))
    assert "unevenly" not in get_html(viewer, "")
    fake.put(*(queue(f"q{number}") for number in range(5)))
    assert "node1 7, node2 1, node3 1" in get_html(viewer, "")


def test_overview_shows_the_longest_lag(viewer: Client, fake: FakeCluster) -> None:
    fake.put(
        queue("young", ready=900, messages=900, oldest_age=2.0, consumers=1, ack_rate=10.0),
        queue("old", ready=3, messages=3, oldest_age=7300.0),
        queue("old.dead", ready=3, messages=3, oldest_age=9000.0),
    )
    html = get_html(viewer, "").split('id="totals"')[1].split("</dl>")[0]
    assert ">old</a>" in html
    assert "2 h 1 min" in html
    assert Lag(queue("x", messages=5, publish_rate=2.0), 2.0).drains_in == math.inf
