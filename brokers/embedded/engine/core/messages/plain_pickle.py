"""Reads a pickle of plain data without the ``pickle`` module, which would run the publisher's code."""

from __future__ import annotations

from itertools import islice
from pickletools import genops
from typing import Final

MAX_OPCODES: Final = 50_000
_SCALARS: Final = frozenset({"SHORT_BINUNICODE", "BINUNICODE", "BININT", "BININT1", "BININT2", "BINFLOAT"})
_CONSTANTS: Final = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False}
_ITEM_COUNTS: Final = {"APPEND": 1, "SETITEM": 2, "EMPTY_TUPLE": 0, "TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3}
_USES_MARK: Final = frozenset({"APPENDS", "SETITEMS", "TUPLE"})


def read_plain_pickle(data: bytes) -> object:
    """Return the strings, numbers, lists and dicts in a binary pickle. Tuples become lists.

    Raises:
        ValueError: The pickle is malformed or too long, or has another type or a key that is not a string.
    """
    stack: list[object] = []
    marks: list[int] = []
    memo: dict[object, object] = {}
    try:
        for opcode, argument, _ in islice(genops(data), MAX_OPCODES):
            name = opcode.name
            if name == "STOP":
                return stack.pop()
            if name in _SCALARS or name in _CONSTANTS:
                stack.append(_CONSTANTS.get(name, argument))
            elif name in ("EMPTY_LIST", "EMPTY_DICT"):
                stack.append([] if name == "EMPTY_LIST" else {})
            elif name == "MARK":
                marks.append(len(stack))
            elif name in ("MEMOIZE", "BINPUT", "LONG_BINPUT"):
                memo[len(memo) if argument is None else argument] = stack[-1]
            elif name in ("BINGET", "LONG_BINGET"):
                stack.append(memo[argument])
            elif name not in ("PROTO", "FRAME"):
                _collect(name, stack, marks.pop() if name in _USES_MARK else len(stack) - _ITEM_COUNTS[name])
    except LookupError as error:
        raise ValueError("its pickle is malformed, or contains more than plain data") from error
    raise ValueError(f"its pickle has more than {MAX_OPCODES} opcodes")


def _collect(opcode: str, stack: list[object], start: int) -> None:
    """Move the items from ``start`` on into the container below them, or into a new one for a tuple."""
    items = stack[start:]
    del stack[start:]
    if "TUPLE" in opcode:
        stack.append(items)
    elif opcode.startswith("APPEND") and isinstance(stack[-1], list):
        stack[-1].extend(items)
    elif isinstance(stack[-1], dict) and all(isinstance(key, str) for key in items[::2]):
        stack[-1].update(zip(items[::2], items[1::2], strict=True))
    else:
        raise LookupError(opcode)
