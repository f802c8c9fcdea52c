"""Makes glibc return large buffers to the kernel."""

from __future__ import annotations

import ctypes
from typing import Final

MMAP_THRESHOLD_BYTES: Final = 4 << 20
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def limit_retained_memory() -> None:
    """Fix the size from which a buffer is unmapped when it is freed. See mallopt(3).

    By default, glibc raises that size to the largest buffer freed so far. Each of its arenas, up to eight per core,
    then retains the 16 MiB with which one of its threads has checked a password.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:  # musl has no arenas and no such function.
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD_BYTES)  # The ratio of glibc's own adjustment.
