"""Sets Linux's options of the current process. See prctl(2)."""

from __future__ import annotations

import ctypes
import os
from enum import IntEnum
from typing import Final

_libc: Final = ctypes.CDLL(None, use_errno=True)


class ProcessOption(IntEnum):
    """The constants of ``linux/prctl.h``, without the prefix ``PR_SET_``."""

    PDEATHSIG = 1
    NAME = 15
    CHILD_SUBREAPER = 36
    THP_DISABLE = 41


def set_process_option(option: ProcessOption, value: int | bytes) -> None:
    """Set ``option``, or raise ``OSError`` if the kernel refuses it."""
    # prctl is variadic and reads each argument as a long. Some options require the unused ones to be zero.
    argument = value if isinstance(value, bytes) else ctypes.c_ulong(value)
    unused = ctypes.c_ulong(0)
    if _libc.prctl(option, argument, unused, unused, unused) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"prctl(PR_SET_{option.name}, {value!r}) failed: {os.strerror(code)}")
