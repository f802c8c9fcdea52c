"""Measure how topic routing time grows with the number of bindings: ``python -m tests.bench.topic``.

Prints microseconds of CPU time. Asserts nothing, because the numbers are meaningful only relative to each
other.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie

REGIONS = [f"region{number}" for number in range(20)]
KINDS = [f"kind{number}" for number in range(50)]
BINDINGS = (100, 1_000, 10_000)
ROUTES = 20_000


def random_words(rng: random.Random) -> list[str]:
    return [
        rng.choice(REGIONS),
        rng.choice(KINDS),
        f"device{rng.randrange(2_000)}",
        f"v{rng.randrange(5)}",
    ]


def selective(rng: random.Random) -> str:
    """Return a pattern that is usually exact, sometimes has one ``*``, and rarely ends in ``#``."""
    words = random_words(rng)
    if rng.random() < 0.3:
        words[rng.randrange(4)] = "*"
    if rng.random() < 0.1:
        words[2:] = ["#"]
    return ".".join(words)


def greedy(rng: random.Random) -> str:
    """Return a pattern with ``#`` at any position, which is the worst case for a trie."""
    words = random_words(rng)
    words[rng.randrange(4)] = "#"
    words[rng.randrange(4)] = rng.choice(["#", "*"])
    return ".".join(words)


def measure(bindings: int, pattern: Callable[[random.Random], str]) -> tuple[float, float, float]:
    """Return microseconds per added binding, microseconds per route, and targets per route."""
    rng = random.Random(1)
    trie: TopicTrie[str] = TopicTrie()
    patterns = [pattern(rng) for _ in range(bindings)]
    started = time.process_time()
    for number, binding_key in enumerate(patterns):
        trie.add(binding_key, f"queue{number}")
    added = time.process_time() - started
    keys = [".".join(random_words(rng)) for _ in range(ROUTES)]
    matches = 0
    started = time.process_time()
    for key in keys:
        matches += len(trie.match((key,), WorkBudget()))
    elapsed = time.process_time() - started
    return added / bindings * 1e6, elapsed / ROUTES * 1e6, matches / ROUTES


def main() -> None:
    print(f"{'patterns':<10} {'bindings':>8} {'us/add':>8} {'us/route':>9} {'targets/route':>14}")
    for pattern in (selective, greedy):
        for bindings in BINDINGS:
            added, routed, targets = measure(bindings, pattern)
            print(f"{pattern.__name__:<10} {bindings:>8} {added:>8.2f} {routed:>9.2f} {targets:>14.2f}")


if __name__ == "__main__":
    main()
