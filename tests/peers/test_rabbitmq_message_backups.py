"""Backups of a RabbitMQ cluster include the messages of queues with history enabled."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.rabbitmq import content
from brokers.features.backups import schedule, writer
from brokers.features.backups.operations.restore import Restore
from brokers.features.messages.operations.replay import KeepHistory
from brokers.framework.operations import runner, worker
from brokers.models import Cluster
from tests.bench.rabbitmq import RabbitCluster
from tests.operations import run_to_success
from tests.timeouts import until

pytestmark = pytest.mark.slow

NAME: Final = "backed-up"
KEY: Final = ("/", NAME)
EARLY: Final = 3
COUNT: Final = 1200
SETTLED: Final = 1000


@pytest.fixture
def row(
    db: None, options: dict[str, Any], settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Cluster:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    # Shorten the time thresholds from minutes to seconds.
    monkeypatch.setattr(content, "TIME_INDEX_RESOLUTIONS", ((1, 60),))
    for module in (content, writer):
        monkeypatch.setattr(module, "MAX_STATISTICS_AGE_S", 1)
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    return Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)


@pytest.fixture
def channel(rabbit: RabbitCluster) -> Iterator[BlockingChannel]:
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", rabbit.ports[0])) as connection:
        channel = connection.channel()
        channel.queue_declare(NAME, durable=True)
        channel.queue_bind(NAME, "amq.direct", NAME)
        yield channel
        for queue in (NAME, "mqconsole-history-" + NAME):
            channel.queue_delete(queue)


def publish(channel: BlockingChannel, numbers: range) -> None:
    for number in numbers:
        channel.basic_publish("amq.direct", NAME, b"%d" % number, pika.BasicProperties(user_id="guest"))


def take(channel: BlockingChannel, count: int = COUNT) -> list[int]:
    numbers: list[int] = []
    while len(numbers) < count and (message := channel.basic_get(NAME, auto_ack=True))[0] is not None:
        numbers.append(int(message[2]))
    return numbers


def test_restore_can_include_acknowledged_messages(row: Cluster, channel: BlockingChannel) -> None:
    runner.run(runner.plan_and_confirm(KeepHistory(), row, {"vhost": "/", "name": NAME}))
    publish(channel, range(EARLY))
    adapter = row.adapter()
    until(
        lambda: adapter.browser().bound(KEY, MessageSelection(history=True)).end == EARLY,
        "the history has the early messages",
    )
    time.sleep(1.1)  # stream timestamp offsets have a resolution of one second
    boundary = int(time.time())
    publish(channel, range(EARLY, COUNT))
    assert take(channel, SETTLED) == list(range(SETTLED))
    until(lambda: adapter.queue(*KEY).messages == COUNT - SETTLED, "the statistics are current")
    time.sleep(2.1)  # otherwise messages from the backup's last two seconds would also be restored

    backup = run_to_success(schedule.start(row, dispatch=False)).backup
    assert backup.messages == COUNT
    channel.queue_purge(NAME)

    restored = {"backup": backup.name, "definitions": False, "queues": [list(KEY)]}
    for times, expected in (
        ({}, range(SETTLED, COUNT)),
        ({"since": boundary}, range(EARLY, COUNT)),
        ({"until": boundary}, range(EARLY)),
    ):
        operation = runner.plan_and_confirm(Restore(), row, {**restored, **times})
        assert operation.plan["lines"][0].startswith(f"{len(expected):,} messages (")
        assert "will be republished to" in operation.plan["lines"][0]
        assert "RabbitMQ does not report" in " ".join(operation.plan["warnings"])
        assert run_to_success(operation).result["written"] == len(expected)
        assert take(channel) == list(expected)
