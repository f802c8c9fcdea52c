"""The quotas that bound the events of each owner."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.rows import ClientAction, OmittedActions
from brokers.embedded.engine.core.metadata import events
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.management.api_changes import RecordedCalls
from brokers.embedded.engine.node.listeners import action_log
from brokers.embedded.engine.node.listeners.action_log import (
    APPLICATION_QUOTA,
    DESTRUCTIVE_QUOTA,
    MAX_ROWS,
    OWNER_QUOTA,
    QUOTA_PERIOD_S,
    RETENTION_S,
    ActionLog,
)
from brokers.embedded.engine.node.listeners.client_activity import LONG_LIVED_AFTER_S, ClientActivity

CHURN = ClientAction(1.0, "deleted", "/", "job", "app", "10.0.0.5:5123", "churn")


def churn(count: int, row: ClientAction = CHURN) -> ActionLog:
    log = ActionLog()
    for port in range(count):
        log.append(replace(row, peer=f"10.0.0.5:{port}"))
    return log


def test_actions_above_the_quota_are_counted_in_one_summary() -> None:
    log = churn(APPLICATION_QUOTA + 50)
    log.append(replace(CHURN, at=30.0))
    assert len(log.since(0)) == APPLICATION_QUOTA + 1
    [summary] = log.since(20)
    assert summary.at == CHURN.at
    assert summary.omitted == OmittedActions(count=51, messages=0, last_at=30.0)


@pytest.mark.parametrize(
    "other",
    [
        replace(CHURN, vhost="shop"),
        replace(CHURN, user="ada"),
        replace(CHURN, name="billing"),
        replace(CHURN, peer="10.0.0.6:1"),
        replace(CHURN, resource="policy"),
        replace(CHURN, messages=1),
        replace(CHURN, at=QUOTA_PERIOD_S),
    ],
)
def test_churn_does_not_hide_other_actions(other: ClientAction) -> None:
    log = churn(2 * OWNER_QUOTA)
    log.append(other)
    assert other in log.since(0)


def test_new_connection_names_do_not_renew_the_quota() -> None:
    log = ActionLog()
    for number in range(2 * OWNER_QUOTA):
        log.append(replace(CHURN, name=str(number)))
    assert len(log.since(0)) == OWNER_QUOTA + 1


def test_the_summary_counts_the_removed_messages() -> None:
    log = churn(DESTRUCTIVE_QUOTA + 2, replace(CHURN, messages=3))
    assert log.since(0)[-1].omitted == OmittedActions(count=2, messages=6, last_at=CHURN.at)


def test_a_full_log_drops_the_rows_of_the_largest_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    log = ActionLog()
    quiet = replace(CHURN, user="ada")
    log.append(quiet)
    monkeypatch.setattr(action_log, "DESTRUCTIVE_QUOTA", 2 * MAX_ROWS)
    for _ in range(2 * MAX_ROWS):
        log.append(CHURN, is_long_lived=True)
    assert len(log.since(0)) <= MAX_ROWS
    assert log.since(0)[0] == quiet


def test_deletions_of_long_lived_queues_are_bounded_too() -> None:
    log = ActionLog()
    for _ in range(DESTRUCTIVE_QUOTA + 5):
        log.append(CHURN, is_long_lived=True)
    *listed, summary = log.since(0)
    assert len(listed) == DESTRUCTIVE_QUOTA
    assert summary.omitted == OmittedActions(count=5, messages=0, last_at=CHURN.at)


def test_a_consumer_above_the_quota_is_still_reported() -> None:
    activity = ClientActivity(Mock(return_value=0.0))
    connection = Mock(vhost="/", user="app", peer="a:1", client_properties={})
    for group in range(APPLICATION_QUOTA + 1):
        activity.record("consumes", connection, QueueInfo("/", f"jobs-{group}", True, False, None, {}, group))
    summarized = [row.queue for row in activity.since(0) if row.is_summarized]
    assert summarized == [f"jobs-{APPLICATION_QUOTA}"]


@pytest.mark.parametrize(("age_s", "is_retained"), [(RETENTION_S, True), (RETENTION_S + 1, False)])
def test_a_consumer_above_the_quota_expires_like_a_listed_one(age_s: float, is_retained: bool) -> None:
    clock = Mock(return_value=0.0)
    activity = ClientActivity(clock)
    connection = Mock(vhost="/", user="app", peer="a:1", client_properties={})
    queues = [
        QueueInfo("/", f"jobs-{group}", True, False, None, {}, group)
        for group in range(APPLICATION_QUOTA + 2)
    ]
    for queue in queues[:-1]:
        activity.record("consumes", connection, queue)
    clock.return_value = age_s * 1000
    activity.record("consumes", connection, queues[-1])
    summarized = [row.queue for row in activity.since(0) if row.is_summarized]
    assert (queues[-2].name in summarized) == is_retained
    assert queues[-1].name in summarized


@pytest.mark.parametrize("is_api", [False, True])
def test_churn_does_not_hide_the_deletion_of_a_long_lived_queue(is_api: bool) -> None:
    clock = Mock(return_value=0.0)
    activity = ClientActivity(clock)
    metadata = Mock(generation=0)

    def create(name: str, group: int) -> QueueInfo:
        queue = QueueInfo("/", name, True, False, None, {}, group)
        activity.on_change(Mock(), Mock(events=[events.QueueCreated(queue)]))
        return queue

    def apply(*_: object) -> None:
        metadata.generation += 1

    def delete(queue: QueueInfo) -> None:
        if is_api:
            metadata.state.vhosts = {"/": Mock(queues={queue.name: queue})}
            command = api.DeleteQueue(queue.name, actor=api.Actor("app"))
            calls = RecordedCalls(metadata, Mock(call=AsyncMock(side_effect=apply)), activity)
            asyncio.run(calls.call(command.method, command.to_params()))
        else:
            activity.record(
                "deleted", Mock(vhost="/", user="app", peer="a:1", client_properties={}), queue, 0
            )

    orders = create("orders", 1)
    clock.return_value = LONG_LIVED_AFTER_S * 1000
    for group in range(2, APPLICATION_QUOTA + 12):
        delete(create("job", group))
    delete(orders)
    *_, last, summary = activity.since(0)
    assert last.queue == "orders"
    assert summary.omitted is not None
    assert summary.omitted.count == 10
