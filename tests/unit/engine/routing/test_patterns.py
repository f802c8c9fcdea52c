"""Patterns match like Python's ``re`` module, without catastrophic backtracking."""

from __future__ import annotations

import re
from re import _parser  # type: ignore[attr-defined]

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.patterns import check_pattern, compile_nfa, matches
from tests.unit.engine.step_counter import count_instructions

parts = st.recursive(
    st.sampled_from(
        [
            "a",
            "b",
            ".",
            "[ab]",
            "[^a]",
            "^",
            "$",
            r"\b",
            r"\w",
            "(?=a)",
            "(?!b)",
            "(?<=ab)",
            "(?<!a)",
            "(?i:A)",
            "",
        ]
    ),
    lambda inner: st.one_of(
        st.builds("(?:{}){}".format, inner, st.sampled_from(["*", "+", "?", "*?", "{2}", "{1,2}", "{2,}"])),
        st.builds("({}|{})".format, inner, inner),
        st.builds("{}{}".format, inner, inner),
        st.builds("(?={})".format, inner),
    ),
    max_leaves=8,
)


@given(parts, st.lists(st.text("abAB.\n", max_size=6), min_size=1, max_size=5))
def test_nfa_matcher_agrees_with_python_re(pattern: str, names: list[str]) -> None:
    matcher = compile_nfa(_parser.parse(pattern))
    for name in names:
        assert matcher(name, WorkBudget()) is (re.search(pattern, name) is not None), (pattern, name)


@pytest.mark.parametrize(
    "pattern",
    ["^(a+)+$", "^(a|aa)+$", "(a*)*b", "^(a?){99}$", "^" + "(a|a?)" * 40 + "$", "a*a*a*a*a*b", "^(?=(a+)+$)"],
)
def test_no_catastrophic_backtracking(pattern: str) -> None:
    check_pattern(pattern)
    matches(pattern, "")
    few, many = (
        count_instructions(lambda size=size: matches(pattern, "a" * size + "!"))  # type: ignore[misc]
        for size in (50, 200)
    )
    assert many < 20 * few


def test_simple_patterns_use_python_re() -> None:
    for pattern in (".*", r"^(?!amq\.).*", "^(orders|jobs)\\.", "^ha-", "^[a-z]+\\.[0-9]+$"):
        matches(pattern, "a" * 255)
        assert count_instructions(lambda: matches(pattern, "a" * 255)) < 150  # noqa: B023


@pytest.mark.parametrize("pattern", ["(", "a**", r"^(a+)+\1$", "(?>a+)*a*a*a*"])
def test_unsupported_pattern_is_rejected_and_matches_nothing(pattern: str) -> None:
    with pytest.raises(AmqpError) as raised:
        check_pattern(pattern)
    assert raised.value.code == 406
    assert not matches(pattern, "aa")
