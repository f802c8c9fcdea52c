"""The built-in alert rules, triggered on real nodes.

Each alert fires, is sent by webhook and email, is acknowledged in the UI, and resolves with another
notification. Thresholds keep their defaults unless that would take minutes. Windows and long durations are
shortened.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import pytest
from django.utils import timezone

from brokers import adapters
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.features.backups import schedule
from brokers.framework.operations import worker
from brokers.models import Backup, BackupSchedule
from brokers.models import Cluster as ClusterRow
from monitoring.models import Alert, Channel, Route, Rule
from monitoring.notifications import actions
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.monitoring import AlertHarness, create_channels, firing_rules, open_alerts
from tests.cluster.test_tls import Authority
from tests.notification_receivers import Mailbox, Webhook
from tests.operations import run_to_success

pytestmark = pytest.mark.slow

WINDOW_S: Final = 4
"""The window of rate and forecast rules in these tests."""
MAX_DURATION_S: Final = 1
"""The longest time that a condition must hold before it fires in these tests."""
DEGRADED_SITECUSTOMIZE: Final = """
import os, pathlib, time

_now, _sync, _read = time.time, os.fdatasync, pathlib.Path.read_text


def sync(file):
    _sync(file)
    time.sleep(0.15)


time.time = lambda: _now() - 90
os.fdatasync = sync
# Only another machine can have another clock.
pathlib.Path.read_text = lambda path, *a, **kw: "f" * 32 if path.name == "boot_id" else _read(path, *a, **kw)
"""
"""Startup code that sets a node's clock back by 90 seconds and slows its fsync."""


class ConfigurableCluster(Cluster):
    """A cluster with per-node environment variables, which apply from a node's next start."""

    def __init__(self, home: Path) -> None:
        super().__init__(home)
        self.node_env: dict[str, dict[str, str]] = {}

    def env_of(self, name: str) -> dict[str, str]:
        return self.node_env.get(name, {})


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConfigurableCluster]:
    with ConfigurableCluster(tmp_path_factory.mktemp("trio")) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def alerting(
    db: None,
    three_nodes: ConfigurableCluster,
    monkeypatch: pytest.MonkeyPatch,
    settings: Any,
    request: pytest.FixtureRequest,
) -> Iterator[AlertHarness]:
    """An alert harness for the three nodes, all of which are running."""
    monkeypatch.setitem(
        adapters.ADAPTER_FACTORIES,
        adapters.EMBEDDED,
        lambda options: EmbeddedCluster(three_nodes.config.home),
    )
    # With short durations, rules fire at every election. Flap detection is tested elsewhere.
    monkeypatch.setattr("monitoring.alerts.rules.states.FLAPPING_MIN_FIRINGS", 1_000_000)
    Rule.objects.filter(duration__gt=MAX_DURATION_S).update(duration=MAX_DURATION_S)
    Rule.objects.update(keep_firing=0)
    Rule.objects.filter(kind__in=("rate", "forecast")).update(window=WINDOW_S)
    for name in set(three_nodes.names) - set(three_nodes.running()):
        three_nodes.start_node(name)
    three_nodes.wait_until_complete()
    with Webhook() as hook, Mailbox() as mail:
        create_channels(hook, mail, settings)
        yield AlertHarness(ClusterRow.objects.get(slug="local"), hook, mail)


def test_node_alerts_fire_and_resolve_as_nodes_fail_and_recover(
    three_nodes: ConfigurableCluster, alerting: AlertHarness
) -> None:
    with channel_on(three_nodes, "node1") as channel:
        for number in range(5):
            channel.queue_declare(f"q{number}", durable=True)
    three_nodes.kill("node3")
    alerting.until_fires("node-down", "replicas-below-target")
    missing = Alert.objects.filter(rule__slug="replicas-below-target", resolved=None)
    alerting.until(lambda: missing.filter(state="firing").count() == 5, "all queues lack a replica")
    assert {alert.cause and alert.cause.subject for alert in missing} == {"node3"}
    assert len(alerting.hook.notifications) == 1, (
        "a node failure must send one notification, however many queues it affects"
    )
    three_nodes.kill("node2")
    alerting.until_fires("no-quorum", "queue-without-leader")
    stuck = Alert.objects.filter(rule__slug="queue-without-leader", resolved=None)
    alerting.until(
        lambda: {alert.cause and alert.cause.rule.slug for alert in stuck} == {"no-quorum"},
        "the lost majority explains why queues have no leader",
    )
    three_nodes.kill("node1")
    alerting.until_fires("cluster-unreachable")
    assert {"node-down", "no-quorum"} <= firing_rules(), (
        "existing alerts must not resolve because the cluster is unreachable"
    )
    for name in three_nodes.names:
        three_nodes.start_node(name)
    alerting.until(lambda: not open_alerts(), "all alerts are resolved")
    # Every firing notification has a matching resolved notification.
    events = [
        (notification["event"], notification["alert"]["rule"]["slug"])
        for notification in alerting.hook.notifications
    ]
    for slug in ("cluster-unreachable", "no-quorum", "node-down"):
        assert events.count(("firing", slug)) == events.count(("resolved", slug))


def test_queue_growth_age_dead_letter_and_forecast_alerts(
    three_nodes: ConfigurableCluster, alerting: AlertHarness
) -> None:
    alerting.follow_flows()
    Rule.objects.create(
        name="Growing", slug="growing", subject_kind="queue", metric="ready", kind="rate", window=WINDOW_S
    )
    Rule.objects.create(name="Old", slug="old", subject_kind="queue", metric="oldest_age", threshold=1)
    with channel_on(three_nodes, "node1") as channel, channel_on(three_nodes, "node2") as consumer:
        channel.queue_declare("graves.dlq", durable=True)
        dlx_arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "graves.dlq"}
        channel.queue_declare("growing", durable=True)
        channel.queue_declare("limited", durable=True, arguments={"x-max-length": 1000})
        channel.queue_declare("rejecting", durable=True, arguments=dlx_arguments)
        # The queue is already half full at the first collection.
        for _ in range(600):
            channel.basic_publish("", "limited", b"x")

        def publish() -> None:
            for _ in range(5):
                channel.basic_publish("", "growing", b"x")
                channel.basic_publish("", "limited", b"x")
                channel.basic_publish("", "rejecting", b"x")
            while (method := consumer.basic_get("rejecting")[0]) is not None:
                consumer.basic_nack(method.delivery_tag, requeue=False)

        alerting.until_fires("growing", "old", "dead-letters-arriving", before_each=publish)
        growing = Alert.objects.filter(rule__slug="growing", subject="growing", value__gt=0)
        alerting.until(growing.exists, "the alert reports the growth rate", publish)
        alerting.until_fires("queue-limit-forecast", before_each=publish)
        for name in ("growing", "limited", "graves.dlq", "rejecting"):
            channel.queue_purge(name)
        alerting.until_resolved("growing", "old", "dead-letters-arriving", "queue-limit-forecast")


def test_redelivery_storm_alert(three_nodes: ConfigurableCluster, alerting: AlertHarness) -> None:
    alerting.follow_flows()
    with channel_on(three_nodes, "node1") as channel:
        channel.queue_declare("storm", durable=True)
        for _ in range(20):
            channel.basic_publish("", "storm", b"x")

        def requeue_all() -> None:
            tags = [method.delivery_tag for _ in range(20) if (method := channel.basic_get("storm")[0])]
            if tags:
                channel.basic_nack(tags[-1], multiple=True, requeue=True)

        alerting.until_fires("redelivery-storm", before_each=requeue_all)
        channel.queue_purge("storm")
        alerting.until_resolved("redelivery-storm")


def test_replica_lag_alert(three_nodes: ConfigurableCluster, alerting: AlertHarness) -> None:
    """The follower is paused briefly, not long enough for the others to consider it down."""
    Rule.objects.filter(slug="replica-lagging").update(threshold=0.2, clear_threshold=None, duration=0)
    with channel_on(three_nodes, "node1") as channel:
        channel.queue_declare("lagging", durable=True)
        channel.confirm_delivery()
        follower = next(name for name in three_nodes.followers("lagging") if name != "node1")

        def stall() -> None:
            three_nodes.pause(follower)
            try:
                deadline = time.monotonic() + 0.4
                while time.monotonic() < deadline:
                    channel.basic_publish("", "lagging", b"x")
                alerting.evaluate()
            finally:
                three_nodes.resume(follower)

        alerting.until(
            lambda: Alert.objects.filter(rule__slug="replica-lagging", fired__isnull=False).exists(),
            "a replica lags", stall,
        )  # fmt: skip
        alerting.until_resolved("replica-lagging")


def test_stuck_notification_alert(alerting: AlertHarness) -> None:
    Rule.objects.filter(slug="memory-watermark").update(threshold=0, clear_threshold=None, duration=0)
    Rule.objects.filter(slug="notifications-stuck").update(threshold=1)
    with Webhook() as failing_hook:
        failing_hook.answers.extend([(503, {})] * 1000)
        channel = Channel.objects.create(
            name="deaf", kind="webhook", settings={"url": failing_hook.url, "secret": "x" * 16}
        )
        Route.objects.create(channel=channel, min_severity="info")
        alerting.until_fires("memory-watermark", "notifications-stuck")
        failing_hook.answers.clear()
        actions.save_channel(channel)  # Saving a channel retries its pending notifications immediately.
        alerting.until_resolved("notifications-stuck")
        assert failing_hook.notifications


def test_missed_and_unverified_backup_alerts(
    alerting: AlertHarness, three_nodes: ConfigurableCluster, tmp_path: Path, settings: Any
) -> None:
    settings.MQ_HOME = three_nodes.config.home
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    plan = BackupSchedule.objects.create(cluster=alerting.row, verify=False)
    run_to_success(schedule.start(alerting.row, scheduled=True, dispatch=False))
    # Twenty days pass in which no worker runs.
    old = timezone.now() - timedelta(days=20)
    Backup.objects.update(cut=old, completed=old, created=old)
    BackupSchedule.objects.filter(pk=plan.pk).update(due=old + timedelta(days=1), created=old)
    alerting.until_fires("backup-missed", "backup-unverified")
    schedule.tick()
    for operation in worker.unclaimed_operations():
        while worker.run_slice(operation):
            pass
    alerting.until_resolved("backup-missed")
    BackupSchedule.objects.update(verify=True)
    schedule.tick()
    run_to_success(alerting.row.operations.get(kind="verify"))
    alerting.until_resolved("backup-unverified")
    settings.MQ_BACKUPS = str(tmp_path / "unmounted")
    BackupSchedule.objects.update(due=timezone.now())
    schedule.tick()
    alerting.until_fires("backup-failed")
    run_to_success(schedule.start(alerting.row, dispatch=False, accept_risks=["loss"]))
    alerting.until_resolved("backup-failed")


def test_node_resource_clock_and_certificate_alerts(
    three_nodes: ConfigurableCluster, alerting: AlertHarness, tmp_path: Path
) -> None:
    """The node has little memory, a slow disk that fills up, a late clock, and an expiring certificate."""
    cert, key = Authority(tmp_path / "ca").issue("/CN=127.0.0.1")
    (tmp_path / "sitecustomize.py").write_text(DEGRADED_SITECUSTOMIZE)
    free = free_bytes(tmp_path)
    three_nodes.node_env["node3"] = {
        "MQ_MEMORY_LIMIT": str(1 << 20),
        "MQ_DISK_FREE_LIMIT": str(int(free * 0.85)),
        "MQ_TLS_CERT": str(cert),
        "MQ_TLS_KEY": str(key),
        "PYTHONPATH": str(tmp_path),
    }
    three_nodes.restart("node3")
    started_at = time.monotonic()
    ballast = tmp_path / "ballast"

    def fill(fraction: float) -> None:
        """Allocate this fraction of the initially free space without writing to it."""
        with ballast.open("ab") as file:
            os.posix_fallocate(file.fileno(), 0, int(free * fraction) + 1)

    try:
        # At 1% per second, the disk reaches its limit in 15 seconds.
        alerting.until_fires(
            "disk-full-forecast", before_each=lambda: fill(min(0.08, 0.01 * (time.monotonic() - started_at)))
        )
        fill(0.13)
        alerting.until_fires("disk-watermark")
    finally:
        ballast.unlink()
    alerting.until_resolved("disk-watermark", "disk-full-forecast")
    degraded_rules = ("memory-watermark", "certificate-expiry", "fsync-slow", "clock-skew")
    alerting.until_fires(*degraded_rules)
    assert set(Alert.objects.filter(rule__slug__in=degraded_rules).values_list("subject", flat=True)) == {
        "node3"
    }
    del three_nodes.node_env["node3"]
    three_nodes.restart("node3")
    alerting.until_resolved(*degraded_rules)


def free_bytes(folder: Path) -> int:
    stats = os.statvfs(folder)
    return stats.f_bavail * stats.f_frsize
