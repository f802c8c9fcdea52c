"""Compares every endpoint of the management HTTP API with RabbitMQ 4.2's: status codes, fields and types.

The accepted differences are the tables in docs/reference/management-api-differences.md.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from string import Template
from typing import Final
from urllib.parse import quote

import httpx
import pytest

from brokers.embedded.http_api.resources import ROUTES
from brokers.embedded.http_api.routing import Route, find_routes, split_path
from tests.bench.rabbitmq import REFERENCE, RabbitCluster
from tests.cluster.ctl.runner import FIRST_NODE
from tests.cluster.harness import Cluster
from tests.cluster.management_api import running_api
from tests.peers.clients import require_rabbitmq
from tests.peers.management_differences import PAGE, Difference, Entry, compare, documented_entries
from tests.peers.management_scenario import PASSWORD, READS, SETUP, TEARDOWN, Step, active_client
from tests.timeouts import until

pytestmark = pytest.mark.slow

STATISTICS_TIMEOUT_S: Final = 120.0
"""Time for which the reads are repeated while RabbitMQ may still be collecting statistics."""


class ScenarioClient:
    """Sends the scenario's steps to the API of one broker."""

    def __init__(self, client: httpx.Client, amqp_port: int, node: str) -> None:
        self.amqp_port = amqp_port
        self._client = client
        self._variables = {"node": node, "port": str(amqp_port)}

    def send(self, step: Step) -> httpx.Response:
        path = Template(step.path).safe_substitute(self._variables)
        return self._client.request(
            step.method,
            f"http://127.0.0.1:{self.amqp_port + 10_000}/api/{path}",
            content=b""
            if step.body is None
            else Template(json.dumps(step.body)).safe_substitute(self._variables),
            headers={"content-type": "application/json"},
            auth=(step.user, PASSWORD),
        )

    def find_client(self) -> None:
        """Wait until the scenario's connection and channel are listed, and store their names."""

        def names(kind: str) -> list[str]:
            return [row["name"] for row in self.send(Step("GET", kind)).json() if row.get("user") == "app"]

        connection = until(lambda: names("connections"), "the connection is listed")[0]
        channel = until(lambda: names("channels"), "the channel is listed")[0]
        self._variables |= {"connection": quote(connection), "channel": quote(channel)}


@pytest.fixture
def brokers(tmp_path: Path) -> Iterator[tuple[ScenarioClient, ScenarioClient]]:
    """This broker and RabbitMQ, with one node each. They are not shared, because the scenario lists everything."""
    require_rabbitmq(REFERENCE)
    with (
        Cluster(tmp_path / "embedded", 1) as cluster,
        running_api(cluster.start()) as client,
        RabbitCluster(tmp_path / "rabbit", management=True) as rabbit,
    ):
        yield (
            ScenarioClient(client, cluster.node("node1").amqp, FIRST_NODE),
            ScenarioClient(client, rabbit.ports[0], rabbit.node(0)),
        )


def endpoint_name(route: Route) -> str:
    return f"{route.method} {'/'.join(route.segments)}"


def endpoint_of(step: Step) -> str:
    route, _ = find_routes(ROUTES, split_path(step.path.partition("?")[0]))[step.method]
    return endpoint_name(route)


def run(steps: Iterable[Step], ours: ScenarioClient, theirs: ScenarioClient) -> dict[Difference, Step]:
    """Send each step to both brokers. Return the differences, each with a step that shows it."""
    return {
        Difference(kind, endpoint_of(step), subject): step
        for step in steps
        for kind, subject in compare(ours.send(step), theirs.send(step))
    }


def problems(differences: dict[Difference, Step], entries: list[Entry]) -> list[str]:
    """Describe the differences that no entry explains, and the patterns of entries that match no difference."""
    unlisted = [
        f"not listed: {' | '.join(difference)} ({step.path} as {step.user})"
        for difference, step in differences.items()
        if not any(entry.explains(difference) for entry in entries)
    ]
    stale = [
        f"stale: {pattern} in the {entry.kind} row of {entry.endpoints[0]}"
        for entry in entries
        for pattern in entry.stale_patterns(differences)
        if pattern != "idle_since"  # RabbitMQ reports it only while a process happens to hibernate.
    ]
    return sorted(unlisted + stale)


def test_every_endpoint_matches_rabbitmq_or_is_documented(
    brokers: tuple[ScenarioClient, ScenarioClient],
) -> None:
    shared = set(map(endpoint_name, ROUTES)) - {
        "GET health/checks/active-site"
    }  # RabbitMQ has no such check.
    assert {endpoint_of(step) for step in (*SETUP, *READS, *TEARDOWN)} == shared
    entries = list(documented_entries())
    read_entries = [entry for entry in entries if all(name.startswith("GET ") for name in entry.endpoints)]

    differences = run(SETUP, *brokers)
    with ExitStack() as clients:
        for broker in brokers:
            clients.enter_context(active_client(broker.amqp_port))
            broker.find_client()
        deadline = time.monotonic() + STATISTICS_TIMEOUT_S
        while problems(reads := run(READS, *brokers), read_entries) and time.monotonic() < deadline:
            pass  # Each round takes seconds, so it needs no pause.
        differences |= reads | run(TEARDOWN, *brokers)

    report = "\n".join(problems(differences, entries))
    assert not report, f"Fix the API or update {PAGE.name}:\n{report}"
