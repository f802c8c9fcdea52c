"""Programs that were written for RabbitMQ's management API: Debian's rabbitmqadmin and Celery's Flower."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from celery import Celery

from brokers.embedded.supervisor.child import terminate_with_parent
from tests.cluster.harness import Cluster, free_port
from tests.cluster.management_api import running_api
from tests.prerequisites import find_program, skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

LISTED_KINDS = (
    "connections",
    "channels",
    "consumers",
    "exchanges",
    "queues",
    "bindings",
    "users",
    "vhosts",
    "permissions",
    "nodes",
    "parameters",
    "policies",
    "operator_policies",
    "vhost_limits",
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A single-node cluster with the API process."""
    with Cluster(tmp_path_factory.mktemp("node") / "home", 1) as cluster, running_api(cluster.start()):
        yield cluster


@pytest.fixture
def rabbitmqadmin(node: Cluster, tmp_path: Path) -> Callable[[str], str]:
    """A function that runs rabbitmqadmin in ``tmp_path``, requires success, and returns the output."""
    program = find_program("rabbitmqadmin")
    if program is None:
        skip_loudly("rabbitmqadmin is not installed: run `sh requirements/debian.sh integration`")
    port = node.node("node1").management

    def run(arguments: str) -> str:
        result = subprocess.run(
            [sys.executable, program, "--host=127.0.0.1", f"--port={port}", *arguments.split()],
            cwd=tmp_path,
            env={"HOME": str(tmp_path)},  # Ignore the user's configuration file.
            capture_output=True,
            check=False,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )
        assert result.returncode == 0, (arguments, result.stdout, result.stderr)
        return result.stdout

    return run


def test_rabbitmqadmin_manages_a_virtual_host(rabbitmqadmin: Callable[[str], str]) -> None:
    def rows(arguments: str) -> Any:
        return json.loads(rabbitmqadmin(f"--format=raw_json -V shop {arguments}"))

    for declaration in (
        "vhost name=shop tracing=false",
        "user name=app password=secret tags=management",
        "permission vhost=shop user=app configure=.* write=.* read=.*",
        "exchange name=events type=topic durable=true",
        'queue name=orders queue_type=quorum arguments={"x-max-length":10}',
        "binding source=events destination=orders routing_key=order.#",
        'policy name=ttl pattern=.* priority=1 definition={"message-ttl":3600000}',
        'operator_policy name=cap pattern=.* apply-to=queues definition={"max-length":100}',
        "vhost_limit vhost=shop name=max-queues value=10",
    ):
        rabbitmqadmin(f"-V shop declare {declaration}")
    publish = "-V shop -u app -p secret publish exchange=events payload=hello routing_key="
    assert rabbitmqadmin(f"{publish}order.new") == "Message published\n"
    assert rabbitmqadmin(f"{publish}other") == "Message published but NOT routed\n"
    assert "hello" in rabbitmqadmin("-V shop get queue=orders count=1")
    expected = [{"name": "orders", "messages": 1, "policy": "ttl"}]
    until(lambda: rows("list queues name messages policy") == expected, "the message is counted")
    for kind in LISTED_KINDS:
        rabbitmqadmin(f"list {kind}")
    assert "queue_totals.messages" in rabbitmqadmin("show overview")

    rabbitmqadmin("-V shop purge queue name=orders")
    assert rows("get queue=orders") == []
    rabbitmqadmin("export definitions.json")
    rabbitmqadmin("-V shop delete queue name=orders")
    rabbitmqadmin("delete vhost name=shop")
    rabbitmqadmin("import definitions.json")
    assert {"source": "events", "routing_key": "order.#"} in rows("list bindings source routing_key")


def test_flower_shows_queue_lengths(node: Cluster, tmp_path: Path) -> None:
    ports = node.node("node1")
    flower_port = free_port()
    broker_url = f"amqp://guest:guest@127.0.0.1:{ports.amqp}//"
    with Celery(broker=broker_url, set_as_current=False) as app:
        for _ in range(3):
            app.send_task("waiting", ignore_result=True)
    command = [
        sys.executable,
        "-m",
        "celery",
        f"--broker={broker_url}",
        "flower",
        "--address=127.0.0.1",
        f"--port={flower_port}",
        "--basic-auth=user:secret",
        f"--broker-api=http://guest:guest@127.0.0.1:{ports.management}/api/",
    ]
    with (
        subprocess.Popen(command, cwd=tmp_path, preexec_fn=terminate_with_parent()) as flower,
        httpx.Client(
            base_url=f"http://127.0.0.1:{flower_port}",
            auth=("user", "secret"),
            timeout=WAIT_TIMEOUT_S,
            trust_env=False,
        ) as client,
    ):

        def is_listening() -> bool:
            assert flower.poll() is None, "Flower has exited"
            try:
                return client.get("/healthcheck").is_success
            except httpx.ConnectError:
                return False

        def lengths() -> dict[str, int]:
            queues = client.get("/api/queues/length").raise_for_status().json()["active_queues"]
            return {queue["name"]: queue["messages"] for queue in queues}

        try:
            until(is_listening, "Flower listens")
            until(lambda: lengths() == {"celery": 3}, "Flower reports the waiting tasks")
            assert "celery" in client.get("/broker").raise_for_status().text
        finally:
            flower.kill()
