"""Finding, grouping, redriving and discarding dead letters, including node and caller failures."""

from __future__ import annotations

import base64
import json
import threading
import time
from dataclasses import replace
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers import models
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.errors import NotFound
from brokers.embedded.engine.control.protocol import ControlError
from brokers.features.dead_letters.operations import Discard, Redrive, RedriveParameters
from brokers.features.messages.operations.replay import ReplayOperation
from brokers.framework.operations.base import OperationType
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.plans import refusal_of
from tests.timeouts import WAIT_TIMEOUT_S

WORK = "work"
DLQ = "work.dead"


def reject(channel: BlockingChannel, queue: str, count: int) -> None:
    """Reject the next ``count`` messages without requeuing them."""
    for method, _, _ in channel.consume(queue):
        channel.basic_reject(method.delivery_tag, requeue=False)
        if method.delivery_tag == count:
            break
    channel.cancel()


def create_dead_letters(cluster: Cluster, count: int, work: str = WORK, dead: str = DLQ) -> None:
    """Publish ``count`` messages of three kinds through an exchange and reject them all."""
    with channel_on(cluster, cluster.names[0]) as channel:
        channel.exchange_declare("shop", "topic", durable=True)
        channel.queue_declare(dead, durable=True)
        channel.queue_declare(
            work,
            durable=True,
            arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead},
        )
        channel.queue_bind(work, "shop", "order.#")
        channel.confirm_delivery()
        for n in range(count):
            kind = n % 3
            key = "order.new" if kind else f"order.{n}.paid"
            error = {"x-exception": f"customer {n} is unknown"} if kind == 1 else {}
            body = json.dumps({"id": n, "total": 3}).encode() if kind < 2 else b"\xff\xfe%d" % n
            channel.basic_publish("shop", key, body, pika.BasicProperties(headers=error, message_id=str(n)))
        reject(channel, work, count)
    cluster.wait_for(lambda: cluster.queue(dead)["ready"] == count, "all messages are dead-lettered")


def call(cluster: Cluster, method: str, name: str, **params: Any) -> dict[str, Any]:
    response: dict[str, Any] = cluster.control.call(method, {"name": name, **params}, timeout=WAIT_TIMEOUT_S)
    return response


def redrive_all(cluster: Cluster, name: str, **params: Any) -> int:
    """Redrive in batches of 25 until none remain. Return the number of redriven messages."""
    cursor = params.pop("from", 0)
    sent = 0
    while cursor is not None:
        response = call(cluster, "redrive", name, **{"count": 25, "from": cursor, **params})
        sent += response["done"]
        cursor = response["next"]
    return sent


def test_a_queue_reports_the_reason_for_its_dead_letters(cluster: Cluster) -> None:
    create_dead_letters(cluster, 3, "reason", "reason.dead")
    adapter = EmbeddedCluster(cluster.config.home)
    cluster.wait_for(
        lambda: adapter.queue("/", "reason").dead_letter_reason == "rejected", "the reason is known"
    )


def wait_for_count(cluster: Cluster, name: str, count: int) -> None:
    """Wait until a queue reports ``count`` messages. Statistics are updated with a delay."""
    cluster.wait_for(lambda: cluster.queue(name)["messages"] == count, f"{name} has {count} messages")


def drain_queue(cluster: Cluster, name: str) -> list[tuple[Any, Any, bytes]]:
    messages = []
    with channel_on(cluster, cluster.running()[0]) as channel:
        while (message := channel.basic_get(name, auto_ack=True))[0] is not None:
            messages.append(message)
    return messages


def test_dead_letters_are_found_grouped_and_redriven_to_their_origin(cluster: Cluster) -> None:
    create_dead_letters(cluster, 90)
    for node in cluster.names:
        rows = cluster.control.call("dead_letter_queues", node=node)["queues"]
        row = next(row for row in rows if row["name"] == DLQ)
        assert row["sources"] == [WORK]
        assert row["holds_dead"] is True
    groups = call(cluster, "dead_letter_groups", DLQ)
    assert groups["counted"] == 90
    assert groups["group_count"] == 3
    assert [row["count"] for row in groups["groups"]] == [30, 30, 30]
    paid = next(row for row in groups["groups"] if row["routing_key"] == "order.#.paid")
    assert paid["reason"] == "rejected"
    assert paid["queue"] == WORK
    assert paid["shape"] == "JSON {id, total}"
    unknown = next(row for row in groups["groups"] if row["exception"])
    assert unknown["exception"] == "customer # is unknown"
    assert sum(bucket["count"] for bucket in groups["over_time"]) == 90

    page = call(cluster, "browse", DLQ, groups=[unknown["id"]], count=10)
    assert [row["properties"]["message_id"] for row in page["messages"]] == [
        str(3 * n + 1) for n in range(10)
    ]
    next_page = call(cluster, "browse", DLQ, groups=[unknown["id"]], count=10, **{"from": page["next"]})
    assert next_page["messages"][0]["properties"]["message_id"] == "31"
    assert cluster.queue(DLQ)["ready"] == 90

    assert redrive_all(cluster, DLQ, run="first", groups=[unknown["id"]]) == 30
    wait_for_count(cluster, DLQ, 60)
    assert call(cluster, "dead_letter_groups", DLQ)["group_count"] == 2
    assert redrive_all(cluster, DLQ, run="second") == 60
    wait_for_count(cluster, DLQ, 0)
    received = drain_queue(cluster, WORK)
    assert sorted(int(p.message_id) for _, p, _ in received) == list(range(90))
    method, properties, _ = received[0]
    assert method.exchange == "shop"
    assert method.routing_key == "order.new"
    assert properties.headers["x-redriven-from"] == DLQ
    assert properties.headers["x-redrive-id"] == "first"
    assert properties.headers["x-death"][0]["queue"] == WORK
    assert not any("x-redrive-duplicate" in p.headers for _, p, _ in received)


def test_a_confined_redrive_does_not_follow_a_forged_x_death_header(cluster: Cluster) -> None:
    create_dead_letters(cluster, 3, "own", "own.dead")
    with channel_on(cluster, cluster.names[0]) as channel:
        channel.queue_declare("foreign", durable=True)
        channel.confirm_delivery()
        forged = pika.BasicProperties(headers={"x-death": [{"queue": "foreign", "reason": "rejected"}]})
        channel.basic_publish("", "own.dead", b"injected", forged)
    response = call(cluster, "redrive", "own.dead", run="confined", allowed_origins=["own"])
    assert response["done"] == 3
    assert response["kept"] == {"from a queue not included in the plan": 1}
    assert drain_queue(cluster, "foreign") == []


def test_readdressed_messages_lose_their_other_routing_keys(cluster: Cluster) -> None:
    with channel_on(cluster, cluster.names[0]) as channel:
        for name in ("addressed", "readdressed"):
            channel.queue_declare(name, durable=True)
        channel.confirm_delivery()
        channel.basic_publish("", "addressed", b"", pika.BasicProperties(headers={"CC": ["payroll"]}))
    target: dict[str, Any] = {"to_queue": "readdressed", "is_readdressed": True}
    call(cluster, "replay_start", "addressed", id="readdress_to_queue", first=0, end=1, **target)
    assert redrive_all(cluster, "addressed", run="readdress_to_queue", **target) == 1
    cluster.wait_for(lambda: cluster.queue("readdressed")["messages"] == 2, "both messages have arrived")
    rows = call(cluster, "browse", "readdressed")["messages"]
    assert [(row["routing_key"], "CC" in row["headers"]) for row in rows] == [("readdressed", False)] * 2


def test_dead_letters_are_edited_redriven_elsewhere_and_discarded(cluster: Cluster) -> None:
    create_dead_letters(cluster, 9, "work2", "dead2")
    rows = call(cluster, "browse", "dead2")["messages"]
    first_position = rows[0]["position"]
    edit = {"payload": '{"id": 7}', "properties": {"content_type": "application/json", "headers": {"a": 1}}}
    response = call(cluster, "redrive", "dead2", run="edit", positions=[first_position], edit=edit)
    assert response["done"] == 1
    assert json.loads(response["originals"][0]["payload"]) == {"id": 0, "total": 3}
    (_, properties, body) = drain_queue(cluster, "work2")[0]
    assert body == b'{"id": 7}'
    assert properties.content_type == "application/json"
    assert properties.headers["a"] == 1
    assert properties.headers["x-death"][0]["queue"] == "work2"

    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("other", durable=True)
    second_position = rows[1]["position"]
    call(
        cluster, "redrive", "dead2", run="away", positions=[second_position], exchange="", routing_key="other"
    )
    assert [p.message_id for _, p, _ in drain_queue(cluster, "other")] == ["1"]
    unroutable = call(cluster, "redrive", "dead2", run="nowhere", exchange="", routing_key="no such queue")
    assert unroutable["done"] == 0
    assert unroutable["kept"] == {"unroutable (no matching queue)": 7}
    with pytest.raises(ControlError, match="exchange '.*' not found"):
        call(cluster, "redrive", "dead2", run="bad", exchange="no such exchange")
    with pytest.raises(ControlError, match="single message"):
        call(cluster, "redrive", "dead2", run="bad", edit=edit)

    discarded = call(cluster, "discard", "dead2", run="bin", positions=[rows[2]["position"]])
    assert discarded["done"] == 1
    assert call(cluster, "discard", "dead2", run="all")["done"] == 6
    wait_for_count(cluster, "dead2", 0)
    assert drain_queue(cluster, "work2") == []


def test_redrive_skips_unacked_messages_and_counts_returning_ones(cluster: Cluster) -> None:
    create_dead_letters(cluster, 12, "work3", "dead3")
    with channel_on(cluster, "node2") as channel:
        channel.basic_get("dead3")
        end = call(cluster, "browse", "dead3")["end"]
        response = call(cluster, "redrive", "dead3", run="held", until=end, watch=end)
        assert response["done"] == 11
        assert response["kept"] == {"held by consumers": 1}
        reject(channel, "work3", 12)
        cluster.wait_for(
            lambda: call(cluster, "browse", "dead3")["end"] == end + 11,
            "the messages are dead-lettered again",
        )
        response = call(cluster, "redrive", "dead3", run="held", until=end, watch=end, **{"from": end})
        assert response["done"] == 0
        assert response["returned"] == 11


def test_messages_dead_lettered_again_to_another_queue_are_counted(cluster: Cluster) -> None:
    create_dead_letters(cluster, 30, "work5", "dead5")
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("grave5", durable=True)
        for n in range(5):
            channel.basic_publish("", "grave5", b"not of this run %d" % n)
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "grave5"}
        channel.queue_declare("retry5", durable=True, arguments=arguments)
    before = time.time()
    response = call(cluster, "redrive", "dead5", run="again", exchange="", routing_key="retry5")
    assert response["done"] == 30
    assert response["reached"] == ["grave5"]
    returned = call(cluster, "count_returned", "grave5", run="again", since=int(1000 * before) - 5000)
    assert returned["returned"] == 0
    with channel_on(cluster, "node2") as channel:
        for method, _, _ in channel.consume("retry5"):
            if method.delivery_tag == 30:
                break
        channel.basic_nack(30, multiple=True, requeue=False)
        channel.cancel()
    cluster.wait_for(lambda: cluster.queue("grave5")["ready"] == 35, "the messages are dead-lettered again")
    assert (
        call(cluster, "count_returned", "grave5", run="again", **{"from": returned["watched"]})["returned"]
        == 30
    )
    assert call(cluster, "count_returned", "grave5", run="another", since=0)["returned"] == 0


def test_large_body_can_be_edited_or_preserved(cluster: Cluster) -> None:
    body = b"a" * (3 << 20)
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("dead6", durable=True)
        channel.queue_declare("to6", durable=True)
        for _ in range(2):
            channel.basic_publish("", "dead6", body, pika.BasicProperties(headers={"a": 1}))
    params = {"exchange": "", "routing_key": "to6"}
    edit: dict[str, Any] = {"payload": "b" * (3 << 20), "properties": {"headers": {"a": 2}}}
    response = call(cluster, "redrive", "dead6", run="large", positions=[0], edit=edit, **params)
    assert response["originals"][0]["payload"] == body.decode()
    edit = {"payload": None, "properties": {"headers": {"a": 3}}}
    call(cluster, "redrive", "dead6", run="header", positions=[1], edit=edit, **params)
    edited = [(properties.headers["a"], text) for _, properties, text in drain_queue(cluster, "to6")]
    assert edited == [(2, b"b" * (3 << 20)), (3, body)]


@pytest.mark.slow
def test_body_larger_than_max_response_is_read_in_chunks(cluster: Cluster) -> None:
    body = bytes(range(256)) * (52 << 12)
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("dead8", durable=True)
        for payload in (b"before", body, b"behind"):
            channel.basic_publish("", "dead8", payload)
    adapter = EmbeddedCluster(cluster.config.home)
    messages: list[Any] = []
    cursor: int | None = 0
    while cursor is not None:
        page = adapter.browser().scan(
            ("/", "dead8"), MessageSelection(end=3), count=10, max_bytes=1 << 40, resume_at=cursor
        )
        messages += page.messages
        cursor = page.resume_at
    assert [(row["payload_bytes"], row["truncated"]) for row in messages] == [
        (6, False), (len(body), True), (6, False),
    ]  # fmt: skip
    assert b"".join(adapter.messages().body(("/", "dead8"), 1)) == body
    for node in cluster.names:
        piece = call(cluster, "body", "dead8", node=node, position=1, **{"from": len(body) - 3})
        assert piece == {"data": base64.b64encode(body[-3:]).decode(), "bytes": len(body)}
    total = adapter.browser().count(("/", "dead8"), MessageSelection(end=2))
    assert total.messages == 2
    assert total.body_bytes == 6 + len(body)


def test_redrive_and_restore_bypass_deduplication(cluster: Cluster) -> None:
    """This covers redrives with and without edits, and restores."""
    dedup_arguments = {"x-message-deduplication": True}
    dlx_arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead7"}
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.exchange_declare("once7", "fanout", durable=True, arguments=dedup_arguments)
        channel.queue_declare("dead7", durable=True)
        channel.queue_declare("work7", durable=True, arguments={**dedup_arguments, **dlx_arguments})
        channel.queue_bind("work7", "once7")
        for n in range(6):
            headers = {"x-deduplication-header": str(n)}
            channel.basic_publish("once7", "", b"%d" % n, pika.BasicProperties(headers=headers))
        reject(channel, "work7", 6)
    cluster.wait_for(lambda: cluster.queue("dead7")["ready"] == 6, "all messages are dead-lettered")
    edit = {"payload": None, "properties": {"headers": {"x-deduplication-header": "0"}}}
    first = call(cluster, "browse", "dead7")["messages"][0]["position"]
    assert call(cluster, "redrive", "dead7", run="edited", positions=[first], edit=edit)["done"] == 1
    assert redrive_all(cluster, "dead7", run="others") == 5
    wait_for_count(cluster, "work7", 6)

    node = cluster.leader("work7")
    (opened,) = cluster.control.call("backup_open", {"queues": [["/", "work7"]]}, node=node)["queues"]
    saved = cluster.control.call(
        "backup_read", {"identity": opened["identity"], "runs": opened["runs"]}, node=node
    )
    assert len(drain_queue(cluster, "work7")) == 6
    batch = {"origin": "8" * 16, "serial": 1, "data": saved["data"]}
    assert call(cluster, "backup_write", "work7", node=node, mark="a backup", **batch)["written"] == 6
    assert sorted(body for _, _, body in drain_queue(cluster, "work7")) == [b"%d" % n for n in range(6)]


def test_search_results_are_moved_with_original_exchange_and_routing_key(cluster: Cluster) -> None:
    create_dead_letters(cluster, 90, "work9", "dead9")
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("elsewhere", durable=True)
    matches = call(cluster, "browse", "dead9", search="id=4*")["messages"]
    assert [row["properties"]["message_id"] for row in matches] == [
        "4",
        "40",
        "42",
        "43",
        "45",
        "46",
        "48",
        "49",
    ]
    assert call(cluster, "browse_count", "dead9", search="order.new id=4*")["count"] == 5
    assert redrive_all(cluster, "dead9", run="move", search="id=4*", to_queue="elsewhere") == 8
    moved = drain_queue(cluster, "elsewhere")
    assert {(method.exchange, method.routing_key.partition(".")[0]) for method, _, _ in moved} == {
        ("shop", "order")
    }
    wait_for_count(cluster, "dead9", 82)
    with pytest.raises(ControlError, match="queue 'nowhere' not found"):
        call(cluster, "redrive", "dead9", run="nowhere", to_queue="nowhere")


def test_retried_redrive_call_sends_no_duplicates(cluster: Cluster) -> None:
    create_dead_letters(cluster, 30, "work4", "dead4")
    first = call(cluster, "redrive", "dead4", run="same", count=10)
    again = call(cluster, "redrive", "dead4", run="same", count=10, may_be_duplicate=True)
    assert first == again
    wait_for_count(cluster, "dead4", 20)
    wait_for_count(cluster, "work4", 10)


def test_redrive_loses_nothing_when_leader_is_killed(cluster: Cluster) -> None:
    create_dead_letters(cluster, 200)
    leader = cluster.leader(DLQ)
    sent = 0
    cursor: int | None = 0
    may_be_duplicate = False
    killer = threading.Thread(target=cluster.kill, args=(leader,))
    while cursor is not None:
        if sent >= 40 and not killer.ident:
            killer.start()
        try:
            response = call(
                cluster,
                "redrive",
                DLQ,
                run="crash",
                count=20,
                may_be_duplicate=may_be_duplicate,
                **{"from": cursor},
            )
        except ControlError:
            may_be_duplicate = True
            continue
        may_be_duplicate = False
        sent += response["done"]
        cursor = response["next"]
    killer.join()
    cluster.wait_for_leader(DLQ, leader)
    wait_for_count(cluster, DLQ, 0)
    received = drain_queue(cluster, WORK)
    ids = [p.message_id for _, p, _ in received]
    assert set(ids) == {str(n) for n in range(200)}
    duplicated = {message_id for message_id in ids if ids.count(message_id) > 1}
    marked = {p.message_id for _, p, _ in received if p.headers.get("x-redrive-duplicate")}
    assert duplicated <= marked


def test_takeover_of_a_redrive_repeats_and_marks_no_message(cluster: Cluster) -> None:
    create_dead_letters(cluster, 400)
    leader = cluster.leader(DLQ)
    sent = 0
    cursor: int | None = 0
    runner = {"operation": "takeover", "term": 1, "started": 1}
    term = 1
    was_interrupted = False
    killer = threading.Thread(target=cluster.kill, args=(leader,))
    while cursor is not None:
        if sent >= 40 and not killer.ident:
            killer.start()
        params = {"from": cursor, "runner": runner | {"term": term}, "planned_queues": [WORK]}
        try:
            response = call(
                cluster, "redrive", DLQ, run="a", count=20, may_be_duplicate=was_interrupted, **params
            )
        except ControlError:
            term += 1
            was_interrupted = True
            continue
        was_interrupted = False
        sent += response["done"]
        cursor = response["next"]
    killer.join()
    received = drain_queue(cluster, WORK)
    assert [properties.message_id for _, properties, _ in received] == [str(number) for number in range(400)]
    assert not any("x-redrive-duplicate" in properties.headers for _, properties, _ in received)
    assert sent == 400


def test_redrive_of_oldest_selects_same_messages_after_lost_response(cluster: Cluster) -> None:
    create_dead_letters(cluster, 9, "work10", "dead10")
    adapter = EmbeddedCluster(cluster.config.home)
    requested = RedriveParameters(vhost="/", name="dead10", oldest=3, stop_after=None)
    selection = Redrive().plan(models.Cluster(slug="local"), adapter, requested).params
    assert selection.count == 3
    job = Redrive().new_job(selection)
    first = Redrive().steps(adapter, job)
    next(first)  # The result of this step is never recorded.
    first.close()
    leader = cluster.leader("dead10")
    adapter.transfer_leadership("/", "dead10", None)
    cluster.wait_for(lambda: cluster.leader("dead10") not in (leader, None), "another node is the leader")
    for _ in Redrive().steps(adapter, replace(Redrive().new_job(selection), was_interrupted=True)):
        pass
    assert [int(properties.message_id) for _, properties, _ in drain_queue(cluster, "work10")] == [0, 1, 2]
    assert len(drain_queue(cluster, "dead10")) == 6


def test_planned_positions_are_refused_in_a_replaced_queue(cluster: Cluster) -> None:
    create_dead_letters(cluster, 3, "work12", "dead12")
    adapter = EmbeddedCluster(cluster.config.home)
    row = models.Cluster(slug="local")
    kinds: tuple[OperationType[Any, Any], ...] = (Redrive(), Discard(), ReplayOperation())
    plans = [kind.plan(row, adapter, kind.load({"vhost": "/", "name": "dead12"})) for kind in kinds]
    with channel_on(cluster, cluster.names[0]) as channel:
        channel.queue_delete("dead12")
    create_dead_letters(cluster, 3, "work12", "dead12")
    for kind, plan in zip(kinds, plans, strict=True):
        with pytest.raises(NotFound, match="replaced or rolled back"):
            kind.run(adapter, plan.params, lambda *_: None)
    assert len(drain_queue(cluster, "dead12")) == 3


def test_a_redrive_or_replay_that_would_overflow_its_destination_is_refused(cluster: Cluster) -> None:
    create_dead_letters(cluster, 30, "work11", "dead11")
    adapter = EmbeddedCluster(cluster.config.home)
    row = models.Cluster(slug="local")
    dead = {"vhost": "/", "name": "dead11", "stop_after": None}
    work = {"vhost": "/", "name": "work11"}
    assert not Redrive().plan(row, adapter, Redrive().load(dead)).refusal
    adapter.administration().set_policy(
        PolicyRow("small", "^work11$", "queues", 0, {"max-length": 10}, vhost="/")
    )
    for plan in (
        Redrive().plan(row, adapter, Redrive().load(dead)),
        Redrive().plan(row, adapter, Redrive().load({**dead, "exchange": "shop"})),
        ReplayOperation().plan(row, adapter, ReplayOperation().load(work)),
        ReplayOperation().plan(row, adapter, ReplayOperation().load({**work, "to_exchange": "shop"})),
    ):
        assert "max-length: 10" in refusal_of(plan)
    accepted = Redrive().plan(row, adapter, Redrive().load({**dead, "accept_risks": ["loss"]})).params
    result = Redrive().run(adapter, accepted, lambda *_: None)
    # The dropped messages are dead-lettered again. They are not leftovers of the selection.
    assert list(Redrive().verify_result(adapter, accepted, result)) == [
        "work11: 20 of 30 messages are missing."
    ]
