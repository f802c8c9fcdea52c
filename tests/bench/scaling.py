"""The capacity of 3, 6 and 9 nodes with 100 busy queues, if each node has the same CPU quota. Requires root."""

from __future__ import annotations

import argparse
import os
import random
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from brokers.embedded.engine.core.amqp.table import encode_table
from tests.bench import builds
from tests.bench.deployments import Deployment, on_loopback
from tests.bench.light_load import cpu_percent
from tests.bench.rawclient import short
from tests.bench.results import BUILDS, COMPILED
from tests.bench.workloads import CpuMeter, Limits, Trial, Workload, connect_traffic
from tests.cpu_quota import cpu_group

QUEUES: Final = 100
CLIENTS: Final = 18
"""The number of publishers, and of consumers. It divides evenly among 3, 6 and 9 nodes."""
WORKLOAD: Final = Workload(queues=QUEUES, publishers=CLIENTS, consumers=CLIENTS, window=50)


def _count_periods(group: Path) -> tuple[int, int]:
    """Return the number of scheduler periods in which a group used up its quota, and the number of all periods."""
    counters = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    return int(counters["nr_throttled"]), int(counters["nr_periods"])


def _declare(trial: Trial) -> list[str]:
    """Declare the queues through the nodes in turn, which then lead them."""
    queues = [f"scaling-{number}" for number in range(QUEUES)]
    clients = [trial.connect(node) for node in range(len(trial.deployment.nodes))]
    arguments = encode_table({"x-queue-type": "quorum"})
    for number, queue in enumerate(queues):
        clients[number % len(clients)].call(50, 10, b"\0\0" + short(queue) + b"\x02" + arguments, 50, 11)
    return queues


def measure(deployment: Deployment, queues: Sequence[str], cores: float, limits: Limits) -> str:
    """Saturate the nodes. Client i uses node i, and every ``CLIENTS``-th of ``queues`` from index i on."""
    with closing(Trial(deployment, limits)) as trial, connect_traffic(trial, WORKLOAD, queues) as traffic:
        loop = traffic.loop
        with ExitStack() as stack:
            groups = [
                stack.enter_context(cpu_group(f"bench-{os.getpid()}-{node.port}", node.list_pids, cores))
                for node in deployment.nodes
            ]
            loop.set_window(WORKLOAD.window)
            loop.run_for(limits.warmup_s)
            before = [*map(_count_periods, groups)]
            meter = CpuMeter(deployment)
            confirmed = loop.confirmed
            delivered = loop.delivered
            loop.run_for(limits.seconds)
            metrics = meter.metrics(min(loop.confirmed - confirmed, loop.delivered - delivered))
            throttled = [
                (end[0] - start[0]) / (end[1] - start[1])
                for start, end in zip(before, map(_count_periods, groups), strict=True)
            ]
        traffic.finish()
        deployment.wait_until_idle()  # The last acks must be applied before the consumers disconnect.
    cpu_us = sum(value for name, value in metrics.items() if name.startswith("node"))
    return (
        f"{metrics['rate']:,.0f}/s, {cpu_us:,.0f} µs per message, "
        f"{cpu_us * metrics['rate'] / 1e6 / cores / len(groups):.0%} of the quota used, "
        f"throttled in {min(throttled):.0%} to {max(throttled):.0%} of the periods, "
        f"load generator {metrics['generator_cores']:.0%} of a core"
    )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 6, 9], help="cluster sizes, in order")
    parser.add_argument("--cores", type=float, default=0.1, help="quota of a node (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=12, help="length of a measurement")
    parser.add_argument("--build", choices=BUILDS, default=COMPILED)
    options = parser.parse_args(arguments)
    if options.build == COMPILED:
        builds.update_compiled()
    limits = Limits(options.seconds)
    for nodes in options.nodes:
        with on_loopback(options.build, nodes) as deployment:
            with closing(Trial(deployment, limits)) as trial:
                queues = _declare(trial)
            time.sleep(limits.warmup_s)
            idle = cpu_percent(deployment.nodes, partial(time.sleep, limits.warmup_s)) / 100 / nodes
            print(f"{nodes} nodes, idle: {idle / options.cores:.0%} of the quota used", flush=True)
            shuffled = random.Random(0).sample(queues, QUEUES)
            for placement, ordered in (("the leader's", queues), ("any", shuffled)):
                result = measure(deployment, ordered, options.cores, limits)
                print(f"{nodes} nodes, clients on {placement} node: {result}", flush=True)


if __name__ == "__main__":
    main()
