"""Parses JSON with a fixed limit on its nesting depth.

Since Python 3.14, only the C stack limits the parser, to tens of thousands of levels. Such a value exceeds
the recursion limit of the Python code that reads it, and its ``repr`` takes quadratic time.
"""

from __future__ import annotations

import json
from array import array
from itertools import accumulate
from typing import Any, Final

MAX_DEPTH: Final = 900
"""A node of release 1.0.0 stops if a peer forwards a call with about 990 levels, the limit of Python 3.11."""

_BRACKETS_TO_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_OTHER_BYTES: Final = bytes(byte for byte in range(256) if byte not in b'"[]{}')


class NestedTooDeeply(ValueError, RecursionError):
    """Invalid input, which a caller can also handle like the ``RecursionError`` of a parser."""


def load_json(data: str | bytes | bytearray, **options: Any) -> Any:
    """Return the result of ``json.loads``, or raise its errors or ``NestedTooDeeply``."""
    value = json.loads(data, **options)  # noqa: TID251
    check_json_depth(data)
    return value


def check_json_depth(data: str | bytes | bytearray) -> None:
    """Raise ``NestedTooDeeply`` if valid JSON has more than ``MAX_DEPTH`` levels."""
    if len(data) <= MAX_DEPTH:
        return
    if not isinstance(data, str) and (encoding := json.detect_encoding(data)) != "utf-8":
        data = data.decode(encoding, "surrogatepass")
    encoded = data.encode("utf-8", "surrogatepass") if isinstance(data, str) else data
    if encoded.count(b"[") + encoded.count(b"{") <= MAX_DEPTH:
        return
    without_escapes = encoded.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Removing two adjacent quotes moves no bracket into or out of a string, and leaves few parts to split.
    quotes_and_steps = without_escapes.translate(_BRACKETS_TO_STEPS, _OTHER_BYTES).replace(b'""', b"")
    steps = array("b", b"".join(quotes_and_steps.split(b'"')[::2]))
    if max(accumulate(steps), default=0) > MAX_DEPTH:
        raise NestedTooDeeply(f"the JSON is nested more than {MAX_DEPTH} levels deep")
