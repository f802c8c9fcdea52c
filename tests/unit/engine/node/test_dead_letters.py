"""Routing of dead letters."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast
from unittest.mock import MagicMock

import pytest

from brokers.embedded.engine.core.accounting import ResourceAccount
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.session.expiry_and_limits import PendingDeadLetter
from brokers.embedded.engine.core.session.leader import QueueLeader
from brokers.embedded.engine.core.session.link import QueueLink
from brokers.embedded.engine.core.session.link_publishes import PublishBacklog
from brokers.embedded.engine.node.queues.dead_letters import DeadLettering
from brokers.embedded.engine.node.queues.fences import Fences
from brokers.embedded.engine.node.queues.taps import ExchangeTaps
from tests.unit.engine.metadata.support import Cluster


def test_delayed_exchange_named_like_the_queue_is_not_a_cycle() -> None:
    cluster = Cluster()
    client = cluster.client()
    arguments: dict[str, object] = {"x-dead-letter-exchange": "jobs"}
    client.ok(m.QueueDeclare(queue="jobs", durable=True, arguments=arguments))
    client.ok(
        m.ExchangeDeclare(
            exchange="jobs", type="x-delayed-message", arguments={"x-delayed-type": "fanout"}, durable=True
        )
    )
    client.ok(m.QueueBind(queue="jobs", exchange="jobs"))
    queue = cluster.queue("jobs")
    assert queue is not None

    header = encode_header(BasicProperties(headers={"x-delay": 5000}), 1)
    dead_letter = PendingDeadLetter(0, SettleOutcome.EXPIRE, 1000, join_route("", "jobs"), header, b"m")
    limits = SimpleNamespace(
        take_dead_letters=lambda: iter([dead_letter]),
        settings=resolve_settings(arguments, "classic"),
        on_dead_lettered=lambda positions: None,
    )
    leader = cast(QueueLeader, SimpleNamespace(group=queue.group, limits=limits))
    reached: list[str] = []
    backlog = PublishBacklog().get_vhost(ResourceAccount().get_usage("/"))

    def link(info: QueueInfo) -> QueueLink:
        reached.append(info.type)
        return cast(QueueLink, MagicMock(publishes=MagicMock(copier=None, backlog=backlog)))

    guard = Fences(1, lambda group, error: pytest.fail(repr(error))).guard
    DeadLettering(cluster.metadata, link, lambda leader: None, guard, ExchangeTaps()).send(leader, backlog)
    assert reached == [DELAY_QUEUE]
