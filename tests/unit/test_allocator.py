"""The memory that a process retains after it has freed it."""

from __future__ import annotations

import platform
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from mqconsole.paths import SOURCE_ROOT

THREAD_COUNT: Final = 6
BUFFER_BYTES: Final = 3 << 20
PRELUDE: Final = """
import re, threading
from brokers.system.allocator import MMAP_THRESHOLD_BYTES, limit_retained_memory

def read_resident_bytes():
    return int(re.search(r"RssAnon:\\s+(\\d+)", open("/proc/self/status").read())[1]) << 10

limit_retained_memory()
before = read_resident_bytes()
"""
ALLOCATING_THREADS: Final = f"""
def allocate():
    with lock:
        size = MMAP_THRESHOLD_BYTES // 2
        blocks = [b"x" * size for _ in range({BUFFER_BYTES} // size)]
        retained.append(blocks.pop())
        blocks.clear()
    barrier.wait()

retained, lock, barrier = [], threading.Lock(), threading.Barrier({THREAD_COUNT})
threads = [threading.Thread(target=allocate) for _ in range({THREAD_COUNT})]
for method in (threading.Thread.start, threading.Thread.join):
    list(map(method, threads))
"""
INTERLEAVED_BUFFERS: Final = f"""
pairs = [(b"x" * size, b"x" * (size // 100)) for size in [{BUFFER_BYTES}] * 5]
retained = [small for _, small in pairs]
del pairs
"""
SUPERVISED_CHILD: Final = """
import subprocess, sys
from pathlib import Path
from brokers.embedded.supervisor.supervisor import Supervisor

Supervisor(Path(sys.argv[1]), print)
subprocess.run(["cat", "/proc/self/status"])
"""

needs_glibc = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these options")


def run_python(program: str, *arguments: str | Path) -> str:
    return subprocess.check_output([sys.executable, "-c", program, *arguments], cwd=SOURCE_ROOT, text=True)


def measure_retained_bytes(program: str) -> int:
    return int(run_python(f"{PRELUDE}{program}print(read_resident_bytes() - before)"))


@needs_glibc
def test_threads_reuse_freed_memory() -> None:
    assert measure_retained_bytes(ALLOCATING_THREADS) < THREAD_COUNT * BUFFER_BYTES / 2


@needs_glibc
def test_small_blocks_retain_no_freed_buffers_between_them() -> None:
    assert measure_retained_bytes(INTERLEAVED_BUFFERS) < BUFFER_BYTES


def test_the_children_of_a_supervisor_get_no_huge_pages(tmp_path: Path) -> None:
    assert "THP_enabled:\t0" in run_python(SUPERVISED_CHILD, tmp_path)
