"""The preflight check predicts RabbitMQ's destination behavior, and reconciliation catches its misses."""

from __future__ import annotations

from typing import Any

import pika
import pytest

from brokers.adapters.interfaces.topology import Overflow, PolicyRow
from brokers.adapters.rabbitmq.management import Management
from brokers.domain.definition_items import planned_queue
from brokers.domain.errors import RequestRejected
from brokers.domain.types import Queue
from brokers.framework.operations import OPERATION_TYPES, conservation, runner, worker
from brokers.framework.operations.risks import types_of
from tests.operations import run_to_success, run_until_finished
from tests.peers.amqp10 import amqp10_connection
from tests.peers.harness import QUEUE, Broker, Message, edit_responses
from tests.peers.test_move_safety import api, shorten_waits
from tests.timeouts import WAIT_TIMEOUT_S, until

__all__ = ["api", "shorten_waits"]

DAY_MS = 86_400_000
LIMIT = {"max-length": 10}
TYPE_SPECIFIC_KEYS = {
    "max-in-memory-length": 5,
    "max-in-memory-bytes": 5,
    "queue-version": 2,
    "queue-mode": "lazy",
    "consumer-timeout": 100_000,
    "queue-leader-locator": "balanced",
    "delivery-limit": 5,
    "dead-letter-strategy": "at-most-once",
    "target-group-size": 3,
    "max-age": "1D",
}
PCRE_PATTERNS = [r"^p0[[:punct:]]", r"^\Qp1.\E", "^(?<n>p2)", r"^p3\.\w+\z", "^(?i)P4", r"^p5\.\p{L}"]


def publish(broker: Broker, queue: str, bodies: list[bytes], **arguments: object) -> None:
    broker.declare(queue, arguments)
    broker.send(Message(queue, body, pika.BasicProperties()) for body in bodies)


def redrive_params(broker: Broker, bodies: list[bytes]) -> dict[str, Any]:
    publish(broker, "dead", bodies)
    until(lambda: broker.adapter.queue(broker.vhost, "dead").ready == len(bodies), "statistics exist")
    return {"vhost": broker.vhost, "name": "dead", "queue": QUEUE, "stop_after": None}


@pytest.mark.slow
def test_policies_resolve_as_in_rabbitmq(shop: Broker, api: Management) -> None:
    for key, value in TYPE_SPECIFIC_KEYS.items():
        shop.set_policy(f"{key}-high", rf"^{key}\.", {key: value, "max-length": 99}, 5)
        shop.set_policy(f"{key}-low", rf"^{key}\.", LIMIT)
    for name, limits in (("tie1", (10, 99)), ("tie2", (99, 10))):
        for number, limit in enumerate(limits):
            shop.set_policy(f"{name}-{number}", f"^{name}", {"max-length": limit})
    for number, pattern in enumerate(PCRE_PATTERNS):
        shop.set_policy(f"p{number}", pattern, {"max-length": 5}, -1)
    uncertain = ["tie1", "tie2", "unmatched", *(f"p{number}" for number in range(len(PCRE_PATTERNS)))]
    queues = [
        planned_queue(shop.vhost, f"{prefix}.{queue_type}", {"x-queue-type": queue_type})
        for prefix in (*TYPE_SPECIFIC_KEYS, *uncertain)
        for queue_type in ("classic", "quorum")
    ]
    topology = shop.adapter.topology()
    predicted = topology.behaviors(queues)
    for queue in queues:
        topology.declare_queue(*queue.key, arguments=queue.arguments)
    reported = topology.behaviors(queues)

    def actual_limit(queue: Queue) -> int | None:
        until(
            lambda: "effective_policy_definition" in api.get(dict, "queues", *queue.key), "statistics exist"
        )
        limit: int | None = api.get(dict, "queues", *queue.key)["effective_policy_definition"].get(
            "max-length"
        )
        return limit

    for queue in queues:
        actual = actual_limit(queue)
        prediction = predicted[queue.key].settings.max_length
        assert reported[queue.key].settings.max_length == actual, queue.name
        if queue.name.partition(".")[0] in uncertain:
            assert prediction is not None
            assert actual is None or prediction <= actual, queue.name
        else:
            assert prediction == actual, queue.name


@pytest.mark.slow
@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
@pytest.mark.parametrize("overflows", [("reject-publish", "drop-head"), ("drop-head", "reject-publish")])
def test_overflow_precedence_is_as_in_rabbitmq(
    shop: Broker, queue_type: str, overflows: tuple[str, str]
) -> None:
    shop.set_policy("overflow", ".*", {"overflow": overflows[1]})
    arguments = {"x-queue-type": queue_type, "x-max-length": 2, "x-overflow": overflows[0]}
    with shop.channel() as channel:
        channel.queue_declare(QUEUE, durable=True, arguments=arguments)
        for number in range(10):
            channel.basic_publish("", QUEUE, str(number))
        channel.queue_declare(QUEUE, passive=True)
        _method, _properties, head = next(channel.consume(QUEUE))
    queue = planned_queue(shop.vhost, QUEUE, arguments)
    overflow = shop.adapter.topology().behaviors([queue])[queue.key].settings.overflow
    assert (overflow is Overflow.DROP_HEAD) == (head != b"0")


@pytest.mark.slow
def test_the_peek_guard_follows_pcre_patterns(shop: Broker) -> None:
    shop.set_policy("all", ".*", {"delivery-limit": 10**9})
    shop.set_policy("low", rf"^{QUEUE}\z", {"delivery-limit": 1}, 1)
    shop.fill([None], **{"x-queue-type": "quorum"})
    with pytest.raises(RequestRejected, match="more than 1 times"):
        shop.adapter.messages().peek((shop.vhost, QUEUE))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["redrive", "move-queue", "convert-to-quorum"])
def test_a_loss_that_the_preflight_misses_is_reported(
    shop: Broker, embedded: Broker, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conservation, "_length_risk", lambda transfer: "")
    monkeypatch.setattr("brokers.features.moves.controller.free_capacity", lambda *args, **kwargs: None)
    policy = PolicyRow("cap", rf"^{QUEUE}\z", "quorum_queues", 0, LIMIT, vhost=shop.vhost)
    shop.adapter.administration().set_policy(policy)
    if kind == "redrive":
        shop.fill([], **{"x-queue-type": "quorum"})
        # Any drop-head limit is a risk, because later messages can push the redriven ones out.
        params = redrive_params(shop, [b"x"] * 100) | {"accept_risks": ["loss"]}
        operation = runner.plan_and_confirm(OPERATION_TYPES[kind], shop.row, params)
    else:
        source = shop if kind == "convert-to-quorum" else embedded
        source.fill([None] * 100, **{"x-message-ttl": DAY_MS})
        operation = source.confirm(kind)
    operation = run_until_finished(operation)
    assert operation.state == "partial"
    assert "90 of 100 messages are missing" in operation.result["problems"][0]


@pytest.mark.slow
def test_an_amqp10_consumer_that_has_left_is_not_a_loss(shop: Broker, embedded: Broker) -> None:
    embedded.fill([None] * 100)
    operation = embedded.confirm("move-queue")
    worker.run_slice(operation.pk, 0)
    until(lambda: shop.count() == 100, "the messages are moved")
    with amqp10_connection(shop.port, shop.vhost) as connection:
        receiver = connection.create_receiver(f"/queues/{QUEUE}", credit=1)
        for _message in range(50):
            receiver.receive()
            receiver.accept()
    until(lambda: shop.adapter.queue(shop.vhost, QUEUE).consumers == 0, "the consumer has left")
    run_to_success(operation)


def test_a_move_into_a_byte_limit_is_a_risk_unless_it_rejects(shop: Broker, embedded: Broker) -> None:
    embedded.fill([None] * 10)
    shop.set_policy("cap", ".*", {"max-length-bytes": 100_000}, operator=True)
    for kind in ("move-queue", "move-vhost"):
        assert types_of(embedded.plan(kind).risks) == ["loss"]
    shop.set_policy("reject", ".*", {"overflow": "reject-publish"})
    run_to_success(embedded.confirm("move-queue"))
    assert shop.peek_numbers() == list(range(10))


@pytest.mark.slow
def test_a_redrive_does_not_trust_a_stale_size(shop: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conservation, "STATISTICS_TIMEOUT_S", WAIT_TIMEOUT_S)
    adapter = shop.adapter
    limit = {"x-max-length-bytes": 100_000}
    shop.fill([None], **limit)
    large = redrive_params(shop, [b"x" * 1000] * 50)
    small = {"oldest": 1}
    until(lambda: adapter.queue(shop.vhost, QUEUE).messages == 1, "the statistics count the small message")
    stale = adapter.queue(shop.vhost, QUEUE)
    read_queue = adapter.queue
    publish(shop, QUEUE, [b"y" * 10_000] * 9, **limit)
    for params, can_overflow in ((large, True), (large | small, False)):
        stale_responses = [stale] * 3

        def queue(vhost: str, name: str, stale_responses: list[Queue] = stale_responses) -> Queue:
            return stale_responses.pop() if name == QUEUE and stale_responses else read_queue(vhost, name)

        monkeypatch.setattr(adapter, "queue", queue)
        effects = OPERATION_TYPES["redrive"].plan(shop.row, adapter, params).effects
        assert any(effect.cause == "drop-head=100000" for effect in effects) == can_overflow


@pytest.mark.slow
def test_a_queue_without_statistics_can_be_planned(
    shop: Broker, embedded: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.fill([None] * 10)

    def without_counts(path: tuple[str, ...], response: Any) -> Any:
        if path[0] == "queues":
            for row in response if isinstance(response, list) else [response]:
                for key in [key for key in row if key.startswith("message")]:
                    del row[key]
        return response

    edit_responses(monkeypatch, without_counts)
    assert shop.adapter.queue(shop.vhost, QUEUE).messages is None
    plans = {kind: shop.plan(kind) for kind in ("move-queue", "move-vhost", "convert-to-quorum")}
    assert [plan.refusal for plan in plans.values()] == [None, None, None]
    assert plans["move-vhost"].params.names == [QUEUE]
    assert any("more than 20 times" in warning for warning in plans["convert-to-quorum"].warnings)
