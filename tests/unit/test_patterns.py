"""Users' patterns match as in other implementations, with bounded work."""

from __future__ import annotations

import re
import signal
import tracemalloc
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from itertools import combinations_with_replacement, product
from random import Random

import pytest

from brokers.text.patterns import wildcards
from brokers.text.patterns.regex import MAX_PATTERN_BYTES, PatternError, Regex, compile_stored
from tests.unit.engine.step_counter import count_instructions

FIXED_SEEDS = range(1000, 1010)
EXPRESSIONS_PER_SEED = 1000
MAX_INSTRUCTIONS_PER_STEP = 60
REFERENCE_TIMEOUT_S = 0.1
ATOMS = (
    "a",
    "b",
    "ab",
    "aba",
    ".",
    r"\.",
    "[ab]",
    "[^a]",
    "[]a-b-]",
    r"\w",
    r"\W",
    "é",
    r"\x61",
    "^",
    "$",
    r"\b",
    r"\A",
    "(?<=ab)",
    "(?<!a)",
    "(?<=(?=ab)a)",
    "()",
    "a*",
    ".*",
    "b{1,3}",
)
GROUPS = ("(%s)*", "(?:%s)+?", "(%s)?", "(%s){2}", "(%s){0,3}", "(%s){2,}", "(?=%s)", "(?!%s)", "(?is:%s)")
FRAGMENTS = [
    *r"aab.^$|()()[][]*+?{},12-\\:=!<",
    "(?",
    "(?i)",
    "(?m)",
    "(?s)",
    r"\d",
    r"\B",
    r"\Z",
    "[:upper:]",
]


def random_pattern(random: Random, depth: int = 4) -> str:
    if not depth or random.random() < 0.15:
        return random.choice(ATOMS)
    template = random.choice([random.choice(GROUPS), random.choice(GROUPS), "%s%s", "%s%s%s", "(%s|%s)"])
    return template % tuple(random_pattern(random, depth - 1) for _ in range(template.count("%s")))


def random_syntax(random: Random) -> str:
    """Return a short sequence of syntax elements, which is usually malformed."""
    return "".join(random.choices(FRAGMENTS, k=random.randint(1, 8)))


def random_name(random: Random, alphabet: str = "aaabbA.\né") -> str:
    return "".join(random.choices(alphabet, k=random.randrange(7)))


@pytest.fixture
def cpu_timer() -> Iterator[None]:
    """Make an expired ``ITIMER_VIRTUAL`` raise ``TimeoutError``."""

    def interrupt(*_: object) -> None:
        raise TimeoutError

    previous = signal.signal(signal.SIGVTALRM, interrupt)
    yield
    signal.signal(signal.SIGVTALRM, previous)


def search_in_python(pattern: str, name: str) -> bool:
    """Search with ``re``, or raise ``TimeoutError``. On nested repeats, it backtracks exponentially."""
    reference = re.compile(pattern.encode())
    signal.setitimer(signal.ITIMER_VIRTUAL, REFERENCE_TIMEOUT_S)
    try:
        return bool(reference.search(name.encode()))
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


@pytest.mark.usefixtures("cpu_timer")
def test_backtracking_of_the_reference_is_interrupted() -> None:
    with pytest.raises(TimeoutError):
        search_in_python("^(a+)+b", "a" * 28)


@pytest.mark.slow
@pytest.mark.usefixtures("cpu_timer")
def test_random_expressions_match_as_in_python(fuzz_seed: int) -> None:
    random = Random(fuzz_seed)
    compared = 0
    for _ in range(EXPRESSIONS_PER_SEED):
        pattern = random.choice(["%s", "^%s$"]) % random_pattern(random)
        with suppress(PatternError, TimeoutError):
            regex = Regex(pattern)
            for name in [random_name(random) for _ in range(10)]:
                assert regex.search(name) is search_in_python(pattern, name), (pattern, name)
            compared += 1
    assert compared > 0.95 * EXPRESSIONS_PER_SEED


def test_malformed_expressions_raise_only_pattern_errors() -> None:
    random = Random(0)
    for _ in range(5000):
        compile_stored(random_syntax(random)).search("a\udcff\ud800")


def test_counted_repeats_accept_exactly_their_counts() -> None:
    for item, (low, high) in product(["a", "(a|b)"], combinations_with_replacement(range(18), 2)):
        regex = Regex(f"^{item}{{{low},{high}}}$")
        assert [size for size in range(20) if regex.search("a" * size)] == [*range(low, high + 1)]


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        (r"^(?!amq\.).*", "orders", "amq.gen-1"),
        (r"^(?!(amq\.)|(.*_fanout_)|(reply_)).*", "compute", "compute_fanout_1"),
        (r"^((?!retry).)*$", "orders", "orders.retry.1"),
        (r"(?<!\.dlq)$", "orders", "orders.dlq"),
        (r"^[a-z]{1,63}(\.[a-z]{1,63})*$", "eu.orders", "eu..orders"),
        (r"^(?i)(?<kind>ha)[[:punct:]]", "HA-1", "HA1"),
        ("^{username}-", "{username}-1", "guest-1"),
        ("^订单", "订单.1", "发票.1"),
        (r"^\xff$", "\udcff", "\xff"),
        (f"^({'|'.join(f'orders-{number}' for number in range(1400))})$", "orders-1399", "orders-1400"),
    ],
    ids=lambda text: ascii(text[:30]),
)
def test_usual_expressions(pattern: str, matching: str, other: str) -> None:
    assert Regex(pattern).search(matching)
    assert not Regex(pattern).search(other)


def test_no_match_exceeds_its_stated_work() -> None:
    random = Random(0)
    hostile = [
        "^(a+)+$",
        "^(a|aa)+$",
        "^(((a|b)*|c)*)*b",
        "^((a|b)*a){9}$",
        "^" + "(a|a?)" * 40 + "$",
        "a" * 200,
    ]
    for pattern in [*hostile, *(f"^({random_pattern(random, 3)}|.)*!" for _ in range(30))]:
        regex = compile_stored(pattern)
        instructions = count_instructions(partial(regex.search, "a" * 255))
        assert instructions < MAX_INSTRUCTIONS_PER_STEP * regex.max_steps(), pattern


@pytest.mark.parametrize(
    "pattern",
    [
        "(",
        ")",
        "[a",
        "a\\",
        "a**",
        "a{2,1}",
        "a{,2}",
        "[b-a]",
        r"(a)\1",
        "(?>a)",
        "a++",
        "()(?(1)(a+)+b)",
        "(){4000000000}",
        "((){60000}){60000}",
        "(" * 33 + ")" * 33,
        "a" * (MAX_PATTERN_BYTES + 1),
    ],
    ids=lambda pattern: pattern[:30],
)
def test_unsupported_expression_is_rejected_and_matches_nothing(pattern: str) -> None:
    with pytest.raises(PatternError):
        Regex(pattern)
    assert not compile_stored(pattern).search("aab")


@pytest.mark.parametrize("part", ["a{65535}", "((a|b){65535}){65535}", "[\0-\U0010ffff]", "(?=a*)", "|"])
def test_memory_is_proportional_to_the_length(part: str) -> None:
    tracemalloc.start()
    try:
        compile_stored(part * 200).search("a" * 255)
        assert tracemalloc.get_traced_memory()[1] < 1000 * len(part * 200)
    finally:
        tracemalloc.stop()


def test_parsing_stops_at_the_token_limit() -> None:
    with pytest.raises(PatternError, match="too many operators"):
        Regex("|" * MAX_PATTERN_BYTES)


def test_wildcards_match_as_in_the_shell() -> None:
    random = Random(0)
    for _ in range(1000):
        pattern = random_name(random, "ab.**?")
        name = random_name(random, "ab.\n")
        assert wildcards.matches_wildcard(pattern, name) is fnmatchcase(name, pattern), (pattern, name)
    assert not wildcards.matches_wildcard("*a" * 100 + "b", "a" * 255)


def test_wildcards_beyond_the_limits_match_nothing() -> None:
    assert wildcards.search_matcher("a " * wildcards.MAX_SEARCH_PARTS)(["a"])
    assert not wildcards.search_matcher("a " * wildcards.MAX_SEARCH_PARTS + "a")(["a"])
    assert not wildcards.matcher("*" * wildcards.MAX_PATTERN_CHARS + "a")("a")
