"""A live tail's sample stays within its limits, and accounts for every message."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.control.message_rows import TailBatch
from brokers.embedded.engine.control.tail_rows import build_batch, merge_batches
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.messages import sampling
from brokers.embedded.engine.core.messages.sampling import Sampler, TimeAllowance, select
from brokers.embedded.engine.core.messages.search import MessageSearch


def sampler_with(bodies: list[bytes], search: str = "", at: float = 1.0) -> Sampler:
    sampler = Sampler(MessageSearch.parse(search), lambda: at)
    for body in bodies:
        sampler.offer(join_route("shop", "order"), encode_header(BasicProperties(), len(body)), body)
    return sampler


def read(sampler: Sampler) -> TailBatch:
    return build_batch(*sampler.take(), sampler.search, allowed_s=float("inf"))[0]


def orders(count: int) -> list[bytes]:
    return [b'{"order": %d}' % number for number in range(count)]


def test_the_newest_messages_are_shown_and_the_rest_counted() -> None:
    sampler = sampler_with(orders(100))
    batch = read(sampler)
    assert [row["payload"].encode() for row in batch.messages] == orders(100)[75:]
    assert batch.seen == 100
    assert batch.unmatched == 0
    assert batch.skipped == 75
    assert read(sampler) == TailBatch([])


def test_a_search_finds_a_rare_message() -> None:
    batch = read(sampler_with(orders(6_000), "order=1500"))
    assert [row["payload"] for row in batch.messages] == ['{"order": 1500}']
    assert batch.unmatched == 4_999
    assert batch.skipped == 1_000


@pytest.mark.parametrize("search", ["", "x*"])
def test_large_messages_are_truncated_and_bounded(search: str) -> None:
    bodies = [b"x" * 500_000] * 30
    assert (
        sum(message.size for message in sampler_with(bodies, search).take()[1]) <= sampling.MAX_BUFFERED_BYTES
    )
    rows = read(sampler_with(bodies, search)).messages
    assert 0 < sum(len(row["payload"]) for row in rows) <= sampling.MAX_SELECTED_BYTES
    assert {(row["payload_bytes"], row["truncated"]) for row in rows} == {(500_000, True)}


def test_a_huge_message_does_not_displace_the_others() -> None:
    batch = read(sampler_with([b"x", b"x" * (3 << 20)], "x*"))
    assert len(batch.messages) == 1
    assert batch.skipped == 1


def test_the_search_stops_when_its_time_is_used() -> None:
    sampler = sampler_with(orders(10), "order=0")
    answers = iter([True] * 3 + [False])
    selection = select(sampler.take()[1], sampler.search, lambda: next(answers))
    assert selection.messages == []
    assert selection.unmatched == 3


def test_overspent_time_is_repaid_and_unused_time_is_capped() -> None:
    allowance = TimeAllowance(0.0)
    assert allowance.refill(100.0, 0.1) == pytest.approx(0.1)
    allowance.spend(0.5)
    assert allowance.refill(103.0, 0.1) < 0 < allowance.refill(105.0, 0.1)


def test_merged_batches_keep_the_newest_messages() -> None:
    batch = merge_batches([read(sampler_with(orders(20), at=at)) for at in (2.0, 1.0)], ["node3"])
    assert [row["at"] for row in batch.messages] == [1.0] * 5 + [2.0] * 20
    assert batch.seen == 40
    assert batch.skipped == 15
    assert batch.silent == ["node3"]
