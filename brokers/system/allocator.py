"""Limits the freed memory that glibc retains in a long-running process."""

from __future__ import annotations

import ctypes
import threading
import time
from typing import Final

MMAP_THRESHOLD_BYTES: Final = 4 << 20
TRIM_INTERVAL_S: Final = 60.0
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

_libc: Final = ctypes.CDLL(None)


def use_one_arena() -> None:
    """Make all threads allocate from the main heap. Call this before threads start.

    By default, glibc creates up to eight arenas per core. Each retains its own peak, which ``trim_heap`` does not
    fully release. Threads that take turns with the GIL gain nothing from separate arenas. See mallopt(3).
    """
    _set_option(_M_ARENA_MAX, 1)


def limit_retained_memory() -> None:
    """Use one arena, and fix the size from which a freed buffer is unmapped. Call this before threads start.

    By default, glibc raises that size to the largest buffer freed so far, such as the 16 MiB of a password check.
    The fixed size makes copies of several MiB five times slower, so a node calls only ``use_one_arena``.
    """
    use_one_arena()
    _set_option(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
    _set_option(_M_TRIM_THRESHOLD, 2 * MMAP_THRESHOLD_BYTES)  # The ratio of glibc's own adjustment.


def _set_option(option: int, value: int) -> None:
    if hasattr(_libc, "mallopt"):  # musl has no arenas and no such function.
        _libc.mallopt(option, value)


def trim_heap() -> None:
    """Release the free pages within the heap, so that the resident size reflects actual use."""
    if hasattr(_libc, "malloc_trim"):  # Only glibc has this function.
        _libc.malloc_trim(0)


def start_trimming() -> None:
    """Trim the heap periodically. Otherwise a process retains the peak of its largest burst of work."""

    def trim_forever() -> None:
        while True:
            time.sleep(TRIM_INTERVAL_S)
            trim_heap()

    threading.Thread(target=trim_forever, name="heap-trimmer", daemon=True).start()
