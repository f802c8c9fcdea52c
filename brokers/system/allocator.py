"""Limits the unused memory that glibc and the kernel retain in a long-running process."""

from __future__ import annotations

import ctypes
import threading
import time
from contextlib import suppress
from typing import Final

from brokers.system.process_options import ProcessOption, set_process_option

MMAP_THRESHOLD_BYTES: Final = 128 << 10
"""glibc's initial value. Larger buffers would fragment the heap, because small blocks settle between them."""
TRIM_INTERVAL_S: Final = 10.0
"""A busy process touches its free pages again at a rate of megabytes per minute, and releasing them is cheap."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

_libc: Final = ctypes.CDLL(None)


def disable_huge_pages() -> None:
    """Disable transparent huge pages for this process and its future descendants.

    Python 3.15 requests them for its objects. Over the following hours, the kernel then fills the unused parts of
    each 2 MiB range, and copies the pages that forked processes share. See PR_SET_THP_DISABLE(2const).
    """
    with suppress(OSError):  # A sandbox that lacks this option only misses the savings.
        set_process_option(ProcessOption.THP_DISABLE, 1)


def use_one_arena() -> None:
    """Make all threads allocate from the main heap. Call this before threads start.

    By default, glibc creates up to eight arenas per core. Each retains its own peak, which ``trim_heap`` does not
    fully release. Threads that take turns with the GIL gain nothing from separate arenas. See mallopt(3).
    """
    _set_option(_M_ARENA_MAX, 1)


def limit_retained_memory() -> None:
    """Use small pages and one arena, and fix the size from which a freed buffer is unmapped.

    Call this before threads start.

    By default, glibc raises that size to the largest buffer freed so far, such as the 16 MiB of a password check.
    The fixed size makes copies of large buffers five times slower, so a node calls only ``use_one_arena``.
    """
    disable_huge_pages()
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
