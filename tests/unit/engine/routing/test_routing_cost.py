"""Routing cost depends on the matching bindings, not on the total number of bindings."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata.topology import Binding, Exchange, QueueInfo, ResourceKind
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.router import (
    MAX_SENDER_ROUTES,
    check_sender_routes,
    route,
    static_route,
)
from brokers.embedded.engine.core.routing.tables import HeaderPattern, HeadersTable
from tests.unit.engine.step_counter import count_instructions

FEW = 100
MANY = 400
TENANT = {"kind": "order", "x-match": "all"}


def make_vhost(type_: str, count: int, asks: Callable[[int], tuple[str, Mapping[str, object]]]) -> VHost:
    """Return a virtual host with ``count`` queues, each bound to one exchange of type ``type_``."""
    virtual_host = VHost("/")
    virtual_host.add_exchange(Exchange("/", "x", type_))
    for number in range(count):
        virtual_host.add_queue(QueueInfo("/", f"q{number}", True, False, None, {}, number, (1,)))
        key, arguments = asks(number)
        virtual_host.bind(Binding("/", "x", ResourceKind.QUEUE, f"q{number}", key, dict(arguments)))
    return virtual_host


@pytest.mark.parametrize(
    ("type_", "asks"),
    [
        ("direct", lambda number: (f"k{number}", {})),
        ("topic", lambda number: (f"k{number}.#", {})),
        ("headers", lambda number: ("", TENANT | {"tenant": number})),
        ("headers", lambda number: ("", {"x-match": "any", "tenant": number, "region": f"r{number}"})),
    ],
)
def test_non_matching_bindings_add_no_cost(
    type_: str, asks: Callable[[int], tuple[str, Mapping[str, object]]]
) -> None:
    def publish(count: int) -> int:
        virtual_host = make_vhost(type_, count, asks)

        def run() -> None:
            static_route(virtual_host, "x", "k7")
            queues = route(virtual_host, "x", "k7", lambda: {"kind": "order", "tenant": 7})
            assert [queue.name for queue in queues] == ["q7"]

        return count_instructions(run)

    assert publish(MANY) < 1.5 * publish(FEW)


def test_cc_keys_add_no_cost_on_fanout_exchange() -> None:
    virtual_host = make_vhost("fanout", FEW, lambda number: ("", {}))

    def publish(keys: int) -> int:
        extra_keys = [str(number) for number in range(keys)]
        return count_instructions(lambda: route(virtual_host, "x", "", dict, extra_keys))

    assert publish(MANY) < 1.5 * publish(FEW)


def test_cc_and_bcc_key_limit() -> None:
    check_sender_routes({"CC": ["k"] * MAX_SENDER_ROUTES})
    with pytest.raises(AmqpError) as raised:
        check_sender_routes({"CC": ["k"] * MAX_SENDER_ROUTES, "BCC": ["k"]})
    assert raised.value.code == 406
    assert "1025 routing keys" in raised.value.text


values = st.one_of(
    st.none(), st.booleans(), st.integers(0, 2), st.just(1.0), st.just([1]), st.sampled_from("ab")
)
tables = st.dictionaries(st.sampled_from(["a", "b", "c", "x-d"]), values, max_size=4)
modes = st.sampled_from([None, "all", "any", "all-with-x", "any-with-x"])


@pytest.mark.slow
@given(st.lists(st.tuples(tables, modes), max_size=8), st.sets(st.integers(0, 7)), tables)
def test_headers_table_returns_exactly_the_matching_bindings(
    bound: list[tuple[dict[str, object], str | None]], removed: set[int], headers: dict[str, object]
) -> None:
    table = HeadersTable()
    bindings = [
        Binding(
            "/",
            "x",
            ResourceKind.QUEUE,
            f"q{number}",
            "",
            match_arguments | ({"x-match": mode} if mode else {}),
        )
        for number, (match_arguments, mode) in enumerate(bound)
    ]
    for binding in bindings:
        table.add(binding)
    remaining = [binding for number, binding in enumerate(bindings) if number not in removed]
    for binding in bindings:
        if binding not in remaining:
            table.remove(binding)
    expected = {binding.target for binding in remaining if HeaderPattern(binding.arguments).matches(headers)}
    assert set(table.match([""], lambda: headers, WorkBudget())) == expected
