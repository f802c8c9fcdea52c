"""A node's table of refusals is bounded and fair, and only repeated faults are incidents."""

from __future__ import annotations

import pytest

from brokers.domain.refusals import is_recurring
from brokers.embedded.engine.core.metadata import commands, events
from brokers.embedded.engine.core.metadata.state_machine import Result
from brokers.embedded.engine.core.metadata.topology import Exchange
from brokers.embedded.engine.node.listeners.client_activity import ClientActivity
from brokers.embedded.engine.node.listeners.refusals import RETENTION_S, Client, Refusals, classify


class Table(Refusals):
    def __init__(self) -> None:
        self.now_s = 1000.0
        super().__init__(lambda: self.now_s * 1000, ClientActivity(float), lambda user: user == "shop")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("NOT_ALLOWED - access to vhost 'a' refused for user 'b'", "permission"),
        ("NOT_ALLOWED - access to vhost 'a' refused for user 'b': connection limit (1) is reached", "limit"),
        ("ACCESS_REFUSED - queue 'q' in vhost '/' in exclusive use", "in_use"),
        ("CONNECTION_FORCED - broker is shutting down", "closed"),
        ("CONNECTION_FORCED - user 'shop' was deleted", "revoked"),
        ("NOT_FOUND - no queue 'CONNECTION_FORCED' in vhost '/'", "not_found"),
        ("missed heartbeats from client, timeout: 5s", "heartbeat"),
        ("anything else", "invalid"),
    ],
)
def test_reasons(text: str, reason: str) -> None:
    assert classify(text) == reason


def test_floods_are_bounded_and_do_not_hide_another_client(caplog: pytest.LogCaptureFixture) -> None:
    table = Table()
    for number in range(2000):
        table.record(
            Client("host", "shop", "/", id="1"), f"no {number}", "not_found", ("exchange", str(number))
        )
        table.record(Client(f"host{number}:1", f"user{number}"), "wrong password", "login")
        if number == 1000:
            table.record(
                Client("host", "shop", "/", id="2"), "no\ninvoices", "not_found", ("exchange", "invoices")
            )
            table.record(Client("host", "shop"), "wrong password", "login")
    assert table.total == 4002
    assert len(caplog.records) < 100
    assert "no\\ninvoices" in caplog.text
    assert {("not_found", "invoices"), ("login", "")} <= {
        (row.reason, row.target) for row in table.report() if row.user == "shop"
    }
    table.now_s += RETENTION_S + 1
    assert not table.report()


@pytest.mark.parametrize(
    ("reason", "pauses_s", "is_incident"),
    [
        ("not_found", [1] * 21, True),
        ("not_found", [60, 60, 59], True),
        ("not_found", [10, 20, 40, 79], True),
        ("not_found", [0] * 100, False),
        ("not_found", [60, 1], False),
        ("not_found", [600, 600, 1], False),
        ("not_found", [1] * 60 + [30], False),
        ("probe", [1] * 60, False),
        ("closed", [1] * 60, False),
    ],
)
def test_only_a_continuing_fault_is_an_incident(reason: str, pauses_s: list[int], is_incident: bool) -> None:
    table = Table()
    for pause_s in pauses_s:
        table.record(Client("host", "shop"), "error", reason)
        table.now_s += pause_s
    assert is_recurring(*table.report()) is is_incident


def test_a_deleted_virtual_host_leaves_only_the_exchanges_of_applications_in_the_changes() -> None:
    activity = ClientActivity(float)
    exchanges = [Exchange("shop", name) for name in ("amq.direct", "orders")]
    result = Result(events=(events.VHostDeleted("shop", exchanges),))
    activity.on_change(commands.Proposal(commands.DeleteVhost("shop")), result)
    assert activity.find_change("not_found", "app", "shop", "exchange", "orders") is not None
    assert activity.find_change("not_found", "app", "shop", "exchange", "amq.direct") is None
