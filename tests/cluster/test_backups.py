"""Backup and restore of a live cluster."""

from __future__ import annotations

import itertools
import json
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from io import StringIO
from pathlib import Path
from typing import Any

import pika
import pytest
from django.core.management import call_command

from brokers.adapters.embedded.content import EmbeddedContent
from brokers.adapters.embedded.scratch import scratch_cluster
from brokers.backup_storage import parts
from brokers.domain.errors import TemporarilyUnavailable
from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.methods import ConnectionStartOk
from brokers.embedded.engine.core.amqp.table import Table
from brokers.embedded.engine.core.mqtt.topics import get_replicated_queue
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.features.backups import schedule, writer
from brokers.features.backups.definitions_file import import_definitions
from brokers.features.backups.operations.backup import BackUp
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.operations.restore_definitions import DefinitionsToRestore, RestoreParameters
from brokers.features.backups.operations.restore_queue import NO_RENAMING
from brokers.features.backups.operations.verify import VerifyBackup, VerifyParameters
from brokers.framework.operations import runner, worker
from brokers.framework.operations.base import Plan
from brokers.models import Backup, Operation
from brokers.models import Cluster as Row
from monitoring.timeseries.backups import backup_metrics
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.operations import run_to_success
from tests.timeouts import until

pytestmark = pytest.mark.django_db


@pytest.fixture
def cluster(cluster: Cluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A three-node cluster that the console is configured to manage."""
    settings.MQ_HOME = cluster.config.home
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    monkeypatch.setattr(writer, "TARGET_PART_BYTES", 16 << 10)
    return cluster


@pytest.fixture
def row() -> Row:
    return Row.objects.get(slug="local")


def fill(cluster: Cluster, queue: str, numbers: range, *, size: int = 1000) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True)
        for number in numbers:
            properties = pika.BasicProperties(delivery_mode=2, message_id=str(number), headers={"n": number})
            channel.basic_publish("", queue, b"%d:" % number + b"x" * size, properties)


def back_up(row: Row, seconds: float = 60.0) -> Backup:
    operation = run_to_success(schedule.start(row, dispatch=False), seconds)
    return Backup.objects.get(operation=operation)


def restore(row: Row, backup: Backup, seconds: float = 60.0, **params: Any) -> Operation:
    restore_params = {"backup": backup.name, "definitions": True, "queues": None, "prefix": "", **params}
    plan = Restore().plan(row, row.adapter(), Restore().load(restore_params))
    assert not plan.refusal
    return run_to_success(runner.confirm(Restore(), row, plan), seconds)


def drain(cluster: Cluster, queue: str) -> Iterator[tuple[Any, bytes]]:
    with channel_on(cluster, cluster.running()[0]) as channel:
        while True:
            method, properties, body = channel.basic_get(queue, auto_ack=True)
            if method is None:
                return
            yield properties, body


def test_restore_denies_the_topics_of_an_unsupported_permission(cluster: Cluster, row: Row) -> None:
    permission = {"user": "guest", "vhost": "/", "exchange": "amq.topic", "write": r"(a)\1", "read": "a"}
    content = row.adapter().content()
    params = RestoreParameters(backup="upload")
    saved = {"topic_permissions": [permission]}
    DefinitionsToRestore(content, saved, [], NO_RENAMING, params, is_selective=False).create(
        grants_access=True
    )
    assert content.definitions()[1]["topic_permissions"] == [{**permission, "write": "^$", "read": "^$"}]
    cluster.control.call("delete_topic_permissions", {"user": "guest", "vhost": "/", "exchange": "amq.topic"})


@pytest.mark.parametrize("is_from_rabbitmq", [False, True])
def test_restore_keeps_the_messages_of_a_queue_with_the_name_of_an_mqtt_session(
    cluster: Cluster, row: Row, monkeypatch: pytest.MonkeyPatch, is_from_rabbitmq: bool
) -> None:
    full = "mqtt-subscription-fullqos1"
    empty = "mqtt-subscription-emptyqos1"
    for name, count in ((full, 5), (empty, 0)):
        fill(cluster, name, range(count))
        with channel_on(cluster, "node1") as channel:
            channel.queue_bind(name, "amq.topic", "prices.#")
    export = EmbeddedContent.definitions
    with monkeypatch.context() as patch:
        if is_from_rabbitmq:
            patch.setattr(
                EmbeddedContent, "definitions", lambda self: ("rabbitmq-cluster-id-x", export(self)[1])
            )
        backup = back_up(row)
    for name in (full, empty):
        cluster.control.call("delete_queue", {"name": name})
    plan = Restore().plan(row, row.adapter(), Restore().load({"backup": backup.name}))
    assert any("as ordinary queues" in text for text in plan.warnings) == is_from_rabbitmq
    restore(row, backup)
    assert len(list(drain(cluster, full))) == 5
    bound = {item["destination"] for item in row.adapter().content().definitions()[1]["bindings"]}
    assert bound == {full, get_replicated_queue("empty") if is_from_rabbitmq else empty}


@pytest.mark.parametrize("product", ["mqconsole", "RabbitMQ"])
def test_only_a_definitions_file_of_rabbitmq_has_mqtt_sessions(
    cluster: Cluster, row: Row, product: str
) -> None:
    name = "mqtt-subscription-tillqos1"
    document = {"product_name": product, "queues": [{"vhost": "/", "name": name}]}
    restore(row, import_definitions(row, json.dumps(document).encode()))
    names = [queue["name"] for queue in row.adapter().content().definitions()[1]["queues"]]
    assert names == [name if product == "mqconsole" else get_replicated_queue("till")]


@pytest.mark.parametrize("is_declared_again", [False, True])
def test_backup_omits_the_messages_of_a_queue_that_is_deleted_during_it(
    cluster: Cluster, row: Row, monkeypatch: pytest.MonkeyPatch, is_declared_again: bool
) -> None:
    for name in ("doomed", "orders"):
        fill(cluster, name, range(3))
    take_cut = writer.BackupWriter._take_consistent_cut

    def take_cut_then_delete(*arguments: Any) -> None:
        take_cut(*arguments)
        cluster.control.call("delete_queue", {"name": "doomed"})
        if is_declared_again:
            fill(cluster, "doomed", range(3, 9))

    monkeypatch.setattr(writer.BackupWriter, "_take_consistent_cut", take_cut_then_delete)
    backup = back_up(row)
    assert backup.partial is False
    assert backup.messages == 3
    assert backup.removed_messages == 3


def test_backup_waits_for_a_majority_after_a_power_cut(
    cluster: Cluster, row: Row, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(cluster, "orders", range(3))
    operation = schedule.start(row, dispatch=False)
    for name in cluster.names:
        cluster.kill(name)
    cluster.start_node("node1")
    # Without a majority, the node has not applied its log, and knows no queue.
    cluster.wait_for(lambda: not cluster.control.send(api.GetSnapshot()).queues, "node1 answers")
    with pytest.raises(TemporarilyUnavailable):
        row.adapter().content().definitions()
    with pytest.raises(TemporarilyUnavailable):
        row.adapter().find_queue("/", "orders")
    take_cut = writer.BackupWriter._take_consistent_cut

    def take_cut_or_start_nodes(*arguments: Any) -> None:
        try:
            take_cut(*arguments)
        except TemporarilyUnavailable:
            for name in {*cluster.names} - {*cluster.running()}:
                cluster.start_node(name)
            cluster.wait_until_complete()
            raise

    monkeypatch.setattr(writer.BackupWriter, "_take_consistent_cut", take_cut_or_start_nodes)
    backup = Backup.objects.get(operation=run_to_success(operation))
    assert backup.partial is False
    assert backup.messages == 3


def test_deletions_at_each_stage_of_a_backup_fail_neither_it_nor_its_verification(
    cluster: Cluster, row: Row, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(cluster, "orders", range(3))

    def delete_before(stage: str) -> None:
        fill(cluster, stage, range(3))
        cluster.control.call("set_vhost", {"name": stage})
        cluster.control.call("declare_queue", {"vhost": stage, "name": "doomed"})
        proceed = getattr(EmbeddedContent, stage)
        calls = itertools.count()

        def delete_then_proceed(*arguments: Any) -> Any:
            if not next(calls):
                cluster.control.call("delete_queue", {"name": stage})
                cluster.control.call("delete_vhost", {"name": stage})
            return proceed(*arguments)

        monkeypatch.setattr(EmbeddedContent, stage, delete_then_proceed)

    for stage in ("open", "end_positions", "definitions", "read"):
        delete_before(stage)
    backup = back_up(row)
    assert backup.partial is False
    assert backup.messages == 3
    plan = VerifyBackup().plan(row, row.adapter(), VerifyParameters(backup=backup.name))
    run_to_success(runner.confirm(VerifyBackup(), row, plan), 120)
    assert backup_metrics(row, time.time())["backups_failed"] == 0


def test_deleted_queue_and_exchange_are_restored(cluster: Cluster, row: Row) -> None:
    fill(cluster, "orders", range(120))
    with channel_on(cluster, "node2") as channel:
        for number in range(120):
            method, _, _ = channel.basic_get("orders")
            if number % 3 == 0:
                channel.basic_ack(method.delivery_tag)
        channel.exchange_declare("news", "topic", durable=True)
        channel.queue_bind("orders", "news", "a.#")
    # The backup reads a follower, which applies the acknowledgements after the leader.
    cluster.wait_for(
        lambda: all(
            cluster.control.call("digest", {"name": "orders"}, node=node)["messages"] == 80
            for node in cluster.names
        ),
        "all replicas have applied the acknowledgements",
    )
    backup = back_up(row, seconds=0)  # Run each step in its own slice, as after a worker crash.
    assert backup.messages == 80
    assert backup.queues.get().nodes[0] != cluster.leader("orders")
    assert len(backup.queues.get().parts) > 3

    cluster.control.call("delete_queue", {"name": "orders"})
    cluster.control.call("delete_exchange", {"name": "news"})
    result = restore(row, backup, seconds=0).result
    assert result["written"] == 80
    assert result["refused"] == 0
    restored = list(drain(cluster, "orders"))
    expected = [n for n in range(120) if n % 3]
    assert [p.headers["n"] for p, _ in restored] == expected
    assert [body.split(b":")[0] for _, body in restored] == [b"%d" % n for n in expected]
    assert restored[0][0].message_id == "1"
    assert restored[0][0].headers["x-restored-from"] == f"{backup.name}:/" + "/orders@1"
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.basic_publish("news", "a.b", b"bound again", mandatory=True)


def test_messages_moved_between_queues_during_backup_are_not_lost(cluster: Cluster, row: Row) -> None:
    """A client moves messages from one queue to another while the backup runs and the leader is killed."""
    fill(cluster, "in", range(300), size=100)
    fill(cluster, "out", range(0))
    stop = threading.Event()
    taken: list[bytes] = []

    def move(node: str) -> None:
        with channel_on(cluster, node) as channel:
            channel.confirm_delivery()
            # Without the wait, all messages would move before the backup starts.
            while not stop.wait(0.002):
                method, properties, body = channel.basic_get("in")
                if method is None:
                    return
                taken.append(body)
                channel.basic_publish("", "out", body, properties)
                channel.basic_ack(method.delivery_tag)

    victim = cluster.leader("in")
    mover = threading.Thread(target=move, args=(next(n for n in cluster.names if n != victim),))
    mover.start()
    try:
        operation = schedule.start(row, dispatch=False)
        cluster.wait_for(lambda: (cluster.queue("out")["messages"] or 0) > 20, "some messages were moved")
        worker.run_slice(operation.pk, 0)
        cluster.kill(victim)
        while Backup.objects.get(operation=operation).cut is None:
            assert worker.run_slice(operation.pk, 0), "the backup ended without a cut"
        taken_after_cut = len(taken)
        backup = Backup.objects.get(operation=run_to_success(operation))
    finally:
        stop.set()
        mover.join()
    assert backup.removed_messages == 0
    cluster.wait_for_leader("in", victim)
    restore(row, backup, prefix="back.")
    bodies = [body for name in ("back.in", "back.out") for _, body in drain(cluster, name)]
    copies = Counter(int(body.split(b":")[0]) for body in bodies)
    assert set(copies) == set(range(300))
    # A message that moved during the cut, or just before it, can be in both queues.
    assert max(copies.values()) <= 2
    assert all(copies[number] == 1 for number in range(taken_after_cut, 300))


def test_restore_into_empty_cluster_recreates_everything(
    cluster: Cluster, row: Row, make_cluster: Any, settings: Any, tmp_path: Path
) -> None:
    fill(cluster, "orders", range(50))
    call = cluster.control.call
    call("set_vhost", {"name": "shop"})
    call("set_user", {"name": "ann", "password": "a secret", "tags": ["monitoring"]})
    call("set_user_limits", {"user": "ann", "limits": {"max-channels": 20}})
    call("set_permissions", {"user": "ann", "vhost": "shop", "configure": ".*", "write": ".*", "read": ".*"})
    call("set_policy", {"name": "limit", "pattern": "^o", "definition": {"max-length": 10_000}})
    backup = back_up(row)
    original_id = cluster.snapshot()["cluster"]["id"]

    other: Cluster = make_cluster(nodes=1).start()
    settings.MQ_HOME = other.config.home
    assert "another cluster" in str(
        Restore()
        .plan(
            row, row.adapter(), Restore().load({"backup": backup.name, "definitions": False, "queues": None})
        )
        .warnings
    )
    restore(row, backup)
    assert other.snapshot()["cluster"]["id"] != original_id
    assert [user["limits"] for user in other.control.call("list_users")] == [{}, {"max-channels": 20}]
    with channel_on(other, "node1", ("ann", "a secret"), "shop") as channel:
        channel.queue_declare("hers", durable=True)
    assert [p["name"] for p in other.control.call("policies")] == ["limit"]
    assert len(list(drain(other, "orders"))) == 50


def test_verification_passes_for_intact_backup_and_fails_for_corrupt_one(
    cluster: Cluster, row: Row, tmp_path: Path
) -> None:
    fill(cluster, "orders", range(75))
    backup = back_up(row)

    def verify() -> Operation:
        plan = Plan(params=VerifyParameters(backup=backup.name))
        operation = runner.confirm(VerifyBackup(), row, plan)
        assert not worker.run_slice(operation.pk, 0)  # Verification always completes in one slice.
        operation.refresh_from_db()
        return operation

    assert verify().state == Operation.State.DONE
    backup.refresh_from_db()
    assert backup.verified is not None
    assert list((cluster.config.home / "verify").iterdir()) == []

    file = tmp_path / "backups" / backup.name / parts.part_path(1, 2)
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 4
    file.write_bytes(data)
    assert "is corrupt" in verify().error
    backup.refresh_from_db()
    assert backup.verified is None
    assert "is corrupt" in backup.problem
    operation = runner.plan_and_confirm(
        Restore(), row, {"backup": backup.name, "definitions": False, "queues": None, "prefix": "no."}
    )
    worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == Operation.State.FAILED
    assert [q["name"] for q in cluster.snapshot()["queues"]] == ["orders"]  # Nothing was restored.


def test_matches_of_a_search_in_a_backup_can_be_imported(cluster: Cluster, row: Row, tmp_path: Path) -> None:
    fill(cluster, "orders", range(40))
    fill(cluster, "mail", range(40))
    name = back_up(row).name
    listing = StringIO()
    matches = tmp_path / "matches.jsonl"
    call_command("backup", "search", name, "n=37", stdout=listing)
    assert [line.split("  ")[2] for line in listing.getvalue().splitlines()] == ["'mail'", "'orders'"]
    with matches.open("w") as file:
        call_command("backup", "search", name, "n=37", "--queue", "/", "orders", "--json", stdout=file)
    fill(cluster, "matches", range(0))
    call_command("import", "matches", matches)
    [(properties, body)] = drain(cluster, "matches")
    assert properties.message_id == "37"
    assert properties.headers["n"] == 37
    assert body == b"37:" + b"x" * 1000


def test_message_larger_than_a_control_api_line_is_restored(cluster: Cluster, row: Row) -> None:
    body = bytes(range(256)) * (25 << 12)
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("large", durable=True)
        channel.basic_publish("", "large", body)
    backup = back_up(row)
    restore(row, backup, prefix="again.")
    assert next(drain(cluster, "again.large"))[1] == body


def test_delayed_messages_are_restored_under_new_names(cluster: Cluster, row: Row) -> None:
    """Overdue messages are delivered at once and others keep their due time. The binding uses the new names."""
    exchange_arguments = {"x-delayed-type": "direct"}
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.exchange_declare("later", "x-delayed-message", durable=True, arguments=exchange_arguments)
        channel.queue_declare("q", durable=True)
        channel.queue_bind("q", "later", "k")
        channel.queue_declare("mine", exclusive=True)
        for body, delay in ((b"overdue", 2_000), (b"in an hour", 3_600_000)):
            channel.basic_publish("later", "k", body, pika.BasicProperties(headers={"x-delay": delay}))
        plan = BackUp().plan(row, row.adapter(), BackUp().load({"queues": None}))
        backup = back_up(row)
    assert "1 delayed exchange" in str(plan.lines)
    assert "mine" in str(plan.warnings)
    assert [leftover["name"] for leftover in backup.skipped_queues] == ["mine"]
    saved = backup.queues.get(delayed=True)
    assert saved.name == "later"
    assert saved.messages == 2
    cluster.wait_for(lambda: cluster.queue("q")["messages"] == 1, "the first message was due")

    names = [["exchange", "/", "later", "later2"], ["queue", "/", "q", "q2"]]
    result = restore(row, backup, names=names).result
    assert result["written"] == 2
    assert result["conflicts"] == []
    cluster.wait_for(lambda: cluster.queue("q2")["messages"] == 1, "the overdue message is delivered")
    ((properties, body),) = drain(cluster, "q2")
    assert body == b"overdue"
    assert properties.headers["x-restored-from"].startswith(f"{backup.name}:/" + "/later@")

    def delayed_counts() -> dict[str, int]:
        return {queue.name: queue.messages for queue in back_up(row).queues.filter(delayed=True)}

    # A message leaves the exchange only after the queue commits it, so it may be consumed before then.
    cluster.wait_for(
        lambda: delayed_counts() == {"later": 1, "later2": 1}, "the other messages are still delayed"
    )


def test_only_the_console_can_log_in_to_a_scratch_cluster(tmp_path: Path) -> None:
    with scratch_cluster(tmp_path) as scratch:
        list(scratch.wait_until_ready())
        scratch.cluster.connector(vhost="/")().close()
        port = int(scratch.address.rpartition(":")[2]) - 20_000
        with socket.create_connection(("127.0.0.1", port)) as client, client.makefile("rb") as replies:
            # A hostile client ignores the list of mechanisms.
            client.sendall(PROTOCOL_HEADER)
            replies.read(int.from_bytes(replies.read(7)[3:]) + 1)
            properties: Table = {"capabilities": {"authentication_failure_close": True}}
            client.sendall(method_frame(0, ConnectionStartOk(properties, "PLAIN", b"\0guest\0guest")))
            assert b"ACCESS_REFUSED" in replies.read(int.from_bytes(replies.read(7)[3:]))


def test_killed_worker_leaves_no_scratch_cluster(tmp_path: Path) -> None:
    program = (
        "import pathlib, sys, time\n"
        "from brokers.adapters.embedded.scratch import scratch_cluster\n"
        "with scratch_cluster(pathlib.Path(sys.argv[1])) as scratch:\n"
        "    for _ in scratch.wait_until_ready(): pass\n"
        "    print(scratch.process.pid, flush=True)\n"
        "    time.sleep(600)\n"
    )
    owner_process = subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path)], stdout=subprocess.PIPE, cwd=PROJECT_ROOT
    )
    try:
        assert owner_process.stdout is not None
        node = int(owner_process.stdout.readline())
        (leftover,) = tmp_path.iterdir()
        with scratch_cluster(tmp_path):
            assert leftover.exists()  # It belongs to a live process.
    finally:
        owner_process.kill()
        owner_process.wait()
    until(lambda: has_exited(node), "the scratch cluster exits with its worker")
    with scratch_cluster(tmp_path):
        assert not leftover.exists()
    assert list(tmp_path.iterdir()) == []


def has_exited(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


@pytest.mark.parametrize(("limit", "key", "is_at_risk"), [(2, "a", True), (3, "a", False), (2, "b", False)])
def test_a_restore_checks_the_dead_letter_queue_that_it_creates(
    cluster: Cluster, row: Row, limit: int, key: str, is_at_risk: bool
) -> None:
    arguments = {"x-message-ttl": 10**9, "x-dead-letter-exchange": "dlx", "x-dead-letter-routing-key": "a"}
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.exchange_declare("dlx", durable=True)
        channel.queue_declare("expiring", durable=True, arguments=arguments)
        channel.queue_declare("expired", durable=True, arguments={"x-max-length": limit})
        channel.queue_bind("expired", "dlx", key)
        for _ in range(3):
            channel.basic_publish("", "expiring", b"")
        backup = back_up(row)
        channel.queue_delete("expiring")
        channel.queue_delete("expired")
        channel.exchange_delete("dlx")
    params = Restore().load({"backup": backup.name, "definitions": True, "queues": None})
    assert (
        "can displace older messages" in (Restore().plan(row, row.adapter(), params).refusal or "")
    ) == is_at_risk


def test_the_dead_letters_of_a_deleted_queue_are_restored(cluster: Cluster, row: Row) -> None:
    arguments = {
        "x-message-ttl": 0,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "full",
        "x-dead-letter-strategy": "at-least-once",
    }
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare(
            "full", durable=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"}
        )
        channel.queue_declare("source", durable=True, arguments=arguments)
        channel.basic_publish("", "source", b"dead letter")
        channel.queue_delete("source")
    backup = back_up(row)
    name = backup.queues.get(messages=1).name
    assert name in {queue.name for queue in row.adapter().logs().topology_snapshot().queues}
    restore(row, backup)
    assert [body for _, body in drain(cluster, name.removeprefix("amq."))] == [b"dead letter"]
    cluster.control.call("delete_queue", {"name": name})
