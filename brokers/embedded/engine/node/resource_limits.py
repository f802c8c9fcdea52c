"""A node's memory and disk limits. The nodes of a machine share its memory and its disk."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from brokers.embedded.engine.core.amqp.constants import MAX_MESSAGE_BYTES, RABBITMQ_MAX_MESSAGE_BYTES
from brokers.system.environment import env

MEMORY_HIGH_WATERMARK: Final = 0.4
"""Fraction of the machine's memory that its nodes may use together (RabbitMQ's vm_memory_high_watermark)."""
UNRESERVED_HIGH_WATERMARK: Final = 0.7
"""Fraction of the memory, excluding ``MQ_RESERVED_MEMORY``, that the nodes may use together.

It leaves a margin, because a node exceeds its limit before its publishers have stopped.
"""
MIN_HIGH_WATERMARK: Final = 0.25
"""Lower bound of the watermark. A limit below an idle node's memory would block publishers permanently."""
DISK_FREE_LIMIT_SEGMENTS: Final = 4
"""Publishing is blocked when the free space is below this many log segments per node on the machine (RabbitMQ's
disk_free_limit).

The rest is for in-flight publishes and dead letters: a dead letter takes space before the segment of its original
message is freed.
"""
CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
CGROUP_MEMBERSHIP: Final = Path("/proc/self/cgroup")


@dataclass(frozen=True, slots=True)
class ResourceLimits:
    """A node's alarm thresholds: the max resident memory and min free disk space before publishers are blocked."""

    memory_bytes: int
    disk_free_bytes: int
    max_excess_bytes: int = 0
    """The memory above ``memory_bytes`` that one restricted virtual host may cause without an alarm."""

    @classmethod
    def from_environment(cls, local_nodes: int, segment_bytes: int) -> ResourceLimits:
        """Read the limits from the environment. Absolute ones override relative ones. May raise ``ConfigError``."""
        total = env.MQ_TOTAL_MEMORY or available_memory()
        watermark = _or_default(env.MQ_MEMORY_HIGH_WATERMARK, _default_watermark(total))
        machine_limit = _or_default(env.MQ_MACHINE_MEMORY_LIMIT, int(total * watermark))
        disk_ratio = env.MQ_DISK_FREE_RATIO
        default_disk_limit = DISK_FREE_LIMIT_SEGMENTS * segment_bytes * local_nodes
        disk_limit = default_disk_limit if disk_ratio is None else int(total * disk_ratio)
        limit = _or_default(env.MQ_MEMORY_LIMIT, machine_limit // local_nodes)
        spare = (total - env.MQ_RESERVED_MEMORY) // local_nodes - limit
        return cls(limit, _or_default(env.MQ_DISK_FREE_LIMIT, disk_limit), max(0, min(limit, spare) // 2))

    @property
    def max_message_bytes(self) -> int:
        """The default of ``MQ_MAX_MESSAGE_SIZE``. A message in transit needs memory for about three copies."""
        return min(MAX_MESSAGE_BYTES, max(RABBITMQ_MAX_MESSAGE_BYTES, self.memory_bytes // 8))


def _or_default[Number: (int, float)](value: Number | None, default: Number) -> Number:
    return default if value is None else value


def _default_watermark(total: int) -> float:
    """Return the default memory high watermark, which is lower if other processes need much of the memory."""
    unreserved = 1 - env.MQ_RESERVED_MEMORY / total
    return max(MIN_HIGH_WATERMARK, min(MEMORY_HIGH_WATERMARK, UNRESERVED_HIGH_WATERMARK * unreserved))


def available_memory(root: Path = CGROUP_ROOT, membership: Path = CGROUP_MEMBERSHIP) -> int:
    """Return the machine's memory in bytes, or the limit of the container or service if that is lower."""
    files = (
        path
        for path in _cgroup_files(root, membership, "memory.max", "memory.limit_in_bytes")
        if os.access(path, os.R_OK)
    )
    limits = (path.read_text(encoding="ascii").strip() for path in files)
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([physical, *(int(limit) for limit in limits if limit.isdigit())])


def count_oom_kills(root: Path = CGROUP_ROOT, membership: Path = CGROUP_MEMBERSHIP) -> int:
    """Return how many processes of this process's cgroup the OOM killer has killed, or 0 if that is unknown."""
    files = _cgroup_files(root, membership, "memory.events", "memory.oom_control")
    path = next((path for path in files if os.access(path, os.R_OK)), None)
    lines = path.read_text(encoding="ascii").splitlines() if path else []
    return next((int(line.split()[1]) for line in lines if line.startswith("oom_kill ")), 0)


def _cgroup_files(root: Path, membership: Path, v2_name: str, v1_name: str) -> Iterator[Path]:
    """Yield the possible paths of a file of this process's memory cgroup and its ancestors, for v2 and v1.

    A container may see its own cgroup as the root of the hierarchy, which is among the ancestors.
    """
    lines = (
        membership.read_text(encoding="utf-8", errors="replace").splitlines() if membership.exists() else []
    )
    for line in lines:
        _, controllers, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for ancestor in (group, *group.parents):
            if not controllers:
                yield root / ancestor / v2_name
            elif "memory" in controllers.split(","):
                yield root / "memory" / ancestor / v1_name
