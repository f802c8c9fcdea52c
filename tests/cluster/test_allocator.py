"""The memory that a node's threads retain after they have freed it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from tests.cluster.harness import Cluster

ARENA_BYTES: Final = 64 << 20
"""The size and alignment of the address space that glibc reserves for each additional arena."""


def test_threads_of_a_node_have_no_arenas_of_their_own(cluster: Cluster) -> None:
    """glibc never trims the end of such an arena on request, so each thread would retain its peak."""
    maps = Path(f"/proc/{cluster.pid('node1')}/maps").read_text(encoding="utf-8")
    reserved = re.findall(r"^(\w+)-\w+ rw-p .*\n\w+-(\w+) ---p ", maps, re.MULTILINE)
    ranges = [(int(start, 16), int(end, 16)) for start, end in reserved]
    assert not [start for start, end in ranges if start % ARENA_BYTES == 0 and end - start == ARENA_BYTES]
