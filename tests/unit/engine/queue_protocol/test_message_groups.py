"""Message groups at the queue leader: examples, bounds on work and memory, and a model."""

from __future__ import annotations

from dataclasses import replace
from decimal import Decimal

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.queue import group_index, groups
from brokers.embedded.engine.core.queue.arguments import check_queue_arguments
from brokers.embedded.engine.core.queue.intervals import to_runs
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.settlements import ACK, REJECT, REQUEUE
from brokers.embedded.engine.management.message_groups import MessageGroupCounter
from tests.unit.engine.queue_protocol.test_expiry_and_limits import NODE, Queue


class GroupedQueue(Queue):
    def __init__(self, group_header: str | None = "key", **arguments: object) -> None:
        super().__init__(group_header=group_header, **arguments)

    def send(self, *values: object, priority: int | None = None) -> None:
        """Publish one batch with a message for each header value. "-" stands for no headers."""
        headers = [None if value == "-" else {"other": "\x03keyS", "key": value} for value in values]
        properties = [BasicProperties("text/plain", headers=table, priority=priority) for table in headers]
        self.publish_raw([(b"\x00\x01q", encode_header(each, 1), b"x") for each in properties])

    def set_policy(self, header: str | None) -> None:
        self.settings = replace(self.settings, group_header=header)
        self.leader.limits.configure(self.settings)
        self.run_until_idle()

    def change_leader(
        self, unacked: dict[int, list[int]], credit: int = 100, *, restart: bool = False
    ) -> None:
        """Start a new leader, to which the consumers in ``unacked`` report their messages."""
        if restart:
            self.state = QueueState.load(self.state.dump())
        self.term += 1
        self.index += 1
        self.state.apply_term_start(self.index)
        self.leader = QueueLeader(1, self.term, self.state, [NODE], self.read, self.settings, self.now)
        self.run_until_idle()
        hello = [message for message in self.outbox if isinstance(message, m.Hello)][-1]
        self.leader.receive(NODE, m.Resuming(1, hello.number))
        for number, positions in unacked.items():
            runs = to_runs(sorted(positions))
            left = credit - len(positions)
            self.leader.receive(
                NODE, m.Attach(1, number, left, False, False, False, True, False, 0, number, runs)
            )
        self.leader.receive(NODE, m.Resumed(1, self.term))
        self.run_until_idle()

    def get(self) -> int | None:
        self.leader.receive(NODE, m.Get(1, 1, False))
        self.run_until_idle()
        [response] = [message for message in self.outbox if isinstance(message, m.GetResponse)]
        self.outbox.remove(response)
        return response.pieces[0][0] if response.pieces else None


def test_a_group_advances_when_its_ack_is_committed() -> None:
    queue = GroupedQueue()
    queue.send(*"aab--a")
    queue.consume()
    assert queue.delivered() == [0, 2, 3, 4]
    queue.leader.receive(NODE, m.Settle(1, 1, 1, ACK, [(0, 1)]))
    queue.leader.pump(queue.now)
    assert not [message for _, message in queue.leader.outbox.messages if isinstance(message, m.Deliver)]
    queue.run_until_idle()  # No time passes: an idle consumer does not wait for the ack interval.
    assert queue.delivered() == [1]


def test_get_sees_the_ack_before_it() -> None:
    queue = GroupedQueue()
    queue.send(*"aa")
    assert queue.get() == 0
    assert queue.get() is None
    queue.leader.receive(NODE, m.Settle(1, 1, 1, ACK, [(0, 1)]))
    assert queue.get() == 1


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("7", 7, True),
        ("a", b"a", True),
        ("", "", True),
        (None, None, False),
        (2**40, 2**40, True),
        (True, 1, False),
        (Decimal("1.5"), Decimal("1.5"), True),
        ({"a": [1.5]}, {"a": [1.5]}, True),
        pytest.param("x" * 100_000 + "a", "x" * 100_000 + "b", False, id="long"),
    ],
)
def test_header_values(first: object, second: object, is_same: bool) -> None:
    queue = GroupedQueue()
    queue.send(first, second)
    queue.consume()
    assert queue.delivered() == ([0] if is_same else [0, 1])


def test_a_failing_group_does_not_monopolize_a_consumer() -> None:
    queue = GroupedQueue()
    queue.send(*"aab")
    queue.consume(credit=1)
    for _ in range(groups.YIELD_AFTER_REQUEUES + 1):
        assert queue.delivered() == [0]
        queue.settle(REQUEUE, 0)
    assert queue.delivered() == [2]


def test_a_repeatedly_requeued_head_also_yields_to_later_messages() -> None:
    queue = GroupedQueue()
    queue.send("a")
    queue.consume(credit=1)
    for _ in range(groups.YIELD_AFTER_REQUEUES + 2):
        assert queue.delivered() == [0]
        queue.settle(REQUEUE, 0)
    assert queue.delivered() == [0]
    queue.send("b")
    queue.settle(REQUEUE, 0)
    assert queue.delivered() == [1]


def test_the_ack_of_a_replaced_consumer_does_not_release_the_group() -> None:
    queue = GroupedQueue()
    queue.send(*"aa")
    queue.consume(1)
    queue.leader.receive(NODE, m.Detach(1, 1, True))
    queue.consume(2)
    queue.settle(ACK, 0, consumer=1)
    assert queue.delivered(2) == [0]


def test_a_blocked_group_cannot_exceed_the_max_length() -> None:
    queue = GroupedQueue(max_length=2, overflow="reject-publish")
    queue.consume()
    for _ in range(10):
        queue.send("a")
    assert queue.ready == 2


@pytest.mark.parametrize(("blocked_count", "expected_rate"), [(10, None), (11, 10)])
def test_a_stuck_group_prolongs_the_resume_rate_only_with_a_large_backlog(
    blocked_count: int, expected_rate: int | None
) -> None:
    queue = GroupedQueue(delivery_paused=True)
    queue.send(*"a" * (1 + blocked_count), "b", "c")
    queue.leader.gate.resume(10, None)
    queue.consume()
    queue.wait(150)
    assert queue.state.gate.resume_rate == 10
    queue.wait(100)
    assert len(queue.delivered()) == 3
    assert queue.state.gate.resume_rate == expected_rate


@pytest.mark.parametrize("probe_count", [1, 2, 3])
def test_a_stuck_group_does_not_hold_the_breaker_open(probe_count: int) -> None:
    queue = GroupedQueue(breaker_threshold=50, breaker_window=4, breaker_backoff="100")
    queue.send(*"aabcde")
    queue.consume()
    assert queue.delivered() == [0, 2, 3, 4, 5]
    queue.settle(REJECT, 2, 3, 4, 5)
    queue.send(*"f" * probe_count)
    queue.wait(100)
    for position in range(6, 6 + probe_count):
        assert queue.leader.gate.probes is not None
        assert queue.delivered() == [position]
        queue.settle(ACK, position)
    assert queue.leader.gate.probes is None


def test_an_open_breaker_probes_with_another_group() -> None:
    queue = GroupedQueue(breaker_threshold=50, breaker_window=4, breaker_backoff="100", breaker_probes=1)
    queue.send(*"aabbccdd")
    queue.consume()
    assert queue.delivered() == [0, 2, 4, 6]
    queue.settle(REQUEUE, 0, 2, 4, 6)
    queue.wait(100)
    assert queue.delivered() == [0]
    queue.settle(REQUEUE, 0)
    queue.wait(100)
    assert queue.delivered() == [2]
    queue.settle(ACK, 2)
    assert sorted(queue.delivered()) == [0, 3, 4, 6]


def test_a_probe_reaches_a_group_behind_the_backlog_of_a_failing_group() -> None:
    queue = GroupedQueue(breaker_threshold=50, breaker_window=4, breaker_backoff="100")
    queue.send(*"abcd", *"a" * 1000)
    queue.consume(credit=4)
    queue.settle(REQUEUE, *queue.delivered())
    queue.send("e")
    for position in (0, 1, 2, 3, 1004):
        queue.wait(100)
        assert queue.delivered() == [position]
        queue.settle(REQUEUE, position)


@pytest.mark.parametrize(
    "arguments",
    [{"x-max-priority": 3}, {"x-queue-type": "stream"}, {"x-group-header": ""}, {"x-group-header": 1}],
)
def test_invalid_declarations_are_refused(arguments: dict[str, object]) -> None:
    with pytest.raises(AmqpError, match="x-group-header"):
        check_queue_arguments("queue 'q'", {"x-group-header": "key", **arguments})


@pytest.mark.parametrize(
    ("outcome", "arguments"),
    [
        (REQUEUE, {"delayed_retry_type": "all", "delayed_retry_min": 50}),
        (REJECT, {"retry_attempts": 1, "retry_backoff": "50"}),
    ],
)
def test_the_retry_delay_of_a_message_from_before_the_policy_does_not_block_an_older_one(
    outcome: int, arguments: dict[str, object]
) -> None:
    queue = GroupedQueue(None, **arguments)
    queue.consume(credit=10)
    queue.send("a", "a")
    assert queue.delivered() == [0, 1]
    queue.settle(outcome, 0)
    queue.set_policy("key")
    queue.wait(50)
    assert queue.delivered() == []
    queue.settle(outcome, 1)
    assert queue.delivered() == [0]
    queue.wait(50)
    assert queue.delivered() == []
    queue.settle(ACK, 0)
    assert queue.delivered() == [1]


def test_a_stream_ignores_the_policy() -> None:
    assert resolve_settings({}, "stream", {"group-header": "key"}).group_header is None


def test_a_new_leader_passes_a_blocked_group_without_reading_it() -> None:
    queue = GroupedQueue()
    for _ in range(20):
        queue.send(*"a" * 1000)
    queue.send("b")
    queue.reads = 0
    queue.change_leader({1: [0]})
    assert queue.delivered() == [20_000]
    assert queue.reads == 2


def test_a_new_leader_skips_interleaved_blocked_groups_and_later_delivers_them_in_order() -> None:
    queue = GroupedQueue()
    for _ in range(20):
        queue.send(*"ab" * 499, "c", "a")
    queue.send("d")
    queue.change_leader({1: [0, 1]}, credit=2)
    queue.leader.receive(NODE, m.Credit(1, 1, 2, 0))
    assert not queue.leader.pump(queue.now)
    queue.run_until_idle()
    assert queue.delivered() == [998, 20_000]
    for position in range(998, 19_000, 1000):
        queue.settle(ACK, position)
        assert queue.delivered() == [position + 1000]


def test_the_search_behind_interleaved_groups_takes_several_iterations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(groups, "MAX_SKIPPED_GROUPS", 1)
    queue = GroupedQueue()
    for _ in range(20):
        queue.send(*"ab" * 500)
    queue.send("c")
    queue.leader.receive(NODE, m.Attach(1, 1, 9, False, False, False, False, False, 0, 0, []))
    queue.run_until_idle()
    assert queue.delivered() == [0, 1, 20_000]
    queue.fail_over()
    assert queue.get() == 0
    assert queue.get() == 1
    queue.leader.receive(NODE, m.Get(1, 1, False))
    assert queue.leader.pump(queue.now)
    assert queue.leader.dispatcher.is_searching


def test_the_index_retains_only_unsettled_messages() -> None:
    queue = GroupedQueue()
    queue.consume(credit=5000)
    queue.send(*range(3000))
    queue.settle(ACK, *(position for position in queue.delivered() if position != 5))
    index = queue.state.groups
    assert index is not None
    assert index._blocks.keys() == {0, 2}
    assert index._blocks[0].keys == {5: index.key(5)}
    queue.send(5, "-")
    census = MessageGroupCounter(queue.state, index)
    list(census.steps())
    assert census.is_complete
    assert census.sizes == {index.key(5): 2, group_index.NO_GROUP: 1}
    assert census.heads[index.key(5)] == 5


CONSUMERS = (1, 2)
PREFETCH = 4
ARGUMENTS: list[dict[str, object]] = [
    {},
    {"queue_type": "quorum", "delivery_limit": -1},
    {"delivery_limit": 1, "dead_letter_exchange": "dlx"},
    {"retry_attempts": 1, "retry_backoff": "50", "dead_letter_exchange": "dlx"},
    {"delayed_retry_type": "all", "delayed_retry_min": 50},
    {"message_ttl": 120, "dead_letter_exchange": "dlx"},
    {"max_length": 6},
    {"max_length_bytes": 6},
]


class GroupsModel(RuleBasedStateMachine):
    """Compares the deliveries with the definition: a group's oldest message, if none of the group is unacked."""

    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        for module, name, value in (
            (group_index, "BLOCK_MESSAGES", 8),
            (group_index, "MAX_SPARSE_MESSAGES", 2),
            (groups, "STEP_MESSAGES", 3),
            (groups, "TRIM_INTERVAL_BOUNDS", 4),
            (groups, "MAX_WORK_PER_ITERATION", 200),
        ):
            self.patch.setattr(module, name, value)
        self.names: list[str] = []
        self.unacked: dict[int, list[int]] = {number: [] for number in CONSUMERS}

    def teardown(self) -> None:
        self.patch.undo()

    @initialize(arguments=st.sampled_from(ARGUMENTS), header=st.sampled_from(["key", None]))
    def declare(self, arguments: dict[str, object], header: str | None) -> None:
        self.queue = GroupedQueue(header, **arguments)
        self.queue.change_leader(self.unacked, PREFETCH)

    @rule(
        names=st.text("aabc-", min_size=1, max_size=12) | st.sampled_from(["a" * 17, "ab" * 9]),
        priority=st.sampled_from([0, 0, 9]),
    )
    def publish(self, names: str, priority: int) -> None:
        self.names += names
        self.queue.send(*names, priority=priority)

    @precondition(lambda self: any(self.unacked.values()))
    @rule(data=st.data(), outcome=st.sampled_from([ACK, ACK, REJECT, REQUEUE]))
    def settle(self, data: st.DataObject, outcome: int) -> None:
        number = data.draw(st.sampled_from([number for number in CONSUMERS if self.unacked[number]]))
        positions = data.draw(st.sets(st.sampled_from(self.unacked[number]), min_size=1))
        self.unacked[number] = [position for position in self.unacked[number] if position not in positions]
        self.queue.settle(outcome, *positions, consumer=number)

    @rule(number=st.sampled_from(CONSUMERS))
    def reconnect(self, number: int) -> None:
        self.unacked[number] = []
        self.queue.leader.receive(NODE, m.Detach(1, number, True))
        self.queue.consume(number, PREFETCH)

    @rule(restart=st.booleans(), lost=st.sets(st.sampled_from(CONSUMERS)))
    def change_leader(self, restart: bool, lost: set[int]) -> None:
        self.unacked.update({number: [] for number in lost})
        self.queue.change_leader(self.unacked, PREFETCH, restart=restart)

    @rule(header=st.sampled_from(["key", "key", None]))
    def set_policy(self, header: str | None) -> None:
        self.queue.set_policy(header)

    @rule()
    def wait(self) -> None:
        self.queue.wait(50)

    @rule()
    def confirm_dead_letters(self) -> None:
        self.queue.confirm_dead_letters(self.queue.take_dead_letters())

    @rule()
    def compact(self) -> None:
        queue = self.queue
        queue.leader.compactor._cutoff_offset = queue.state.log.total
        queue.leader.compactor.is_active = True
        queue.run_until_idle()
        first = queue.state.keep_from()
        queue.log = {index: payload for index, payload in queue.log.items() if index >= first}

    @rule()
    def purge(self) -> None:
        self.queue.request(m.Query(1, 1, True))
        self.queue.run_until_idle()

    @invariant()
    def deliveries_match_the_model(self) -> None:
        queue = self.queue
        state = self.queue.state
        names = self.names
        is_grouped = queue.settings.group_header is not None
        live = [p for p in range(len(names)) if p not in state.settled and p not in state.dying]
        held = {position for positions in self.unacked.values() for position in positions}

        def is_deliverable(position: int) -> bool:
            rivals = (p for p in live if names[p] == names[position] and (p < position or p in held))
            return position not in held and (not is_grouped or names[position] == "-" or not list(rivals))

        for number in CONSUMERS:
            for position in queue.delivered(number):
                assert position in live
                assert is_deliverable(position)
                held.add(position)
                self.unacked[number].append(position)
            assert len(self.unacked[number]) <= PREFETCH
        waiting = {position for position in live if position in queue.leader.dispatcher.parked}
        assert queue.ready == len({*live} - held - waiting)
        if len(held) < PREFETCH * len(CONSUMERS):
            assert not [position for position in live if position not in waiting and is_deliverable(position)]


TestGroupsModel = pytest.mark.slow(GroupsModel.TestCase)
TestGroupsModel.settings = settings(stateful_step_count=40)


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish", "reject-publish-dlx"])
@pytest.mark.parametrize("limit", ["max_length", "max_length_bytes"])
def test_a_burst_of_one_group_does_not_exceed_the_limit(overflow: str, limit: str) -> None:
    queue = GroupedQueue("key", overflow=overflow, **{limit: 10})
    queue.consume(credit=1000)
    queue.send(*["one"] * 500)
    assert queue.delivered() == [0]
    assert 9 <= queue.leader.dispatcher.ready <= 10
