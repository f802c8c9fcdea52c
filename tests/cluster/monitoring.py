"""An in-process alerting pipeline over real nodes: collection, evaluation, notification and acknowledgment.

The collector, Celery and the sender run concurrently in production and sequentially here. test_alerts.py
covers the real processes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any, Final

from django.contrib.auth.models import Group
from django.test import Client

from brokers.domain.errors import ClusterError
from brokers.domain.types import Queue
from brokers.framework.live.watcher import statistics_of
from brokers.models import Cluster
from monitoring.alerts import evaluation
from monitoring.flows.observations import Observation
from monitoring.flows.problems import STEP_S
from monitoring.flows.tracker import FlowTracker
from monitoring.models import Alert, Channel, Route
from monitoring.notifications import sender
from monitoring.notifications.email import SMTP_BACKEND
from monitoring.timeseries import backups
from monitoring.timeseries.collector.sampler import ClusterSample
from monitoring.timeseries.subject import Subject, subject_of_queue
from mqconsole.accounts.models import User
from tests.console.alert_factories import store_problems
from tests.console.series_factories import ManualCollector
from tests.notification_receivers import Mailbox, Webhook
from tests.timeouts import WAIT_TIMEOUT_S

OPERATOR: Final = "the-operator"
FLOW_STEP_S: Final = 0.5
"""The real time that counts as one step of the flow model, whose tolerances are minutes."""


class AlertHarness:
    """Drives alerting for a logged-in operator who receives every notification by webhook and email."""

    def __init__(self, row: Cluster, hook: Webhook, mail: Mailbox) -> None:
        self.row = row
        self.hook = hook
        self.mail = mail
        self._collecting = ManualCollector(row)
        self._tracker: FlowTracker | None = None
        self._flows_due_at = 0.0
        self._client = Client()
        operator = User.objects.create_user(OPERATOR, password="a long password")
        operator.groups.add(Group.objects.get(name="operator"))
        self._client.force_login(operator)

    def follow_flows(self) -> None:
        """Also run the flow model from now on, on accelerated time."""
        self._tracker = FlowTracker()

    def _observe_flows(self, queues: Iterable[Queue]) -> None:
        if self._tracker is None or time.monotonic() < self._flows_due_at:
            return
        self._flows_due_at = time.monotonic() + FLOW_STEP_S
        at = (self._tracker.memory.at or time.time()) + STEP_S
        problems = self._tracker.observe(Observation(at, {queue.key: queue for queue in queues}))
        store_problems(self.row, time.time(), *problems)

    def evaluate(self) -> None:
        """Collect and store metrics, evaluate the rules, and send notifications."""
        self._collect()
        evaluation.run()
        sender.deliver_due()

    def _collect(self) -> None:
        try:
            snapshot = statistics_of(self.row).latest_snapshot()
        except ClusterError as error:
            poll_result = ClusterSample(connection_error=str(error))
        else:
            self._observe_flows(snapshot.queues)
            queues = {Subject("queue", subject_of_queue(*queue.key)): queue for queue in snapshot.queues}
            poll_result = ClusterSample({node.name: node for node in snapshot.nodes}, queues, is_full=True)
        now = time.time()
        self._collecting.sampler.set_extra_metrics(backups.backup_metrics(self.row, now))
        self._collecting.sampler.tick(int(now), poll_result)
        self._collecting.write(int(now))

    def until(
        self, condition: Callable[[], bool], description: str, before_each: Callable[[], object] | None = None
    ) -> None:
        """Evaluate repeatedly until ``condition`` is true."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            if before_each is not None:
                before_each()
            self.evaluate()
            if condition():
                return
            assert time.monotonic() < deadline, (description, open_alerts())
            time.sleep(0.1)

    def until_fires(self, *rules: str, before_each: Callable[[], object] | None = None) -> None:
        """Evaluate until all ``rules`` fire. Acknowledge the alerts that are not explained by another alert."""
        self.until(lambda: set(rules) <= firing_rules(), f"{rules} fire", before_each)
        for alert in Alert.objects.filter(rule__slug__in=rules, state=Alert.State.FIRING):
            if alert.notified:
                self._acknowledge(alert)

    def _acknowledge(self, alert: Alert) -> None:
        """Acknowledge the alert through the web UI."""
        assert alert.pk in self.notified_alerts("firing"), f"no notification was sent for {alert}"
        page = f"/clusters/{self.row.slug}/alerts/of/{alert.pk}/acknowledge/"
        response = self._client.post(page, {"note": "on it"})
        assert response.status_code == 302, response.content.decode()
        alert.refresh_from_db()
        assert alert.state == Alert.State.ACKNOWLEDGED
        assert str(alert.acknowledged_by) == OPERATOR

    def until_resolved(self, *rules: str, before_each: Callable[[], object] | None = None) -> None:
        """Evaluate until no rule in ``rules`` fires. Each firing notification must have a resolved one."""
        self.until(lambda: not set(rules) & firing_rules(), f"{rules} are resolved", before_each)
        alert_ids = set(Alert.objects.filter(rule__slug__in=rules).values_list("pk", flat=True))
        assert self.notified_alerts("firing") & alert_ids == self.notified_alerts("resolved") & alert_ids

    def notified_alerts(self, event: str) -> set[int]:
        """Return the IDs of alerts notified with ``event``. Webhook and email must agree."""
        by_hook = {
            notification["alert"]["id"]
            for notification in self.hook.notifications
            if notification["event"] == event
        }
        by_mail = {
            int(mail["References"].removeprefix("<alert-").partition("@")[0])
            for mail in list(self.mail.messages)
            if ("Resolved" in mail["Subject"]) == (event == "resolved")
        }
        assert by_hook == by_mail
        return by_hook


def create_channels(hook: Webhook, mail: Mailbox, settings: Any) -> None:
    """Route all alerts to both the webhook and the mailbox."""
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    settings.MQ_NOTIFICATIONS_A_MINUTE = 1000
    settings.EMAIL_BACKEND = SMTP_BACKEND
    settings.EMAIL_PORT = mail.port
    settings.EMAIL_HOST = "127.0.0.1"
    settings.EMAIL_USE_TLS = settings.EMAIL_USE_SSL = False
    webhook_settings = {"url": hook.url, "secret": "a secret of the two of us"}
    for kind, channel_settings in (("webhook", webhook_settings), ("email", {"to": ["ops@example.org"]})):
        channel = Channel.objects.create(name=kind, kind=kind, settings=channel_settings)
        Route.objects.create(channel=channel, min_severity="info")


def firing_rules() -> set[str]:
    """Return the slugs of rules with a firing or acknowledged alert."""
    return set(Alert.objects.filter(state__in=Alert.FIRING_STATES).values_list("rule__slug", flat=True))


def open_alerts() -> list[Any]:
    """Return (rule, subject, state, value) for each unresolved alert."""
    return list(Alert.objects.filter(resolved=None).values_list("rule__slug", "subject", "state", "value"))
