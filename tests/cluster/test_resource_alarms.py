"""Under memory or disk pressure, or with a consumer that does not read, publishers block and nothing is lost."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pika
import pytest

from tests.bench.rawclient import RawClient
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.prerequisites import require_program, skip_loudly

pytestmark = pytest.mark.slow

QUEUE = "pressed"


def alarms(cluster: Cluster) -> set[str]:
    """Return all alarms that node1 knows of. Any alarm blocks publishers."""
    return {alarm for row in cluster.snapshot("node1")["nodes"] for alarm in row["alarms"] or ()}


def memory(cluster: Cluster, name: str) -> int:
    rows = cluster.snapshot(name)["nodes"]
    return int(next(row["memory"] for row in rows if row["name"] == name))


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A dedicated 400 MB file system. It is a loop-mounted file, so ENOSPC is real."""
    if os.geteuid() != 0:
        skip_loudly("mounting a file system needs root")
    require_program("mkfs.ext4", "e2fsprogs")
    image = tmp_path / "disk.img"
    mount = tmp_path / "disk"
    mount.mkdir()
    with image.open("wb") as file:
        file.truncate(400 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(image)], check=True)
    mounted = subprocess.run(
        ["mount", "-o", "loop", str(image), str(mount)], capture_output=True, check=False
    )
    if mounted.returncode:
        skip_loudly(f"cannot mount a file system: {mounted.stderr.decode()}")
    try:
        yield mount
    finally:
        subprocess.run(["umount", "-l", str(mount)], check=True)


def test_low_disk_blocks_publishers_until_there_is_room(
    make_cluster: Callable[..., Cluster], small_disk: Path
) -> None:
    limit = 60 << 20
    cluster = make_cluster(1, env={"MQ_DISK_FREE_LIMIT": str(limit)}, home=small_disk / "home").start()
    port = cluster.node("node1").amqp
    publisher = RawClient(port)
    publisher.declare(QUEUE)
    publisher.socket.sendall(publisher.publish_frames(QUEUE, b"before"))
    cluster.wait_for(lambda: cluster.queue(QUEUE)["messages"], "there is a message")
    ballast = fill(small_disk, limit // 2)
    cluster.wait_for(lambda: "disk" in alarms(cluster), "the disk alarm is raised")

    blocked: list[str] = []
    connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port))
    connection.add_on_connection_blocked_callback(lambda _, frame: blocked.append(frame.method.reason))
    unblocked: list[bool] = []
    connection.add_on_connection_unblocked_callback(lambda _, frame: unblocked.append(True))
    channel = connection.channel()
    channel.basic_publish("", QUEUE, b"during")
    cluster.wait_for(
        lambda: connection.process_data_events(0.05) or blocked, "the publisher receives connection.blocked"
    )
    assert "disk" in blocked[0]

    reader = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)).channel()
    cluster.wait_for(lambda: reader.basic_get(QUEUE, auto_ack=True)[0], "other clients can still consume")

    ballast.unlink()
    cluster.wait_for(lambda: not alarms(cluster), "the alarm is cleared")
    cluster.wait_for(lambda: connection.process_data_events(0.05) or unblocked, "the publisher is unblocked")
    channel.confirm_delivery()
    channel.basic_publish("", QUEUE, b"second")


def fill(disk: Path, free_bytes: int) -> Path:
    """Fill the disk until ``free_bytes`` remain, or completely if that is 0. Return the ballast file."""
    ballast = disk / "ballast"
    free = os.statvfs(disk)
    size = free.f_bavail * free.f_frsize - (free_bytes or 4 << 20)
    with ballast.open("wb", buffering=0) as file, suppress(OSError):
        os.posix_fallocate(file.fileno(), 0, size)
        file.seek(size)
        while not free_bytes:
            file.write(bytes(4096))
    return ballast


def test_queues_can_be_emptied_on_completely_full_disk(
    make_cluster: Callable[..., Cluster], small_disk: Path
) -> None:
    cluster = make_cluster(home=small_disk / "home").start()
    with channel_on(cluster, "node1") as channel:
        for queue in ("taken", "purged", "deleted"):
            channel.queue_declare(queue, durable=True)
        channel.confirm_delivery()
        for number in range(300):
            channel.basic_publish("", ("taken", "purged", "deleted")[number % 3], bytes(10_000))
        ballast = fill(small_disk, 0)
        cluster.wait_for(lambda: "disk" in alarms(cluster), "the disk alarm is raised")
    with channel_on(cluster, "node2") as channel:
        for _ in range(100):
            method, _, _ = channel.basic_get("taken")
            channel.basic_ack(method.delivery_tag)
        assert channel.queue_purge("purged").method.message_count == 100
        assert channel.queue_delete("deleted").method.message_count == 100
        cluster.wait_for(
            lambda: cluster.queue("taken")["messages"] == 0, "the acknowledged messages are removed"
        )
        ballast.unlink()
        cluster.wait_for(lambda: not alarms(cluster), "the alarm is cleared")
        channel.confirm_delivery()
        channel.basic_publish("", "taken", b"after")


def test_all_dead_letters_arrive_on_full_disk(make_cluster: Callable[..., Cluster], small_disk: Path) -> None:
    cluster = make_cluster(home=small_disk / "home").start()
    port = cluster.node("node1").amqp
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("dead", durable=True)
        arguments = {"x-message-ttl": 5000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        channel.queue_declare("live", durable=True, arguments=arguments)
    fill(small_disk, 180 << 20)
    publisher = RawClient(port)
    publisher.socket.settimeout(1)
    frames = publisher.publish_frames("live", bytes(50_000))
    with suppress(TimeoutError):
        while True:
            publisher.socket.sendall(frames)
    publisher.socket.close()

    def all_dead_lettered() -> bool:
        return not cluster.queue("live")["messages"] and cluster.queue("dead")["messages"] > 100

    cluster.wait_for(all_dead_lettered, "all messages are dead-lettered")


def test_memory_alarm_blocks_publishers(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, env={"MQ_MEMORY_LIMIT": str(1 << 20)}).start()
    cluster.wait_for(lambda: "memory" in alarms(cluster), "the alarm is raised")
    client = RawClient(cluster.node("node1").amqp)
    client.declare(QUEUE)
    client.socket.sendall(client.publish_frames(QUEUE, b"x"))
    cluster.wait_for(
        lambda: _connection_states(cluster) == ["blocked"], "the client is blocked by its first publish"
    )
    assert cluster.queue(QUEUE)["messages"] == 0


def _connection_states(cluster: Cluster) -> list[str]:
    return [row["state"] for row in cluster.control.call("list_connections", {"vhost": "/"})["rows"]]


def test_alarm_blocks_only_publishing_connections(cluster: Cluster) -> None:
    """One node that is low on disk raises the alarm for all. The alarm clears when that node goes down."""
    notifications: dict[str, list[str]] = {}

    def client(name: str, heartbeat: int) -> pika.BlockingConnection:
        port = cluster.node("node1").amqp
        connection = pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", port, heartbeat=heartbeat)
        )
        events = notifications[name] = []
        connection.add_on_connection_blocked_callback(lambda *_: events.append("blocked"))
        connection.add_on_connection_unblocked_callback(lambda *_: events.append("unblocked"))
        return connection

    worker = client("worker", 0)
    worker_channel = worker.channel()
    worker_channel.queue_declare(QUEUE, durable=True)
    worker_channel.confirm_delivery()
    for _ in range(3):
        worker_channel.basic_publish("", QUEUE, b"before")

    cluster.kill("node3")
    cluster.start_node("node3", {"MQ_DISK_FREE_LIMIT": str(1 << 60)})
    cluster.wait_for(
        lambda: cluster.snapshot("node1")["nodes"][2]["alarms"] == ["disk"], "the alarm is raised"
    )

    publisher = client("publisher", 1)
    publisher.channel().basic_publish("", QUEUE, b"during")
    cluster.wait_for(
        lambda: publisher.process_data_events(0.05) or notifications["publisher"],
        "the publisher receives connection.blocked",
    )
    holder = RawClient(cluster.node("node1").amqp)
    holder.consume(QUEUE, 0)
    cluster.wait_for(lambda: cluster.queue(QUEUE)["unacked"] == 3, "all messages are unacked")
    holder.socket.sendall(holder.publish_frames(QUEUE, b"never"))
    cluster.wait_for(
        lambda: _connection_states(cluster).count("blocked") == 2, "the consumer that published is blocked"
    )
    holder.socket.close()
    cluster.wait_for(
        lambda: cluster.queue(QUEUE)["ready"] == 3,
        "the disconnect is detected although the socket is not being read",
    )

    timer_fired = []
    publisher.call_later(5, lambda: timer_fired.append(True))
    while not timer_fired:
        publisher.process_data_events(0.1)
    for _ in range(3):
        method, _, body = worker_channel.basic_get(QUEUE)
        assert body == b"before"
        worker_channel.basic_ack(method.delivery_tag)
    assert worker_channel.queue_declare(QUEUE, passive=True).method.message_count == 0
    assert notifications == {"publisher": ["blocked"], "worker": []}

    cluster.kill("node3")
    cluster.wait_for(
        lambda: publisher.process_data_events(0.05) or len(notifications["publisher"]) == 2,
        "the publisher is unblocked",
    )
    cluster.wait_for(
        lambda: worker_channel.basic_get(QUEUE, auto_ack=True)[2] == b"during",
        "the blocked message is delivered",
    )


def test_consumer_that_does_not_read_causes_no_unbounded_memory_growth(cluster: Cluster) -> None:
    """The consumer has no prefetch limit, the messages are large, and its socket is never read."""
    size = 256 * 1024
    count = 600
    publisher = RawClient(cluster.node("node1").amqp)
    publisher.declare(QUEUE)
    publisher.confirm()
    stalled_consumer = RawClient(cluster.node("node2").amqp)
    stalled_consumer.consume(QUEUE, 0)
    before = {name: memory(cluster, name) for name in cluster.names}
    message = publisher.publish_frames(QUEUE, b"z" * size)
    for _ in range(count):
        publisher.socket.sendall(message)
        publisher.expect(60, 80)
    cluster.wait_for(lambda: cluster.queue(QUEUE)["messages"] == count, "all messages are enqueued")
    for name in cluster.names:
        growth = memory(cluster, name) - before[name]
        assert growth < 150 << 20, (
            f"{name} grew by {growth >> 20} MiB for {size * count >> 20} MiB of backlog"
        )


def test_backlog_larger_than_memory_cache_is_served_from_disk(cluster: Cluster) -> None:
    size = 128 * 1024
    count = 3200
    publisher = RawClient(cluster.node("node1").amqp)
    publisher.declare(QUEUE)
    publisher.confirm()
    before = {name: memory(cluster, name) for name in cluster.names}
    message = publisher.publish_frames(QUEUE, b"z" * size)
    for _ in range(count // 100):
        publisher.socket.sendall(message * 100)
        confirmed = 0
        while confirmed < 100:
            tag = int.from_bytes(publisher.expect(60, 80)[:8], "big")
            confirmed = tag % 100 or 100
    growth = {name: memory(cluster, name) - before[name] for name in cluster.names}
    assert max(growth.values()) < 200 << 20, f"grew by {growth} for {size * count} bytes of backlog"

    connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", cluster.node("node3").amqp))
    channel = connection.channel()
    channel.basic_qos(prefetch_count=50)
    for received, (method, _, body) in enumerate(channel.consume(QUEUE), 1):
        assert len(body) == size
        channel.basic_ack(method.delivery_tag)
        if received == count:
            break
    growth = {name: memory(cluster, name) - before[name] for name in cluster.names}
    assert max(growth.values()) < 200 << 20, f"grew by {growth} while {size * count} bytes were consumed"


def test_incomplete_messages_stay_within_memory_limit(
    make_cluster: Callable[..., Cluster],
) -> None:
    limit = 300 << 20
    env = {"MQ_MEMORY_LIMIT": str(limit), "MQ_MAX_MESSAGE_SIZE": str(128 << 20)}
    cluster = make_cluster(1, env=env).start()
    port = cluster.node("node1").amqp
    publisher = RawClient(port)
    publisher.declare(QUEUE)
    publisher.confirm()
    partial_message = memoryview(publisher.publish_frames(QUEUE, bytes(60 << 20)))[:-1000]
    hoarders = [RawClient(port) for _ in range(5)]
    peak_bytes = 0
    for offset in range(0, len(partial_message), 4 << 20):
        for hoarder in hoarders:
            hoarder.socket.settimeout(0.2)  # The node does not read a message for which it has no room.
            with suppress(ConnectionError, TimeoutError):
                hoarder.socket.sendall(partial_message[offset : offset + (4 << 20)])
        resident = Path(f"/proc/{cluster.pid('node1')}/statm").read_text().split()[1]
        peak_bytes = max(peak_bytes, int(resident) * os.sysconf("SC_PAGE_SIZE"))
    assert peak_bytes < limit
    publisher.socket.sendall(publisher.publish_frames(QUEUE, b"finished"))
    publisher.expect(60, 80)


def flood(cluster: Cluster, node: str, queue: str) -> RawClient:
    """Publish until the connection is blocked, and leave it open."""
    publisher = RawClient(cluster.node(node).amqp)
    frames = memoryview(publisher.publish_frames(queue, bytes(50_000)))
    publisher.socket.settimeout(0.2)
    offset = 0

    def is_blocked() -> bool:
        nonlocal offset
        with suppress(TimeoutError):
            for _ in range(1000):
                offset = (offset + publisher.socket.send(frames[offset:])) % len(frames)
        return "blocked" in _connection_states(cluster)

    cluster.wait_for(is_blocked, "the publisher is blocked")
    return publisher


def get_restrictions(cluster: Cluster) -> set[tuple[str, str]]:
    rows = cluster.snapshot("node1")["nodes"]
    return {(item["queue"], item["resource"]) for row in rows for item in row["restrictions"]}


def check_other_queue_accepts_messages(cluster: Cluster) -> None:
    for node in cluster.names:
        with channel_on(cluster, node) as channel:
            channel.confirm_delivery()
            channel.queue_declare("other", durable=True)
            channel.basic_publish("", "other", b"x")
    assert not alarms(cluster)


def test_a_transient_queue_blocks_its_publishers_on_other_nodes(make_cluster: Callable[..., Cluster]) -> None:
    limit = 120 << 20
    cluster = make_cluster(env={"MQ_MEMORY_LIMIT": str(limit)}).start()
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare(QUEUE, auto_delete=True)
        publisher = flood(cluster, "node2", QUEUE)
        cluster.wait_for(lambda: get_restrictions(cluster) == {(QUEUE, "memory")}, "the queue is restricted")
        assert 0.6 * limit < memory(cluster, "node1") < 1.1 * limit
        check_other_queue_accepts_messages(cluster)
        channel.queue_purge(QUEUE)
        cluster.wait_for(lambda: "blocked" not in _connection_states(cluster), "the publisher continues")
    publisher.socket.close()


def test_the_largest_queue_stops_before_the_disk_alarm(
    make_cluster: Callable[..., Cluster], small_disk: Path
) -> None:
    cluster = make_cluster(1, env={"MQ_DISK_FREE_LIMIT": str(60 << 20)}, home=small_disk / "home").start()
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare(QUEUE, durable=True)
        publisher = flood(cluster, "node1", QUEUE)
        cluster.wait_for(lambda: get_restrictions(cluster) == {(QUEUE, "disk")}, "the queue is restricted")
        assert cluster.queue(QUEUE)["bytes"] > 150 << 20
        check_other_queue_accepts_messages(cluster)
        channel.queue_purge(QUEUE)
        cluster.wait_for(lambda: "blocked" not in _connection_states(cluster), "the publisher continues")
    publisher.socket.close()


def test_max_bytes_counts_the_queues_of_all_nodes(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster().start()
    limit = 60 << 20
    cluster.control.call("set_vhost_limits", {"vhost": "/", "limits": {"max-bytes": limit}})
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("half", auto_delete=True)
        channel.confirm_delivery()
        for _ in range(30):
            channel.basic_publish("", "half", bytes(1 << 20))
    with channel_on(cluster, "node2") as channel:
        channel.queue_declare(QUEUE, auto_delete=True)
        publisher = flood(cluster, "node3", QUEUE)
        stored = channel.queue_declare(QUEUE, passive=True).method.message_count * 50_000
        assert 0.95 * limit / 2 < stored < limit
        channel.queue_delete("half")
        cluster.wait_for(
            lambda: channel.queue_declare(QUEUE, passive=True).method.message_count * 50_000 > stored,
            "the publisher continues",
        )
    publisher.socket.close()
