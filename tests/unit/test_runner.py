"""On a broker that stores no terms, a runner counts exactly the messages that were in flight."""

import msgspec

from brokers.domain.runners import InFlight, Runner


def test_successor_repeats_only_the_batch_in_flight() -> None:
    first = Runner("1", 1)
    first.begin_publish("queue", [1, 2])
    first.end_publish("queue", [1, 2])
    first.record_checkpoint()
    first.begin_publish("queue", [3, 4])
    second = Runner("1", 1, first.in_flight)
    assert second.begin_publish("queue", [3, 4, 5]) == {3, 4}
    assert second.possible_duplicates == 2


def test_rejected_messages_are_no_duplicates() -> None:
    runner = Runner("1", 1, InFlight({"queue": [1]}))
    runner.begin_publish("queue", [1, 2])
    runner.end_publish("queue", [], rejected=[1, 2])
    runner.record_checkpoint()
    assert runner.possible_duplicates == 0
    assert runner.in_flight == InFlight({"queue": [1]})


def test_messages_that_were_confirmed_after_the_checkpoint_stay_in_doubt() -> None:
    runner = Runner("1", 1)
    runner.begin_publish("queue", [1])
    runner.end_publish("queue", [1])
    runner.start_term(2)
    runner.record_checkpoint()
    assert runner.in_flight == InFlight({"queue": [1]})


def test_successor_counts_the_removals_that_no_checkpoint_has() -> None:
    first = Runner("1", 1)
    first.begin_publish("queue", [1, 2])
    first.end_publish("queue", [1, 2])
    first.record_removal("queue", [11, 12])
    assert not first.begin_publish("queue", [1, 2])  # Identical messages have the same IDs in the next batch.
    second = Runner("1", 1, first.in_flight)
    assert second.take_unreported_removals() == 2
    second.record_checkpoint()
    assert second.in_flight == InFlight({"queue": [1, 2]})


def test_any_message_may_repeat_one_of_release_1_0() -> None:
    runner = Runner("1", 1, has_unknown_predecessor=True)
    assert runner.begin_publish("queue", [1]) == {1}
    assert runner.begin_publish("queue", [2, 3]) == {2, 3}


def test_stored_messages_in_flight_are_all_counted() -> None:
    runner = Runner("1", 1)
    runner.begin_publish("queue", [1])
    runner.end_publish("queue", [1])
    runner.record_removal("queue", [11])
    runner.begin_publish("queue", [2, 3])
    runner.in_flight_on_broker = 4
    successor = Runner("1", 1, InFlight.load(msgspec.to_builtins(runner.in_flight)))
    assert successor.in_flight.count == 7
