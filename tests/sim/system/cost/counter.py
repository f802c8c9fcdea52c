"""Counts the function calls and the wakeups of the product, without those of the simulator and its clients."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from cProfile import Profile
from pathlib import Path
from types import CodeType
from typing import Any, Final, TypeGuard
from unittest.mock import patch

from greenlet import getcurrent, settrace  # type: ignore[import-untyped]  # it has no stubs

from tests.sim.system.loop import owner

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
            if sys.version_info >= (3, 12):  # It allows one profiler at a time. Some callers are then lost.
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


class WakeupCounter:
    """Counts the points in virtual time at which each node runs, on its event loop or in a thread."""

    def __init__(self) -> None:
        self._wakeups: set[tuple[str, float]] = set()

    @contextmanager
    def counting(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        run = asyncio.Handle._run

        def record_and_run(handle: Any) -> None:
            if process := handle._context.get(owner):
                self._wakeups.add((process.name, round(loop.time(), 6)))
            run(handle)

        with patch.object(asyncio.Handle, "_run", record_and_run):
            yield

    def by_node(self) -> Counter[str]:
        return Counter(f"(wakeups of {name})" for name, _ in self._wakeups)
