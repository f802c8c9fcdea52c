"""Scheduled tasks keep their due time on the way to RabbitMQ and back."""

from __future__ import annotations

from typing import Final

import pytest

from brokers.adapters.interfaces.topology import PolicyRow
from brokers.features.moves import shovels
from brokers.framework.operations.base import PreconditionFailed
from tests.cluster.clients import count
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.cluster.scheduled_tasks import (
    DUE_HEADER,
    POLICY,
    QUEUE,
    STATES,
    assert_is_filled,
    fill,
    publish_tasks,
    receive_states,
    wait_for_counts,
)
from tests.cluster.test_backups import back_up
from tests.operations import run_to_success
from tests.peers.harness import Broker
from tests.peers.test_migration import Application, Site, connect, site
from tests.plans import refusal_of
from tests.timeouts import WAIT_TIMEOUT_S, until

__all__ = ["site"]

EARLY_RISK: Final = "other consumers get such messages early"


@pytest.mark.parametrize("kind", ["move-queue", pytest.param("move-vhost", marks=pytest.mark.slow)])
def test_a_move_to_rabbitmq_and_back(
    shop: Broker, embedded: Broker, nodes: EmbeddedNodes, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 1.0)
    embedded.set_policy("scheduled", QUEUE, POLICY)
    embedded.declare(QUEUE)
    fill(nodes, vhost=embedded.vhost)
    embedded.wait_until_listed(QUEUE)
    plan = embedded.plan(kind, QUEUE, type="classic")
    assert EARLY_RISK in refusal_of(plan)
    assert not [warning for warning in plan.warnings if "neither ready nor unacked" in warning]
    run_to_success(embedded.confirm(kind, QUEUE, type="classic", accept_risks=["reordering"]))
    with shop.channel() as channel:
        assert receive_states(channel, len(STATES)) == STATES

    shop.wait_until_listed(QUEUE)
    run_to_success(shop.confirm(kind, QUEUE))
    assert_is_filled(nodes, vhost=embedded.vhost)


@pytest.mark.slow
def test_a_restore_to_rabbitmq(shop: Broker, embedded: Broker, nodes: EmbeddedNodes) -> None:
    embedded.declare(QUEUE, DUE_HEADER)
    shop.declare(QUEUE, DUE_HEADER)  # RabbitMQ accepts any argument.
    fill(nodes, vhost=embedded.vhost)
    shop.wait_until_listed(QUEUE)
    params = {"backup": back_up(embedded.row).name, "queues": [[shop.vhost, QUEUE]]}
    with pytest.raises(PreconditionFailed, match=EARLY_RISK):
        shop.confirm("restore", **params)
    run_to_success(shop.confirm("restore", **params, accept_risks=["reordering"]))
    with shop.channel() as channel:
        assert receive_states(channel, len(STATES)) == STATES


@pytest.mark.slow
def test_a_migration_and_its_rollback(site: Site) -> None:
    site.new.administration().set_policy(PolicyRow("scheduled", f"^{QUEUE}$", "queues", 9, POLICY, vhost="/"))
    task_ids = [str(number) for number in range(50)]
    with connect(site.old_port) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(QUEUE, durable=True)
        publish_tasks(channel, task_ids)
    held: list[bytes] = []
    worker = site._keep(
        Application(
            site.old_port,
            setup=lambda channel: channel.basic_consume(QUEUE, lambda *delivery: held.append(delivery[-1])),
        )
    )
    until(lambda: len(held) == len(task_ids), "the worker holds the tasks")
    migration = site.adopt(until_output="still connected")
    worker.port = site.new_port
    assert migration.wait(WAIT_TIMEOUT_S) == 0
    wait_for_counts(site.nodes, ready=0, scheduled=len(task_ids))

    assert site.adopt("--roll-back", until_output=EARLY_RISK, may_fail=True).wait(WAIT_TIMEOUT_S)
    rollback = site.adopt("--roll-back", "--accept-risk", "reordering", until_output="still connected")
    assert len(held) == len(task_ids)
    worker.stop()
    assert rollback.wait(WAIT_TIMEOUT_S) == 0
    with connect(site.old_port) as connection:
        channel = connection.channel()
        assert count(channel, QUEUE) == len(task_ids)
        assert receive_states(channel, len(task_ids)) == dict.fromkeys(task_ids, "scheduled")
