"""RabbitMQ 3.10 is out of support, so only the migrations away from it and one smoke test run on it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pika
import pytest

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.features.backups import schedule
from brokers.features.moves import shovels
from brokers.features.moves.operations import to_quorum
from brokers.features.moves.operations.move import MoveVHost
from brokers.features.moves.planning import move_refusal
from brokers.framework.operations import runner, worker
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import OLDEST, RabbitCluster
from tests.operations import run_to_success
from tests.peers import test_migration
from tests.peers.clients import require_rabbitmq
from tests.peers.harness import QUEUE, create_vhost
from tests.timeouts import until

pytestmark = pytest.mark.slow

VHOST: Final = "upgraded"


class Application:
    """Declares a queue without a type, then publishes and consumes until stopped."""

    def __init__(self, cluster: RabbitCluster, first: int) -> None:
        self._parameters = pika.ConnectionParameters("127.0.0.1", cluster.ports[0], VHOST)
        self.sent: list[int] = []
        self.received: list[int] = []
        self.publishing = threading.Event()
        self.consuming = threading.Event()
        self._threads = [
            threading.Thread(target=self._publish, args=(first,), daemon=True),
            threading.Thread(target=self._consume, daemon=True),
        ]
        for thread, is_enabled in zip(self._threads, (self.publishing, self.consuming), strict=True):
            is_enabled.set()
            thread.start()

    def _publish(self, number: int) -> None:
        with closing(pika.BlockingConnection(self._parameters)) as connection:
            channel = connection.channel()
            channel.queue_declare("orders", durable=True)
            channel.confirm_delivery()
            while self.publishing.is_set():
                number += 1
                properties = pika.BasicProperties(delivery_mode=2, user_id="guest")
                channel.basic_publish(
                    "amq.topic", "order.new", str(number).encode(), properties, mandatory=True
                )
                self.sent.append(number)

    def _consume(self) -> None:
        with closing(pika.BlockingConnection(self._parameters)) as connection:
            channel = connection.channel()
            channel.queue_declare("orders", durable=True)
            for delivery, _properties, body in channel.consume("orders", inactivity_timeout=0.1):
                if delivery is not None:
                    self.received.append(int(body))
                    channel.basic_ack(delivery.delivery_tag)
                if not self.consuming.is_set():
                    return

    def stop(self, *, only: threading.Event | None = None) -> None:
        """Stop publishing and consuming, or only the activity whose event is ``only``."""
        for thread, is_enabled in zip(self._threads, (self.publishing, self.consuming), strict=True):
            if only in (None, is_enabled):
                is_enabled.clear()
                thread.join()


@pytest.fixture(scope="module")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RabbitCluster]:
    require_rabbitmq(OLDEST)
    with RabbitCluster(tmp_path_factory.mktemp("oldest"), management=True, release=OLDEST) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _allow_loopback(settings: Any) -> None:
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]


def create_cluster_row(slug: str, cluster: RabbitCluster) -> Cluster:
    return Cluster.objects.create(slug=slug, name=slug, kind=Cluster.Kind.RABBITMQ, settings=cluster.options)


def test_a_queue_is_shown_backed_up_restored_and_converted(
    db: None, oldest: RabbitCluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.MQ_BACKUPS = str(tmp_path)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(to_quorum, "CONNECTION_LISTING_DELAY_S", 0.0)
    with create_vhost(create_cluster_row("old", oldest), oldest.ports[0], "smoke") as broker:
        adapter = broker.adapter
        key = (broker.vhost, QUEUE)
        broker.declare(QUEUE)
        broker.bind(QUEUE, "amq.direct", QUEUE)
        assert broker.run("keep-history").state == Operation.State.DONE
        broker.publish(QUEUE, 3, "amq.direct")
        bodies = [f"{QUEUE} {number}" for number in range(3)]
        until(lambda: adapter.queue(*key).ready == 3, "the statistics count the messages")
        version = until(lambda: adapter.snapshot().nodes[0].version, "the node reports its version")
        assert version.startswith(OLDEST.series)
        assert [message["payload"] for message in adapter.messages().peek(key).messages] == bodies

        broker.wait_until_listed(f"mqconsole-history-{QUEUE}")
        backup = run_to_success(schedule.start(broker.row, [list(key)], dispatch=False)).backup
        adapter.topology().delete_queue(key)
        run_to_success(broker.confirm("restore", backup=backup.name, definitions=True, queues=[list(key)]))
        until(lambda: adapter.queue(*key).ready == 3, "the statistics count the restored messages")

        run_to_success(broker.confirm("convert-to-quorum"))
        assert adapter.queue(*key).type == "quorum"
        assert [message.body.decode() for message in broker.peek()] == bodies


def test_a_migration_and_its_rollback_lose_nothing(
    oldest: RabbitCluster, tmp_path: Path, migrated: Path
) -> None:
    with test_migration.open_site(oldest, tmp_path, migrated) as site:
        test_migration.test_a_completed_migration_is_rolled_back(site)


def test_mirrored_queues_become_quorum_queues_of_the_new_release(
    db: None, oldest: RabbitCluster, rabbit: RabbitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 2.0)
    before = oldest
    after = rabbit
    old = create_cluster_row("old", before)
    new = create_cluster_row("new", after)
    administration = old.adapter().administration()
    topology = old.adapter().topology()
    administration.set_vhost(VHOST)
    administration.set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=VHOST))
    administration.set_policy(PolicyRow("mirrored", ".*", "queues", 1, {"ha-mode": "all"}, vhost=VHOST))
    topology.declare_queue(VHOST, "orders", arguments={"x-queue-type": "classic"})
    with closing(
        pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", before.ports[0], VHOST))
    ) as connection:
        connection.channel().queue_bind("orders", "amq.topic", "order.#")

    first = Application(before, 0)
    until(lambda: first.received, "the first application consumes")
    until(lambda: not move_refusal(old.adapter().queue(VHOST, "orders")), "the queue has statistics")
    params = {"vhost": VHOST, "to_cluster": "new"}
    assert "Choose the quorum type" in "\n".join(
        MoveVHost().plan(old, old.adapter(), MoveVHost().load(params)).warnings
    )
    operation = runner.plan_and_confirm(
        MoveVHost(), old, {**params, "type": "quorum", "accept_risks": ["alteration", "reordering"]}
    )
    while "left" not in operation.cursor:
        worker.run_slice(operation.pk, 0)
        operation.refresh_from_db()
    second = Application(after, 1_000_000)
    until(lambda: second.received, "the second application consumes from the new cluster")
    first.stop()
    run_to_success(operation)
    second.stop(only=second.publishing)
    sent = {*first.sent, *second.sent}
    until(lambda: sent <= {*first.received, *second.received}, "all confirmed messages are delivered")
    second.stop()
    assert new.adapter().queue(VHOST, "orders").type == "quorum"
    assert new.adapter().topology().policies(VHOST) == ()
    for row in (old, new):
        row.adapter().administration().delete_vhost(VHOST)
