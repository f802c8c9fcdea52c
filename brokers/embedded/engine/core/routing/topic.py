"""Topic matching with a trie of binding patterns.

A pattern consists of dot-separated words, in which ``*`` matches exactly one word and ``#`` matches zero or
more (AMQP 0-9-1, section 3.1.3.3). As in RabbitMQ, the empty key has no words, and ``a..b`` has an empty
middle word.

Matching simulates an NFA by advancing all reachable trie nodes one word at a time. The cost is therefore at
most (words in the key) * (reachable nodes) for any patterns, and is charged to a ``WorkBudget``.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Any, Final

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.routing.budget import WorkBudget

MAX_HASH_WILDCARDS: Final = 2


def split_words(key: str) -> list[str]:
    return key.split(".") if key else []


def check_binding_key(key: str) -> None:
    """Raise ``AmqpError`` 406 if ``key`` has more than ``MAX_HASH_WILDCARDS`` ``#`` words.

    The limit and the text are RabbitMQ 4.3's (``rabbit_exchange_type_topic:validate_binding/2``). Unlike there, a
    run of adjacent wildcards counts once: it costs no more to match, and RabbitMQ 4.2 accepts it. Only new bindings
    are checked: those in existing logs and snapshots must still load.
    """
    count = _normalize(key).count("#")
    if count > MAX_HASH_WILDCARDS:
        # The reply text is cut at 255 bytes, and the reason comes last.
        short_key = key if len(key) <= 40 else f"{key[:40]}..."
        raise errors.precondition_failed(
            f"Topic binding key '{short_key}' uses {count} '#' wildcards, at most {MAX_HASH_WILDCARDS} are allowed"
        )


def _normalize(pattern: str) -> list[str]:
    """Return the words of an equivalent pattern in which each run of wildcards has at most one ``#``."""
    words: list[str] = []
    for word in split_words(pattern):
        if word not in ("*", "#") or not words or words[-1] != "#":
            words.append(word)
        elif word == "*":
            words.insert(-1, word)
    return words


_NO_WORDS: dict[str, Any] = {}
_NO_TARGETS: dict[Any, int] = {}
"""Shared empty dicts that must never be modified. They save memory, because most nodes need only one of the two.
"""


class _Node[T: Hashable]:
    """A trie node: its children, and the targets of the patterns that end here."""

    __slots__ = ("any_word", "any_words", "is_hash", "targets", "words")

    def __init__(self, is_hash: bool = False) -> None:
        self.words: dict[str, _Node[T]] = _NO_WORDS
        self.any_word: _Node[T] | None = None
        self.any_words: _Node[T] | None = None
        self.is_hash = is_hash
        self.targets: dict[T, int] = _NO_TARGETS

    def child(self, word: str) -> _Node[T] | None:
        if word == "*":
            return self.any_word
        if word == "#":
            return self.any_words
        return self.words.get(word)

    def get_or_create_child(self, word: str) -> _Node[T]:
        node = self.child(word)
        if node is None:
            node = _Node(is_hash=word == "#")
            if word == "*":
                self.any_word = node
            elif word == "#":
                self.any_words = node
            elif self.words is _NO_WORDS:
                self.words = {word: node}
            else:
                self.words[word] = node
        return node

    def add(self, target: T) -> None:
        if self.targets is _NO_TARGETS:
            self.targets = {}
        self.targets[target] = self.targets.get(target, 0) + 1

    def remove_child(self, word: str) -> None:
        if word == "*":
            self.any_word = None
        elif word == "#":
            self.any_words = None
        else:
            del self.words[word]

    @property
    def is_empty(self) -> bool:
        return not (self.targets or self.words or self.any_word or self.any_words)


class TopicTrie[T: Hashable]:
    """A trie of patterns and their targets. Duplicate (pattern, target) pairs are reference counted."""

    def __init__(self) -> None:
        self._root: _Node[T] = _Node()
        self.version = 0
        """Changes whenever the patterns do, to invalidate cached matches."""

    def add(self, pattern: str, target: T) -> None:
        self.version += 1
        node = self._root
        for word in _normalize(pattern):
            node = node.get_or_create_child(word)
        node.add(target)

    def remove(self, pattern: str, target: T) -> None:
        """Remove one reference from ``pattern`` to ``target``, and prune empty nodes.

        Raise ``KeyError`` if there is no such reference.
        """
        self.version += 1
        path: list[tuple[_Node[T], str]] = []
        node = self._root
        for word in _normalize(pattern):
            path.append((node, word))
            child = node.child(word)
            if child is None:
                raise KeyError((pattern, target))
            node = child
        if node.targets[target] > 1:
            node.targets[target] -= 1
            return
        del node.targets[target]
        for parent, word in reversed(path):
            if not node.is_empty:
                return
            parent.remove_child(word)
            node = parent

    def match(self, keys: Iterable[str], budget: WorkBudget) -> dict[T, int]:
        """Return a dict whose keys are the targets of all patterns that match any of ``keys``.

        Raises ``WorkLimitExceeded``.
        """
        ends: dict[_Node[T], None] = {}
        for key in keys:
            for node in self._walk(key, budget):
                ends[node] = None
        targets: dict[T, int] = {}
        for node in ends:
            budget.spend(len(node.targets) // 2)
            targets.update(node.targets)
        return targets

    def _walk(self, key: str, budget: WorkBudget) -> list[_Node[T]]:
        """Return the nodes that are active after the last word of ``key``."""
        words = split_words(key)
        budget.spend(4 + len(words) // 16)
        active: list[_Node[T]] = []
        _activate(self._root, active, set())
        for word in words:
            next_active: list[_Node[T]] = []
            entered_hashes: set[int] = set()
            for node in active:
                if node.is_hash:
                    _activate(node, next_active, entered_hashes)
                child = node.words.get(word)
                if child is not None:
                    _activate(child, next_active, entered_hashes)
                child = node.any_word
                if child is not None:
                    _activate(child, next_active, entered_hashes)
            if not next_active:
                return []
            budget.spend(1 + len(next_active))
            active = next_active
        return active

    @property
    def is_empty(self) -> bool:
        return self._root.is_empty

    def size(self) -> int:
        """Return the number of nodes, including the root."""
        count = 0
        pending = [self._root]
        while pending:
            node = pending.pop()
            count += 1
            pending.extend(node.words.values())
            pending.extend(child for child in (node.any_word, node.any_words) if child is not None)
        return count


def _activate[T: Hashable](node: _Node[T], active: list[_Node[T]], entered_hashes: set[int]) -> None:
    """Add ``node`` to ``active``, along with its ``#`` descendants, which can match zero words.

    Only ``#`` nodes can be reached twice for one word, from themselves and from their parent.
    ``entered_hashes`` prevents those duplicates.
    """
    child: _Node[T] | None = node
    while child is not None:
        if child.is_hash:
            if id(child) in entered_hashes:
                return
            entered_hashes.add(id(child))
        active.append(child)
        child = child.any_words
