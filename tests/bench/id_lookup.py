"""Measure lookups by identifier through the console's REST API, on one node with many small messages."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Final
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import pika

from brokers.embedded.engine.storage.segment import ID_INDEX_SUFFIX
from tests.bench.orders import order_id, publish_small_orders
from tests.browser.conftest import Console
from tests.cluster.harness import Cluster

QUEUE: Final = "orders"
ROW_BYTES: Final = 8
TIMEOUT_S: Final = 900.0
ISSUE_TOKEN_SCRIPT: Final = """
from datetime import timedelta
from pathlib import Path
from django.utils import timezone
from mqconsole.accounts.models import ApiToken, User
owner = User.objects.get(username="admin")
_, key = ApiToken.issue(owner, "bench", "admin", timezone.now() + timedelta(days=1))
Path({path!r}).write_text(key)
"""


class ApiClient:
    def __init__(self, console: Console) -> None:
        path = console.cluster.config.home / "bench-token"
        console.run_code(ISSUE_TOKEN_SCRIPT.format(path=str(path)))
        self._headers = {"Authorization": f"Bearer {path.read_text()}"}
        self._url = f"{console.url}/api/v1/clusters/local/messages"

    def find(self, **criteria: object) -> list[int]:
        """Return the positions of the matching messages, after a complete search of the history."""
        positions = []
        queries = [urlencode({"queue": f"%2F/{QUEUE}", "history": 1, **criteria})]
        while queries:
            request = Request(f"{self._url}?{queries.pop()}", headers=self._headers)  # noqa: S310  always HTTP
            with urlopen(request, timeout=TIMEOUT_S) as response:  # noqa: S310  always HTTP
                page = json.load(response)
            [result] = page["queues"]
            assert not result["warnings"], result["warnings"]
            positions += [row["position"] for row in result["messages"]]
            queries += page["next"]
        return positions

    def time_lookup(self, expected: list[int], **criteria: object) -> float:
        started = time.perf_counter()
        assert self.find(**criteria) == expected, criteria
        return time.perf_counter() - started


def count_index_rows(first_segment: Path) -> int:
    """Return about how many IDs a node has indexed in ``first_segment`` and all later segments."""
    paths = first_segment.parent.glob("*" + ID_INDEX_SUFFIX)
    return sum(path.stat().st_size for path in paths if path.name >= first_segment.stem) // ROW_BYTES


def find_active_segment(cluster: Cluster, node: str) -> Path:
    return max((cluster.config.data_dir(node) / "log").glob("*.log"))


def measure(messages: int, runs: int) -> Iterator[tuple[str, float, str]]:
    """Yield the task, the seconds and the target of each row."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(Path(folder) / "home", 1) as cluster,
        closing(Console(cluster.start(), "mqconsole.settings")) as console,
    ):
        console.prepare()
        console.start()
        client = ApiClient(console)
        port = cluster.node("node1").amqp
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)) as connection:
            connection.channel().queue_declare(QUEUE, durable=True)
        first_segment = find_active_segment(cluster, "node1")
        rate = publish_small_orders(port, QUEUE, range(messages))
        yield f"Publish {messages:,} small messages to one node", messages / rate, ""

        def is_indexed() -> bool:
            client.find(id=order_id(0), end=1)  # Without a lookup, indexing pauses on a busy machine.
            return count_index_rows(first_segment) >= messages

        cluster.poll_interval_s = 1.0
        started = time.perf_counter()
        cluster.wait_for(is_indexed, "the messages are indexed", TIMEOUT_S)
        yield "From the last confirm until they are indexed", time.perf_counter() - started, ""
        for task, number in (("Find an identifier", 7), ("Prove an identifier's absence", messages)):
            expected = [number] if number < messages else []
            for name, value in (("id", order_id(number)), ("search", f"message_id={order_id(number)}")):
                seconds = median(client.time_lookup(expected, **{name: value}) for _ in range(runs))
                yield f"{task} among {messages:,} messages (`{name}={value}`)", seconds, "1 s"
