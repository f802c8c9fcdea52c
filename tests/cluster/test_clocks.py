"""Clock jumps on one machine or on all do not expire anything, under the current leader or the next."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pika
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.clients import channel_on, count, get
from tests.cluster.faulty_node import CLOCK_OFFSET_ENV
from tests.cluster.harness import Cluster

HOUR_S = 3600
TTL_MS = HOUR_S // 2 * 1000
"""The TTL of everything in this test, which is longer than the test takes."""
QUEUES: dict[str, dict[str, object]] = {
    "used": {"x-expires": TTL_MS},
    "kept": {"x-message-ttl": TTL_MS},
    "dropping": {"x-message-deduplication": True, "x-cache-ttl": TTL_MS},
    "due": {},
}


class SkewedClockCluster(Cluster):
    """A cluster in which each node has its own clock offset."""

    program = ("-m", "tests.cluster.faulty_node")

    def env_of(self, name: str) -> dict[str, str]:
        return {CLOCK_OFFSET_ENV: str(self._offset_file(name))}

    def _offset_file(self, name: str) -> Path:
        return self.config.home / f"{name}.ahead"

    def set_clocks(self, names: Iterable[str], offset_s: int) -> None:
        """Set the clocks of the named nodes ``offset_s`` seconds ahead."""
        for name in names:
            new = self._offset_file(name).with_suffix(".new")
            new.write_text(f"{offset_s}")
            new.rename(self._offset_file(name))

    def wait_for_skew(self, name: str, offset_s: int) -> None:
        """Wait until another node reports the skew. By then ``name`` has also checked its queues for expiry."""
        observer = next(other for other in self.running() if other != name)

        def is_skew_reported() -> bool:
            rows = self.snapshot(observer)["nodes"]
            return any(row["name"] == name and abs(row["clock_skew"] - offset_s) < HOUR_S / 2 for row in rows)

        self.wait_for(is_skew_reported, f"the clock of {name} is seen to be {offset_s} s ahead")

    def transfer_all_leaders_to(self, name: str) -> None:
        for queue in QUEUES:
            if self.leader(queue) != name:
                params = {"vhost": "/", "name": queue, "target": name}
                self.control.call("transfer_leadership", params)


def publish(channel: BlockingChannel, exchange: str, key: str, headers: dict[str, object]) -> None:
    channel.basic_publish(exchange, key, b"", pika.BasicProperties(headers=headers))


def assert_nothing_expired(cluster: Cluster) -> None:
    """Assert that no queue, message or deduplication key has expired."""
    with channel_on(cluster, "node3") as channel:
        channel.confirm_delivery()
        publish(channel, "", "dropping", {"x-deduplication-header": "known"})
        assert {queue: count(channel, queue) for queue in QUEUES} == {
            "used": 0,
            "kept": 1,
            "dropping": 1,
            "due": 0,
        }


def test_clock_jumps_do_not_expire_anything(tmp_path: Path) -> None:
    with SkewedClockCluster(tmp_path) as cluster:
        cluster.set_clocks(cluster.names, 0)
        cluster.start()
        with channel_on(cluster, "node3") as channel:
            channel.confirm_delivery()
            for queue, arguments in QUEUES.items():
                channel.queue_declare(queue, durable=True, arguments=arguments)
            delayed = {"x-delayed-type": "fanout"}
            channel.exchange_declare("later", "x-delayed-message", durable=True, arguments=delayed)
            channel.queue_bind("due", "later")
            publish(channel, "", "kept", {})
            publish(channel, "", "dropping", {"x-deduplication-header": "known"})
            publish(channel, "later", "", {"x-delay": TTL_MS})
        cluster.transfer_all_leaders_to("node1")

        cluster.set_clocks(["node1"], HOUR_S)
        cluster.wait_for_skew("node1", HOUR_S)
        assert_nothing_expired(cluster)
        cluster.transfer_all_leaders_to("node2")
        assert_nothing_expired(cluster)

        cluster.set_clocks(cluster.names, 2 * HOUR_S)
        for name in cluster.names:
            cluster.kill(name)
        cluster.start()
        assert_nothing_expired(cluster)

        cluster.set_clocks(cluster.names, 0)
        with channel_on(cluster, "node3") as channel:
            publish(channel, "later", "", {"x-delay": 1})
            get(channel, "due")
