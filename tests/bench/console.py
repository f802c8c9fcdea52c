"""``python -m tests.bench.console``: measure the web process with 10,000 queues and 200 open browsers.

Runs three real nodes with replicated queues and one web process. 200 authenticated WebSockets watch different
pages while 50 queues each get one message per second. Measures CPU time of the web process and the nodes
(from /proc, so a busy machine affects only the latencies), the time from a confirm to its live update on each
socket, page render times, memory, and the reconnect storm after a web process restart. Prints a table and
writes ``bench-console.json``. Asserts nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.bench.console_load import Publisher, active_queues, declare
from tests.bench.console_pages import latencies, page_urls, sign_in, time_pages
from tests.bench.console_sockets import BrowserPool
from tests.bench.processes import CpuUsage, cpu_seconds, resident_mb
from tests.browser.conftest import Console
from tests.cluster.harness import Cluster


async def measure_under_load(console: Console, cookies: str, options: argparse.Namespace) -> dict[str, Any]:
    """Measure live updates under load, then the reconnect storm after a restart."""
    cluster = console.cluster
    browsers = BrowserPool(
        console.port, cookies, page_urls(options.browsers, options.queues), slow=options.slow
    )
    started = time.monotonic()
    await browsers.open_all()
    joined = time.monotonic() - started
    publisher = Publisher([cluster.node(name).amqp for name in cluster.names], active_queues(options.queues))
    publisher.start()
    await asyncio.sleep(5)
    cpu_usage = CpuUsage(pids(console))
    start = time.monotonic()
    await asyncio.sleep(options.seconds)
    cores = cpu_usage.average_cores()
    end = time.monotonic()
    publisher.stop()
    await asyncio.sleep(2)
    update_latencies = latencies(browsers, publisher.confirmed, start, end)
    memory = {name: resident_mb(pid) for name, pid in pids(console).items()}
    received = browsers.received(start, end)
    # All browsers reconnect at once.
    console.kill()
    await browsers.close_all()
    console.start()
    reconnected = BrowserPool(console.port, cookies, page_urls(options.browsers, options.queues))
    started = time.monotonic()
    before = cpu_seconds(console.pid)
    await reconnected.open_all()
    storm = {
        "seconds": round(time.monotonic() - started, 2),
        "cpu_seconds": round(cpu_seconds(console.pid) - before, 2),
    }
    await reconnected.close_all()
    return {
        "join_seconds": round(joined, 2),
        "refused": browsers.refused,
        "cores": cores,
        "memory_mb": memory,
        "latency_ms": update_latencies,
        "received": received,
        "storm": storm,
    }


def pids(console: Console) -> dict[str, int]:
    """Return the PIDs of the measured processes, by name."""
    return {"web": console.pid, **{name: console.cluster.pid(name) for name in console.cluster.names}}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.console", description=__doc__)
    parser.add_argument("--queues", type=int, default=10_000)
    parser.add_argument("--browsers", type=int, default=200)
    parser.add_argument(
        "--slow", type=int, default=0, help="number of browsers that never acknowledge updates"
    )
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument(
        "--home", type=Path, help="keep the cluster and its queues in this directory for later runs"
    )
    parser.add_argument("--output", type=Path, default=Path("bench-console.json"))
    options = parser.parse_args()
    with ExitStack() as stack:
        home = options.home or Path(stack.enter_context(tempfile.TemporaryDirectory())) / "home"
        started = time.monotonic()
        cluster = stack.enter_context(Cluster(home)).start()
        console = Console(cluster, "mqconsole.settings")
        if (home / "console.sqlite3").exists():
            console.manage("migrate", "--no-input", "--verbosity", "0")
        else:
            console.prepare()
        declare([cluster.node(name).amqp for name in cluster.names], options.queues)
        report: dict[str, Any] = {
            "machine_cores": os.cpu_count(),
            "load_before": os.getloadavg()[0],
            "queues": options.queues,
            "browsers": options.browsers,
            "ready_seconds": round(time.monotonic() - started, 1),
        }
        stack.callback(console.close)
        console.start()
        cookies = sign_in(console)
        report["pages"] = time_pages(console, cookies)
        idle = CpuUsage(pids(console))
        time.sleep(min(10.0, options.seconds))
        report["idle_cores"] = idle.average_cores()
        report.update(asyncio.run(measure_under_load(console, cookies, options)))
    _print(report)
    options.output.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


def _print(report: dict[str, Any]) -> None:
    print(
        f"{report['queues']:,} queues, {report['browsers']} browsers, initial load average "
        f"{report['load_before']:.1f}"
    )
    print(f"{'process':10}{'cores idle':>12}{'cores':>8}{'MB':>8}")
    for name, cores in report["cores"].items():
        print(f"{name:10}{report['idle_cores'][name]:12.2f}{cores:8.2f}{report['memory_mb'][name]:8,}")
    print(f"{'page':44}{'first':>8}{'median ms':>12}{'cpu ms':>8}")
    for page, stats in report["pages"].items():
        print(f"{page:44}{stats['first_ms']:8.0f}{stats['median_ms']:12.0f}{stats['cpu_ms']:8.0f}")
    print(f"{'change to page':16}{'changes':>10}{'median ms':>12}{'p99':>8}{'max':>8}")
    for kind, stats in report["latency_ms"].items():
        if stats["changes"]:
            numbers = "".join(f"{stats[key]:>{w}.0f}" for key, w in (("median", 12), ("p99", 8), ("max", 8)))
            print(f"{kind:16}{stats['changes']:10,}{numbers}")
    print(f"restart: all {report['browsers']} browsers reconnected in {report['storm']['seconds']} s")


if __name__ == "__main__":
    main()
