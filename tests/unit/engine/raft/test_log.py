from __future__ import annotations

import random

import pytest

from brokers.embedded.engine.core.raft.log import LogIndex, clip


def test_log_index_matches_a_list_model() -> None:
    rng = random.Random(5)
    log = LogIndex()
    model = [0]
    first = 1
    term = 1
    for _ in range(4000):
        action = rng.random()
        if action < 0.7:
            if rng.random() < 0.2:
                term += 1
            model.append(term)
            assert log.append(term) == len(model) - 1
        elif action < 0.8 and log.last >= first:
            at = rng.randint(max(first, log.last - 5), log.last)
            if at > log.snapshot_index:
                log.truncate(at)
                del model[at:]
                term = max(term, model[-1])
        elif action < 0.85 and log.last > log.snapshot_index:
            index = rng.randint(log.snapshot_index + 1, log.last)
            first = rng.randint(first, index + 1)
            log.compact(index, model[index], first)
        assert log.first == first
        assert log.last == len(model) - 1
        assert log.last_term == model[-1]
        low = rng.randint(max(0, first - 1), log.last)
        assert log.term(low) == model[low]
        high = rng.randint(low, log.last)
        runs = log.runs(low, high)
        expanded_terms = [
            run[1] for at in range(low, high + 1) for run in [max(r for r in runs if r[0] <= at)]
        ]
        assert expanded_terms == model[low : high + 1]
        index, match_term = log.possible_match(high, rng.randint(0, term))
        assert index <= high
        assert index < first or model[index] == match_term
    assert log.term(log.last + 1) is None
    assert first < 2 or log.term(first - 2) is None or first - 2 == log.snapshot_index


def test_truncating_before_the_first_index_is_rejected() -> None:
    log = LogIndex()
    for _ in range(9):
        log.append(1)
    log.compact(5, 1, 4)
    with pytest.raises(ValueError, match="the Raft log starts at index 4"):
        log.truncate(3)


def test_clip() -> None:
    assert clip([(3, 1), (6, 2), (9, 4)], 7) == [(7, 2), (9, 4)]
    assert clip([(3, 1), (6, 2)], 6) == [(6, 2)]
    assert clip([(3, 1)], 1) == [(3, 1)]
