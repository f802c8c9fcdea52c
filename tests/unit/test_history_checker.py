"""The history checker must reject each kind of violation, and accept the closest legal history."""

from __future__ import annotations

from math import inf

import pytest

from tests.sim.system.history.checker import Property, check, matches_topic
from tests.sim.system.history.records import (
    Action,
    Connection,
    Delivery,
    Faults,
    Flag,
    History,
    Operation,
    Outcome,
)

OK = Outcome.OK
FAIL = Outcome.FAIL
UNKNOWN = Outcome.UNKNOWN
NO_QUEUE = "404 NOT_FOUND - no queue 'q'"
A_ISOLATED = frozenset({("a", "b"), ("a", "c")})
PAIR_CUT = frozenset({("a", "b"), ("b", "a")})


class Builder:
    """Writes a history of three nodes, a queue ``q`` and a topic exchange ``x``."""

    def __init__(self, *queue_flags: Flag) -> None:
        self.history = History(["a", "b", "c"], {"x": "topic"}, end=100)
        self.declare = self.add(Action.DECLARE, 0, OK, *queue_flags)

    def add(
        self,
        action: Action,
        start: float,
        outcome: Outcome = OK,
        *flags: Flag,
        end: float | None = None,
        node: str = "a",
        queue: str = "q",
        exchange: str = "",
        key: str = "",
        reply: str = "",
        connection: Connection | None = None,
    ) -> Operation:
        number = len(self.history.operations)
        connection = connection or Connection(number, node, start)
        end = start + 0.1 if end is None else end
        operation = Operation(
            number, action, connection, start, end, outcome, queue, exchange, key, set(flags), reply
        )
        self.history.operations.append(operation)
        return operation

    def bind(self, start: float, outcome: Outcome = OK, action: Action = Action.BIND) -> Operation:
        return self.add(action, start, outcome, exchange="x", key="k.*")

    def publish(self, start: float, outcome: Outcome = OK, *flags: Flag, node: str = "a") -> Operation:
        return self.add(Action.PUBLISH, start, outcome, *flags, queue="", key="q", node=node)

    def publish_to_topic(self, start: float, *flags: Flag, key: str = "k.1") -> Operation:
        return self.add(Action.PUBLISH, start, OK, *flags, queue="", exchange="x", key=key)

    def deliver(
        self,
        publish: Operation,
        time: float = 50,
        request: Operation | None = None,
        *,
        acked: bool = True,
        redelivered: bool = False,
    ) -> None:
        request = request or self.add(Action.GET, time - 0.1)
        self.history.deliveries.append(Delivery(time, publish.id, request, redelivered, acked))

    def inject(self, faults: Faults, end: float) -> None:
        self.history.schedule += [faults, Faults(end)]

    def assert_violates(self, expected: Property | None) -> None:
        assert {violation.property for violation in check(self.history)} == {expected} - {None}


@pytest.mark.parametrize(
    ("pattern", "key", "expected"),
    [("a.*", "a.b", True), ("a.*", "a.b.c", False), ("#.b", "b", True), ("#.b", "a.c", False)],
)
def test_topic_matching(pattern: str, key: str, expected: bool) -> None:
    assert matches_topic(pattern.split("."), key.split(".")) is expected


@pytest.mark.parametrize(("outcome", "expected"), [(OK, Property.DURABILITY), (UNKNOWN, None)])
def test_only_a_confirmed_message_must_be_delivered(outcome: Outcome, expected: Property | None) -> None:
    builder = Builder()
    builder.publish(1, outcome)
    builder.assert_violates(expected)


@pytest.mark.parametrize(("acked", "expected"), [(True, None), (False, Property.DURABILITY)])
def test_an_unacknowledged_message_must_be_requeued(acked: bool, expected: Property | None) -> None:
    builder = Builder()
    builder.deliver(builder.publish(1), acked=acked)
    builder.assert_violates(expected)


@pytest.mark.parametrize("action", [Action.PURGE, Action.DELETE])
@pytest.mark.parametrize(
    ("outcome", "end", "expected"),
    [
        (OK, 6, None),
        (UNKNOWN, 6, None),
        (UNKNOWN, inf, None),
        (FAIL, 6, Property.REFUSED),
        (UNKNOWN, 4, Property.UNKNOWN_WINDOW),
    ],
)
def test_a_removal_explains_a_loss_only_within_its_window(
    action: Action, outcome: Outcome, end: float, expected: Property | None
) -> None:
    builder = Builder()
    builder.add(action, 2, outcome, end=end)
    builder.publish(5, OK, Flag.MANDATORY)
    builder.assert_violates(expected)


def test_an_earlier_purge_does_not_explain_a_loss() -> None:
    builder = Builder()
    builder.add(Action.PURGE, 2)
    builder.publish(5)
    builder.assert_violates(Property.DURABILITY)


@pytest.mark.parametrize("action", [Action.PURGE, Action.DELETE])
@pytest.mark.parametrize(("outcome", "expected"), [(OK, Property.INVENTED), (UNKNOWN, None)])
def test_a_successful_removal_takes_effect(
    action: Action, outcome: Outcome, expected: Property | None
) -> None:
    builder = Builder()
    builder.deliver(builder.publish(1))
    builder.add(action, 2, outcome)
    builder.assert_violates(expected)


@pytest.mark.parametrize(
    ("start", "flags", "expected"),
    [
        (2, (), Property.DURABILITY),
        (2, (Flag.MANDATORY, Flag.RETURNED), Property.ROUTING),
        (1.05, (), None),
        (1.05, (Flag.MANDATORY, Flag.RETURNED), None),
        (1.05, (Flag.MANDATORY,), Property.DURABILITY),
        (0.5, (Flag.MANDATORY,), Property.ROUTING),
    ],
)
def test_a_binding_routes_later_publishes(
    start: float, flags: tuple[Flag], expected: Property | None
) -> None:
    builder = Builder()
    builder.bind(1)
    builder.publish_to_topic(start, *flags)
    builder.assert_violates(expected)


@pytest.mark.parametrize(
    ("outcome", "start", "expected"),
    [(OK, 3, None), (UNKNOWN, 3, None), (FAIL, 3, Property.REFUSED), (UNKNOWN, 1, Property.UNKNOWN_WINDOW)],
)
def test_an_unbind_removes_a_binding_only_within_its_window(
    outcome: Outcome, start: float, expected: Property | None
) -> None:
    builder = Builder()
    builder.bind(2)
    builder.bind(start, outcome, Action.UNBIND)
    builder.publish_to_topic(5)
    builder.assert_violates(expected)


@pytest.mark.parametrize(
    ("outcome", "key", "is_unbound", "expected"),
    [
        (OK, "k.1", False, None),
        (UNKNOWN, "k.1", False, None),
        (FAIL, "k.1", False, Property.REFUSED),
        (OK, "other", False, Property.ROUTING),
        (OK, "k.1", True, Property.ROUTING),
    ],
)
def test_a_delivery_needs_a_binding(
    outcome: Outcome, key: str, is_unbound: bool, expected: Property | None
) -> None:
    builder = Builder()
    builder.bind(1, outcome)
    if is_unbound:
        builder.bind(2, OK, Action.UNBIND)
    builder.deliver(builder.publish_to_topic(3, key=key))
    builder.assert_violates(expected)


@pytest.mark.parametrize(("outcome", "expected"), [(UNKNOWN, None), (FAIL, Property.REFUSED)])
def test_a_rolled_back_publish_is_never_delivered(outcome: Outcome, expected: Property | None) -> None:
    builder = Builder()
    builder.deliver(builder.publish(1, outcome, Flag.TRANSACTIONAL))
    builder.assert_violates(expected)


@pytest.mark.parametrize(("redelivered", "expected"), [(True, None), (False, Property.INVENTED)])
def test_a_publish_has_at_most_one_effect(redelivered: bool, expected: Property | None) -> None:
    builder = Builder()
    publish = builder.publish(1, UNKNOWN)
    builder.deliver(publish, 2)
    builder.deliver(publish, 3, redelivered=redelivered)
    builder.assert_violates(expected)


def test_a_message_that_was_never_published_is_rejected() -> None:
    builder = Builder()
    builder.deliver(builder.declare)
    builder.assert_violates(Property.INVENTED)


@pytest.mark.parametrize(
    ("delete", "exists", "expected"),
    [
        (None, True, None),
        (None, False, Property.TOPOLOGY),
        (OK, True, Property.TOPOLOGY),
        (OK, False, None),
        (UNKNOWN, True, None),
        (UNKNOWN, False, None),
        (FAIL, False, Property.REFUSED),
    ],
)
def test_a_queue_exists_until_it_is_deleted(
    delete: Outcome | None, exists: bool, expected: Property | None
) -> None:
    builder = Builder()
    if delete is not None:
        builder.add(Action.DELETE, 1, delete)
    builder.add(Action.PASSIVE, 5, OK if exists else FAIL, Flag.FINAL, reply="" if exists else NO_QUEUE)
    builder.assert_violates(expected)


@pytest.mark.parametrize(("outcome", "expected"), [(UNKNOWN, None), (FAIL, Property.REFUSED)])
def test_a_refused_declare_creates_no_queue(outcome: Outcome, expected: Property | None) -> None:
    builder = Builder()
    builder.declare.outcome = outcome
    builder.add(Action.PASSIVE, 5, OK, Flag.FINAL)
    builder.assert_violates(expected)


@pytest.mark.parametrize(("is_held", "expected"), [(True, Property.IF_EMPTY), (False, None)])
def test_if_empty_ignores_unacknowledged_messages(is_held: bool, expected: Property | None) -> None:
    builder = Builder()
    publish = builder.publish(1)
    if is_held:
        builder.deliver(publish, 2, acked=False)
    builder.add(Action.DELETE, 3, FAIL, Flag.IF_EMPTY, reply="406 PRECONDITION_FAILED - queue 'q' not empty")
    builder.deliver(publish, redelivered=True)
    builder.assert_violates(expected)


@pytest.mark.parametrize(("is_held", "expected"), [(True, None), (False, Property.DURABILITY)])
def test_if_empty_never_deletes_a_ready_message(is_held: bool, expected: Property | None) -> None:
    builder = Builder()
    publish = builder.publish(1)
    if is_held:
        builder.deliver(publish, 2, acked=False)
    builder.add(Action.DELETE, 3, OK, Flag.IF_EMPTY)
    builder.assert_violates(expected)


@pytest.mark.parametrize("action", [Action.CONSUME, Action.DECLARE])
@pytest.mark.parametrize(("closed", "expected"), [(11, None), (20, Property.EXCLUSIVITY)])
def test_a_stale_exclusive_grant_ends_after_the_partition(
    action: Action, closed: float, expected: Property | None
) -> None:
    builder = Builder()
    builder.add(action, 1, OK, Flag.EXCLUSIVE, queue="e").connection.closed = closed
    builder.inject(Faults(2, A_ISOLATED), 10)
    builder.add(action, 5, OK, Flag.EXCLUSIVE, queue="e", node="b")
    builder.assert_violates(expected)


@pytest.mark.parametrize(
    ("queue_flags", "consumer_flags", "receivers", "expected"),
    [
        ((), (Flag.EXCLUSIVE,), "abb", None),
        ((), (Flag.EXCLUSIVE,), "bab", Property.EXCLUSIVITY),
        ((Flag.SINGLE_ACTIVE,), (), "abba", None),
        ((Flag.SINGLE_ACTIVE,), (), "abab", Property.EXCLUSIVITY),
        ((), (), "abab", None),
    ],
)
def test_exclusive_and_single_active_consumers_do_not_alternate(
    queue_flags: tuple[Flag], consumer_flags: tuple[Flag], receivers: str, expected: Property | None
) -> None:
    builder = Builder(*queue_flags)
    builder.history.end = 3
    consumers = {node: builder.add(Action.CONSUME, 1, OK, *consumer_flags, node=node) for node in "ab"}
    for index, node in enumerate(receivers):
        builder.deliver(builder.publish(2 + index / 5), 2.1 + index / 5, consumers[node])
    builder.assert_violates(expected)


@pytest.mark.parametrize(
    ("faults", "end", "expected"),
    [
        (Faults(2, frozenset({("c", "a"), ("c", "b")})), 9, Property.TRANSIENT),
        (Faults(2, PAIR_CUT), 9, Property.TRANSIENT),
        (Faults(2, paused=frozenset("a")), 7, Property.PAUSE),
        (Faults(2, paused=frozenset("a")), 9, None),
        (Faults(2, A_ISOLATED), 9, None),
        (Faults(2, down=frozenset("bc")), 9, None),
    ],
)
@pytest.mark.parametrize("symptom", ["cancel", "close", "missing"])
def test_a_node_in_the_majority_keeps_its_transient_queues(
    faults: Faults, end: float, expected: Property | None, symptom: str
) -> None:
    builder = Builder(Flag.NON_DURABLE if symptom == "missing" else Flag.EXCLUSIVE)
    owner = builder.declare.connection
    builder.inject(faults, end)
    if symptom == "cancel":
        builder.add(Action.CONSUME, 1, OK, Flag.CANCELLED, connection=owner).cancelled = 10
    elif symptom == "close":
        owner.closed = 10
        owner.is_closed_by_broker = True
    else:
        builder.add(Action.PASSIVE, 10, FAIL, Flag.FINAL, reply=NO_QUEUE)
    builder.assert_violates(expected)


@pytest.mark.parametrize(("cancelled", "expected"), [(10, None), (inf, Property.TRANSIENT)])
def test_the_owner_of_a_lost_queue_is_notified(cancelled: float, expected: Property | None) -> None:
    builder = Builder(Flag.EXCLUSIVE)
    builder.add(Action.CONSUME, 1, connection=builder.declare.connection).cancelled = cancelled
    builder.inject(Faults(2, A_ISOLATED), 9)
    builder.add(Action.PASSIVE, 20, FAIL, Flag.FINAL, reply=NO_QUEUE)
    builder.assert_violates(expected)


@pytest.mark.parametrize(
    ("node", "opened", "closed", "expected"),
    [
        ("a", 0, 12, None),
        ("a", 0, 19, Property.ISOLATION),
        ("a", 17, 18, Property.ISOLATION),
        ("b", 0, inf, None),
    ],
)
def test_an_isolated_node_closes_and_refuses_connections(
    node: str, opened: float, closed: float, expected: Property | None
) -> None:
    builder = Builder()
    builder.inject(Faults(2, A_ISOLATED), 20)
    builder.history.connections.append(Connection(0, node, opened, closed))
    builder.assert_violates(expected)


@pytest.mark.parametrize(
    ("faults", "replicas", "expected"),
    [
        (Faults(2, PAIR_CUT), "abc", Property.PAIR_LIVENESS),
        (Faults(2, down=frozenset("c")), "abc", Property.LIVENESS),
        (Faults(2, down=frozenset("c")), "c", None),
        (Faults(2, A_ISOLATED), "abc", None),
    ],
)
@pytest.mark.parametrize("missing", ["", "confirm", "delivery"])
def test_every_node_serves_an_available_queue(
    faults: Faults, replicas: str, expected: Property | None, missing: str
) -> None:
    builder = Builder()
    history = builder.history
    history.probe_replicas = frozenset(replicas)
    history.probe_queue = "q"
    history.end = 13
    builder.inject(faults, 12)
    for node in "abc":
        publish = builder.publish(8, UNKNOWN if (node, missing) == ("a", "confirm") else OK, node=node)
        time = 12.5 if (node, missing) == ("a", "delivery") else 9
        builder.deliver(publish, time, builder.add(Action.CONSUME, 1, node=node))
    builder.assert_violates(expected if missing else None)
