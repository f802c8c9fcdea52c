import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.confirms import Confirms
from tests.unit.engine.amqp.recording import split_frames


def decode_methods(data: bytes) -> list[m.Method]:
    return [m.decode_method(payload) for _, _, payload in split_frames(data)]


def make_tracker(published: int) -> Confirms:
    tracker = Confirms(1)
    tracker.published = published
    return tracker


def test_range_starting_at_oldest_tag_is_one_multiple_ack() -> None:
    tracker = make_tracker(10)
    assert decode_methods(tracker.encode_acks(1, 5)) == [m.BasicAck(5, True)]
    assert decode_methods(tracker.encode_acks(6, 6)) == [m.BasicAck(6, False)]
    assert decode_methods(tracker.encode_nacks(7, 9)) == [m.BasicNack(9, True, False)]
    assert tracker.outstanding == 1


def test_later_range_does_not_confirm_older_messages() -> None:
    tracker = make_tracker(6)
    assert decode_methods(tracker.encode_acks(3, 4)) == [m.BasicAck(3, False), m.BasicAck(4, False)]
    assert decode_methods(tracker.encode_nacks(6, 6)) == [m.BasicNack(6, False, False)]
    assert tracker.outstanding == 3
    assert decode_methods(tracker.encode_acks(1, 2)) == [m.BasicAck(2, True)]
    assert decode_methods(tracker.encode_acks(5, 5)) == [m.BasicAck(5, False)]
    assert tracker.outstanding == 0


def test_multiple_ack_resumes_after_gap_is_closed() -> None:
    tracker = make_tracker(8)
    for first, last in ((5, 6), (3, 4), (1, 2)):
        tracker.encode_acks(first, last)
    assert decode_methods(tracker.encode_acks(7, 8)) == [m.BasicAck(8, True)]


@pytest.mark.slow
@given(st.data())
def test_every_message_gets_its_own_outcome_in_any_order(data: st.DataObject) -> None:
    """Check against a model client that applies acks and nacks according to the specification."""
    count = data.draw(st.integers(1, 40))
    cuts = sorted(data.draw(st.sets(st.integers(2, count)))) if count > 1 else []
    ranges = list(zip([1, *cuts], [*(cut - 1 for cut in cuts), count], strict=True))
    tracker = make_tracker(count)
    open_tags = dict.fromkeys(range(1, count + 1))
    outcomes: dict[int, bool] = {}
    expected: dict[int, bool] = {}
    for first, last in data.draw(st.permutations(ranges)):
        is_confirmed = data.draw(st.booleans())
        expected.update(dict.fromkeys(range(first, last + 1), is_confirmed))
        for method in decode_methods(
            tracker.encode_acks(first, last) if is_confirmed else tracker.encode_nacks(first, last)
        ):
            assert isinstance(method, m.BasicAck | m.BasicNack)
            tags = [method.delivery_tag]
            if method.multiple:
                tags = [tag for tag in open_tags if tag <= method.delivery_tag]
            for tag in tags:
                del open_tags[tag]
                outcomes[tag] = isinstance(method, m.BasicAck)
        assert outcomes == expected
        assert tracker.outstanding == len(open_tags)
