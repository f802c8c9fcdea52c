"""The memory that a process retains after its threads have freed it."""

from __future__ import annotations

import platform
import subprocess
import sys
from typing import Final

import pytest

from mqconsole.paths import SOURCE_ROOT

THREAD_COUNT: Final = 6
BUFFER_BYTES: Final = 3 << 20
PROGRAM: Final = f"""
import re, threading
from brokers.system.allocator import limit_retained_memory

def read_resident_bytes():
    return int(re.search(r"RssAnon:\\s+(\\d+)", open("/proc/self/status").read())[1]) << 10

def allocate():
    for _ in range(3):
        with lock:
            b"x" * size
    barrier.wait()

limit_retained_memory()
size, lock, barrier = {BUFFER_BYTES}, threading.Lock(), threading.Barrier({THREAD_COUNT})
before = read_resident_bytes()
threads = [threading.Thread(target=allocate) for _ in range({THREAD_COUNT})]
for method in (threading.Thread.start, threading.Thread.join):
    list(map(method, threads))
print(read_resident_bytes() - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has arenas")
def test_threads_reuse_freed_memory() -> None:
    retained_bytes = int(subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=SOURCE_ROOT))
    assert retained_bytes < THREAD_COUNT * BUFFER_BYTES / 2
