"""The dead letter pages and their operations, on a RabbitMQ cluster."""

from __future__ import annotations

import re
from html import unescape
from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.features.topology.views.pages import parse_headers
from brokers.framework.operations import worker
from brokers.models import Cluster, Operation
from mqconsole.accounts.models import User
from tests.console.dialogs import confirm
from tests.operations import run_to_success
from tests.peers.clients import DEAD_LETTER_COUNT, FailingClients
from tests.timeouts import until

pytestmark = pytest.mark.slow

EDITED = '{"order": "edited"}'


@pytest.fixture
def operator(db: None, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Client:
    """A test client signed in as an operator."""
    Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)
    user = User.objects.create_user("the-operator", password="a long password")
    user.groups.add(Group.objects.get(name="operator"))
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(dead_letter_operations, "POLL_INTERVAL_S", 0.0)
    client = Client()
    client.force_login(user)
    return client


def wait_for_text(client: Client, url: str, text: str) -> str:
    """Return the page at ``url`` once it contains ``text``. A busy RabbitMQ may time out at first."""

    def page() -> str | None:
        html = client.get(url).content.decode()
        return html if text in html else None

    return until(page, f"{url} shows {text!r}")


def submit_operation(client: Client, address: str, **form: Any) -> dict[str, Any]:
    """Confirm an operation, run it to completion and return its result."""
    response = confirm(client, address, {**form, "reason": "a test"}, headers={"HX-Request": "true"})
    assert response.status_code == 204, response.content.decode()
    return dict(run_to_success(Operation.objects.latest("pk")).result)


@pytest.mark.parametrize("programs", ["quorum"], indirect=True)
def test_suggested_policy_allows_browsing_a_queue_with_a_delivery_limit(
    operator: Client, programs: FailingClients, cluster: Adapter
) -> None:
    programs.produce_dead_letters()
    administration = cluster.administration()
    low_limit = PolicyRow("few", "dead$", vhost="/", definition={"delivery-limit": 3, "max-length": 99})
    policies = [low_limit]
    administration.set_policy(low_limit)
    try:
        queue = f"/clusters/rabbit/dead-letters/~2F/{programs.dead}/"
        html = wait_for_text(operator, queue, "more than 3 times")
        (url,) = re.findall(r'id="open-queue"[^>]* href="([^"]+)"', html)
        form_values = operator.get(unescape(url)).context["values"]
        override = PolicyRow(
            form_values["name"],
            form_values["pattern"],
            "queues",
            form_values["priority"],
            parse_headers(form_values["definition"]),
            vhost="/",
        )
        assert override.definition["max-length"] == 99
        administration.set_policy(override)
        policies.append(override)
        wait_for_text(operator, queue, f"<b>{DEAD_LETTER_COUNT}</b> messages with <b>2</b> causes")
    finally:
        for policy in policies:
            administration.delete_policy("/", policy.name)


@pytest.mark.parametrize("programs", ["quorum"], indirect=True)
def test_dead_letters_can_be_viewed_edited_exported_discarded_and_redriven(
    operator: Client, programs: FailingClients
) -> None:
    programs.produce_dead_letters()
    queue = f"/clusters/rabbit/dead-letters/~2F/{programs.dead}/"
    wait_for_text(operator, "/clusters/rabbit/dead-letters/", f'href="{queue}"')
    html = wait_for_text(operator, queue, f"<b>{DEAD_LETTER_COUNT}</b> messages with <b>2</b> causes")
    groups = dict(re.findall(r'<tr id="group-(\w+)">.*?<td>(rejected|expired)</td>', html, re.DOTALL))

    listed = wait_for_text(operator, f"{queue}messages/", "rejected")
    order = next(row for row in listed.split("<tbody")[1:] if "rejected" in row)
    link, ordinal = re.findall(r'<a href="([^"]+)" aria-expanded="false">([\d,]+)</a>', order)[0]
    assert int(ordinal) <= DEAD_LETTER_COUNT
    message = operator.get(link).content.decode()
    assert f"Message {ordinal}" in message
    assert operator.get(link, {"download": ""}).content.startswith(b'{"order": ')

    edit = {"edit": "1", "payload": EDITED, "payload_encoding": "string", "properties": "{}"}
    position = link.rstrip("/").rpartition("/")[2]
    assert submit_operation(operator, f"{queue}redrive/", position=position, **edit)["done"] == 1
    mail = next(group for group, reason in groups.items() if reason == "expired")
    assert submit_operation(operator, f"{queue}export/", group=mail)["done"] == DEAD_LETTER_COUNT // 2
    assert (
        submit_operation(operator, f"{queue}discard/", group=mail, typed=programs.dead)["done"]
        == DEAD_LETTER_COUNT // 2
    )
    assert submit_operation(operator, f"{queue}redrive/")["done"] == DEAD_LETTER_COUNT // 2 - 1
    assert programs.count(programs.dead) == 0
    assert programs.count(programs.orders) == DEAD_LETTER_COUNT // 2
    assert "edited" in {number for number, _ in programs.take(programs.orders)}
