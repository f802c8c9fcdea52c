"""The plans, the page and the alerts of a pair of sites, and the read-only console of a standby."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.adapters.control.standby import ROLLBACK_VHOST, LaggingQueue, SiteStatus
from brokers.embedded.engine.control.site_rows import FIRST_SYNC, ReplicationProgress
from brokers.framework.live.page import Renderer
from brokers.framework.live.watcher import get_state
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import Plan
from brokers.framework.operations.parameters import parse_parameters
from brokers.framework.ui.base import resolve_live_page
from brokers.management.commands.standby import _format_status
from brokers.management.common import format_plan
from brokers.models import Cluster, Operation
from monitoring.alerts.metrics import read_snapshots
from monitoring.alerts.rules.defaults import BUILTIN_RULES
from monitoring.alerts.rules.evaluate import OpenAlerts, evaluate
from mqconsole.accounts.models import User
from mqconsole.audit.models import Event
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.dead_letters import FakeDeadLetters, make_dead_letter
from tests.console.fakes.standby import INVITATION, UNPAIRED, other_site, standby_site
from tests.plans import refusal_of
from tests.timeouts import until

COPYING: Final = ReplicationProgress(
    3, 1, (LaggingQueue("/", "<b>big", "copying", 1000, 5000),), promotion_blocker="the first sync is running"
)
LOST: Final = other_site(is_connected=False, last_contact_s=42.0)
PRIMARY: Final = standby_site(role="primary", is_active=True, other_site=other_site(role="standby"))
FENCED: Final = standby_site(role="fenced", other_site=other_site(epoch=2), recovery_point_s=None)
SYNCING: Final = ReplicationProgress(behind_count=3, promotion_blocker=FIRST_SYNC)
FAILED: Final = ReplicationProgress(failed_definitions=("set_policy ttl: too many",))
SITE_RULES: Final = {slug for slug in BUILTIN_RULES if slug.startswith(("standby-", "site-", "primary-"))}

pytestmark = pytest.mark.usefixtures("row")


@pytest.fixture
def admin(login_as: Callable[[str], Client]) -> Client:
    return login_as("admin")


def plan_of(row: Cluster, name: str, /, **params: Any) -> Plan:
    kind = OPERATION_TYPES[name]
    return kind.plan(row, row.adapter(), parse_parameters(kind, params))


def run(row: Cluster, name: str) -> Operation:
    operation = runner.plan_and_confirm(OPERATION_TYPES[name], row, {})
    worker.run_to_completion(operation)
    return operation


def stored_text() -> str:
    return str([*Operation.objects.values(), *Event.objects.values()])


def test_promotion_states_the_loss_and_the_risk_of_two_active_sites(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(standby_site(other_site=LOST, recovery_point_s=42.0))
    text = format_plan(plan_of(row, "standby-promote"))
    assert "in the last 42 s, or still confirms, may be lost" in text
    assert "Two active sites are possible" in text

    fake.set_site(standby_site(other_site=LOST, max_lag_s=10.0, promotion_wait_s=7.0))
    text = format_plan(plan_of(row, "standby-promote"))
    assert "waits 7 s" in text
    assert "Two active sites" not in text
    assert "Two active sites" in format_plan(plan_of(row, "standby-promote", skip_wait=True))


def test_promotion_of_a_detached_standby_promises_no_fence(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(standby_site(other_site=replace(LOST, has_detached=True)))
    text = format_plan(plan_of(row, "standby-promote"))
    assert "Two active sites are possible" in text
    assert "fenced at first contact" not in text


def test_only_continuing_alone_lifts_the_limit_without_the_standby(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(
        replace(PRIMARY, other_site=LOST, max_lag_s=20.0, is_lag_enforced=True, enforced_lag_s=20.0)
    )
    assert "continue alone first" in refusal_of(plan_of(row, "standby-detach"))
    assert "20 s applies until" in format_plan(plan_of(row, "standby-max-lag", max_lag=None))
    assert "would now create two active sites" in format_plan(plan_of(row, "standby-continue-alone"))


def test_primary_in_doubt_can_continue_alone(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(replace(PRIMARY, other_site=LOST))
    assert plan_of(row, "standby-continue-alone").refusal
    fake.set_site(replace(PRIMARY, other_site=LOST, is_in_doubt=True))
    assert not plan_of(row, "standby-continue-alone").refusal


def test_page_offers_the_rejoin_and_shows_the_last_rehearsal(
    row: Cluster, fake: FakeCluster, admin: Client
) -> None:
    for step in ("an earlier result", "the latest result"):
        row.operations.create(kind="standby-rehearse", state=Operation.State.DONE, step=step)
    fake.set_site(FENCED)
    page = admin.get(reverse("standby", args=[row.slug])).content.decode()
    assert "the latest result" in page
    assert "an earlier result" not in page
    assert "standby/rejoin/" in page
    assert "standby/rehearse/" not in page
    assert (
        "No messages are stranded" in admin.get(reverse("standby-rejoin", args=[row.slug])).content.decode()
    )


def test_every_view_of_the_recovery_point_states_the_loss_of_the_queues_that_it_leaves_out(
    row: Cluster, fake: FakeCluster, admin: Client
) -> None:
    site = standby_site(recovery_point_s=1.0, progress=ReplicationProgress(behind_count=1, behind_lag_s=41.0))
    fake.set_site(site)
    text = "may lack the messages of the last 42 s"
    assert text in admin.get(reverse("standby", args=[row.slug])).content.decode()
    assert text in format_plan(plan_of(row, "standby-promote"))
    assert text in _format_status(site)


def test_status_reports_no_outdated_role_and_no_unknown_count() -> None:
    assert "west (role unknown)" in _format_status(replace(PRIMARY, other_site=LOST))
    assert "Queues behind" not in _format_status(FENCED)


def test_incomplete_standby_is_promoted_only_by_force(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(standby_site(promotable=False, recovery_point_s=None, progress=COPYING))
    refusal = refusal_of(plan_of(row, "standby-promote"))
    assert "the first sync is running" in refusal
    assert "copying 1,000/5,000" in refusal
    forced = plan_of(row, "standby-promote", force=True)
    assert not forced.refusal
    assert "Any message may be missing" in format_plan(forced)
    assert "<b>big" in format_plan(forced)


@pytest.mark.parametrize(
    ("site", "name", "refusal"),
    [
        (UNPAIRED, "standby-switchover", "has no standby"),
        (UNPAIRED, "standby-follow", "Only an empty cluster"),
        (PRIMARY, "standby-promote", "not a standby"),
        (standby_site(other_site=LOST), "standby-switchover", "west (10.1.0.1:25672) is unreachable"),
        (standby_site(promotable=False), "standby-switchover", "not promotable"),
        (FENCED, "standby-switchover", "must rejoin"),
        (FENCED, "standby-promote", "This site lacks those messages"),
        (standby_site(role="demoted"), "standby-promote", "use the force option"),
        (standby_site(), "standby-follow", "already belongs"),
        (standby_site(), "standby-invite", "not the primary"),
        (standby_site(), "standby-max-lag", "not the primary"),
        (standby_site(), "standby-detach", "not the primary"),
    ],
)
def test_plan_is_refused(row: Cluster, fake: FakeCluster, site: SiteStatus, name: str, refusal: str) -> None:
    fake.set_site(site)
    assert refusal in refusal_of(plan_of(row, name))


def test_switchover_warns_about_transient_queues(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(replace(PRIMARY, transient_queues=2))
    assert "2 transient queues are not replicated" in format_plan(plan_of(row, "standby-switchover"))


def test_canceled_switchover_fails(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(PRIMARY)
    operation = run(row, "standby-switchover")
    assert operation.state == "failed"
    assert "canceled the switchover" in operation.error
    assert fake.standby().calls == [("switch_over", 1)]


def test_forced_promotion_is_not_reported_as_a_switchover(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(PRIMARY)
    fake.standby().after_command = replace(FENCED, epoch=2)
    assert run(row, "standby-switchover").state == "failed"


def test_waiting_promotion_can_be_joined(row: Cluster, fake: FakeCluster) -> None:
    fake.set_site(standby_site(role="promoting", epoch=2, promotion_wait_s=5.0))
    fake.standby().after_command = replace(PRIMARY, epoch=2)
    assert run(row, "standby-promote").state == "done"


def test_invitation_is_shown_once_and_never_stored(admin: Client, fake: FakeCluster) -> None:
    form = {"max_lag": "5", "addresses": "a:1, b:2", "request": "a click"}
    url = reverse("standby-invite", args=("local",))
    assert INVITATION in confirm(admin, url, form).text
    assert fake.standby().calls == [("invite", 5.0, ["a:1", "b:2"])]
    assert INVITATION not in confirm(admin, url, form, follow=True).text
    assert Operation.objects.get().state == "done"
    assert INVITATION not in stored_text()


def test_followed_invitation_is_never_stored(admin: Client, fake: FakeCluster) -> None:
    fake.queues.clear()
    fake.standby().after_command = standby_site()
    invitation = INVITATION * 100
    confirm(
        admin,
        reverse("standby-follow", args=("local",)),
        {"typed": fake.name, "reason": "test", "invitation": invitation},
    )
    assert fake.standby().calls == [("follow", invitation)]
    assert Operation.objects.get().state == "done"
    assert INVITATION not in stored_text()


@pytest.mark.parametrize(
    ("site", "actions", "text"),
    [
        (UNPAIRED, {"invite", "follow"}, "This cluster has no standby"),
        (PRIMARY, {"invite", "max-lag", "detach", "switchover"}, "replicates to the other site"),
        (standby_site(progress=COPYING), {"promote", "switchover"}, "&lt;b&gt;big"),
        (standby_site(other_site=LOST, rolled_back_queues=2), {"promote"}, ROLLBACK_VHOST),
        (FENCED, {"promote"}, "not replicating"),
    ],
)
def test_page_offers_the_actions_of_the_role(
    admin: Client, fake: FakeCluster, site: SiteStatus, actions: set[str], text: str
) -> None:
    fake.set_site(site)
    page = admin.get(reverse("standby", args=("local",))).text
    names = ("invite", "follow", "max-lag", "detach", "switchover", "promote")
    assert {name for name in names if f"/standby/{name}/" in page} == actions
    assert text in page


def test_banner_follows_the_role(admin: Client, row: Cluster, fake: FakeCluster) -> None:
    url = reverse("queues", args=("local",))
    banner = "This site is a standby."
    renderer = Renderer(resolve_live_page(url, User.objects.get()))
    assert banner not in "".join(renderer.render_all())
    fake.set_site(standby_site())
    until(lambda: get_state(row).site_role == "standby", "the watcher has the new role")
    assert banner in "".join(renderer.render_changes())
    assert banner in admin.get(reverse("queue-messages", args=("local", "/", "hello"))).text


@pytest.mark.parametrize(
    ("name", "params", "is_refused"),
    [
        ("purge", {"queues": [["/", "hello"]]}, True),
        ("publish", {"vhost": "/", "routing_key": "hello", "payload": "x"}, True),
        ("pause-queue", {"queues": [["/", "hello"]]}, True),
        ("redrive", {"vhost": "/", "name": "orders.dead"}, True),
        ("declare-exchange", {"vhost": "/", "name": "news", "type": "topic"}, True),
        ("delete-broker-user", {"user": "guest"}, True),
        ("start-demo", {}, True),
        ("delete-queue", {"queues": [["/", "hello"], [ROLLBACK_VHOST, "old"]]}, True),
        ("delete-queue", {"queues": [[ROLLBACK_VHOST, "old"]]}, False),
        ("failover", {"vhost": "/", "name": "hello"}, False),
        ("drain", {"node": "node1"}, False),
    ],
)
def test_standby_refuses_changes_of_replicated_data(
    row: Cluster,
    fake: FakeCluster,
    name: str,
    params: dict[str, Any],
    is_refused: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fake, "dead_letters", lambda: FakeDeadLetters(make_dead_letter(1)))
    fake.put(queue("hello", ready=1), queue("orders.dead"), queue("old", vhost=ROLLBACK_VHOST))
    fake.set_site(standby_site())
    assert ("read-only" in (plan_of(row, name, **params).refusal or "")) == is_refused


def verdicts(row: Cluster, slug: str, firing: tuple[str, ...] = ()) -> list[bool | None]:
    snapshot = read_snapshots([row], timezone.now())[row.pk]
    findings = evaluate(BUILTIN_RULES[slug].rule, snapshot, OpenAlerts(firing), lambda rule, names: {})
    return [finding.is_met for finding in findings]


@pytest.mark.parametrize(
    ("site", "expected"),
    [
        (UNPAIRED, set()),
        (PRIMARY, set()),
        (standby_site(), set()),
        (standby_site(recovery_point_s=45.0), {"standby-lagging"}),
        (standby_site(recovery_point_s=45.0, other_site=LOST), {"standby-disconnected"}),
        (replace(PRIMARY, promotable=False), {"standby-not-promotable"}),
        (replace(PRIMARY, recovery_point_s=None), {"standby-recovery-point-unknown"}),
        (standby_site(recovery_point_s=None), {"standby-recovery-point-unknown"}),
        (standby_site(recovery_point_s=None, other_site=LOST), {"standby-disconnected"}),
        (standby_site(recovery_point_s=None, progress=SYNCING), set()),
        (
            standby_site(recovery_point_s=None, progress=replace(SYNCING, problem="disk full")),
            {"standby-recovery-point-unknown"},
        ),
        (standby_site(progress=ReplicationProgress(behind_count=1)), set()),
        (standby_site(progress=ReplicationProgress(behind_count=1, behind_lag_s=2)), {"standby-incomplete"}),
        (replace(PRIMARY, progress=FAILED), {"standby-incomplete"}),
        (replace(PRIMARY, is_active=False, is_lag_enforced=True), {"primary-blocked"}),
        (replace(UNPAIRED, is_active=False), set()),
        (standby_site(rolled_back_queues=1), {"primary-rolled-back"}),
        (FENCED, {"site-fenced"}),
    ],
)
def test_alerts(row: Cluster, fake: FakeCluster, site: SiteStatus, expected: set[str]) -> None:
    fake.set_site(site)
    assert {slug for slug in SITE_RULES if any(verdicts(row, slug))} == expected


def test_a_failed_definition_refuses_a_switchover_but_not_a_promotion(
    row: Cluster, fake: FakeCluster
) -> None:
    fake.set_site(standby_site(progress=FAILED))
    text = "Not replicated: set_policy ttl: too many."
    assert plan_of(row, "standby-switchover").refusal == text
    promotion = plan_of(row, "standby-promote")
    assert promotion.refusal is None
    assert text in promotion.warnings


@pytest.mark.parametrize("slug", sorted(SITE_RULES))
def test_alerts_resolve_after_the_standby_is_detached(row: Cluster, slug: str) -> None:
    assert verdicts(row, slug, firing=("",)) == [False]


def test_standby_alerts_on_its_replicas_but_not_on_its_messages(row: Cluster, fake: FakeCluster) -> None:
    fake.put(queue("hello", discarded={"maxlen": 5}), queue("orders", leader=None))
    assert verdicts(row, "messages-discarded") == [True]
    fake.set_site(standby_site())
    assert verdicts(row, "messages-discarded") == []
    assert verdicts(row, "queue-without-leader") == [True]


def test_pages_report_waiting_leaders(row: Cluster, fake: FakeCluster, admin: Client) -> None:
    fake.put(
        node(1, awaits_standby=True),
        queue("held", messages=0, ready=0, waiting_for="standby"),
        queue("starting", leader=None, state="electing", waiting_for="log"),
    )
    for url, text in (
        (reverse("overview", args=(row.slug,)), "standby continue-alone"),
        (reverse("queue", args=(row.slug, "/", "held")), "standby continue-alone"),
        (reverse("queue", args=(row.slug, "/", "starting")), 'data-cause="awaiting_log"'),
    ):
        assert text in admin.get(url).text, url
