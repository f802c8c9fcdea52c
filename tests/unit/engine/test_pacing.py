"""Virtual hosts get equal time, however many lanes they have and however expensive their work is."""

from __future__ import annotations

from collections import Counter
from functools import partial

from brokers.embedded.engine.core.pacing import STEP_S, TimeSlice, WorkList


def test_lanes_and_costs_do_not_increase_the_share_of_a_vhost() -> None:
    spent: dict[str, float] = {"many": 0.0, "small": 0.0}
    time_slice = TimeSlice(lambda: sum(spent.values()))

    def work(vhost: str, cost_s: float) -> None:
        spent[vhost] += cost_s

    for number in range(5000):
        time_slice.defer(partial(work, "many", 0.001), number, "many")
        time_slice.defer(partial(work, "small", 0.0001), None, "small")
    for _ in range(50):
        time_slice.run_deferred()
    assert 0.7 < spent["small"] / spent["many"] < 1.3


def test_reserved_time_limits_the_coroutines_of_one_iteration() -> None:
    time_slice = TimeSlice(lambda: 0.0)
    for _ in range(10):
        time_slice.defer(partial(time_slice.reserve, STEP_S))
    time_slice.run_deferred()
    assert time_slice.deferred_count == 8


def test_a_backlog_keeps_its_order_and_does_not_delay_another_vhost() -> None:
    done: list[tuple[str, int]] = []
    work: WorkList[tuple[str, int]] = WorkList(lambda: len(done) * STEP_S / 4, lambda item: item[0])
    for number in range(0, 1000, 100):
        work.items.extend(("large", number + offset) for offset in range(100))
        work.items.append(("small", number))
        done.extend(work.take())
    assert Counter(vhost for vhost, _ in done)["small"] >= 9
    while work:
        done.extend(work.take())
    assert [number for vhost, number in done if vhost == "large"] == list(range(1000))
