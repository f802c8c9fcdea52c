"""Measure cost in interpreter instructions, which do not depend on machine load."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


def count_instructions(action: Callable[[], object]) -> int:
    """Return the number of bytecode instructions that ``action`` executes."""
    count = 0

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal count
        frame.f_trace = trace  # Without it, Python skips the first call of each function.
        # A dataclass stops comparing at the first different field, which can be a reading of the real machine.
        frame.f_trace_opcodes = frame.f_code.co_qualname != "__create_fn__.<locals>.__eq__"
        frame.f_trace_lines = False
        count += 1
        return trace

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(previous_trace)
    return count
