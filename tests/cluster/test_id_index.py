"""Random lookups by ID equal a naive scan after a failover, a compaction and the deletion of the index files."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any, Final

import pika
import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.management.reading.id_indexer import MIN_BACKLOG_BYTES
from tests.cluster.harness import Cluster

QUEUE: Final = "tasks"
FILLER_QUEUE: Final = "filler"
MESSAGES: Final = 200
BODY_BYTES: Final = MIN_BACKLOG_BYTES // MESSAGES + 1
FILLER_RATIO: Final = 4
"""Without the filler, the segment is sparse enough to be compacted."""


def ids_of(number: int) -> dict[str, str]:
    return {
        "message_id": f"message-{number}",
        "correlation_id": f"request-{number // 3}",
        "task_id": f"task-{number}",
        "parent_id": f"task-{number // 2}",
        "root_id": f"task-{number // 50}",
    }


def publish(cluster: Cluster) -> None:
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", cluster.node("node1").amqp)
    ) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in (FILLER_QUEUE, QUEUE):
            channel.queue_declare(queue, durable=True)
        channel.basic_publish("", FILLER_QUEUE, bytes(FILLER_RATIO * MIN_BACKLOG_BYTES))
        for ids in map(ids_of, range(MESSAGES)):
            properties = pika.BasicProperties(
                message_id=ids["message_id"],
                correlation_id=ids["correlation_id"],
                headers={
                    "task": "add",
                    "id": ids["task_id"],
                    "parent_id": ids["parent_id"],
                    "root_id": ids["root_id"],
                },
            )
            channel.basic_publish("", QUEUE, bytes(BODY_BYTES), properties)


def find(cluster: Cluster, selection: dict[str, Any], newest_first: bool = False) -> list[int]:
    positions = []
    while True:
        params = {
            "name": QUEUE,
            "selection": selection,
            "newest_first": newest_first,
            "limit": 20,
            "max_bytes": 0,
        }
        page = cluster.control.call("scan_messages", params)
        assert not page["search_gaps"]
        positions += [row["position"] for row in page["messages"]]
        if not page["remaining"]:
            return sorted(positions)
        selection = selection | ({"end": page["first"]} if newest_first else {"first": page["end"]})


def check_random_lookups(cluster: Cluster, random: Random) -> None:
    for _ in range(10):
        field, value = random.choice(list(ids_of(random.randrange(MESSAGES + 20)).items()))
        name = "id" if field == "task_id" else field
        batch = [ids_of(number)[field] for number in random.sample(range(2 * MESSAGES), 30)]
        with_value = [number for number in range(MESSAGES) if ids_of(number)[field] == value]
        in_batch = [number for number in range(MESSAGES) if ids_of(number)[field] in batch]
        in_any_field = [number for number in range(MESSAGES) if value in ids_of(number).values()]
        newest_first = random.random() < 0.5
        assert find(cluster, {"search": f"{name}={value.upper()}"}, newest_first) == with_value
        assert find(cluster, {"ids": batch, "id_field": field}, newest_first) == in_batch
        assert find(cluster, {"ids": [value]}, newest_first) == in_any_field


@pytest.mark.slow
def test_lookups_survive_a_failover_a_compaction_and_deleted_index_files(tmp_path: Path) -> None:
    def list_index_files() -> set[Path]:
        find(cluster, {"ids": ["absent"]})  # Without a lookup, indexing pauses on a busy machine.
        return set((cluster.config.data_dir(leader) / "log").glob("00000001.*.ids"))

    random = Random(0)
    with Cluster(tmp_path / "home") as cluster:
        publish(cluster.start())
        leader = cluster.leader(QUEUE)
        first_files = cluster.wait_for(list_index_files, "the leader has an index")
        check_random_lookups(cluster, random)

        cluster.terminate(leader)  # This also seals its segment.
        cluster.wait_for_leader(QUEUE, leader)
        check_random_lookups(cluster, random)

        cluster.control.call("delete_queue", {"name": FILLER_QUEUE})
        cluster.start_node(leader)
        cluster.wait_until_complete()
        cluster.wait_until_caught_up(QUEUE)
        cluster.control.send(api.TransferLeadership(vhost="/", name=QUEUE, target=leader))
        new_files = cluster.wait_for(
            lambda: list_index_files() - first_files, "the compacted segment is indexed"
        )
        assert list_index_files() == new_files
        check_random_lookups(cluster, random)

        for path in new_files:
            path.unlink()
        check_random_lookups(cluster, random)
        assert cluster.wait_for(list_index_files, "the index is rebuilt") == new_files
        check_random_lookups(cluster, random)
