"""Measure backup and restore speed against ``cp``, ``sync`` and ``sha256sum`` of the same size on one disk.

``python -m tests.bench.backups`` uses three nodes with fsync and one queue of 256 MiB, and reports medians of
several runs. Bodies are half random, so they are only partly compressible. Each run backs up the queue and
restores it into another queue, which is then deleted. Prints a table and optionally writes JSON. Asserts
nothing.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import django

from tests.bench.rawclient import RawClient
from tests.cluster.harness import Cluster

MIB = 1 << 20
METHOD = 1
ACK = struct.pack(">HH", 60, 80)
WINDOW = 256
"""Unconfirmed messages in flight while the queue is filled."""


def fill(cluster: Cluster, queue: str, size: int, total: int) -> None:
    """Publish ``total`` bytes in messages of ``size`` bytes, each half random."""
    noise = random.Random(1)
    client = RawClient(cluster.node("node1").amqp)
    client.declare(queue)
    client.confirm()
    sent = confirmed = 0
    count = total // size
    while confirmed < count:
        while sent < count and sent - confirmed < WINDOW:
            body = noise.randbytes(size // 2) + b"%12d," % sent * (size // 26 + 1)
            client.socket.sendall(client.publish_frames(queue, body[:size]))
            sent += 1
        for kind, payload in client.frames():
            if kind == METHOD and payload[:4] == ACK:
                tag, multiple = struct.unpack_from(">QB", payload, 4)
                confirmed = tag if multiple else confirmed + 1
    client.socket.close()


class Timing(NamedTuple):
    """Wall-clock seconds and CPU seconds (of this process, its children and the nodes)."""

    wall_s: float
    cpu_s: float


def time_call(cluster: Cluster, action: Callable[[], object]) -> Timing:
    """Call ``action`` and return how long it took."""
    started = time.perf_counter()
    used = total_cpu_seconds(cluster)
    action()
    return Timing(time.perf_counter() - started, total_cpu_seconds(cluster) - used)


def total_cpu_seconds(cluster: Cluster) -> float:
    """Return the CPU time used so far, which is more stable than wall time on a busy machine."""
    own = os.times()
    total = own.user + own.system + own.children_user + own.children_system
    for name in cluster.running():
        fields = Path(f"/proc/{cluster.pid(name)}/stat").read_text().rpartition(")")[2].split()
        total += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return total


def time_copy(cluster: Cluster, folder: Path, total: int) -> Timing:
    """Time cp, sync and sha256sum of ``total`` bytes."""
    source = folder / "source"
    target = folder / "target"
    noise = random.Random(2)
    with source.open("wb") as stream:
        for first in range(0, total, MIB):
            stream.write(noise.randbytes(min(MIB, total - first)))
    subprocess.run(["sync", str(source)], check=True)

    def action() -> None:
        subprocess.run(["cp", str(source), str(target)], check=True)
        subprocess.run(["sync", str(target)], check=True)
        subprocess.run(["sha256sum", str(target)], check=True, stdout=subprocess.DEVNULL)

    timing = time_call(cluster, action)
    source.unlink()
    target.unlink()
    return timing


def measure(cluster: Cluster, size: int, total: int, runs: int) -> dict[str, list[Timing]]:
    """Return the timings of all runs, by task."""
    timings: dict[str, list[Timing]] = {"cp + sync + sha256sum": [], "backup": [], "restore": []}
    queue = f"of-{size}"
    fill(cluster, queue, size, total)
    for _ in range(runs):
        timings["cp + sync + sha256sum"].append(time_copy(cluster, cluster.config.home, total))
        for task, timing in time_backup_and_restore(cluster, queue):
            timings[task].append(timing)
    cluster.control.call("delete_queue", {"name": queue})
    return timings


def time_backup_and_restore(cluster: Cluster, queue: str) -> Iterator[tuple[str, Timing]]:
    """Back up a queue and restore it under another name, yielding each task's timing. Delete both results."""
    from brokers.features.backups import deletion, schedule
    from brokers.features.backups.operations.restore import Restore
    from brokers.framework.operations import runner, worker
    from brokers.models import Backup
    from brokers.models import Cluster as Row

    row = Row.objects.get(slug="local")
    operation = schedule.start(row, [["/", queue]], dispatch=False)
    yield "backup", time_call(cluster, lambda: worker.run_to_completion(operation))
    backup = Backup.objects.get(operation=operation)
    params = {"backup": backup.name, "definitions": False, "queues": None, "prefix": "again."}
    restore = runner.plan_and_confirm(Restore(), row, params)
    timing = time_call(cluster, lambda: worker.run_to_completion(restore))
    if restore.result.get("written") != backup.messages:
        raise RuntimeError(f"the restore ended in state {restore.state}: {restore.error} {restore.result}")
    yield "restore", timing
    cluster.control.call("delete_queue", {"name": f"again.{queue}"})
    deletion.delete_unchecked(backup)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.backups", description=__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--mebibytes", type=int, default=256)
    parser.add_argument("--sizes", type=int, nargs="+", default=[1 << 10, 64 << 10])
    parser.add_argument("--output", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        os.environ |= {"MQ_HOME": folder, "DJANGO_SETTINGS_MODULE": "mqconsole.settings"}
        django.setup()
        from django.core.management import call_command

        call_command("migrate", verbosity=0)
        results: dict[int, dict[str, list[Timing]]] = {}
        with Cluster(home) as cluster:
            cluster.start()
            for size in options.sizes:
                results[size] = measure(cluster, size, options.mebibytes * MIB, options.runs)
    headings = f"{'MiB/s (median)':>16}{'ratio':>8}{'CPU ms/MiB':>12}"
    print(f"{'bytes/message':>16}  {'':24}{headings}  runs")
    for size, timings in results.items():
        reference = statistics.median(run.wall_s for run in timings["cp + sync + sha256sum"])
        for name, runs in timings.items():
            median = statistics.median(run.wall_s for run in runs)
            cpu = statistics.median(run.cpu_s for run in runs) * 1000 / options.mebibytes
            rates = [round(options.mebibytes / run.wall_s, 1) for run in runs]
            rate = options.mebibytes / median
            print(f"{size:>16}  {name:24}{rate:16.1f}{reference / median:8.2f}{cpu:12.1f}  {rates}")
    if options.output:
        options.output.write_text(
            json.dumps(
                {"cores": os.cpu_count(), "mebibytes": options.mebibytes, "seconds": results}, indent=2
            )
            + "\n"
        )


if __name__ == "__main__":
    main()
