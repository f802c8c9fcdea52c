"""On a broker that stores no terms, a runner counts exactly the messages that were in flight."""

from brokers.domain.runners import Runner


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
    runner = Runner("1", 1, {"queue": [1]})
    runner.begin_publish("queue", [1, 2])
    runner.end_publish("queue", [], rejected=[1, 2])
    runner.record_checkpoint()
    assert runner.possible_duplicates == 0
    assert runner.in_flight == {"queue": [1]}


def test_messages_that_were_confirmed_after_the_checkpoint_stay_in_doubt() -> None:
    runner = Runner("1", 1)
    runner.begin_publish("queue", [1])
    runner.end_publish("queue", [1])
    runner.start_term(2)
    runner.record_checkpoint()
    assert runner.in_flight == {"queue": [1]}
