"""Incidents of nodes, links, backups and certificates, and the healthy patterns that resemble them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from django.utils import timezone

from brokers.domain.health import Health, Link, Partition
from brokers.domain.types import Node, Replica
from brokers.models import Cluster
from tests.console.alerts.catalog.entry import URGENT_S, Broker, Entry, Expected
from tests.console.alerts.catalog.groups.resources import Script, all_nodes
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.standby import standby_site

EMBEDDED: Final[tuple[Broker, ...]] = ("embedded", "prometheus")


def stop_nodes(downtime_s: Callable[[int, int], int], *, is_graceful: bool = False) -> Script:
    """Stop nodes. ``downtime_s(node, at)`` is the time since a node stopped, or negative while it runs."""

    def script(fake: FakeCluster, at: int) -> None:
        down = {number: seconds for number in (1, 2, 3) if (seconds := downtime_s(number, at)) >= 0}
        leader = min({1, 2, 3} - down.keys()) if len(down) < 2 else None
        replicas = []
        for number in (1, 2, 3):
            name = f"node{number}"
            if number in down:
                fake.put(Node(number, name, "", "down", announced_shutdown=is_graceful))
                replicas.append(Replica(name, "down", 20 * down[number], lag_seconds=down[number]))
            else:
                fake.put(node(number))
                replicas.append(Replica(name, "leader" if number == leader else "follower", 0, lag_seconds=0))
        fields = {"replicas": tuple(replicas), "state": "running" if leader else "no-quorum"}
        fake.put(*(queue(f"work-{n}", "/", f"node{leader}" if leader else None, **fields) for n in range(3)))

    return script


def restart_in_turn(number: int, at: int) -> int:
    since = at - 240 * (number - 1)
    return since if since < 90 else -1


def flap(number: int, at: int) -> int:
    return at % 90 if number == 2 and at >= 0 and at % 90 < 25 else -1


def lose_leader(fake: FakeCluster, at: int) -> None:
    fake.put(queue("work") if at < 0 else queue("work", leader=None, state="electing"))


def slow_follower(fake: FakeCluster, at: int) -> None:
    work = queue("work")
    seconds = max(0, at)
    slow = Replica("node3", "follower", 800 * seconds, lag_seconds=0.8 * seconds)
    fake.put(replace(work, replicas=(*work.replicas[:2], slow)))


def report_health(failure: Health, until_s: float = 1e9) -> Script:
    return lambda fake, at: setattr(fake, "health_report", failure if 0 <= at < until_s else Health())


def shovel(state: str) -> Health:
    return Health(shovels=(Link("/", "to-west", "dynamic", state, error="connection refused"),))


def stall_standby(fake: FakeCluster, at: int) -> None:
    fake.set_site(standby_site(role="primary", is_active=True, recovery_point_s=max(0.2, at)))


def fail_backup(fake: FakeCluster, at: int) -> None:
    if at == 0:
        Cluster.objects.get().operations.create(kind="backup", state="failed", finished=timezone.now())


ENTRIES: Final = (
    Entry(
        "node-down", "A node is killed and does not return.", "status.myq.cloud",
        [Expected("node-down", "node2", "restart", URGENT_S)],
        script=stop_nodes(lambda number, at: at if number == 2 else -1), end_s=150,
    ),
    Entry(
        "node-stopped", "A node shuts down gracefully and does not return.", "",
        [Expected("node-down", "node2", "start")],
        script=stop_nodes(lambda number, at: at if number == 2 else -1, is_graceful=True), end_s=300,
    ),
    Entry(
        "quorum-lost", "Two of three nodes stop.", "rabbitmq/rabbitmq-server#2390",
        [Expected("no-quorum", "no quorum", "[Ss]tart", URGENT_S)],
        script=stop_nodes(lambda number, at: at if number > 1 else -1), end_s=120,
    ),
    Entry(
        "queue-without-leader", "One queue has no leader although all nodes run.", "rabbitmq/rabbitmq-server#13135",
        [Expected("queue-without-leader", "work has no leader", "[Rr]eplica", URGENT_S)],
        script=lose_leader, end_s=120,
    ),
    Entry(
        "network-partition", "Two nodes cannot reach the third.", "rabbitmq/rabbitmq-server#2175",
        [Expected("network-partition", "node3", "network", URGENT_S)],
        script=report_health(Health(partitions=(Partition("node3", ("node1", "node2")),))), end_s=120,
        brokers=("rabbitmq", "prometheus"),
    ),
    Entry(
        "node-flapping", "A node is killed every 90 s, and is down for 25 s.", "helm/charts#12730",
        [Expected("node-down", "node2", "log")], script=stop_nodes(flap),
        step_s=10,
    ),
    Entry(
        "node-flapping-gracefully", "A liveness probe stops a node gracefully every 90 s.", "helm/charts#23095",
        [Expected("node-down", "node2", "log")], script=stop_nodes(flap, is_graceful=True),
        step_s=10,
    ),
    Entry(
        "replica-lag", "A follower with a slow disk falls behind.", "rabbitmq/rabbitmq-server#14675",
        [Expected("replica-lagging", "replica of work", "disk")], script=slow_follower, end_s=120,
        gaps={"rabbitmq": "RabbitMQ's list of queues does not report replica lag."},
    ),
    Entry(
        "shovel-down", "A shovel cannot reach its destination.", "rabbitmq/rabbitmq-shovel#66",
        [Expected("shovel-down", "to-west .connection refused", "destination")],
        script=report_health(shovel("terminated")), end_s=150,
    ),
    Entry(
        "federation-link-down", "A federation link cannot reconnect.", "rabbitmq/rabbitmq-server#16662",
        [Expected("federation-link-down", "east", "upstream")],
        script=report_health(Health(federation_links=(Link("/", "east", "exchange", "error"),))), end_s=150,
    ),
    Entry(
        "standby-replication-stalled", "The standby stops receiving changes.", "",
        [Expected("standby-lagging", "standby", "standby")], script=stall_standby, end_s=150, brokers=EMBEDDED,
    ),
    Entry(
        "backup-failing", "A backup fails with an access error.", "openaustralia/morph#1019",
        [Expected("backup-failed", "backup .* failed", "[Bb]ack")], script=fail_backup, end_s=60, brokers=EMBEDDED,
    ),
    Entry(
        "certificate-expiry", "The nodes' certificate is not renewed, and has 14 days left.", "getcertfly.com",
        [Expected("certificate-expiry", "certificate", "[Rr]enew|[Rr]eplace")],
        script=all_nodes(lambda at: {"certificate_days": 13.99 if at else 14.01}), end_s=60, brokers=EMBEDDED,
    ),
    Entry(
        "remote-guest", "A node is restarted with loopback_users = none, and guest has the default password.", "",
        [Expected("remote-guest", "guest", "[Cc]hange")],
        script=all_nodes(lambda at: {"allows_remote_guest": bool(at)}), end_s=60, brokers=EMBEDDED,
    ),
    Entry(
        "weak-cookie", "The nodes get an Erlang cookie that was copied from an example.", "",
        [Expected("weak-cookie", "cookie", "[Rr]eplace")],
        script=all_nodes(lambda at: {"has_weak_cookie": bool(at)}), end_s=60, brokers=EMBEDDED,
    ),
    Entry(
        "rolling-restart", "The nodes are stopped gracefully in turn, each for 90 s.", "rabbitmq.com",
        script=stop_nodes(restart_in_turn, is_graceful=True), end_s=660,
    ),
    Entry(
        "link-reconnect", "A shovel reconnects after its destination was down for 45 s.", "",
        script=report_health(shovel("starting"), until_s=45), end_s=120,
    ),
    Entry(
        "unused-expired-ca", "The CA bundle has an expired root, and the served certificate has 80 days left.",
        "rabbitmq/rabbitmq-server#12896", script=all_nodes(lambda at: {"certificate_days": 80}), end_s=60,
        brokers=EMBEDDED,
    ),
)  # fmt: skip
