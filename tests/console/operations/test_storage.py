"""The comparison of how long and how safely messages are stored."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import Any, Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.adapters.queue_behavior import backlog_ttl, behavior_of
from brokers.domain.types import Queue
from brokers.embedded.engine.control.rows import QueueStorage
from brokers.embedded.engine.core.queue.settings import UNLIMITED
from brokers.framework.operations.storage import (
    Durability,
    MessageStorage,
    StorageChange,
    storage_of_arrivals,
)

SAFE: Final = MessageStorage()
IN_MEMORY: Final = MessageStorage(Durability.MEMORY, persists_transient=False)
CLASSIC: Final = MessageStorage(Durability.DISK, persists_transient=False)
RETRY: Final = MessageStorage(ttl=5, dead_letters=SAFE)


@pytest.mark.parametrize(
    ("before", "after", "facts", "causes"),
    [
        (SAFE, SAFE, {}, []),
        (SAFE, IN_MEMORY, {}, ["memory"]),
        (SAFE, IN_MEMORY, {"is_return": True}, ["memory"]),
        (IN_MEMORY, IN_MEMORY, {}, []),
        (SAFE, CLASSIC, {}, ["replicas"]),
        (SAFE, CLASSIC, {"is_return": True, "has_transient": True}, []),
        (MessageStorage(Durability.DISK), CLASSIC, {}, []),
        (MessageStorage(Durability.DISK), CLASSIC, {"has_transient": True}, ["delivery-mode"]),
        (SAFE, MessageStorage(is_temporary=True), {"is_return": True}, ["auto-delete"]),
        (SAFE, MessageStorage(expires=9), {}, ["expires=9"]),
        (MessageStorage(ttl=5), MessageStorage(ttl=5), {}, []),
        (MessageStorage(ttl=5), MessageStorage(ttl=4), {}, ["message-ttl=4"]),
        (SAFE, RETRY, {}, ["message-ttl=5"]),
        (SAFE, RETRY, {"is_return": True}, []),
        (SAFE, MessageStorage(ttl=5), {"is_return": True}, ["message-ttl=5"]),
        (SAFE, replace(RETRY, dead_letters=IN_MEMORY), {"is_return": True}, ["message-ttl=5/memory"]),
        (SAFE, replace(RETRY, dead_letters=RETRY), {"is_return": True}, []),
        (MessageStorage(ttl=5), replace(RETRY, dead_letters=IN_MEMORY), {}, []),
        (RETRY, MessageStorage(ttl=9), {}, ["dead-letter-exchange"]),
        (MessageStorage(dead_letters=SAFE), SAFE, {}, []),
        (MessageStorage(dead_letters=SAFE), SAFE, {"has_expiration": True}, ["dead-letter-exchange"]),
        (SAFE, MessageStorage(max_length=9, max_bytes=8), {}, ["max-length=9", "max-length-bytes=8"]),
        (SAFE, MessageStorage(max_length=9, delivery_limit=1, dead_letters=SAFE), {}, []),
        (SAFE, MessageStorage(delivery_limit=1, dead_letters=IN_MEMORY), {}, ["delivery-limit=1/memory"]),
        (SAFE, MessageStorage(deduplicates=True), {}, ["deduplication"]),
        (SAFE, MessageStorage(is_last_value=True), {}, ["last-value"]),
    ],
)
def test_degradations(
    before: MessageStorage, after: MessageStorage, facts: dict[str, Any], causes: list[str]
) -> None:
    degradations = StorageChange(before, after, **facts).degradations()
    assert [degradation.cause for degradation in degradations] == causes
    assert all(degradation.describe() for degradation in degradations)


@pytest.mark.parametrize(("before", "is_return"), [(SAFE, True), (RETRY, False)])
def test_a_risk_names_the_ttl_of_the_dead_letter_queue_that_causes_it(
    before: MessageStorage, is_return: bool
) -> None:
    after = replace(RETRY, dead_letters=MessageStorage(ttl=9))
    (degradation,) = StorageChange(before, after, is_return).degradations()
    assert "to a queue that may lose them: its messages expire after 9 ms" in degradation.describe()
    assert degradation.cause.endswith("/message-ttl=9")


@pytest.mark.parametrize(("consumers", "causes"), [(1, []), (0, ["expires=9"]), (None, ["expires=9"])])
def test_a_return_to_an_expiring_queue_is_harmless_while_it_has_consumers(
    consumers: int | None, causes: list[str]
) -> None:
    origin = Queue("/", "orders", durable=True, consumers=consumers, arguments={"x-expires": 9})
    change = StorageChange(SAFE, storage_of_arrivals(origin, behavior_of(origin, {})), is_return=True)
    assert [degradation.cause for degradation in change.degradations()] == causes


LIMITS: Final = st.none() | st.integers(1, 3)
RARELY: Final = st.sampled_from([False, False, False, True])


def storages(dead_letters: st.SearchStrategy[MessageStorage | None]) -> st.SearchStrategy[MessageStorage]:
    return st.builds(
        MessageStorage,
        durability=st.sampled_from(Durability),
        is_temporary=RARELY,
        ttl=LIMITS,
        dead_letters=dead_letters,
    )


CHAINS: Final = storages(st.none() | storages(st.none() | storages(st.none())))


def visited(storage: MessageStorage | None) -> Iterator[MessageStorage]:
    """Yield the queues that a message passes if no consumer takes it."""
    while storage is not None:
        yield storage
        storage = None if storage.ttl is None else storage.dead_letters


def lifetime(storage: MessageStorage) -> float:
    return sum(inf if step.ttl is None else step.ttl for step in visited(storage))


def time_until_at_risk(storage: MessageStorage) -> float:
    """Return the age at which a message is dropped, or enters a queue that does not survive a restart."""
    age = 0.0
    for step in visited(storage):
        if step.durability is Durability.MEMORY or step.is_temporary:
            break
        age += inf if step.ttl is None else step.ttl
    return age


@given(storages(st.sampled_from([None, SAFE])), CHAINS, st.booleans())
def test_without_a_degradation_a_message_is_not_lost_sooner(
    before: MessageStorage, after: MessageStorage, is_return: bool
) -> None:
    if not StorageChange(before, after, is_return).degradations():
        assert lifetime(after) >= lifetime(before)
        assert time_until_at_risk(after) >= time_until_at_risk(before)


@given(CHAINS, st.booleans(), st.booleans())
def test_equal_storage_is_no_degradation(
    storage: MessageStorage, is_return: bool, has_expiration: bool
) -> None:
    assert not StorageChange(storage, storage, is_return, has_expiration).degradations()


@pytest.mark.parametrize(
    ("reported", "arguments", "expected"),
    [(UNLIMITED, {}, None), (900, {}, 900), (None, {}, None), (None, {"x-message-ttl": 700}, 700)],
)
def test_the_backlog_has_the_ttl_of_a_policy_only_if_the_broker_reports_it(
    reported: int | None, arguments: dict[str, int], expected: int | None
) -> None:
    queue = Queue("/", "orders", arguments=arguments, storage=QueueStorage(True, 0, 0, 0, None, reported))
    assert backlog_ttl(queue, behavior_of(queue, {"message-ttl": 5})) == expected
