"""RabbitMQ dead letters are grouped, redriven and discarded, and survive a console crash."""

from __future__ import annotations

from collections import Counter

import pytest

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.dead_letters import BatchResult, RedriveTarget
from brokers.adapters.rabbitmq.consume import QueueReader
from brokers.adapters.rabbitmq.dead_letters.identity import UnackedMessage
from brokers.domain.errors import ClusterUnavailable, RequestRejected, TemporarilyUnavailable
from brokers.domain.runners import Runner, run_as
from brokers.domain.types import QueueKey
from tests.peers.clients import DEAD_LETTER_COUNT, FailingClients


def redrive(
    cluster: Cluster,
    key: QueueKey,
    chosen: MessageSelection,
    switch_process: bool = False,
) -> list[BatchResult]:
    """Run a whole redrive in batches of seven. With ``switch_process``, no state is kept between batches."""
    dead_letters = cluster.dead_letters()
    position = 0
    batches = []
    while True:
        dead_letters = cluster.dead_letters() if switch_process else dead_letters
        done = dead_letters.redrive(
            key,
            "run",
            chosen,
            position,
            7,
            RedriveTarget(),
            watch=0,
        )
        batches.append(done)
        if done.next_position is None:
            return batches
        position = done.next_position


def test_one_group_is_redriven_and_the_rest_is_discarded(cluster: Cluster, programs: FailingClients) -> None:
    programs.produce_dead_letters()
    key = ("/", programs.dead)
    (row,) = (row for row in cluster.dead_letters().queues() if row.key == key)
    assert set(row.sources) == {programs.orders, programs.mail}
    grouping = cluster.dead_letters().groups(key)
    causes = {group.queue: (group.reason, group.count, group.shape) for group in grouping.groups}
    assert causes == {
        programs.orders: ("rejected", DEAD_LETTER_COUNT // 2, "JSON {order}"),
        programs.mail: ("expired", DEAD_LETTER_COUNT // 2, "JSON {mail}"),
    }

    page = cluster.browser().scan(key, MessageSelection(), count=30, max_bytes=100)
    assert page.resume_at is not None
    rest = cluster.browser().scan(key, MessageSelection(), count=30, max_bytes=100, resume_at=page.resume_at)
    bodies = {message["payload"] for message in (*page.messages, *rest.messages)}
    assert len(page.messages) == 30
    assert len(rest.messages) == 10
    assert len(bodies) == DEAD_LETTER_COUNT

    selected = page.messages[3]
    single_page = cluster.browser().scan(
        key, MessageSelection(positions=(selected["position"],)), count=1, max_bytes=100
    )
    assert [message["payload"] for message in single_page.messages] == [selected["payload"]]

    orders = next(group.id for group in grouping.groups if group.queue == programs.orders)
    batches = redrive(cluster, key, MessageSelection(end=grouping.end, causes=(orders,)))
    assert [batch.count for batch in batches] == [7, 7, 6]
    assert sorted(programs.take(programs.orders)) == [
        (number, False) for number in range(DEAD_LETTER_COUNT // 2)
    ]

    done = cluster.dead_letters().discard(key, "run", MessageSelection(end=grouping.end), 0, 1000)
    assert done.count == DEAD_LETTER_COUNT // 2
    assert done.next_position is None
    assert programs.count(programs.dead) == 0


def test_console_crash_during_a_batch_loses_no_message(
    cluster: Cluster, programs: FailingClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs.produce_dead_letters()
    key = ("/", programs.dead)
    programs.channel.queue_delete(programs.mail)
    grouping = cluster.dead_letters().groups(key)
    settle = QueueReader.settle

    def crash(consumption: QueueReader, messages: list[UnackedMessage]) -> int:
        """Drop the connection as a crash would, with more messages published than acknowledged."""
        settle(consumption, messages[:3])
        consumption._client._frames.close()
        raise ClusterUnavailable("dead")

    crashed = Runner.create_unstored()
    with monkeypatch.context() as patched:
        patched.setattr(QueueReader, "settle", crash)
        with run_as(crashed), pytest.raises(ClusterUnavailable, match="dead"):
            redrive(cluster, key, MessageSelection(end=grouping.end))
    with run_as(Runner(crashed.operation, crashed.started, crashed.in_flight)):
        batches = redrive(cluster, key, MessageSelection(end=grouping.end))
    kept = sum((Counter(batch.skipped) for batch in batches), Counter())
    assert kept == {f"skipped because the source queue {programs.mail!r} was deleted": DEAD_LETTER_COUNT // 2}
    arrived = programs.take(programs.orders)
    assert {number for number, _ in arrived} == set(range(DEAD_LETTER_COUNT // 2))
    marked = {number for number, is_duplicate in arrived if is_duplicate}
    assert marked == {
        number for number, times in Counter(number for number, _ in arrived).items() if times > 1
    }
    assert programs.count(programs.dead) == DEAD_LETTER_COUNT // 2


@pytest.mark.slow
def test_redrive_skips_undeliverable_messages_when_workers_change(
    cluster: Cluster, programs: FailingClients
) -> None:
    programs.produce_dead_letters()
    key = ("/", programs.dead)
    programs.channel.queue_delete(programs.mail)
    batches = redrive(
        cluster, key, MessageSelection(end=cluster.dead_letters().groups(key).end), switch_process=True
    )
    assert sum(batch.count for batch in batches) == DEAD_LETTER_COUNT // 2
    assert all(batch.has_restarted for batch in batches)
    assert batches[-1].skipped == {
        f"skipped because the source queue {programs.mail!r} was deleted": DEAD_LETTER_COUNT // 2
    }


def test_a_confined_redrive_returns_messages_only_to_the_allowed_queues(
    cluster: Cluster, programs: FailingClients
) -> None:
    programs.produce_dead_letters()
    key = ("/", programs.dead)
    onward = RedriveTarget(allowed_origins=frozenset({programs.orders}))
    chosen = MessageSelection(end=cluster.dead_letters().groups(key).end)
    done = cluster.dead_letters().redrive(key, "run", chosen, 0, DEAD_LETTER_COUNT, onward, watch=0)
    assert done.count == DEAD_LETTER_COUNT // 2
    assert done.skipped == {"from a queue not included in the plan": DEAD_LETTER_COUNT // 2}


def test_browsing_is_rejected_when_it_could_lose_messages(
    cluster: Cluster, programs: FailingClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("brokers.adapters.rabbitmq.consume.EXCLUSIVE_ACCESS_TIMEOUT_S", 0.1)
    programs.channel.basic_consume(programs.dead, lambda *_: None)
    with pytest.raises(TemporarilyUnavailable, match="has consumers"):
        cluster.dead_letters().groups(("/", programs.dead))
    limited = f"{programs.dead}-limited"
    arguments = {"x-queue-type": "quorum", "x-delivery-limit": 3}
    programs.channel.queue_declare(limited, durable=True, arguments=arguments)
    assert "more than 3 times" in cluster.dead_letters().groups(("/", limited)).unreadable_reason
    with pytest.raises(RequestRejected, match="more than 3 times"):
        cluster.dead_letters().discard(("/", limited), "run", MessageSelection(), 0, 1)
    programs.channel.queue_delete(limited)
