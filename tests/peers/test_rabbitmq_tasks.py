"""Celery's dead letters on RabbitMQ are grouped by task name, and found by their fields."""

from __future__ import annotations

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.embedded.engine.control.celery_tasks import parse_task
from tests.bench.rabbitmq import RabbitCluster
from tests.celery_client import dead_letter_tasks


def test_tasks_are_grouped_and_found(rabbit: RabbitCluster, cluster: Cluster) -> None:
    dead_letter_tasks(rabbit.ports[0], "celery-tasks", "celery-tasks.dead")
    key = ("/", "celery-tasks.dead")
    dead_letters = cluster.dead_letters()
    summary = dead_letters.groups(key)
    counts = [(group.task, group.count) for group in summary.groups]
    assert counts == [("shop.v2.charge", 3), ("shop.mail", 1)], summary
    selector = MessageSelection(search="task=shop.v2.* retries=2")
    (message,) = cluster.browser().scan(key, selector, count=10, max_bytes=1024).messages
    task = parse_task(message["headers"], message["payload"])
    assert task is not None
    assert task.arguments == "[4711] {'customer': 'c-42'}"
    assert task.eta is not None
