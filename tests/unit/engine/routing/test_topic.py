"""Compare the topic trie with a naive reference matcher."""

from __future__ import annotations

from functools import lru_cache

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie, split_words

words = st.sampled_from(["a", "b", "", "*", "#"])
patterns = st.lists(words, max_size=6).map(".".join)
keys = st.lists(st.sampled_from(["a", "b", "c", ""]), max_size=7).map(".".join)


def matched[T: (str, int)](trie: TopicTrie[T], key: str) -> list[T]:
    return list(trie.match([key], WorkBudget()))


def matches(pattern: str, key: str) -> bool:
    @lru_cache
    def matches_from(p: int, k: int) -> bool:
        if p == len(pattern_words):
            return k == len(key_words)
        if pattern_words[p] == "#":
            return matches_from(p + 1, k) or (k < len(key_words) and matches_from(p, k + 1))
        if k == len(key_words):
            return False
        return pattern_words[p] in ("*", key_words[k]) and matches_from(p + 1, k + 1)

    pattern_words = split_words(pattern)
    key_words = split_words(key)
    return matches_from(0, 0)


@pytest.mark.slow
@given(st.lists(patterns, max_size=20, unique=True), keys)
def test_matches_as_the_naive_matcher_does(bound: list[str], key: str) -> None:
    trie: TopicTrie[str] = TopicTrie()
    for pattern in bound:
        trie.add(pattern, pattern)
    assert sorted(matched(trie, key)) == sorted(pattern for pattern in bound if matches(pattern, key))


@pytest.mark.slow
@given(st.lists(st.tuples(patterns, st.integers(0, 2)), max_size=20), st.data(), keys)
def test_remove_preserves_other_bindings_and_prunes_nodes(
    bound: list[tuple[str, int]], data: st.DataObject, key: str
) -> None:
    trie: TopicTrie[int] = TopicTrie()
    for pattern, target in bound:
        trie.add(pattern, target)
    remaining_count = data.draw(st.integers(0, len(bound)))
    order = data.draw(st.permutations(bound))
    for pattern, target in order[remaining_count:]:
        trie.remove(pattern, target)

    fresh: TopicTrie[int] = TopicTrie()
    for pattern, target in order[:remaining_count]:
        fresh.add(pattern, target)
    assert sorted(matched(trie, key)) == sorted(matched(fresh, key))
    assert trie.size() == fresh.size()
    assert trie.is_empty is (remaining_count == 0)


@pytest.mark.parametrize(
    ("pattern", "key", "expected"),
    [
        ("", "", True),
        ("", ".", False),
        ("#", "", True),
        ("*", "", False),
        ("*", ".", False),
        ("*.*", ".", True),
        ("a.*", "a.", True),
        ("a.#", "a", True),
        ("#.a", "a", True),
        ("a.#.b", "a.b", True),
        ("a.#.b", "a.x.y.b", True),
        ("#.#", "", True),
        ("*.#.*", "a", False),
        ("a..b", "a..b", True),
        ("a.*.b", "a..b", True),
        ("A", "a", False),
    ],
)
def test_examples(pattern: str, key: str, expected: bool) -> None:
    trie: TopicTrie[str] = TopicTrie()
    trie.add(pattern, "q")
    assert matched(trie, key) == (["q"] if expected else [])


def test_removing_missing_binding_fails_and_changes_nothing() -> None:
    trie: TopicTrie[str] = TopicTrie()
    trie.add("a.b", "q")
    for pattern, target in (("a", "q"), ("a.b.c", "q"), ("a.b", "other"), ("a.*", "q")):
        with pytest.raises(KeyError):
            trie.remove(pattern, target)
    assert matched(trie, "a.b") == ["q"]


def test_many_hash_wildcards_do_not_cause_exponential_matching() -> None:
    """A matcher that backtracks on every ``#`` would take exponential time here."""
    trie: TopicTrie[str] = TopicTrie()
    trie.add(".".join(["#.a"] * 64), "q")
    assert matched(trie, ".".join(["a"] * 63 + ["b"] + ["a"] * 63)) == ["q"]
    assert matched(trie, ".".join(["a"] * 127 + ["b"])) == []
