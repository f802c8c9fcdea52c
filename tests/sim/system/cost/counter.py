"""Counts the function calls of the product, without those of the simulator and its clients."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from cProfile import Profile
from pathlib import Path
from types import CodeType
from typing import Final, TypeGuard

from greenlet import getcurrent, settrace  # type: ignore[import-untyped]  # it has no stubs

PRODUCT_FOLDER: Final = f"{Path(__file__).parents[4]}/brokers/"


def _is_product(code: CodeType | str) -> TypeGuard[CodeType]:
    return isinstance(code, CodeType) and code.co_filename.startswith(PRODUCT_FOLDER)


class CallCounter:
    """Counts Python and C calls by product function.

    A function is charged for its own invocations, and for its calls of other code: a builtin, a library, or the
    simulator's stand-in for the clock, a socket or the disk. Each of these counts once, whatever it calls itself.
    """

    def __init__(self) -> None:
        self.invocations: Counter[CodeType] = Counter()
        self.library_calls: Counter[CodeType] = Counter()

    @contextmanager
    def counting(self) -> Iterator[None]:
        # A profiler tracks one stack, so each simulated thread needs its own.
        profilers: dict[object, Profile] = defaultdict(Profile)

        def on_switch(event: str, threads: tuple[object, object]) -> None:
            # Python allows one profiler at a time. A function that is suspended here loses its later library calls.
            profilers[threads[0]].disable()
            profilers[threads[1]].enable()

        settrace(on_switch)
        profilers[getcurrent()].enable()
        try:
            yield
        finally:
            settrace(None)
            for profiler in profilers.values():
                profiler.disable()
        for entry in (entry for profiler in profilers.values() for entry in profiler.getstats()):
            if _is_product(entry.code):
                self.invocations[entry.code] += entry.callcount
                self.library_calls[entry.code] += sum(
                    callee.callcount for callee in entry.calls or () if not _is_product(callee.code)
                )

    def by_function(self) -> Counter[str]:
        """Return the counts by module and name. Comprehensions and lambdas count for their outer function."""
        counts: Counter[str] = Counter()
        for code, count in (self.invocations + self.library_calls).items():
            module = Path(code.co_filename.removeprefix(PRODUCT_FOLDER).removeprefix("embedded/engine/"))
            counts[f"{module.with_suffix('')}:{code.co_qualname.partition('.<locals>')[0]}"] += count
        return counts
