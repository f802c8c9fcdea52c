"""Pausing and resuming queues in dialogs and commands, and the pages that show a queue's restrictions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.urls import reverse

from brokers.adapters.control.traffic_control import MessageGroup, MessageGroups
from brokers.adapters.rabbitmq.unsupported import UNSUPPORTED_REASONS
from brokers.domain.types import DeliveryGate
from brokers.features.moves.planning import move_refusal
from brokers.framework.operations import OPERATION_TYPES, worker
from brokers.framework.operations.base import Plan
from brokers.framework.operations.bulk import MAX_INLINE_QUEUES
from brokers.framework.operations.parameters import parse_parameters
from brokers.models import Cluster, Operation
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, queue
from tests.plans import refusal_of

NOW: Final = 1_800_000_000.0
PAUSED: Final = DeliveryGate(paused="operator", paused_by="ana", pause_reason="<b>migration", paused_at=NOW)
TRIPPED: Final = DeliveryGate(
    breaker="open", failure_percent=85, breaker_opened_at=NOW, next_probe_at=NOW + 5
)


@pytest.fixture(autouse=True)
def _queues(row: Cluster, fake: FakeCluster) -> None:
    fake.put(
        queue("held", gate=PAUSED, ready=600, messages=600, publish_rate=4.0, consumers=1),
        queue("tripped", gate=TRIPPED, ready=5, messages=5, consumers=1),
        queue("limited", gate=DeliveryGate(rate=0.5, configured_rate=0.5)),
        queue("by-policy", gate=DeliveryGate(paused="policy", paused_at=NOW)),
        queue("events", type="stream"),
        queue("expiring", arguments={"x-message-ttl": 600_000, "x-max-length": 10}),
    )


@pytest.fixture
def client(login_as: Callable[[str], Client]) -> Client:
    return login_as("operator")


def url(name: str, *queue_name: str) -> str:
    return reverse(name, args=("local", "/", *queue_name) if queue_name else ("local",))


def gate_of(fake: FakeCluster, name: str) -> DeliveryGate:
    return fake.queue("/", name).gate or DeliveryGate()


def plan(row: Cluster, operation: str, *names: str, **params: Any) -> Plan:
    kind = OPERATION_TYPES[operation]
    values = {"queues": [["/", name] for name in names], **params}
    return kind.plan(row, row.adapter(), parse_parameters(kind, values))


def test_pause_passes_the_user_and_the_reason_to_the_broker(client: Client, fake: FakeCluster) -> None:
    form = {"duration": "900", "resume_rate": "2.5", "reason": "deploy"}
    assert confirm(client, url("queue-pause", "hello"), form).status_code == 302
    gate = gate_of(fake, "hello")
    user = Operation.objects.get().created_by
    assert user is not None
    assert gate.paused_by == user.get_username()
    assert gate.pause_reason == "deploy"
    assert gate.resume_rate == 2.5
    assert gate.paused_until is not None


def test_request_cannot_name_another_user(row: Cluster) -> None:
    with pytest.raises(ValueError, match="Unknown parameter"):
        plan(row, "pause-queue", "hello", paused_by="ana")


def test_large_selection_is_paused_by_a_worker(client: Client, fake: FakeCluster) -> None:
    names = [f"jobs-{number}" for number in range(MAX_INLINE_QUEUES + 1)]
    fake.put(*map(queue, names))
    confirm(client, url("queues-pause"), {"all": "1", "filters": "q=jobs", "reason": "outage"})
    worker.run_to_completion(Operation.objects.get(kind="pause-queue-many"))
    assert {gate_of(fake, name).pause_reason for name in names} == {"outage"}
    assert not fake.queue("/", "hello").is_paused


def test_commands_select_queues_by_pattern(fake: FakeCluster) -> None:
    fake.put(queue("mail-1"), queue("mail-2"), queue("mail-3", vhost="other"))
    call_command("operate", "pause-queue", "--pattern", "mail-*", "--in-vhost", "/", "--reason", "smtp")
    assert {key[1] for key, row in fake.queues.items() if row.gate and row.gate.pause_reason == "smtp"} == {
        "mail-1",
        "mail-2",
    }
    call_command("operate", "resume-queue", "--pattern", "mail-*", "--delivery-rate", "5")
    assert gate_of(fake, "mail-1").paused is None
    assert gate_of(fake, "mail-1").resume_rate == 5
    assert fake.queue("other", "mail-3").gate is None
    with pytest.raises(CommandError, match="Specify queues or a pattern"):
        call_command("operate", "pause-queue")


@pytest.mark.parametrize(
    ("operation", "name", "params", "refusal"),
    [
        ("pause-queue", "events", {}, "Streams cannot be paused"),
        ("pause-queue", "hello", {"resume_rate": 5}, "needs a duration"),
        ("resume-queue", "by-policy", {}, "Paused by a policy"),
        ("resume-queue", "limited", {}, "None of the selected queues is paused"),
        ("resume-queue", "tripped", {"keep_breaker": True}, "None of the selected queues is paused"),
    ],
)
def test_refusals(row: Cluster, operation: str, name: str, params: dict[str, Any], refusal: str) -> None:
    assert refusal in refusal_of(plan(row, operation, name, **params))


@pytest.mark.parametrize(("duration", "can_expire"), [(None, True), (900, True), (300, False)])
def test_pause_warns_of_message_loss(row: Cluster, duration: int | None, can_expire: bool) -> None:
    warnings = " ".join(plan(row, "pause-queue", "expiring", duration=duration).warnings)
    assert ("can expire" in warnings) == can_expire
    assert "length limit" in warnings


def test_resume_compares_the_rate_limit_with_the_publish_rate(row: Cluster) -> None:
    assert "at least 1 min 40 s" in " ".join(plan(row, "resume-queue", "held", delivery_rate=10).lines)
    assert "will not shrink" in plan(row, "resume-queue", "held", delivery_rate=4).warnings[0]


def test_resuming_too_slowly_for_the_ttl_is_a_risk(row: Cluster, fake: FakeCluster) -> None:
    fake.put(queue("held", gate=PAUSED, ready=600, messages=600, arguments={"x-message-ttl": 600_000}))
    assert not plan(row, "resume-queue", "held", delivery_rate=10).risks
    assert plan(row, "resume-queue", "held", delivery_rate=0.5).refusal


def test_resume_resets_the_breaker_and_skips_other_queues(fake: FakeCluster) -> None:
    call_command("operate", "resume-queue", "--pattern", "*")
    assert Operation.objects.get().params["queues"] == [["/", "held"], ["/", "tripped"]]
    assert gate_of(fake, "held").paused is None
    assert gate_of(fake, "tripped").breaker == "closed"


@pytest.mark.parametrize(
    ("delivery", "names"),
    [("paused", ["by-policy", "held"]), ("breaker-open", ["tripped"]), ("rate-limited", ["limited"])],
)
def test_list_filters_by_restriction(client: Client, delivery: str, names: list[str]) -> None:
    rows = client.get(url("queues"), {"delivery": delivery}).context["rows"]
    assert [(row.queue.name, row.queue.display_state) for row in rows] == [(name, delivery) for name in names]


@pytest.mark.parametrize(
    ("name", "texts"),
    [
        ("held", ("Paused by ana.", "&lt;b&gt;migration", "The pause has no end time.", "Resume…")),
        ("tripped", ("85 percent of deliveries", "Next probe at", "Reset breaker…")),
        ("limited", ("max 0.5/s",)),
        ("by-policy", ("Paused by a policy.", "View policy")),
    ],
)
def test_queue_page_explains_the_restriction(client: Client, name: str, texts: tuple[str, ...]) -> None:
    html = client.get(url("queue-consumers", name)).content.decode()
    assert [text for text in texts if text not in html] == []


def test_overview_counts_stopped_queues(client: Client) -> None:
    html = client.get(url("overview")).content.decode()
    assert "2 queues are paused." in html
    assert "1 queue has an open circuit breaker." in html


def test_declare_form_sets_the_arguments(client: Client, fake: FakeCluster) -> None:
    form = {"name": "new", "vhost": "/", "delivery_rate": "0.5", "breaker_threshold": "50"}
    client.post(url("queue-declare"), form)
    assert fake.queue("/", "new").arguments == {"x-delivery-rate": "0.5", "x-breaker-threshold": 50}


def test_cluster_without_traffic_control_hides_it(client: Client, row: Cluster, fake: FakeCluster) -> None:
    fake.unsupported_capabilities = {"control_traffic": UNSUPPORTED_REASONS["control_traffic"]}
    for page in (url("queues"), url("queue", "hello"), url("queue-declare")):
        html = client.get(page).content.decode()
        assert "Pause…" not in html
        assert 'name="delivery' not in html.replace('name="delivery_limit', "")
    assert "RabbitMQ cannot pause" in refusal_of(plan(row, "pause-queue", "hello"))


def test_group_names_need_the_permission_to_read_messages(
    login_as: Callable[[str], Client], fake: FakeCluster
) -> None:
    group = MessageGroup("<ana>", 7, 12, "unacked", 90.0, 2)
    fake.traffic_control().groups["/", "hello"] = MessageGroups("account", 7, False, 0, (group,), (group,))
    html = login_as("viewer").get(url("queue-groups", "hello")).content.decode()
    assert html.count("&lt;ana&gt;") == 2
    assert "Only the first 7 messages were counted." in html
    assert login_as("observer").get(url("queue-groups", "hello")).status_code == 403


@pytest.mark.parametrize("gate", [PAUSED, TRIPPED])
def test_stopped_queue_cannot_be_moved_to_another_cluster(gate: DeliveryGate) -> None:
    assert "Resume its deliveries" in str(move_refusal(queue("orders", messages=1, gate=gate)))
