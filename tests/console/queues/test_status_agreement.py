"""The command line tools, the management API, the REST API and the metrics agree about one cluster's status.

The test replaces only the node's answers. Each interface decodes them and applies its rules as in production.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import pytest
from django.core.cache import caches
from django.test import Client
from django.utils import timezone

from brokers.adapters.embedded.cluster import convert_snapshot
from brokers.embedded.ctl import main
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.definition_rows import VHost
from brokers.embedded.engine.control.protocol import encode, to_builtins
from brokers.embedded.engine.control.rows import (
    Node,
    Queue,
    QueueDeclaration,
    QueueState,
    Replica,
    ReplicaRole,
)
from brokers.embedded.engine.control.statistics import list_statistics
from brokers.embedded.http_api import dispatch
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.messages import HttpRequest, Request, Response, User
from brokers.embedded.http_api.node_names import NodeNames
from brokers.embedded.http_api.prometheus.exposition import Exposition
from brokers.embedded.http_api.prometheus.scrape import NodeExporter
from brokers.embedded.supervisor.stop_preparation import assess_stop
from brokers.framework.operations.cluster_checks import critical_queues
from brokers.models import Cluster
from mqconsole.accounts.models import ApiToken
from mqconsole.accounts.models import User as ConsoleUser
from tests.console.fakes.cluster import FakeCluster
from tests.console.prometheus.test_metrics import PER_OBJECT_URL, Scrape, scrape
from tests.unit.snapshots import build_snapshot

STOPPING: Final = "node1"
LOST: Final = "node5"
STATISTICS: Final = list_statistics(Queue)


class Case(NamedTuple):
    """A queue in a cluster of five nodes, of which node5 is down, with the facts that every interface must show."""

    roles: dict[int, ReplicaRole]
    online: list[int]
    needs_node1: bool
    state: QueueState = "running"
    rabbitmq_state: str = "running"
    type: str = "quorum"


CASES: Final = {
    "healthy": Case({1: "leader", 2: "follower", 3: "follower"}, [1, 2, 3], needs_node1=False),
    "lost replica": Case({1: "leader", 2: "follower", 5: "down"}, [1, 2], needs_node1=True),
    "stream with a lost replica": Case(
        {1: "leader", 2: "follower", 5: "down"}, [1, 2], needs_node1=True, type="stream"
    ),
    "lost replica elsewhere": Case({2: "leader", 3: "follower", 5: "down"}, [2, 3], needs_node1=False),
    "fenced replica": Case({1: "leader", 2: "follower", 3: "fenced"}, [1, 2], needs_node1=True),
    "spare fenced replica": Case({1: "fenced", 2: "leader", 3: "follower"}, [2, 3], needs_node1=False),
    "fenced replica that keeps the majority": Case(
        {1: "fenced", 2: "leader", 5: "down"}, [2], needs_node1=True
    ),
    "learner": Case({1: "leader", 2: "follower", 3: "learner", 5: "down"}, [1, 2, 3], needs_node1=True),
    "electing": Case({1: "follower", 2: "follower", 3: "follower"}, [1, 2, 3], True, "electing"),
    "all replicas fenced": Case({1: "fenced", 2: "fenced", 5: "down"}, [], True, "fenced", "crashed"),
    "minority": Case({2: "follower", 5: "down"}, [2], False, "no-quorum", "minority"),
    "all replicas lost": Case({5: "down"}, [], False, "no-quorum", "down"),
}


def build_queue(case: Case) -> Queue:
    leader = next((f"node{number}" for number, role in case.roles.items() if role == "leader"), None)
    lag = None if leader is None else 0
    # Each statistic has another value, so that no interface can confuse two of them.
    values: dict[str, Any] = {name: 11 + index for index, name in enumerate(STATISTICS)}
    depth = values.pop("depth")
    values["messages"] = depth + values["scheduled"]
    if leader is None:
        values = dict.fromkeys(values)
    return Queue(
        "/",
        "q",
        type=case.type,
        group=7,
        leader=leader,
        term=3,
        state=case.state,
        replicas=tuple(Replica(f"node{number}", role, lag) for number, role in case.roles.items()),
        declaration=QueueDeclaration(case.type),
        **values,
    )


@dataclass
class Interfaces:
    home: Path
    gateway: Gateway
    rest: Client
    capsys: pytest.CaptureFixture[str]
    snapshot: api.Snapshot

    def run_tool(self, tool: str, *arguments: str) -> tuple[int, Any]:
        code = main.run(tool, [*arguments, "--node", STOPPING, "--formatter", "json"], self.home)
        output = self.capsys.readouterr()
        return code, json.loads(output.out or output.err)

    def request_management_api(self, path: str) -> Response:
        http = HttpRequest("GET", f"/api/{path}", headers={"authorization": "Basic YTpi"})
        call = dispatch.resolve(http)
        assert isinstance(call, dispatch.Call)
        return dispatch.run(Request(http, User("a", ("administrator",), frozenset()), self.gateway), call)

    def scrape_node(self) -> Scrape:
        exposition = Exposition()
        NodeExporter(exposition, self.gateway).add_detailed({"queue_coarse_metrics", "queue_metrics"})
        return Scrape(exposition.encode("text/plain")[0].decode().replace("rabbitmq_detailed_", "rabbitmq_"))


@pytest.fixture
def interfaces(
    case: Case,
    row: Cluster,
    fake: FakeCluster,
    create_user: Callable[[str], ConsoleUser],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[Interfaces]:
    config = ClusterConfig.ensure(tmp_path, 5)
    nodes = [
        Node(node.id, node.name, "", "down" if node.name == LOST else "running") for node in config.nodes
    ]
    reported = build_snapshot(nodes, [build_queue(case)])
    answers = {
        "snapshot": json.loads(encode({"result": api.GetSnapshot().encode_result(reported)}))["result"],
        "cluster_info": {"id": "test", "name": "test", "nodes": {}},
        "sync_queues": {"sequence": 1},
        "list_vhosts": to_builtins([VHost("/")]),
    }

    async def watch_node(*arguments: object) -> AsyncGenerator[api.StatusChange]:
        yield api.StatusChange.from_wire(answers["snapshot"] | {"sequence": 1, "full": True})

    monkeypatch.setattr(ControlClient, "call", lambda self, method, *rest, **options: answers[method])
    monkeypatch.setattr(ControlClient, "watch_node", watch_node)
    client = ControlClient.from_config(config)
    snapshot = client.send(api.GetSnapshot())
    update = convert_snapshot(snapshot)
    fake.nodes = {node.id: node for node in update.nodes}
    fake.queues = {queue.key: queue for queue in update.queues}
    gateway = Gateway(lambda: client, STOPPING)
    gateway.names = NodeNames.from_config(config)
    _, secret = ApiToken.issue(
        create_user("viewer"), "test", ApiToken.Scope.READ, timezone.now() + timedelta(days=1)
    )
    caches["local"].clear()
    yield Interfaces(
        tmp_path, gateway, Client(headers={"Authorization": f"Bearer {secret}"}), capsys, snapshot
    )
    gateway.close()
    caches["local"].clear()


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_all_interfaces_show_the_same_queue(case: Case, interfaces: Interfaces) -> None:
    expected = build_queue(case)
    online = [interfaces.gateway.names.public(f"node{number}") for number in case.online]
    columns = [name for statistic in STATISTICS.values() for name in statistic.rabbitmq_names]
    _, [listed] = interfaces.run_tool("rabbitmqctl", "list_queues", "state", "online", "members", *columns)
    [document] = cast(list[dict[str, Any]], interfaces.request_management_api("queues").document)
    [detail] = interfaces.rest.get("/api/v1/clusters/local/queues").json()["queues"]
    console_metrics = scrape(PER_OBJECT_URL)
    node_metrics = interfaces.scrape_node()

    assert listed["state"] == document["state"] == case.rabbitmq_state
    assert detail["state"] == case.state
    assert console_metrics.value("mqconsole_queue_has_leader") == (case.state == "running")

    assert listed["online"] == document["online"] == online
    assert listed["members"] == document["members"]
    assert [replica["role"] for replica in detail["replicas"]] == list(case.roles.values())
    assert console_metrics.value("mqconsole_queue_replicas_up") == len(online)
    assert console_metrics.value("mqconsole_queue_replicas") == len(document["members"])

    assert detail["messages"] == expected.messages
    for field, statistic in STATISTICS.items():
        value = getattr(expected, field)
        assert detail[field] == value, field
        for name in statistic.rabbitmq_names:
            assert document.get(name) == value, name
            assert listed[name] == ("" if value is None else value), name
        for metric in statistic.prometheus:
            samples = [] if value is None else [value]
            assert list(console_metrics.samples.get(metric.name, {}).values()) == samples, metric.name
            # Only a queue's leader exports it.
            own_samples = samples if expected.leader == STOPPING else []
            assert list(node_metrics.samples.get(metric.name, {}).values()) == own_samples, metric.name


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_all_interfaces_agree_whether_a_node_can_stop(case: Case, interfaces: Interfaces) -> None:
    code, _ = interfaces.run_tool("rabbitmq-queues", "check_if_node_is_quorum_critical")
    response = interfaces.request_management_api("health/checks/node-is-quorum-critical")
    verdicts = {
        "command line": code != 0,
        "health check": response.status != 200,
        "prepare-stop": bool(assess_stop(interfaces.snapshot, {STOPPING}).critical),
        "console": bool(critical_queues(convert_snapshot(interfaces.snapshot), STOPPING)),
    }
    assert verdicts == dict.fromkeys(verdicts, case.needs_node1)


@pytest.mark.parametrize("change", [{"catching_up": True}, {"announced_shutdown": True}, {"repairing": 1}])
@pytest.mark.parametrize("case", [CASES["healthy"]], ids=["healthy"])
def test_replica_on_an_undependable_node_does_not_count(
    interfaces: Interfaces, change: dict[str, Any]
) -> None:
    nodes = [replace(node, **change) if node.name == "node2" else node for node in interfaces.snapshot.nodes]
    assert critical_queues(convert_snapshot(replace(interfaces.snapshot, nodes=nodes)), STOPPING)
