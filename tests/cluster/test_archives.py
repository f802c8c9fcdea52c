"""Archiving a live cluster, and point-in-time recovery from the archive."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pika
import pytest
from django.conf import settings
from django.core.management import call_command
from django.utils import timezone

from brokers.archiver import writer
from brokers.archiver.writer import Archiver
from brokers.backup_storage.archive.manifest import ArchiveHead
from brokers.backup_storage.archive.recovery import ArchiveReader as ArchivedLogs
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.reader import BackupReader as Reader
from brokers.backup_storage.store import Store
from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from brokers.features.backups import schedule
from brokers.features.backups.archive.runner import enable
from brokers.features.backups.operations.backup import Recovery
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.operations.restore_queue import RestoreQueue
from brokers.framework.operations import runner
from brokers.management.common import run_operation
from brokers.models import Archive, Backup, Operation
from brokers.models import Cluster as Row
from tests.archives import SETTINGS as ARCHIVE_SETTINGS
from tests.archives import archive_and_delete, open_archiver
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.operations import run_to_success
from tests.plans import refusal_of
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.django_db


@pytest.fixture
def cluster(make_cluster: Any, settings: Any, request: pytest.FixtureRequest) -> Cluster:
    """A cluster that the console is configured to manage. It has one node, unless a parameter sets the count."""
    started_cluster: Cluster = make_cluster(getattr(request, "param", 1)).start()
    settings.MQ_HOME = started_cluster.config.home
    settings.MQ_BACKUPS = str(started_cluster.config.home / "backups")
    return started_cluster


@pytest.fixture
def row(cluster: Cluster) -> Archive:
    """The cluster's archive, enabled but without a running archiver."""
    return enable(Row.objects.get(slug="local"))


@pytest.fixture
def archiver(row: Archive) -> Iterator[Archiver]:
    opened = open_archiver(row)
    yield opened
    opened.close()


def archive_until(archiver: Archiver, row: Archive, moment: float | None = None) -> ArchiveHead:
    """Run archiver rounds until everything up to ``moment`` (default: now) is archived."""
    moment = moment or time.time()
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while True:
        status = archiver.write_round(ARCHIVE_SETTINGS)
        if status.complete is not None and status.complete >= moment:
            return status
        assert time.monotonic() < deadline, status
        time.sleep(0.05)


def publish(cluster: Cluster, queue: str, bodies: list[bytes], **declare_options: Any) -> float:
    """Publish with confirms and return a timestamp after the last one."""
    with channel_on(cluster, cluster.running()[0]) as channel:
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True, **declare_options)
        for body in bodies:
            channel.basic_publish("", queue, body)
    return time.time()


def get_and_ack(cluster: Cluster, queue: str, count: int) -> list[bytes]:
    received = []
    with channel_on(cluster, cluster.running()[0]) as channel:
        channel.tx_select()  # Only a transaction waits until its acks are committed.
        for _ in range(count):
            method, _, body = channel.basic_get(queue)
            assert body is not None
            received.append(body)
            channel.basic_ack(method.delivery_tag)
        channel.tx_commit()
    return received


def recover(row: Archive, at: float, queues: list[list[str]] | None = None, **options: Any) -> Backup:
    params = {"store": "", "archive": row.name, "at": at, "queues": queues, **options}
    operation = runner.plan_and_confirm(Recovery(), row.cluster, params)
    run_operation(operation)
    assert operation.state == Operation.State.DONE, operation.error
    return Backup.objects.get(pk=operation.result["backup"])


def bodies(backup: Backup, queue: str) -> list[bytes]:
    """Return the bodies of one queue's messages in the backup."""
    reader = Reader(Store(), backup.name, Keys.load())
    result = []
    for saved in reader.manifest.queues:
        if saved.name == queue:
            for part in saved.parts:
                for block in reader.read_part(part):
                    start = 0
                    for end in block.ends:
                        message = block.data[start:end]
                        route = int.from_bytes(message[:2])
                        header = int.from_bytes(message[2:6])
                        result.append(message[6 + route + header :])
                        start = end
    return result


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_recovery_restores_state_at_each_point_in_time(
    cluster: Cluster, row: Archive, archiver: Archiver
) -> None:
    numbers = [b"%d" % n for n in range(10)]
    publish(cluster, "orders", numbers)
    delayed = {"x-delayed-type": "fanout"}
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.exchange_declare("later", "x-delayed-message", durable=True, arguments=delayed)
        channel.basic_publish("later", "", b"soon", pika.BasicProperties(headers={"x-delay": 3_600_000}))
    archive_until(archiver, row)
    time_all_ready = time.time()
    archiver.write_round(ARCHIVE_SETTINGS)
    assert get_and_ack(cluster, "orders", 4) == numbers[:4]
    archive_until(archiver, row)
    time_after_acks = time.time()
    archive_until(archiver, row)
    publish(cluster, "orders", [b"late"])
    publish(cluster, "second", [b"s"])
    archive_until(archiver, row)
    time_after_publish = time.time()
    archive_until(archiver, row)
    full_backup = recover(row, time_all_ready)
    assert bodies(full_backup, "orders") == numbers
    assert bodies(full_backup, "later") == [b"soon"]
    assert [queue.name for queue in full_backup.queues.filter(delayed=True)] == ["later"]
    (delayed_queue,) = recover(row, time_all_ready, [["/", "later", "delayed"]]).queues.all()
    assert delayed_queue.key == ("/", "later", "delayed")
    assert delayed_queue.messages == 1
    assert bodies(recover(row, time_after_acks), "orders") == numbers[4:]
    last = recover(row, time_after_publish)
    assert bodies(last, "orders") == [*numbers[4:], b"late"]
    assert bodies(last, "second") == [b"s"]
    assert last.messages == 9


class MessageLedger:
    """Records when each message was published and confirmed, and the time range in which it was settled."""

    def __init__(self) -> None:
        self.confirmed: dict[bytes, float] = {}
        self.settling: dict[bytes, float] = {}
        self.settled: dict[bytes, float] = {}
        self.attempted: dict[bytes, float] = {}

    def check(self, recovered_bodies: list[bytes], at: float) -> None:
        """Assert that the recovered messages include all that were unsettled at ``at``, and no impossible ones."""
        recovered = set(recovered_bodies)
        required = {
            body
            for body, timestamp in self.confirmed.items()
            if timestamp < at - TOLERANCE_S and self.settling.get(body, at + 3600) > at + TOLERANCE_S
        }
        assert not required - recovered, f"{len(required - recovered)} messages are missing at {at}"
        possible = {
            body
            for body, timestamp in self.attempted.items()
            if timestamp < at + TOLERANCE_S and self.settled.get(body, at + 3600) > at - TOLERANCE_S
        }
        assert not recovered - possible, f"{len(recovered - possible)} messages should not be there at {at}"
        numbers = [int(body) for body in dict.fromkeys(recovered_bodies)]
        assert numbers == sorted(numbers)
        assert len(recovered) == len(recovered_bodies)


TOLERANCE_S = 1.0
"""Events this close to the recovery point may or may not be included."""


def traffic(cluster: Cluster, queue: str, ledger: MessageLedger, stop: threading.Event) -> None:
    """Publish messages one at a time and acknowledge half of them later. Reconnect after leader changes."""
    number = 0
    while not stop.is_set():
        try:
            with channel_on(cluster, cluster.running()[number % len(cluster.running())]) as channel:
                channel.confirm_delivery()
                channel.basic_qos(prefetch_count=50)
                channel.queue_declare(queue, durable=True)
                while not stop.is_set():
                    body = b"%d" % number
                    number += 1
                    ledger.attempted[body] = time.time()
                    channel.basic_publish("", queue, body)
                    ledger.confirmed[body] = time.time()
                    if number % 2:
                        continue
                    method, _, received_body = channel.basic_get(queue)
                    if method is None or received_body is None:
                        continue
                    ledger.settling.setdefault(received_body, time.time())
                    channel.basic_ack(method.delivery_tag)
                    channel.queue_declare(queue, passive=True)
                    ledger.settled[received_body] = time.time()
                    time.sleep(0.002)
        except pika.exceptions.AMQPError, OSError:
            time.sleep(0.05)


def start_archiver(cluster: Cluster, row: Archive) -> subprocess.Popen[bytes]:
    home = cluster.config.home
    return subprocess.Popen(
        [sys.executable, "-m", "tests.cluster.archiver", str(home), str(home / "backups"), row.name],
        cwd=PROJECT_ROOT,
        env={
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "mqconsole.settings",
            "MQ_HOME": str(home),
            "MQ_SECRET_KEY": settings.SECRET_KEY,
        },
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        preexec_fn=terminate_with_parent(),
    )


def wait_for_round(archiver: subprocess.Popen[bytes], moment: float) -> None:
    """Wait until the archiver reports that everything up to ``moment`` is archived."""
    assert archiver.stdout is not None
    for line in archiver.stdout:
        match = re.search(rb"complete=([0-9.]+)", line)
        if match is not None and float(match[1]) >= moment:
            return
    raise AssertionError(f"the archiver exited with {archiver.wait()}")


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_recovery_under_traffic_survives_leader_and_archiver_kills(cluster: Cluster, row: Archive) -> None:
    """At every sampled point in time, recovery returns the messages that were unsettled then."""
    publish(cluster, "orders", [])
    ledger = MessageLedger()
    stop = threading.Event()
    worker = threading.Thread(target=traffic, args=(cluster, "orders", ledger, stop))
    worker.start()
    archiver = start_archiver(cluster, row)
    try:
        timestamps = []

        def wait() -> None:
            wait_for_round(archiver, time.time())
            timestamps.append(time.time())

        wait()
        leader = cluster.leader("orders")
        cluster.kill(leader)
        cluster.wait_for_leader("orders", leader)
        wait()
        archiver.kill()
        archiver.wait()
        time.sleep(0.5)
        archiver = start_archiver(cluster, row)
        wait()
        cluster.restart(leader)
        wait()
        time.sleep(TOLERANCE_S)
        wait()
        wait_for_round(archiver, timestamps[-1])
    finally:
        stop.set()
        worker.join()
        archiver.kill()
        archiver.wait()
    assert len(ledger.settled) > 50
    archived = ArchivedLogs(ArchiveStore(Store().url), row.name, Keys.load())
    for moment in timestamps:
        point = archived.point_at(moment)
        backup = recover(row, moment, accept_risks=["loss"])  # A slow restart of the archiver is a gap.
        ledger.check(bodies(backup, "orders"), point.moment)
        assert 0 <= moment - point.moment < 30


def test_long_queue_is_archived_from_a_base_and_restored_under_a_prefix(
    cluster: Cluster, row: Archive, archiver: Archiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "MAX_FULL_LOG_ENTRIES", 0)
    numbers = [b"%d" % n for n in range(30)]
    publish(cluster, "long", numbers)
    get_and_ack(cluster, "long", 10)
    archive_until(archiver, row)
    get_and_ack(cluster, "long", 5)
    archive_until(archiver, row)
    at = time.time()
    get_and_ack(cluster, "long", 15)
    archive_until(archiver, row)
    Archive.objects.filter(pk=row.pk).update(complete=timezone.now())
    call_command("archive", "verify", "--at", datetime.fromtimestamp(at, UTC).isoformat())
    backup = recover(row, at, [["/", "long"]])
    assert bodies(backup, "long") == numbers[15:]
    call_command("restore", backup.name, "--prefix", "again.", "--no-definitions")
    assert get_and_ack(cluster, "again.long", 15) == numbers[15:]


def test_pauses_survive_the_restore_of_selected_queues(
    cluster: Cluster, row: Archive, archiver: Archiver
) -> None:
    publish(cluster, "held", [b"a"])
    publish(cluster, "released", [b"b"], arguments={"x-delivery-paused": True})
    adapter = row.cluster.adapter()
    keys = [["/", "held"], ["/", "released"]]
    adapter.traffic_control().pause(("/", "held"), by="ana", reason="", duration_s=None, resume_rate=None)
    adapter.traffic_control().resume(("/", "released"), None)
    archive_until(archiver, row)
    saved = Backup.objects.get(operation=run_to_success(schedule.start(row.cluster, dispatch=False)))
    recovered = recover(row, ArchivedLogs(ArchiveStore(), row.name, Keys.load()).head.moment)
    for prefix, backup in (("saved-", saved), ("recovered-", recovered)):
        params = {"backup": backup.name, "queues": keys, "prefix": prefix}
        run_to_success(runner.plan_and_confirm(Restore(), row.cluster, params))
        gate = cluster.control.call("queue_at_leader", {"vhost": "/", "name": f"{prefix}held"})["gate"]
        assert gate["paused"] == "operator"
        assert gate["paused_by"] == "ana"
        assert get_and_ack(cluster, f"{prefix}released", 1) == [b"b"]


def test_restoring_a_deleted_queue_resumes_after_every_step(cluster: Cluster) -> None:
    local = Row.objects.get(slug="local")
    bodies = [b"%d" % number for number in range(5)]
    publish(cluster, "orders", bodies)
    archive_and_delete(local, ("/", "orders"))
    kind = RestoreQueue()
    params = {"vhost": "/", "name": "orders"}
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("orders", exclusive=True)
        # The list can still contain the deleted queue.
        until(lambda: any(not queue.replicated for queue in local.queues()), "the new queue is listed")
        assert "exclusive or in-memory" in refusal_of(kind.plan(local, local.adapter(), kind.load(params)))
        channel.queue_delete("orders")
    until(lambda: not local.queues(), "the new queue is gone")
    operation = runner.plan_and_confirm(kind, local, params)
    run_to_success(operation, seconds=0)
    with channel_on(cluster, "node1") as channel:
        assert [channel.basic_get("orders", auto_ack=True)[2] for _ in range(6)] == [*bodies, None]
    assert local.backups.count() == 1
    assert local.complete_backups().count() == 0
