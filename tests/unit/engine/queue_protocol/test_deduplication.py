"""Message deduplication, tested on a log that commits every proposal of the queue leader."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import HEADERS, BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.metadata.policies import Policy, check_policy
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.deduplication import (
    DEDUPLICATION,
    MAX_WINDOW_KEYS,
    MAX_WINDOWS,
    DeduplicationCache,
    check_deduplication_arguments,
    exchange_rule,
)
from brokers.embedded.engine.core.queue.entries import DeduplicationKey
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol import publishes
from brokers.embedded.engine.core.queue_protocol.settlements import ACK, REJECT, REQUEUE
from tests.unit.engine.queue_protocol.test_expiry_and_limits import NODE, Queue

KEY_HEADER = "x-deduplication-header"


def batch(serial: int, exchange: str, *headers: dict[str, Any], flags: int = HEADERS) -> bytes:
    parts: list[bytes] = []
    ends: list[int] = []
    for message_headers in headers:
        header = encode_header(BasicProperties(headers=message_headers), 4)
        route = join_route(exchange, "q")
        parts.append(entries.message_prefix(route, header) + route + header + b"body")
        ends.append(len(parts[-1]) + (ends[-1] if ends else 0))
    return entries.encode_batch(7, serial, ends, parts, flags, 4 * len(ends))


class KeyedQueue(Queue):
    """A queue that receives messages with deduplication keys."""

    exchanges: dict[str, Any] = {}  # noqa: RUF012  # set as a whole

    def fail_over(self) -> None:
        super().fail_over()
        self.leader.publishes.exchange_deduplication = lambda: self.exchanges

    def send(self, *keys: object, exchange: str = "", work: bool = True, **headers: object) -> int:
        """Publish one batch and return the resulting message count."""
        extra_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        self.serial += 1
        payload = batch(self.serial, exchange, *({KEY_HEADER: key, **extra_headers} for key in keys))
        self.leader.receive(NODE, m.Publish(1, payload))
        if work:
            self.run_until_idle()
        return self.state.messages


def deduplicating_queue(**arguments: object) -> KeyedQueue:
    return KeyedQueue(message_deduplication=True, **arguments)


@pytest.mark.parametrize("key", ["text", 42, 4.2, None, True, "long" * 100_000])
def test_duplicate_is_dropped_while_the_original_is_in_the_queue(key: object) -> None:
    queue = deduplicating_queue()
    queue.consume()
    assert queue.send(key, key, key) == 1
    assert queue.send(key) == 1
    queue.fail_over()
    queue.consume(order=1)
    assert queue.delivered() == [0, 0]
    queue.settle(REQUEUE, 0)
    assert queue.send(key) == 1
    queue.settle(ACK, 0)
    assert queue.send(key) == 1


def test_keys_of_different_types_are_distinct_and_containers_are_not_keys() -> None:
    queue = deduplicating_queue()
    assert queue.send("1", 1, 1.0, True, [1], [1], {"a": 1}) == 7


def test_message_republished_in_the_same_turn_as_its_ack_is_kept() -> None:
    """The publish and the ack arrive in one turn, so their order must not matter."""
    queue = deduplicating_queue()
    queue.consume()
    queue.send("job")
    queue.send("job", work=False)
    queue.settle(ACK, 0)
    assert queue.state.messages == 1


def test_rejected_or_expired_message_frees_its_key_before_dead_lettering_ends() -> None:
    queue = deduplicating_queue(dead_letter_exchange="dlx", message_ttl=1000)
    queue.consume(credit=1)
    queue.send("a", "b")
    queue.settle(REJECT, 0)
    assert queue.send("a") == 3
    queue.leader.node_lost(NODE)
    queue.wait(1001)
    assert queue.send("b") == 4


def test_message_dropped_by_max_length_frees_its_key() -> None:
    queue = deduplicating_queue(max_length=1)
    assert queue.send("this", "that", "this") == 1
    assert queue.state.settled.floor == 2


@pytest.mark.parametrize("key", ["x-message-deduplication", "message-deduplication"])
def test_policy_can_enable_deduplication(key: str) -> None:
    queue = KeyedQueue()
    check_policy(Policy("jobs", ".*", definition={key: True}), operator=False)
    queue.settings = resolve_settings({}, "classic", {key: True})
    queue.leader.limits.configure(queue.settings)
    assert queue.send("a", "a") == 1
    queue.leader.limits.configure(resolve_settings({}, "classic"))
    assert queue.send("a", "a") == 3


def test_key_outlives_its_message_until_cache_ttl_or_size_evicts_it() -> None:
    queue = deduplicating_queue(cache_ttl=1000, cache_size=2)
    queue.consume()
    end = queue.now + 1000
    queue.send("a")
    queue.settle(ACK, 0)
    assert queue.send("a") == 0
    queue.fail_over()
    queue.now = end - 1
    assert queue.send("a") == 0
    queue.now = end
    assert queue.send("a", "a") == 1
    assert queue.send("b", "c", "a") == 4


def test_deduplication_exchange_drops_duplicates_within_its_window() -> None:
    queue = KeyedQueue()
    queue.exchanges = {
        name: exchange_rule(name, DEDUPLICATION, {"x-cache-size": "2", "x-cache-ttl": 1000})
        for name in ("one", "two")
    }
    assert queue.send("a", "a", exchange="one") == 1
    assert queue.send("a", "a", exchange="two") == 2
    assert queue.send("a", "a") == 4
    assert queue.send("b", "b", exchange="one", x_cache_ttl=10) == 5
    queue.fail_over()
    queue.now += 10
    assert queue.send("a", "b", exchange="one") == 6


@given(
    st.text() | st.sampled_from(["0,0", "²,0", "5,0", f"{2**63},{2**64}", "9" * 5000 + ",1"]), st.booleans()
)
def test_client_cannot_forge_the_deduplication_window_header(window: str, deduplicates: bool) -> None:
    queue = KeyedQueue(message_deduplication=deduplicates)
    assert queue.send("a", "b", x_deduplication_window=window) == 2
    assert queue.send("a", x_deduplication_window=window) == (2 if deduplicates else 3)


def test_known_keys_are_bounded() -> None:
    known = DeduplicationCache()
    for scope in range(2, 2 * MAX_WINDOWS):
        known.check_duplicate(DeduplicationKey(0, bytes(16), scope, MAX_WINDOW_KEYS, 0), 0, 0)
    assert len(known.to_ints()) == 1 + 5 * MAX_WINDOWS
    for position in range(5):
        known.check_duplicate(DeduplicationKey(0, bytes(15) + bytes((position,)), 0, 0, 0), position, 0)
    known.release(1, 1 << 60)
    assert known.to_ints()[:2].tolist() == [1, 0]
    assert DeduplicationCache.load(known.to_ints().tolist()).to_ints() == known.to_ints()


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"x-cache-size": 0},
        {"x-cache-size": "foo"},
        {"x-cache-size": 1.5},
        {"x-cache-size": 1, "x-cache-ttl": -1},
        {"x-cache-size": 1, "x-cache-persistence": "tape"},
    ],
)
def test_invalid_deduplication_exchange_arguments_are_rejected(arguments: dict[str, object]) -> None:
    with pytest.raises(AmqpError):
        check_deduplication_arguments(arguments)
    check_deduplication_arguments({"x-cache-size": "1", "x-cache-ttl": 5, "x-cache-persistence": "disk"})


@pytest.mark.parametrize(("cluster_format", "expected"), [(17, 2), (18, 1)])
def test_exempt_message_records_its_key_only_if_all_replicas_can(cluster_format: int, expected: int) -> None:
    queue = deduplicating_queue()
    queue.leader.publishes.cluster_format = lambda: cluster_format
    queue.serial += 1
    marker = DeduplicationKey(entries.EXEMPT_KEY_FLAG, b"", 0, 0, 0)
    payload = entries.encode_publish(0, batch(queue.serial, "", {KEY_HEADER: "a"}), keys=[marker])
    queue.leader.receive(NODE, m.Publish(1, payload))
    assert queue.send("a") == expected


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_the_leader_recognizes_a_retry_from_another_node(has_new_leader: bool) -> None:
    queue = deduplicating_queue()
    assert [queue.send("a", "b"), queue.send("b", attempt=1)] == [2, 2]
    queue.consume()
    if has_new_leader:
        queue.fail_over()
        queue.leader.attachments.awaited_nodes.add(NODE + 1)
    assert [queue.send("b"), queue.send("b", traceparent="other")] == [2, 2]
    assert [queue.send("c", "b", attempt=1) for _ in range(2)] == [4, 4]


def test_a_possible_retry_is_stored_if_the_turn_cannot_compare_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishes, "MAX_COMPARED_BYTES", 1)
    queue = deduplicating_queue()
    queue.consume()
    assert [queue.send("a", "b"), queue.send("a", "a", "b"), queue.send("b")] == [2, 3, 3]
