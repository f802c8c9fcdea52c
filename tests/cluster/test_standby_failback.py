"""Losing a site and failing back, and rehearsing it, on real nodes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final

import pika
import pytest
from django.core.management import CommandError, call_command

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.embedded.scratch import ScratchCluster
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.features.standby import temporary_site
from brokers.features.standby.operations import rehearse
from brokers.features.standby.operations.rejoin import Rejoin, RejoinParameters
from brokers.framework.operations import runner, worker
from brokers.models import Backup, Operation
from brokers.models import Cluster as ClusterRow
from tests.cluster.clients import channel_on, count
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S, until

NODE: Final = "node1"
ONE_DAY_MS: Final = 86_400_000


class Site:
    """A one-node cluster without a console, and the ``mqconsole`` command on its machine."""

    def __init__(self, cluster: Cluster, store: Path) -> None:
        self.cluster = cluster.start()
        self.home = cluster.config.home
        self.adapter = EmbeddedCluster(self.home)
        self.standby = self.adapter.standby()
        self.channel = partial(channel_on, cluster, NODE)
        settings = {
            "MQ_HOME": str(self.home),
            "MQ_BACKUPS": str(store),
            "MQ_BACKUP_KEY": "the key of both sites",
        }
        self._env = {name: value for name, value in os.environ.items() if name != "DATABASE_URL"} | settings

    def start_command(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "mqconsole", *arguments],
            cwd=PROJECT_ROOT,
            env=self._env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def command(self, *arguments: str) -> Any:
        """Run a command that must succeed and print one JSON value, and return that value."""
        with self.start_command(*arguments, "--json") as process:
            try:
                output, errors = process.communicate(timeout=4 * WAIT_TIMEOUT_S)
            finally:
                process.kill()
        assert process.returncode == 0, errors
        return json.loads(output)

    def publish(self, queue: str, numbers: Iterable[int], exchange: str = "") -> list[bytes]:
        """Publish one message per number, and return the bodies after they are confirmed."""
        bodies = [json.dumps({queue: number}).encode() for number in numbers]
        properties = pika.BasicProperties(delivery_mode=2, headers={"x-delay": ONE_DAY_MS})
        with self.channel() as channel:
            channel.confirm_delivery()
            channel.queue_declare(queue, durable=True)
            if exchange:
                arguments = {"x-delayed-type": "direct"}
                channel.exchange_declare(exchange, "x-delayed-message", durable=True, arguments=arguments)
                channel.queue_bind(queue, exchange, queue)
            for body in bodies:
                channel.basic_publish(exchange, queue, body, properties)
        return bodies

    def consume(self, queue: str, messages: int | None = None) -> list[bytes]:
        """Take ``messages`` from ``queue``, by default all, and return their bodies once the acks are stored."""
        with self.channel() as channel:
            channel.tx_select()  # Only a transaction confirms acks, and the site may be killed next.
            bodies = []
            for _ in range(count(channel, queue) if messages is None else messages):
                method, _properties, body = channel.basic_get(queue)
                channel.basic_ack(method.delivery_tag)
                bodies.append(body)
            channel.tx_commit()
        return bodies

    def wait_for_messages(self, queue: str, messages: int) -> None:
        self.cluster.wait_for(
            lambda: self.cluster.queue(queue)["messages"] == messages and self.standby.status().promotable,
            f"the standby has {messages} messages in {queue}",
        )

    def delayed_messages(self, exchange: str) -> int | None:
        return self.adapter.messages().delayed_summary(("/", exchange)).messages


@pytest.fixture
def sites(make_cluster: Callable[..., Cluster], tmp_path: Path) -> tuple[Site, Site]:
    return Site(make_cluster(1), tmp_path / "backups"), Site(make_cluster(1), tmp_path / "backups")


@pytest.fixture
def pair(sites: tuple[Site, Site], db: None, settings: Any, tmp_path: Path) -> tuple[Site, Site]:
    """A primary and its standby with 20 orders, for commands that run in this process."""
    primary, standby = sites
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    primary.publish("orders", range(20))
    standby.standby.follow(primary.standby.invite().invitation)
    standby.wait_for_messages("orders", 20)
    return sites


@pytest.mark.slow
def test_every_confirmed_message_survives_a_failover_and_the_failback(sites: tuple[Site, Site]) -> None:
    first, second = sites
    confirmed = first.publish("orders", range(100))
    first.publish("reminders", range(2), "later")
    second.command("standby", "follow", first.command("standby", "invite")["invitation"])
    confirmed += first.publish("orders", range(100, 150))
    consumed = first.consume("orders", 30)
    second.wait_for_messages("orders", 120)

    rehearsal = second.command("standby", "rehearse")
    assert rehearsal["state"] == "done"
    assert rehearsal["queues"] == 2
    assert rehearsal["messages"] == 122
    assert min(rehearsal["promotion_s"], rehearsal["copy_s"]) > 0 <= rehearsal["recovery_point_s"]
    assert not list((second.home / "verify").iterdir())
    assert first.standby.status().is_active
    # The restore below must also work on a site that has never rehearsed, and therefore has no database.
    for path in second.home.glob("console.sqlite3*"):
        path.unlink()

    # The primary confirms messages that cannot reach the standby, and is then lost.
    second.cluster.kill(NODE)
    confirmed += first.publish("orders", range(150, 175)) + first.publish("refunds", range(10))
    consumed += first.consume("refunds", 4)
    first.publish("reminders", range(2, 5), "later")
    first.cluster.kill(NODE)
    second.cluster.restart(NODE)
    second.command("standby", "promote", "--yes")
    confirmed += second.publish("orders", range(175, 200))
    consumed += second.consume("orders", 50)

    first.cluster.restart(NODE)
    with first.start_command("standby", "rejoin", "--yes") as killed:
        until(lambda: any(first.home.glob("verify/scratch-*")) or killed.poll() is not None, "it verifies")
        killed.kill()
    assert first.standby.status().role == "fenced"
    rejoined = first.command("standby", "rejoin", "--yes")
    backup = rejoined["backup"]
    assert rejoined["operation"] == 1
    assert rejoined["messages"] == 25 + 6 + 3
    assert first.standby.status().role == "standby"

    match = first.command("backup", "search", backup, "orders=160")
    assert match["queue"] == "orders"
    assert match["payload"] == '{"orders": 160}'
    assert second.command("restore", backup, "--no-definitions")["written"] == 34

    first.wait_for_messages("refunds", 6)
    first.command("standby", "switchover", "--yes")
    consumed += first.consume("orders") + first.consume("refunds")
    assert Counter(consumed) == Counter(confirmed)
    assert first.delayed_messages("later") == 5
    assert second.standby.status().role == "standby"


class Killed(BaseException):
    """Ends an attempt without letting the worker record anything."""


def test_a_rejoin_resumes_after_every_step_and_discards_nothing_without_a_verified_backup(
    pair: tuple[Site, Site], settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = pair
    settings.MQ_HOME = first.home
    row = ClusterRow.objects.get(slug="local")
    with pytest.raises(CommandError, match="Only a former primary"):
        call_command("standby", "rejoin")
    second.cluster.kill(NODE)
    first.publish("orders", range(20, 27))
    until(
        lambda: "no contact" in (Rejoin().plan(row, first.adapter, RejoinParameters()).refusal or ""),
        "the refusal explains the wait",
    )
    first.cluster.kill(NODE)
    second.cluster.restart(NODE)
    second.standby.promote(second.standby.status().epoch)
    first.cluster.restart(NODE)
    until(lambda: first.standby.status().role == "fenced", "the former primary is fenced")

    def damage_backup(operation: Operation) -> None:
        for file in Path(settings.MQ_BACKUPS).glob("*/queues/*/*") if "messages" in operation.cursor else ():
            file.write_bytes(bytes(file.stat().st_size))

    failed = runner.plan_and_confirm(Rejoin(), row, {})
    worker.run_to_completion(failed, damage_backup)
    assert failed.state == Operation.State.FAILED
    assert failed.result["backup"] is None
    assert first.standby.status().role == "fenced"

    operation = runner.plan_and_confirm(Rejoin(), row, {})
    notes = set()

    def kill_once_per_step(current: Operation) -> None:
        if current.state in Operation.OPEN_STATES and current.step not in notes:
            notes.add(current.step)
            raise Killed

    def kill_before_recording_the_result(*arguments: object) -> None:
        monkeypatch.undo()
        raise Killed

    monkeypatch.setattr(worker, "verify_outcome", kill_before_recording_the_result)
    while operation.state in Operation.OPEN_STATES:
        try:
            worker.run_to_completion(operation, kill_once_per_step)
        except Killed:
            Operation.objects.filter(pk=operation.pk).update(lease="", leased_until=None)
    assert operation.state == Operation.State.DONE, operation.error
    assert "rejoining" in notes
    backup = Backup.objects.get(name=operation.result["backup"])
    assert backup.messages == 7
    assert backup.scheduled is False
    assert backup.verified is not None
    assert not row.complete_backups().exists()


def test_a_rehearsal_reports_a_copy_that_differs_and_needs_disk_space(
    pair: tuple[Site, Site], settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary, standby = pair
    settings.MQ_HOME = primary.home
    with pytest.raises(CommandError, match="runs on the standby"):
        call_command("standby", "rehearse")
    settings.MQ_HOME = standby.home
    with monkeypatch.context() as patch:
        patch.setattr(temporary_site, "MESSAGE_OVERHEAD_BYTES", 1 << 50)
        with pytest.raises(CommandError, match="must leave"):
            call_command("standby", "rehearse")

    def promote_and_lose_messages(copy: ScratchCluster, queue: tuple[str, str]) -> float:
        seconds = temporary_site.promote_and_publish(copy, queue)
        copy.cluster.topology().purge(queue)
        return seconds

    monkeypatch.setattr(rehearse, "promote_and_publish", promote_and_lose_messages)
    with pytest.raises(CommandError, match="has 0 messages instead of 21"):
        call_command("standby", "rehearse")
    assert not list((standby.home / "verify").iterdir())
    primary.publish("orders", [20])
    standby.wait_for_messages("orders", 21)
