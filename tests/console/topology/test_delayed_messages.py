"""Messages in a delayed exchange: listing, release, discard, and the warning before the exchange is deleted."""

from __future__ import annotations

import time

import pytest
from django.test import Client
from django.urls import reverse

from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE, ExchangeRow
from brokers.domain.content import DELAYED, SourceKey
from brokers.framework.operations import worker
from brokers.models import Cluster, Operation
from tests.console.dialogs import confirm, risk_values
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.dead_letters import FakeDeadLetters
from tests.console.fakes.messages import message

EXCHANGE_URL = "/clusters/local/topology/exchanges/of/~2F/later/"
DELAYED_URL = f"{EXCHANGE_URL}delayed/"


@pytest.fixture
def delayed_cluster(row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake.topology().all_exchanges["/", "later"] = ExchangeRow("/", "later", DELAYED_EXCHANGE_TYPE)
    delayed = [message(n, f"remind {n}", state="scheduled", due=time.time() + 3600) for n in range(3)]
    fake.messages().stored["/", "later", DELAYED] = delayed
    monkeypatch.setattr(fake, "dead_letters", FakeDeadLetters)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    return fake


def bodies(cluster: FakeCluster, source: SourceKey) -> list[str]:
    return [row["payload"] for row in cluster.messages().stored.get(source, ())]


def run_latest_operation() -> None:
    """Run the most recent operation to the end and assert that it succeeds."""
    operation = Operation.objects.latest("pk")
    while worker.run_slice(operation.pk):
        pass
    operation.refresh_from_db()
    assert operation.state == "done", operation.error


def test_delayed_messages_are_shown(delayed_cluster: FakeCluster, viewer: Client) -> None:
    html = viewer.get(EXCHANGE_URL).content.decode()
    assert "The next message is due at" in html
    assert DELAYED_URL in html
    html = viewer.get(DELAYED_URL).content.decode()
    assert "remind 2" in html
    assert "Release selected" not in html
    assert "remind 2" not in viewer.get(f"{DELAYED_URL}?search=remind+1").content.decode()
    assert "remind 1" in viewer.get(f"{DELAYED_URL}1/").content.decode()
    assert viewer.get(f"{DELAYED_URL}1/?download").content == b"remind 1"
    assert viewer.get(f"{DELAYED_URL}7/").status_code == 404


@pytest.mark.slow
def test_release_selected_messages_and_discard_the_rest(
    delayed_cluster: FakeCluster, operator: Client
) -> None:
    dialog = confirm(operator, f"{DELAYED_URL}release/", {"position": ["0", "2"]}).content.decode()
    assert "No queue is bound to later" in dialog
    accepted = {
        "position": ["0", "2"],
        "accept_risks": risk_values(dialog),
        "typed": "later",
        "reason": "test",
    }
    assert confirm(operator, f"{DELAYED_URL}release/", accepted).status_code == 302
    run_latest_operation()
    assert bodies(delayed_cluster, ("/", "released")) == ["remind 0", "remind 2"]
    assert confirm(operator, f"{DELAYED_URL}discard/", {"reason": "old"}).status_code == 409
    form = {"reason": "old", "typed": "later"}
    assert confirm(operator, f"{DELAYED_URL}discard/", form).status_code == 302
    run_latest_operation()
    assert bodies(delayed_cluster, ("/", "later", DELAYED)) == []
    page = operator.get(reverse("operation", args=("local", Operation.objects.latest("pk").pk))).text
    assert f'href="{DELAYED_URL}">View delayed messages' in page
    assert "has no delayed messages" in operator.get(f"{DELAYED_URL}discard/").content.decode()


def test_deleting_the_exchange_warns_about_delayed_messages(
    delayed_cluster: FakeCluster, operator: Client
) -> None:
    warning = "3 delayed messages will be lost"
    assert warning in operator.get(f"{EXCHANGE_URL}delete/").content.decode()
    delayed_cluster.messages().stored.clear()
    assert "delayed messages will be lost" not in operator.get(f"{EXCHANGE_URL}delete/").content.decode()
