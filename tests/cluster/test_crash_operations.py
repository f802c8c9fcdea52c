"""Background operations on messages, and drills, while console services or a node are killed.

All tests share one supervised stack with continuous background traffic. Operations are started through the
web forms, and every message is accounted for.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import AMQPConnectionError

from tests.cluster.clients import connect, count
from tests.cluster.stack import ADMIN, WAIT_TIMEOUT_S, Stack
from tests.cluster.traffic import Traffic

pytestmark = pytest.mark.slow

MESSAGE_COUNT = 1200
"""The number of messages that each operation processes."""
RATE = 400
BACKED_UP_QUEUE = "saved"


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory, migrated: Path) -> Iterator[Stack]:
    """The stack under load. At teardown, no load message may be lost and no process may be left running."""
    home = tmp_path_factory.mktemp("stack") / "home"
    home.mkdir()
    shutil.copy(migrated, home / "console.sqlite3")
    running_stack = Stack(home)
    try:
        declare(running_stack, "load")
        load = Traffic("load")
        load.window = 20
        for number in range(2):
            load.publish(running_stack.ports[number:] + running_stack.ports[:number], pause=0.2)
            load.consume(running_stack.ports[number + 1 :] + running_stack.ports[: number + 1])
        yield running_stack
        counts = load.finish(WAIT_TIMEOUT_S).check()
        assert counts["confirmed"] > 1000
    finally:
        running_stack.close()


@pytest.fixture(scope="module")
def backup(stack: Stack) -> str:
    """The name of a complete backup in which the queue ``saved`` has ``MESSAGE_COUNT`` messages."""
    fill(stack, BACKED_UP_QUEUE, body=bytes(1000))
    assert stack.wait_until_finished(stack.start_operation("backups/new/"))["state"] == "done"
    (row,) = stack.rows("select name from brokers_backup where completed is not null")
    return str(row["name"])


@pytest.fixture(scope="module")
def recovery_point(stack: Stack, backup: str) -> str:
    """Enable the archive and return a recoverable time after ``backup``, formatted for the recovery form."""
    stack.session.post("/clusters/local/backups/archive/", enabled="on", base_hours=6, keep_days=7)

    def reached() -> datetime | None:
        (row,) = stack.rows("select earliest, complete from brokers_archive")
        if row["earliest"] is None or row["complete"] is None:
            return None
        earliest, complete = (datetime.fromisoformat(row[name]) for name in ("earliest", "complete"))
        # The form takes whole seconds, so the range must contain one.
        return complete if complete - earliest > timedelta(seconds=2) else None

    return f"{stack.cluster.wait_for(reached, 'something is archived', WAIT_TIMEOUT_S):%Y-%m-%dT%H:%M:%S}"


@pytest.fixture
def victim(request: pytest.FixtureRequest, stack: Stack) -> Iterator[str]:
    """The component to kill. Everything is running before and after the test."""
    yield request.param
    stack.cluster.wait_until_complete()


# Queue helpers


@contextmanager
def open_channel(stack: Stack) -> Iterator[BlockingChannel]:
    """Yield a channel on any node that accepts a connection."""

    def connected() -> pika.BlockingConnection | None:
        for name in stack.cluster.running():
            with suppress(AMQPConnectionError):
                return connect(stack.cluster, name)
        return None

    connection = stack.cluster.wait_for(connected, "a node accepts connections", WAIT_TIMEOUT_S)
    with connection:
        yield connection.channel()


def declare(stack: Stack, queue: str, **arguments: Any) -> None:
    with open_channel(stack) as channel:
        channel.queue_declare(queue, durable=True, arguments=arguments)


def fill(stack: Stack, queue: str, *, body: bytes = b"", **arguments: Any) -> None:
    """Declare the queue and commit ``MESSAGE_COUNT`` numbered messages to it."""
    with open_channel(stack) as channel:
        channel.queue_declare(queue, durable=True, arguments=arguments)
        channel.tx_select()
        for number in range(MESSAGE_COUNT):
            channel.basic_publish("", queue, b"%d " % number + body)
        channel.tx_commit()


def settle(stack: Stack, queue: str, *, reject: bool) -> None:
    """Consume all messages published by ``fill``, and acknowledge or reject them."""
    with open_channel(stack) as channel:
        for method, _, _ in channel.consume(queue):
            if method.delivery_tag == MESSAGE_COUNT:
                break
        if reject:
            channel.basic_nack(MESSAGE_COUNT, multiple=True, requeue=False)
        else:
            channel.basic_ack(MESSAGE_COUNT, multiple=True)
        channel.cancel()


def drain_queue(stack: Stack, queue: str) -> list[tuple[int, dict[str, Any]]]:
    """Empty the queue and return the number and headers of each message."""
    received = []
    with open_channel(stack) as channel:
        remaining = count(channel, queue)
        for _, properties, body in channel.consume(queue, auto_ack=True) if remaining else ():
            received.append((int(body.split()[0]), properties.headers or {}))
            remaining -= 1
            if not remaining and not (remaining := count(channel, queue)):
                break
    return received


def create_dead_letters(stack: Stack, suffix: str) -> str:
    """Create a queue of dead letters from ``work.<suffix>`` and return its name.

    Dead lettering is at-least-once, so the queue may contain duplicates if the leader changes, as it can on a
    busy machine.
    """
    dlq = f"dead.{suffix}"
    declare(stack, dlq)
    arguments: dict[str, Any] = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dlq}
    fill(stack, f"work.{suffix}", **arguments)
    settle(stack, f"work.{suffix}", reject=True)

    def all_dead_lettered() -> bool:
        return not stack.cluster.queue(f"work.{suffix}")["messages"] and (
            stack.cluster.queue(dlq)["ready"] >= MESSAGE_COUNT
        )

    stack.cluster.wait_for(all_dead_lettered, "all messages are dead-lettered", WAIT_TIMEOUT_S)
    return dlq


def has_removed_selected(stack: Stack, dlq: str, row: dict[str, Any]) -> bool:
    """Return whether every message that the operation selected has left the queue. Later ones may remain."""
    remaining = stack.cluster.control.call("browse", {"name": dlq, "count": 500})["messages"]
    return all(message["position"] >= row["params"]["until"] for message in remaining)


def kill(stack: Stack, victim: str, queue: str) -> None:
    """Kill the services and the web server, or the leader of ``queue``."""
    for program in ("services", "web") if victim == "console" else (stack.cluster.leader(queue),):
        stack.kill(program)


def assert_succeeded(stack: Stack, number: int, units: int | None = MESSAGE_COUNT) -> dict[str, Any]:
    """Wait for an operation, assert that it succeeded with a complete audit record, and return its row."""
    row = stack.wait_until_finished(number)
    assert row["state"] == "done", row
    assert row["error"] == "", row
    assert row["progress"] == 100, row
    assert row["created"] <= row["started"] <= row["finished"]
    assert row["lease"] == ""
    assert row["leased_until"] is None
    assert row["plan"]["lines"]
    assert row["step"]
    (user,) = stack.rows("select username from accounts_user where id = ?", row["created_by_id"])
    assert user["username"] == ADMIN[0]
    if units is not None:
        assert row["finished_units"] == units
        assert row["total_units"] == units
    return row


def backup_created_by(stack: Stack, number: int) -> tuple[str, dict[str, int]]:
    """Return the name of the backup that an operation created, and its message count per queue."""
    (backup_row,) = stack.rows("select name from brokers_backup where operation_id = ?", number)
    document = json.loads((stack.home / "backups" / backup_row["name"] / "manifest.json").read_text())
    return backup_row["name"], {queue["name"]: queue["messages"] for queue in document["manifest"]["queues"]}


def accounts_for_all_messages(row: dict[str, Any], *, exactly: bool) -> bool:
    """Return whether a redrive or discard counted every message as either done or of unknown outcome."""
    result = row["result"]
    assert row["finished_units"] == result["done"]
    return result["done"] + result["not_found"] == row["params"]["count"] and not (
        exactly and result["not_found"]
    )


def assert_all_present(received: list[tuple[int, dict[str, Any]]]) -> Counter[int]:
    """Assert that every message number was received, and return the count of each."""
    counts = Counter(number for number, _ in received)
    assert set(counts) == set(range(MESSAGE_COUNT))
    return counts


# Tests


@pytest.mark.parametrize("victim", ["console", "node"], indirect=True)
def test_redrive_and_replay(stack: Stack, victim: str) -> None:
    rng = random.Random(victim)
    dlq = create_dead_letters(stack, victim)
    source = f"done.{victim}"
    copies = f"again.{victim}"
    fill(stack, source)
    settle(stack, source, reject=False)
    declare(stack, copies)

    term = stack.cluster.queue(dlq)["term"]
    redrive = stack.start_operation(f"dead-letters/~2F/{dlq}/redrive/", rate=RATE, stop_after="")
    replay = stack.start_operation(f"queues/~2F/{source}/replay/", to="queue", to_queue=copies, rate=RATE)
    watched = rng.choice([redrive, replay])
    stack.wait_for_progress(watched, rng.uniform(0.1, 0.6))
    kill(stack, victim, dlq if watched == redrive else source)

    row = assert_succeeded(stack, redrive, None)
    same_leader = stack.cluster.queue(dlq)["term"] == term
    assert accounts_for_all_messages(row, exactly=same_leader)
    received = drain_queue(stack, f"work.{victim}")
    assert_all_present(received)
    deliveries_by_position = Counter(headers["x-redriven-position"] for _, headers in received)
    assert len(deliveries_by_position) == row["params"]["count"]
    assert set(deliveries_by_position.values()) == {1}
    assert not any("x-redrive-duplicate" in headers for _, headers in received)
    assert has_removed_selected(stack, dlq, row)

    row = assert_succeeded(stack, replay)
    received = drain_queue(stack, copies)
    counts = assert_all_present(received)
    origins = [headers["x-replayed-from"] for _, headers in received]
    assert {origin["replay"] for origin in origins} == {row["params"]["replay"]}
    assert set(Counter(origin["position"] for origin in origins).values()) == set(counts.values())
    assert row["result"]["published"] >= MESSAGE_COUNT
    assert set(counts.values()) == {1}


@pytest.mark.parametrize("victim", ["console", "node"], indirect=True)
def test_backup_and_restore(stack: Stack, victim: str, backup: str) -> None:
    rng = random.Random(victim)
    prefix = f"{victim}."
    with stack.paused("services"):
        # Rate-limit both before they start, or they would finish before anything is killed.
        backup_id = stack.start_operation("backups/new/")
        stack.set_rate_limit(backup_id, 600_000)
        form = {"scope": "all", "name_prefix": prefix, "typed": "Local cluster"}
        restore = stack.start_operation(f"backups/of/{backup}/restore/", **form)
        stack.set_rate_limit(restore, RATE)
    watched = rng.choice([backup_id, restore])
    stack.wait_for_progress(watched, rng.uniform(0.1, 0.6))
    kill(stack, victim, BACKED_UP_QUEUE if watched == backup_id else f"{prefix}{BACKED_UP_QUEUE}")

    row = assert_succeeded(stack, backup_id, None)
    assert row["result"]["removed_messages"] == 0
    name, messages = backup_created_by(stack, backup_id)
    assert messages[BACKED_UP_QUEUE] == MESSAGE_COUNT
    verify = stack.start_operation(f"backups/of/{name}/verify/")

    row = assert_succeeded(stack, restore, None)
    received = drain_queue(stack, f"{prefix}{BACKED_UP_QUEUE}")
    assert set(assert_all_present(received).values()) == {1}
    assert row["result"]["written"] == row["total_units"]
    assert assert_succeeded(stack, verify, None)["result"]["messages"] == sum(messages.values())


@pytest.mark.parametrize("victim", ["console", "node"], indirect=True)
def test_verify_discard_and_export(stack: Stack, victim: str, backup: str) -> None:
    rng = random.Random(victim)
    dlq = create_dead_letters(stack, f"no.{victim}")
    verify = stack.start_operation(f"backups/of/{backup}/verify/")
    term = stack.cluster.queue(dlq)["term"]
    discard = stack.start_operation(f"dead-letters/~2F/{dlq}/discard/", rate=RATE, typed=dlq)
    export = stack.start_operation(f"dead-letters/~2F/{BACKED_UP_QUEUE}/export/", rate=RATE)
    watched = rng.choice([discard, export])
    stack.wait_for_progress(watched, rng.uniform(0.1, 0.6))
    kill(stack, victim, dlq if watched == discard else BACKED_UP_QUEUE)
    row = assert_succeeded(stack, discard, None)
    assert accounts_for_all_messages(row, exactly=stack.cluster.queue(dlq)["term"] == term)
    assert has_removed_selected(stack, dlq, row)
    assert drain_queue(stack, f"work.no.{victim}") == []
    assert_succeeded(stack, export)
    lines = (stack.home / "exports" / f"{export}.jsonl").read_text().splitlines()
    assert [int(json.loads(line)["payload"].split()[0]) for line in lines] == list(range(MESSAGE_COUNT))
    assert_succeeded(stack, verify, None)
    assert list((stack.home / "verify").iterdir()) == []


def test_drill_and_recovery(stack: Stack, recovery_point: str) -> None:
    drill = stack.start_operation("nodes/node3/drill/", fault="pause", lost=0, typed="node3")

    def has_fault_started() -> bool:
        row = stack.operation(drill)
        return row["finished"] is not None or (row["cursor"].get("fault") or {}).get("begun", False)

    stack.cluster.wait_for(has_fault_started, "node3 is paused", WAIT_TIMEOUT_S)
    recovery = stack.start_operation(
        "backups/archive/recover/", at=recovery_point, scope="all", confirmed="yes"
    )
    stack.cluster.wait_for(
        lambda: stack.operation(recovery)["state"] != "confirmed",
        "a worker has started the recovery",
        WAIT_TIMEOUT_S,
    )
    kill(stack, "console", BACKED_UP_QUEUE)

    row = stack.wait_until_finished(drill)
    if row["state"] == "failed":
        assert "The fault was rolled back" in row["error"]
    else:
        assert assert_succeeded(stack, drill, None)["result"]["lost"] == 0
    stack.cluster.wait_until_complete()
    remaining = [
        queue["name"] for queue in stack.cluster.snapshot()["queues"] if "mqconsole.drill" in queue["name"]
    ]
    assert remaining == []

    assert_succeeded(stack, recovery, None)
    assert backup_created_by(stack, recovery)[1][BACKED_UP_QUEUE] == MESSAGE_COUNT


def test_web_server_killed_while_accepting_an_operation(stack: Stack) -> None:
    """The operation runs completely or not at all. It is never left half started."""
    rng = random.Random("order")
    dlq = create_dead_letters(stack, "order")
    before = len(stack.rows("select id from brokers_operation"))
    for delay in (rng.uniform(0.0, 0.03), rng.uniform(0.03, 0.1)):
        pid = stack.pid("web")
        timer = threading.Timer(delay, os.kill, (pid, signal.SIGKILL))
        timer.start()
        with suppress(OSError, HTTPException):
            stack.start_operation(f"dead-letters/~2F/{dlq}/redrive/", stop_after="")
        timer.join()
        stack.wait_for_restart("web", pid)
        stack.session.get("/")
        operations = stack.rows("select id from brokers_operation order by id")[before:]
        for operation in operations:
            assert_succeeded(stack, operation["id"], None)
        if operations:
            break
    received = drain_queue(stack, "work.order")
    remaining = drain_queue(stack, dlq)
    assert bool(received) == bool(operations)
    assert_all_present(received or remaining)
