"""The event exchange is bounded, does nothing without bindings, and hides the console's virtual host."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.oauth_scopes import Token
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, EVENT_EXCHANGE, QueueInfo
from brokers.embedded.engine.core.pacing import TimeSlice
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.node.listeners import event_exchange
from brokers.embedded.engine.node.listeners.event_exchange import EventExchange
from tests.unit.engine.metadata.support import MetadataReplica


class BusyEventExchange:
    """An event exchange whose time slice is over almost immediately."""

    def __init__(self, *, is_bound: bool = True) -> None:
        self.cluster = MetadataReplica()
        self.cluster.commit(commands.DeclareExchange(event_exchange.event_exchange("/")))
        if is_bound:
            self.cluster.client().ok(m.QueueDeclare("events"))
            self.cluster.client().ok(m.QueueBind("events", EVENT_EXCHANGE, "#"))
        self.keys: list[str] = []
        self.wakes: list[None] = []
        proxy = SimpleNamespace(
            is_congested=False,
            publishes=SimpleNamespace(
                add=lambda sink, tag, route, *content: self.keys.append(split_route(route)[1])
            ),
        )
        self.slice = TimeSlice(count().__next__)
        self.events = EventExchange(
            "node1",
            self.cluster.metadata,
            lambda info: cast(QueueProxy, proxy),
            {},
            self.slice,
            lambda: self.wakes.append(None),
            float,
        )

    def commit(self, command: commands.Command) -> None:
        self.events.command_applied(commands.Proposal(command), self.cluster.commit(command))

    def drain(self) -> list[str]:
        while self.slice.run_deferred():
            pass
        return self.keys


def test_no_work_is_scheduled_without_bindings() -> None:
    node = BusyEventExchange(is_bound=False)
    node.commit(commands.SetVhost("v", "", ()))
    node.events.report_alarms(frozenset({"disk"}))
    assert not node.wakes


def test_events_of_one_command_are_spread_over_event_loop_iterations() -> None:
    node = BusyEventExchange()
    node.commit(commands.SetVhost("v", "", ()))
    assert node.slice.run_deferred()
    assert len(node.keys) <= 2
    assert node.drain() == ["exchange.created"] * 5 + ["vhost.created"]


def test_alarms_are_reported_when_they_change() -> None:
    node = BusyEventExchange()
    for active in ({"disk"}, {"disk"}, set()):
        node.events.report_alarms(frozenset(active))
    assert node.drain() == ["alarm.set", "alarm.cleared"]


def test_the_backlog_is_bounded(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(event_exchange, "MAX_PENDING", 2)
    node = BusyEventExchange()
    for name in "abcd":
        node.commit(commands.SetUser(name, "", None))
    assert node.drain() == ["user.created"] * 2
    assert caplog.text.count("drops events") == 1


def test_the_consoles_virtual_host_is_not_reported() -> None:
    node = BusyEventExchange()
    node.commit(commands.SetVhost(CONSOLE_VHOST, "", ()))
    node.commit(commands.DeclareQueue(QueueInfo(CONSOLE_VHOST, "q", False, False, "owner", {}, 0, home=1)))
    node.commit(commands.DeleteQueuesOfConnection("owner"))
    assert not node.cluster.metadata.state.vhosts[CONSOLE_VHOST].queues
    assert node.drain() == []


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize(
    ("tag", "is_enabled", "is_allowed"),
    [
        ("management", False, False),
        ("management", True, True),
        ("monitoring", False, True),
        ("administrator", False, True),
    ],
)
def test_binding_needs_a_monitoring_tag_unless_enabled(
    tag: str, is_enabled: bool, is_allowed: bool, has_token: bool
) -> None:
    cluster = BusyEventExchange(is_bound=False).cluster
    cluster.commit(commands.SetUser("guest", tags=[tag]))
    token = Token("app", ["configure:*/*", "write:*/*", "read:*/*/*", f"tag:{tag}"], 0, {})
    client = cluster.client()
    client.context = replace(
        client.context, user=token if has_token else "guest", is_event_exchange_enabled=is_enabled
    )
    client.ok(m.QueueDeclare("events"))
    for method in (
        m.QueueBind("events", EVENT_EXCHANGE, "#"),
        m.ExchangeBind("amq.fanout", EVENT_EXCHANGE, "#"),
    ):
        if is_allowed:
            client.ok(method)
        else:
            assert "monitoring tag" in client.refused(method)


@pytest.mark.parametrize("peer", ["127.0.0.1:5", "", "::1:5 -> ::1:5672"])
def test_any_connection_is_reported(peer: str) -> None:
    node = BusyEventExchange()
    connection = Mock(Connection, peer=peer, user="u", mechanism="", tls=False, is_direct=True)
    connection.configure_mock(channel_max=1, frame_max=0, heartbeat=0, protocol="AMQP 0-9-1")
    connection.client_properties = {str(number): "😀" * 1000 for number in range(32)}
    node.events.connection_opened(connection, "/")
    assert node.drain() == ["connection.created"]


def test_a_failure_affects_neither_the_action_nor_other_events(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node = BusyEventExchange()
    for _ in range(7):
        node.events.connection_closed(cast(Connection, None))
    assert caplog.text.count("connection_closed failed") == 3
    monkeypatch.setattr(event_exchange, "encode_bounded_header", Mock(side_effect=[KeyError, b""]))
    node.commit(commands.SetUser("u", "", ["management"]))
    assert node.drain() == ["user.tags.set"]
