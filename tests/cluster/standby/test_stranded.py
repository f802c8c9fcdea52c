"""The redrive of every kind of stranded message, and a rehearsal after a rollback."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.clients import count
from tests.cluster.harness import Cluster, free_port
from tests.cluster.mqtt import connected
from tests.cluster.test_standby_failback import NODE, Site
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

QUEUES: dict[str, dict[str, object]] = {
    "orders": {},
    "deleted": {},
    "stream": {"x-queue-type": "stream", "x-max-length-bytes": 100},
    "rejecting": {"x-max-length": 5, "x-overflow": "reject-publish"},
    "dropping": {"x-max-length": 5},
}


def test_stranded_messages_are_restored_once(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    ports = [free_port(), free_port()]
    first, second = (
        Site(make_cluster(1, {"MQ_MQTT_PORT": str(port)}), tmp_path / "backups") for port in ports
    )

    def publish(site: Site, queue: str, bodies: bytes) -> None:
        with site.channel() as channel:
            channel.confirm_delivery()
            channel.queue_declare(queue, durable=True, arguments=QUEUES[queue])
            for body in bodies:
                channel.basic_publish("", queue, bytes([body]))

    for queue in QUEUES:
        publish(first, queue, b"")
    with connected(ports[0], "subscriber", "events"):
        pass
    second.standby.follow(first.standby.invite().invitation)
    second.wait_for_messages("orders", 0)
    second.cluster.kill(NODE)
    for queue in QUEUES:
        publish(first, queue, b"abcd")
    first.publish("reminders", range(3), "later")
    with connected(ports[0], "publisher") as device:
        device.publish("events", b"stranded")
        for topic in ("replaced", "kept"):
            device.publish(topic, b"stranded", retain=True)
    first.cluster.kill(NODE)
    second.cluster.restart(NODE)
    second.standby.promote(second.standby.status().epoch)
    until(lambda: second.standby.status().is_active, "the standby is promoted")
    for queue in ("rejecting", "dropping", "stream"):
        publish(second, queue, b"xyz")
    with connected(ports[1], "publisher") as device:
        device.publish("replaced", b"newer", retain=True)
    second.adapter.topology().delete_queue(("/", "deleted"))
    first.cluster.restart(NODE)
    restore = ("restore", first.command("standby", "rejoin", "--yes")["backup"], "--no-definitions")

    with second.start_command(*restore, "--json") as process:
        output, errors = process.communicate(timeout=4 * WAIT_TIMEOUT_S)
    assert process.returncode == 3, errors
    assert json.loads(output)["refused"] == 2 + 4, errors
    assert b"".join(second.consume("rejecting")) == b"xyzab"
    assert b"".join(second.consume("dropping")) == b"xyz"
    with connected(ports[1], "subscriber") as device:
        assert device.payloads(1) == [b"stranded"]
    with connected(ports[1], "reader", "replaced", "kept", is_persistent=False) as device:
        assert device.payloads(2) == [b"newer", b"stranded"]

    first.wait_for_messages("deleted", 4)
    first.command("standby", "switchover", "--yes")
    assert [first.command(*restore)["written"] for _ in range(2)] == [2 + 4, 0]
    for queue, bodies in {
        "orders": b"abcd",
        "deleted": b"abcd",
        "rejecting": b"cd",
        "dropping": b"abcd",
    }.items():
        assert b"".join(first.consume(queue)) == bodies
    assert first.delayed_messages("later") == 3
    with first.channel() as channel:
        assert count(channel, "reminders") == 0


def test_a_rehearsal_after_a_rollback_includes_the_wait(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    primary, standby = (Site(make_cluster(1), tmp_path / "backups") for _ in range(2))
    primary.publish("orders", range(5))
    standby.standby.follow(primary.standby.invite(20).invitation)
    standby.wait_for_messages("orders", 5)
    primary.cluster.kill(NODE)
    shutil.copytree(primary.home, tmp_path / "image", ignore=shutil.ignore_patterns("*.sock"))
    primary.cluster.restart(NODE)
    primary.publish("orders", range(5, 10))
    standby.wait_for_messages("orders", 10)
    primary.cluster.kill(NODE)
    shutil.rmtree(primary.home)
    (tmp_path / "image").rename(primary.home)
    primary.cluster.restart(NODE)
    until(lambda: standby.standby.status().rolled_back_queues, "the standby has retained its queue")
    until(lambda: standby.standby.status().promotion_wait_s, "the standby knows the lag limit")
    result = standby.command("standby", "rehearse")
    assert result["state"] == "done"
    assert result["messages"] == 5
    assert result["promotion_s"] > result["lag_limit_wait_s"] > 10
