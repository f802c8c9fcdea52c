"""The web process does not retain the memory of password checks."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

HASH_IN_FOUR_THREADS = """
import hashlib, os, threading
import mqconsole.asgi
from tests.bench.processes import resident_mb

def check_password():
    hashlib.scrypt(b"password", salt=b"salt", n=1 << 14, r=8, p=1)

def serve():
    check_password()
    barrier.wait()  # Threads that are alive together have different arenas.

check_password()
before_mb, barrier = resident_mb(os.getpid()), threading.Barrier(4)
threads = [threading.Thread(target=serve) for _ in range(4)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(resident_mb(os.getpid()) - before_mb)
"""


def test_password_checks_in_several_threads_retain_no_memory(tmp_path: Path) -> None:
    env = {**os.environ, "MQ_HOME": str(tmp_path)}
    assert int(subprocess.check_output([sys.executable, "-c", HASH_IN_FOUR_THREADS], env=env)) < 16
