"""Alert notifications from a real cluster and the real services, without a web server. Each is sent once.

The latency from fault to notification is printed in check periods (``pytest -s``).
"""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pytest

from tests.cluster.services import UNITS_OF_1_0_0, WAIT_TIMEOUT_S, Services
from tests.notification_receivers import Mailbox, Webhook

CHECK_PERIOD_S: Final = 2
SETUP_SCRIPT: Final = """
from monitoring.models import Channel, Route, Rule
hook = {"url": values["hook"], "secret": "a secret of the two of us"}
for name, kind, settings in (("hook", "webhook", hook), ("mail", "email", {"to": ["ops@example.org"]})):
    channel = Channel.objects.create(name=name, kind=kind, settings=settings)
    Route.objects.create(channel=channel, min_severity="info")
Rule.objects.filter(slug__in=("node-down", "cluster-unreachable")).update(duration=1, keep_firing=1)
silent = ("beat-silent", "worker-silent", "watcher-silent", "collector-silent")
Rule.objects.filter(slug__in=silent).update(threshold=8, keep_firing=1)
"""


class Inbox:
    """The notifications received by webhook and by email."""

    def __init__(self, hook: Webhook, mail: Mailbox) -> None:
        self.hook = hook
        self.mail = mail
        self.consumed = 0

    def wait_for_next(self, rule: str, event: str, subject: str = "") -> dict[str, Any]:
        """Return the next webhook notification for ``rule``, once the matching email has also arrived."""
        return self._wait_for(event, {(rule, subject)})[0]

    def wait_for_all(self, event: str, **subjects: str) -> None:
        """Wait for the next notification of each rule, in any order, by webhook and by email."""
        self._wait_for(event, {(rule.replace("_", "-"), subject) for rule, subject in subjects.items()})

    def _wait_for(self, event: str, wanted: set[tuple[str, str]]) -> list[dict[str, Any]]:
        def new_matches() -> list[dict[str, Any]]:
            return [
                notification
                for notification in self.hook.notifications[self.consumed :]
                if notification["event"] == event
                and (notification["alert"]["rule"]["slug"], notification["alert"]["subject"]["name"])
                in wanted
            ]

        self.hook.wait_for(lambda _: len(new_matches()) >= len(wanted), 2 * WAIT_TIMEOUT_S)
        matches = new_matches()
        self.consumed = len(self.hook.notifications)
        self.mail.wait(self.consumed, 2 * WAIT_TIMEOUT_S)
        return matches


@pytest.fixture(scope="module")
def inbox() -> Iterator[Inbox]:
    with Webhook() as hook, Mailbox() as mail:
        yield Inbox(hook, mail)


@pytest.fixture(scope="module")
def heartbeat_hook() -> Iterator[Webhook]:
    with Webhook() as hook:
        yield hook


@pytest.fixture(scope="module")
def services(
    inbox: Inbox, heartbeat_hook: Webhook, tmp_path_factory: pytest.TempPathFactory, migrated: Path
) -> Iterator[Services]:
    services = Services(
        tmp_path_factory.mktemp("alerts") / "home",
        MQ_CHECK_PERIOD=str(CHECK_PERIOD_S),
        MQ_SMTP_URL=inbox.mail.address,
        MQ_OUTGOING_ALLOWED="127.0.0.0/8",
        MQ_HEARTBEAT_URL=heartbeat_hook.url,
        MQ_NOTIFICATIONS_A_MINUTE="1000",
    )
    try:
        services.manage("cluster", "start")
        shutil.copy(migrated, services.home / "console.sqlite3")
        services.start("services")
        services.shell(SETUP_SCRIPT, hook=inbox.hook.url)
        services.wait_for(lambda: check_heartbeats(services), "the rules are evaluated", 2 * WAIT_TIMEOUT_S)
        yield services
    finally:
        services.close()


@pytest.fixture(autouse=True)
def _alerting_is_idle(services: Services) -> None:
    wait_until_idle(services)


def wait_until_idle(services: Services) -> None:
    """Wait for the heartbeat alerts to resolve, and for an empty outbox.

    A sender that is paused mid-send cannot know the result and sends again.
    """
    services.wait_for(
        lambda: not any(rule.endswith("-silent") for rule in firing_rules(services)),
        "no heartbeat is missing",
    )
    waiting = "select 1 from monitoring_notification where state in ('waiting', 'sending')"
    services.wait_for(lambda: not services.rows(waiting), "all notifications are recorded as sent")
    # An alert that fires again within minutes counts as flapping, and does not resolve for a long time.
    with (
        closing(sqlite3.connect(services.home / "console.sqlite3", timeout=WAIT_TIMEOUT_S)) as database,
        database,
    ):
        database.execute(
            "update monitoring_alert set fired = datetime(fired, '-1 hour') where resolved is not null"
        )


def check_heartbeats(services: Services) -> list[dict[str, Any]]:
    return services.rows("select 1 from monitoring_heartbeat where name = 'checks'")


def firing_rules(services: Services) -> list[str]:
    rows = services.rows(
        "select r.slug from monitoring_alert a join monitoring_rule r on r.id = a.rule_id"
        " where a.resolved is null and a.state in ('firing', 'acknowledged')"
    )
    return [row["slug"] for row in rows]


def print_latency(label: str, started_at: float) -> None:
    print(
        f"{label}: notified {(time.monotonic() - started_at) / CHECK_PERIOD_S:.1f} check periods "
        "after the fault"
    )


def test_node_down_is_notified_and_resolved(services: Services, inbox: Inbox) -> None:
    started_at = time.monotonic()
    with services.paused("node3"):
        inbox.wait_for_next("node-down", "firing", "node3")
        print_latency("node down", started_at)
    assert inbox.wait_for_next("node-down", "resolved", "node3")["alert"]["resolved"]


def test_notification_is_sent_when_whole_cluster_is_stopped(
    services: Services, inbox: Inbox, heartbeat_hook: Webhook
) -> None:
    """The stopped cluster is also Celery's broker."""
    started_at = time.monotonic()
    services.manage("cluster", "stop")
    inbox.wait_for_next("cluster-unreachable", "firing")
    print_latency("cluster stopped (including shutdown time)", started_at)
    assert heartbeat_hook.wait(1)
    services.manage("cluster", "start")
    inbox.wait_for_next("cluster-unreachable", "resolved")
    services.wait_for(lambda: not firing_rules(services), "no alert is firing", 2 * WAIT_TIMEOUT_S)


@pytest.mark.slow
def test_a_second_services_process_takes_over(services: Services, inbox: Inbox) -> None:
    services.start("second")
    services.wait_for(lambda: " ready." in services.log("second").read_text(), "the second worker is ready")
    with services.paused("node2"):
        inbox.wait_for_next("node-down", "firing", "node2")
    inbox.wait_for_next("node-down", "resolved", "node2")
    wait_until_idle(services)
    services.kill("services")
    with services.paused("node3"):
        inbox.wait_for_next("node-down", "firing", "node3")
    inbox.wait_for_next("node-down", "resolved", "node3")
    wait_until_idle(services)
    services.kill("second")
    services.start("services")


@pytest.mark.slow
def test_the_units_of_1_0_0_keep_working(services: Services, inbox: Inbox) -> None:
    for name in UNITS_OF_1_0_0:
        services.start(name)
    services.wait_for(lambda: " ready." in services.log("worker").read_text(), "the worker is ready")
    wait_until_idle(services)
    services.kill("services")
    services.wait_for(lambda: "acquired the lease" in services.log("beat").read_text(), "beat takes over")
    services.wait_for(
        lambda: "Collecting" in services.log("collector").read_text(), "the collector takes over"
    )
    wait_until_idle(services)
    with services.paused("beat"), services.paused("worker"):
        inbox.wait_for_all("firing", beat_silent="beat", worker_silent="worker")
    inbox.wait_for_all("resolved", beat_silent="beat", worker_silent="worker")
    wait_until_idle(services)
    with services.paused("collector"):
        inbox.wait_for_next("collector-silent", "firing", "collector")
    inbox.wait_for_next("collector-silent", "resolved", "collector")
    wait_until_idle(services)
    services.kill("watcher")  # The collector's unit is enough.
    with services.paused("node3"):
        inbox.wait_for_next("node-down", "firing", "node3")
    inbox.wait_for_next("node-down", "resolved", "node3")


def test_each_notification_was_sent_once(services: Services, inbox: Inbox) -> None:
    counts = Counter(
        (notification["alert"]["id"], notification["event"]) for notification in inbox.hook.notifications
    )
    assert set(counts.values()) == {1}
    assert {event for _, event in counts} == {"firing", "resolved"}
