"""``python -m tests.bench.open_console``: keep a broker's queue list open, as one browser does.

The client sends the requests of the page, but does not render it: a real browser runs on another machine.
For mqconsole, this process also supervises the console's processes, as ``mqconsole run`` does.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

import httpx
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake
from websockets.typing import Origin

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.supervisor import console_host
from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from brokers.embedded.supervisor.console import ConsoleProcesses
from brokers.embedded.supervisor.home import Port
from brokers.embedded.supervisor.supervisor import Supervisor
from tests.bench.load import MeasurementError
from tests.bench.processes import descendants

ADMIN_PASSWORD: Final = "a password for benchmarks alone"
QUEUE_LIST_URL: Final = "/clusters/local/queues/"
RABBITMQ_QUEUE_LIST_URLS: Final = (
    "/api/queues?page=1&page_size=100&name=&use_regex=false&pagination=true",
    "/api/vhosts",
)
RABBITMQ_REFRESH_INTERVAL_S: Final = 5.0
RECONNECT_INTERVAL_S: Final = 1.0
REQUEST_TIMEOUT_S: Final = 60.0
READY: Final = "The queue list is open."


@contextmanager
def run(*arguments: object) -> Iterator[subprocess.Popen[str]]:
    """Start this module, and wait until the page has received its first update.

    ``arguments`` are the URL of RabbitMQ's management plugin, or mqconsole's home and a free port.
    """
    with subprocess.Popen(
        [sys.executable, "-m", __name__, *map(str, arguments)],
        cwd=PROJECT_ROOT,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
        preexec_fn=terminate_with_parent(),
    ) as process:
        try:
            assert process.stdout is not None
            if process.stdout.readline().strip() != READY:
                raise MeasurementError("the console has not started")
            yield process
        finally:
            for pid in (process.pid, *descendants(process.pid)):
                with suppress(ProcessLookupError):  # A helper process has exited.
                    os.kill(pid, signal.SIGKILL)


def _poll_rabbitmq(url: str) -> None:
    with httpx.Client(
        base_url=url, auth=("guest", "guest"), timeout=REQUEST_TIMEOUT_S, trust_env=False
    ) as client:
        for path in RABBITMQ_QUEUE_LIST_URLS:
            client.get(path).raise_for_status()
        print(READY, flush=True)
        while True:
            time.sleep(RABBITMQ_REFRESH_INTERVAL_S)
            try:
                for path in RABBITMQ_QUEUE_LIST_URLS:
                    client.get(path).raise_for_status()
            except httpx.HTTPError as error:  # Some rows kill or freeze the node.
                print(f"(the queue list was not refreshed: {error!r:.60}) ", end="", file=sys.stderr)


async def _run_console(home: Path, port: int) -> None:
    supervisor = Supervisor(home / "logs", lambda line: None)
    variables = {
        "MQ_AMQP_PORT": str(ClusterConfig.load(home).local_nodes[0].amqp),
        "MQ_ADMIN_PASSWORD": ADMIN_PASSWORD,
    }
    console = ConsoleProcesses(supervisor, home, Port("127.0.0.1", port, "the console", ""), variables)
    console_host.claim(home, (await console.load()).tasks_queue)
    await console.start()
    await _watch_queue_list(f"localhost:{port}", await _sign_in(f"http://localhost:{port}"))


async def _sign_in(url: str) -> str:
    """Sign in, load the queue list, and return the Cookie header."""
    async with httpx.AsyncClient(base_url=url, timeout=REQUEST_TIMEOUT_S, trust_env=False) as client:
        token, *_ = re.findall(
            r'name="csrfmiddlewaretoken" value="(\w+)"', (await client.get("/login/")).text
        )
        form = {"username": "admin", "password": ADMIN_PASSWORD, "csrfmiddlewaretoken": token}
        await client.post("/login/", data=form)
        (await client.get(QUEUE_LIST_URL)).raise_for_status()
        return "; ".join(f"{name}={value}" for name, value in client.cookies.items())


async def _watch_queue_list(host: str, cookies: str) -> None:
    has_update = False
    while True:
        try:
            async with connect(
                f"ws://{host}/live/?view={quote(QUEUE_LIST_URL)}&language=en",
                origin=Origin(f"http://{host}"),
                additional_headers={"Cookie": cookies},
                open_timeout=REQUEST_TIMEOUT_S,
                ping_interval=None,
                max_size=None,
                proxy=None,
            ) as connection:
                async for _ in connection:
                    if not has_update:
                        print(READY, flush=True)
                    has_update = True
                    await connection.send(".")  # The page acknowledges each update.
        except (ConnectionClosed, InvalidHandshake, OSError) as error:
            if not has_update:
                raise
            print(f"(the queue list reconnects: {error!r:.60}) ", end="", file=sys.stderr)
        await asyncio.sleep(RECONNECT_INTERVAL_S)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        _poll_rabbitmq(sys.argv[1])
    else:
        asyncio.run(_run_console(Path(sys.argv[1]), int(sys.argv[2])))
