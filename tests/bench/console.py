"""``python -m tests.bench.console``: the web process with ten thousand queues and two hundred open browsers.

Three real nodes, 10,000 real replicated queues, one real web process. 200 signed-in websockets watch different
pages while 50 queues get a message each second. Measured: processor seconds of the web process and of the
nodes (from /proc, so that a busy machine only lengthens the latencies), the time from a publish's confirm to
the message that shows it on each socket, how long pages take to render, memory, and what a restart of the web
process does when all 200 come back at once. Prints a table and writes ``bench-console.json``. Asserts nothing.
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

from tests.bench.console_load import Publisher, changing, declare
from tests.bench.console_pages import addresses, latencies, pages_timed, sign_in
from tests.bench.console_sockets import Crowd
from tests.bench.processes import Shares, cpu, resident
from tests.browser.conftest import Console
from tests.cluster.harness import Cluster


async def watched(console: Console, cookies: str, options: argparse.Namespace) -> dict[str, Any]:
    """The load itself, and the storm after it."""
    cluster = console.cluster
    crowd = Crowd(console.port, cookies, addresses(options.browsers, options.queues), slow=options.slow)
    began = time.monotonic()
    await crowd.join()
    joined = time.monotonic() - began
    publisher = Publisher([cluster.node(name).amqp for name in cluster.names], changing(options.queues))
    publisher.start()
    await asyncio.sleep(5)
    shares = Shares(pids(console))
    start = time.monotonic()
    await asyncio.sleep(options.seconds)
    cores, end = shares.taken(), time.monotonic()
    publisher.stop()
    await asyncio.sleep(2)
    found = latencies(crowd, publisher.confirmed, start, end)
    memory = {name: resident(pid) for name, pid in pids(console).items()}
    received = crowd.received(start, end)
    # All come back at once.
    console.kill()
    await crowd.leave()
    console.start()
    again = Crowd(console.port, cookies, addresses(options.browsers, options.queues))
    began, before = time.monotonic(), cpu(console.pid)
    await again.join()
    storm = {
        "seconds": round(time.monotonic() - began, 2),
        "cpu_seconds": round(cpu(console.pid) - before, 2),
    }
    await again.leave()
    return {
        "join_seconds": round(joined, 2),
        "refused": crowd.refused,
        "cores": cores,
        "memory_mb": memory,
        "latency_ms": found,
        "received": received,
        "storm": storm,
    }


def pids(console: Console) -> dict[str, int]:
    """The processes that are measured."""
    return {"web": console.pid, **{name: console.cluster.pid(name) for name in console.cluster.names}}


def main() -> None:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.console", description=__doc__)
    parser.add_argument("--queues", type=int, default=10_000)
    parser.add_argument("--browsers", type=int, default=200)
    parser.add_argument("--slow", type=int, default=0, help="how many of them never show what they get")
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--home", type=Path, help="keep the cluster there, and its queues for the next time")
    parser.add_argument("--output", type=Path, default=Path("bench-console.json"))
    options = parser.parse_args()
    with ExitStack() as stack:
        home = options.home or Path(stack.enter_context(tempfile.TemporaryDirectory())) / "home"
        began = time.monotonic()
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
            "ready_seconds": round(time.monotonic() - began, 1),
        }
        stack.callback(console.close)
        console.start()
        cookies = sign_in(console)
        report["pages"] = pages_timed(console, cookies)
        idle = Shares(pids(console))
        time.sleep(min(10.0, options.seconds))
        report["idle_cores"] = idle.taken()
        report.update(asyncio.run(watched(console, cookies, options)))
    _print(report)
    options.output.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


def _print(report: dict[str, Any]) -> None:
    print(
        f"{report['queues']:,} queues, {report['browsers']} browsers, load before {report['load_before']:.1f}"
    )
    print(f"{'process':10}{'cores idle':>12}{'cores':>8}{'MB':>8}")
    for name, cores in report["cores"].items():
        print(f"{name:10}{report['idle_cores'][name]:12.2f}{cores:8.2f}{report['memory_mb'][name]:8,}")
    print(f"{'page':44}{'first':>8}{'median ms':>12}{'cpu ms':>8}")
    for page, figures in report["pages"].items():
        print(f"{page:44}{figures['first_ms']:8.0f}{figures['median_ms']:12.0f}{figures['cpu_ms']:8.0f}")
    print(f"{'change to page':16}{'changes':>10}{'median ms':>12}{'p99':>8}{'max':>8}")
    for kind, figures in report["latency_ms"].items():
        if figures["changes"]:
            numbers = "".join(
                f"{figures[key]:>{w}.0f}" for key, w in (("median", 12), ("p99", 8), ("max", 8))
            )
            print(f"{kind:16}{figures['changes']:10,}{numbers}")
    print(f"restart: all {report['browsers']} back in {report['storm']['seconds']} s")


if __name__ == "__main__":
    main()
