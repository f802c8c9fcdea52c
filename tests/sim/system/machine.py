"""Deterministic replacements for time, randomness, threads and disks."""

from __future__ import annotations

import errno
import importlib
import os
import random
import secrets
import time
import uuid
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, cast

from compile_engine import COMPILED_MODULES
from tests.sim.system import threads
from tests.sim.system.loop import DISK_CAPACITY_BYTES, Loop, Process, owner

EPOCH = 1_800_000_000.0
"""Unix time at the start of a run."""
CLOCK_READ_COST_S = 1e-6
"""Virtual time that each clock read consumes, so that loops that work until a deadline terminate."""

unscaled_limits: list[tuple[object, str, int]] = []
"""The module, name and real value of each size limit that the simulation has scaled down."""


def install_simulation(loop: Loop, rng: random.Random) -> None:
    """Make this process take time from ``loop`` and randomness from ``rng``.

    Call this before importing the engine, in a dedicated process.
    """
    patch_attributes(time, _clocks(loop))
    uuids = count(1)
    patch_attributes(uuid, {"uuid4": lambda: uuid.uuid5(uuid.NAMESPACE_OID, str(next(uuids)))})
    patch_attributes(os, {"statvfs": _statvfs})
    patch_attributes(
        secrets,
        {
            "randbits": rng.getrandbits,
            "token_bytes": lambda size=32: rng.randbytes(size),
            "token_hex": lambda size=32: rng.randbytes(size).hex(),
            "token_urlsafe": lambda size=32: rng.randbytes(size).hex(),
        },
    )
    for name, changes in _engine_patches(rng).items():
        module = importlib.import_module(f"brokers.embedded.engine.{name}")
        unscaled_limits.extend(
            (module, key, getattr(module, key)) for key in changes if key.endswith("_BYTES")
        )
        patch_attributes(module, changes)


def patch_attributes(target: object, changes: dict[str, Any]) -> None:
    """Replace existing attributes of a module or class."""
    for name, value in changes.items():
        # fail if the attribute no longer exists, because patching it would have no effect
        original = getattr(target, name)
        if isinstance(target, ModuleType) and target.__name__ in COMPILED_MODULES:
            assert not isinstance(original, ModuleType), f"compiled code would ignore a patch of {name}"
            annotation = getattr(target, "__annotations__", {}).get(name, "")
            assert "Final" not in annotation, (
                f"compiled code would ignore a patch of {name}; remove its Final"
            )
        setattr(target, name, value)


def override_methods[Target](target: Target, **methods: Callable[..., object]) -> Target:
    """Return a proxy for ``target`` with other ``methods``. Instances of compiled classes cannot be patched."""

    class Proxy(SimpleNamespace):
        def __getattr__(self, name: str) -> object:
            return getattr(target, name)

    return cast(Target, Proxy(**methods))


def _make_hash_deterministic(cls: type) -> None:
    """Hash instances by creation order, so that set order does not depend on memory addresses."""
    original_init = cast(Any, cls).__init__
    numbers = count(1)

    def init(self: Any, *arguments: Any, **keywords: Any) -> None:
        self.number = next(numbers)
        original_init(self, *arguments, **keywords)

    patch_attributes(cls, {"__init__": init, "__hash__": lambda self: self.number})


def _clocks(loop: Loop) -> dict[str, Callable[..., float | None]]:
    busy_s = 0.0

    def monotonic() -> float:
        nonlocal busy_s
        busy_s += CLOCK_READ_COST_S
        loop.now += CLOCK_READ_COST_S
        return loop.now

    def wall() -> float:
        process = owner.get()
        return EPOCH + loop.now + (process.clock_offset_s if process is not None else 0.0)

    return {
        **dict.fromkeys(("monotonic", "perf_counter", "process_time"), monotonic),
        "thread_time": lambda: (
            monotonic() and busy_s
        ),  # It excludes the waits, or a node would never be idle.
        "time": wall,
        "clock_gettime_ns": lambda clock: int(loop.now * 1e9),
        "sleep": threads.sleep,
    }


def _statvfs(folder: object) -> SimpleNamespace:
    process = owner.get()
    free = process.free_bytes if process is not None else DISK_CAPACITY_BYTES
    return SimpleNamespace(f_frsize=1, f_bsize=1, f_blocks=DISK_CAPACITY_BYTES, f_bfree=free, f_bavail=free)


def _engine_patches(rng: random.Random) -> dict[str, dict[str, Any]]:
    """Return the attributes to patch in the engine, by module."""
    from brokers.embedded.engine.node.listeners.amqp import AmqpSocket
    from tests.power_loss import TracingDisk

    class Disk(TracingDisk):
        """A disk with simulated fsync latency and limited free space."""

        def _resize(self, size: int, new_size: int) -> None:
            process = current_process()
            if new_size - size > process.free_bytes:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            process.free_bytes -= new_size - size

        def pwritev(self, fd: int, buffers: Sequence[bytes | memoryview], offset: int) -> int:
            size = os.fstat(fd).st_size
            self._resize(size, max(size, offset + sum(map(len, buffers))))
            return super().pwritev(fd, buffers, offset)

        def allocate(self, fd: int, size: int) -> None:
            before = os.fstat(fd).st_size
            self._resize(before, max(before, size))
            super().allocate(fd, size)

        def truncate(self, fd: int, size: int) -> None:
            self._resize(os.fstat(fd).st_size, size)
            super().truncate(fd, size)

        def remove(self, path: Path) -> None:
            self._resize(path.stat().st_size, 0)
            super().remove(path)

        def sync(self, fd: int, path: Path) -> None:
            threads.sleep(current_process().sync_duration_s * rng.uniform(0.5, 1.5))
            process = current_process()
            while process.sync_permits == 0:
                threads.sleep(0.02)
            if process.sync_permits is not None:
                process.sync_permits -= 1
            super().sync(fd, path)

    _make_hash_deterministic(AmqpSocket)
    return {
        **{f"storage.{name}": {"threading": threads} for name in ("compact", "rewrite")},
        "storage.catalog": {"Lock": threads.Lock},
        "storage.writer": {"Thread": threads.Thread, "SimpleQueue": threads.SimpleQueue},
        "node.cluster.sync_waiter": {"SimpleQueue": threads.SimpleQueue},
        # A killed simulated process would keep its file lock, because the real process lives on.
        "storage.log": {
            "flock": lambda fd, operation: None,
            "disk_name": lambda folder: "",
        },
        "management.reading.scanner": {"_is_small": lambda *job: True, "MAX_SMALL_JOB_JOURNALS": 1 << 62},
        "node.clocks": {"machine_boot_id": lambda: 1},
        "node.listeners.amqp": {
            "listening_hosts": lambda hosts, port: [*hosts],  # the original queries the real host
            "os": SimpleNamespace(write=lambda fd, data: 0),  # leaves all data to the simulated transport
        },
        "node.cluster.replication": {
            "Disk": lambda: Disk(Path(f"{current_process().folder}.trace")),
            "Random": lambda: random.Random(rng.getrandbits(64)),
        },
        # Scaled down so that a message of 100,000 bytes counts as large.
        "core.peer_stream": {
            "FRAGMENT_BYTES": 2 << 10,
            "MIN_WINDOW_BYTES": 16 << 10,
            "MAX_WINDOW_BYTES": 256 << 10,
        },
        "node.cluster.peers": {"MAX_CHANNEL_BACKLOG_BYTES": 256 << 10},
        "node.alarms": {
            "resident_bytes": lambda: current_process().resident_bytes,
            "gc": SimpleNamespace(collect=lambda: 0),  # It would run the finalizers of killed processes.
            "THROTTLE_ABOVE_BYTES": 512 << 10,
            "RESUME_BELOW_BYTES": 256 << 10,
        },
        "management.node_stats": {
            "machine_boot_id": lambda: 1,
            "resident_bytes": lambda: 50 << 20,
            "BUILD": "interpreted",  # Both builds must send the same bytes.
            "os": SimpleNamespace(stat=lambda folder: SimpleNamespace(st_size=1), getpid=lambda: 1),
        },
    }


def current_process() -> Process:
    """Return the currently running simulated process."""
    process = owner.get()
    assert process is not None, "only node processes have their own clocks and disks"
    return process
