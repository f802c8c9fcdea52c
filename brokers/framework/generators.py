"""Helpers for generators that yield progress and return a result."""

from __future__ import annotations

from collections.abc import Callable, Generator


def map_yields[Yielded, Result, Transformed](
    generator: Generator[Yielded, None, Result], transform: Callable[[Yielded], Transformed]
) -> Generator[Transformed, None, Result]:
    """Yield ``transform(item)`` for each item of ``generator``, and return its return value."""
    while True:
        try:
            item = next(generator)
        except StopIteration as stop:
            result: Result = stop.value
            return result
        yield transform(item)
