"""Run the console's background services as systemd would, without a web server or supervisor."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.cluster.harness import free_base_port, remove_home
from tests.timeouts import WAIT_TIMEOUT_S

CELERY: Final = ("-m", "celery", "--app", "mqconsole.celery:app")
UNITS_OF_1_0_0: Final = ("worker", "beat", "watcher", "collector")
SERVICES: Final = {
    "services": ("manage.py", "services"),
    "second": ("manage.py", "services"),
    "worker": (*CELERY, "worker", "--loglevel", "INFO", "--concurrency", "2"),
    "beat": (
        *CELERY,
        "beat",
        "--loglevel",
        "INFO",
        "--pidfile",
        "",
        "--schedule",
        "{home}/celerybeat-schedule",
    ),
    "watcher": ("manage.py", "watch"),
    "collector": ("manage.py", "collect"),
}


def pause_process_group(group: int, home: Path) -> None:
    """Send SIGSTOP to a process group, at a time when it does not hold SQLite's write lock."""
    while True:
        os.killpg(group, signal.SIGSTOP)
        try:
            with closing(sqlite3.connect(home / "console.sqlite3", timeout=2)) as database:
                database.execute("BEGIN IMMEDIATE")
                database.rollback()
        except sqlite3.OperationalError:
            os.killpg(group, signal.SIGCONT)
            time.sleep(0.1)
        else:
            return


class Services:
    """A background cluster, plus any of the ``SERVICES`` that a test starts."""

    def __init__(self, home: Path, **env: str) -> None:
        self.home = home
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("MQ_")}
        self.env = {
            **inherited,
            "DJANGO_SETTINGS_MODULE": "mqconsole.settings",
            "PYTHONUNBUFFERED": "1",
            "MQ_HOME": str(home),
            "MQ_AMQP_PORT": str(free_base_port(3)),
            "MQ_ADMIN_PASSWORD": "a password for tests alone",
            **env,
        }
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def port(self) -> int:
        """The AMQP port of the first node."""
        return int(self.env["MQ_AMQP_PORT"])

    def manage(self, *args: str) -> str:
        """Run ``manage.py`` and return its output. Raise AssertionError on failure."""
        completed = subprocess.run(
            [sys.executable, "manage.py", *args],
            cwd=PROJECT_ROOT,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )
        assert completed.returncode == 0, f"{args}: {completed.stdout[-2000:]}{completed.stderr[-2000:]}"
        return completed.stdout

    def shell(self, code: str, **values: Any) -> Any:
        """Run ``code`` in a Django shell with ``values`` defined, and return its ``result`` variable."""
        preamble = f"import json\nvalues = json.loads({json.dumps(values)!r})\nresult = None\n"
        return json.loads(
            self.manage("shell", "--verbosity", "0", "-c", f"{preamble}{code}\nprint(json.dumps(result))")
        )

    def start(self, name: str, *arguments: str) -> None:
        """Start one of the ``SERVICES``, or Python with ``arguments`` in its place."""
        argv = arguments or [part.format(home=self.home) for part in SERVICES[name]]
        with self.log(name).open("ab") as output:
            self._processes[name] = subprocess.Popen(
                [sys.executable, *argv],
                cwd=PROJECT_ROOT,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )

    def kill(self, name: str) -> None:
        """Send SIGKILL to a service and its children."""
        process = self._processes.pop(name)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(WAIT_TIMEOUT_S)

    def terminate(self, name: str) -> None:
        self._processes[name].terminate()

    def wait_for_exit(self, name: str) -> int:
        """Wait until a service has exited, and return its exit code."""
        self.wait_for(lambda: self._processes[name].poll() is not None, f"{name} exits")
        return self._processes.pop(name).returncode

    @contextmanager
    def paused(self, name: str) -> Iterator[None]:
        """Pause a node, or a service and its children, for the duration of the block."""
        process = self._processes.get(name)
        group = process.pid if process is not None else running_nodes(self.home)[name]
        pause_process_group(group, self.home)
        try:
            yield
        finally:
            os.killpg(group, signal.SIGCONT)

    def log(self, name: str) -> Path:
        """Return the path of a service's log."""
        return self.home.with_name(f"{name}.log")

    def rows(self, query: str, *values: Any) -> list[dict[str, Any]]:
        """Run a read-only query on the console's database."""
        uri = f"file:{self.home / 'console.sqlite3'}?mode=ro"
        with closing(sqlite3.connect(uri, uri=True, timeout=WAIT_TIMEOUT_S)) as database:
            database.row_factory = sqlite3.Row
            return [dict(row) for row in database.execute(query, values)]

    def wait_for[T](self, condition: Callable[[], T], description: str, seconds: float = WAIT_TIMEOUT_S) -> T:
        """Poll ``condition`` and return its first true value. On timeout, raise AssertionError with log tails."""
        deadline = time.monotonic() + seconds
        while not (result := condition()):
            if time.monotonic() > deadline:
                raise AssertionError(
                    f"not within {seconds:g} s: {description}; last seen: {result!r}\n{self.log_tails()}"
                )
            time.sleep(0.1)
        return result

    def log_tails(self) -> str:
        """Return the end of each service's log."""
        logs = [self.log(name) for name in SERVICES if self.log(name).exists()]
        return "\n".join(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}" for log in logs)

    def close(self) -> None:
        """Stop all services and the cluster."""
        for name in list(self._processes):
            self.kill(name)
        self.manage("cluster", "stop")
        remove_home(self.home)
