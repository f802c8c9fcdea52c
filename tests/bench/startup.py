"""``python -m tests.bench.startup``: measure a first start, and the idle memory afterwards.

"AMQP" is the time until a client can open a connection. "Console" is the time until the initial user has signed in
(for RabbitMQ: until its management API accepts the user). Memory is the proportional set size (PSS). Reports
medians of interleaved runs, with one node and with the three of ``make run``, compared with one RabbitMQ node
if installed. Asserts nothing.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import django
import httpx
import pika

from tests.bench import rabbitmq
from tests.bench.processes import descendants, proportional_mb
from tests.cluster.harness import free_base_port, free_port

POLL_INTERVAL_S: Final = 0.05
STARTUP_TIMEOUT_S: Final = 90.0
Results = dict[str, float]


class StockRabbit(rabbitmq.RabbitCluster):
    """One node with the management plugin alone, and without the tuning for tests."""

    def _environment(self, number: int) -> dict[str, str]:
        return {**super()._environment(number), "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ""}

    def _configure(self, number: int) -> None:
        super()._configure(number)
        folder = self.home / f"rabbit{number}"
        (folder / "plugins").write_text("[rabbitmq_management].\n")
        (folder / "rabbitmq.conf").write_text(
            f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {httpx.URL(self.urls[number]).port}\n"
        )

    def _wait(self, number: int) -> None:
        """Return at once: the benchmark's probes wait."""


def time_startup(started: float, amqp_port: int, sign_in: Callable[[], object]) -> Results:
    """Return the seconds from ``started`` until AMQP works, and until ``sign_in`` succeeds."""

    def connect() -> None:
        pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", amqp_port)).close()

    def seconds_until(attempt: Callable[[], object]) -> float:
        while True:
            try:
                attempt()
            except OSError, httpx.HTTPError, pika.exceptions.AMQPError:
                if time.monotonic() - started > STARTUP_TIMEOUT_S:
                    raise
                time.sleep(POLL_INTERVAL_S)
            else:
                return time.monotonic() - started

    with ThreadPoolExecutor() as pool:
        amqp, console = pool.map(seconds_until, (connect, sign_in))
    return {"AMQP (s)": amqp, "Console (s)": console}


def measure_mqconsole(home: Path, idle_s: float, nodes: int = 1) -> Results:
    from tests.cluster.stack import ADMIN, RunProcess, WebSession  # It imports models.

    amqp = free_base_port(nodes)
    http = free_port()
    started = time.monotonic()
    run = RunProcess(home, amqp, http, MQ_NODES=str(nodes), MQ_ADMIN_PASSWORD=ADMIN[1])
    try:
        times = time_startup(started, amqp, lambda: WebSession(f"http://localhost:{http}", *ADMIN))
        run.wait_until_up()
        time.sleep(idle_s)
        log = (home / "logs" / "supervisor.log").read_text()
        names = {int(pid): name for name, pid in re.findall(r"(\S+) started \(pid (\d+)\)", log)}
        memory = {"  supervisor": proportional_mb(run.process.pid)}
        running = descendants(run.process.pid)
        for pid, name in names.items():
            if pid in running:
                memory[f"  {name}"] = sum(map(proportional_mb, (pid, *descendants(pid))))
        return {**times, "Idle memory (MB)": sum(memory.values()), "Processes": 1 + len(running), **memory}
    finally:
        run.interrupt()


def measure_rabbitmq(home: Path, idle_s: float) -> Results:
    with httpx.Client(auth=("guest", "guest"), trust_env=False) as client:
        started = time.monotonic()
        with StockRabbit(home, management=True) as rabbit:
            url = f"{rabbit.urls[0]}/api/whoami"
            times = time_startup(started, rabbit.ports[0], lambda: client.get(url).raise_for_status())
            time.sleep(idle_s)
            return {**times, "Idle memory (MB)": sum(map(proportional_mb, descendants(os.getpid())))}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.startup", description=__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--idle", type=float, default=30, help="seconds before memory is measured")
    options = parser.parse_args()
    brokers: dict[str, Callable[[Path, float], Results]] = {
        "mqconsole": measure_mqconsole,
        "three nodes": partial(measure_mqconsole, nodes=3),
    }
    if rabbitmq.REFERENCE.is_installed:
        brokers[f"RabbitMQ {rabbitmq.REFERENCE.series}"] = measure_rabbitmq
    else:
        print(f"Measuring without RabbitMQ. To compare, {rabbitmq.REFERENCE.install_hint}.", file=sys.stderr)
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as scratch:
        os.environ.update(MQ_HOME=f"{scratch}/client", DJANGO_SETTINGS_MODULE="mqconsole.settings")
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installed wheel has its bytecode.
        django.setup()
        logging.disable(logging.ERROR)  # The clients log each attempt.
        for run in range(options.runs):
            for index, (broker, measure) in enumerate(brokers.items()):
                for row, value in measure(Path(scratch) / f"run{run}-{index}", options.idle).items():
                    samples[row][broker].append(value)
    print(f"Medians of {options.runs} runs on {os.cpu_count()} cores; load average {os.getloadavg()[1]:.1f}")
    print(f"{'':20}" + "".join(f"{broker:>16}" for broker in brokers))
    for row, values in samples.items():
        cells = (f"{statistics.median(values[broker]):.1f}" if broker in values else "" for broker in brokers)
        print(f"{row:20}" + "".join(f"{cell:>16}" for cell in cells))


if __name__ == "__main__":
    main()
