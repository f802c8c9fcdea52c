"""RabbitMQ clusters for tests and benchmarks, on free loopback ports and in temporary directories."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self
from urllib.parse import quote

import httpx

from brokers.embedded.supervisor.child import terminate_with_parent
from tests.cluster.harness import free_base_port, free_port
from tests.timeouts import WAIT_TIMEOUT_S, until

FAST_TICKS: Final = "-rabbit quorum_tick_interval 500 -rabbit stream_tick_interval 500"
"""Make quorum queues and streams report their metrics every 500 ms."""
ONE_SCHEDULER: Final = "+S 1:1 +SDcpu 1:1 +sbwt none +sbwtdcpu none +sbwtdio none"
"""One Erlang scheduler without busy waiting, which leaves the CPU to other tests. Benchmarks do not use it."""
STARTUP_MESSAGE: Final = " completed with "
"""A node prints this, followed by the number of its plugins, when it has started."""
PLUGINS: Final = ("management", "shovel_management", "federation_management", "mqtt", "stream")
RETENTION_POLICIES: Final = ("global", "basic", "detailed")


@dataclass(frozen=True)
class Release:
    """A RabbitMQ release series and the directory in which it is installed."""

    series: str
    directory: Path
    """A conda environment, an unpacked generic Unix build, or Debian's ``/usr/lib/rabbitmq``."""
    install_hint: str

    @property
    def scripts(self) -> Path:
        """The directory that contains ``rabbitmq-server`` and the CLI tools."""
        candidates = [self.directory / name for name in ("lib/rabbitmq/sbin", "sbin", "bin")]
        return next((path for path in candidates if (path / "rabbitmq-server").exists()), candidates[0])

    @property
    def is_installed(self) -> bool:
        return (self.scripts / "rabbitmq-server").exists()

    @property
    def search_path(self) -> str:
        """The PATH for RabbitMQ's scripts. A conda environment brings its own Erlang, which must come first."""
        erlang = self.directory / "lib" / "erlang" / "bin"
        return os.pathsep.join([str(erlang), os.environ["PATH"]]) if erlang.is_dir() else os.environ["PATH"]

    def exact_version(self) -> str:
        """Return the version from the name of the core application, or the series if there is none."""
        applications = (self.scripts.parent / "plugins").glob("rabbit-[0-9]*")
        return next((path.name.removeprefix("rabbit-") for path in applications), self.series)


REFERENCE: Final = Release(
    "4.2",
    Path(os.environ.get("MQ_RABBITMQ_DIR") or Path(sys.prefix) / "rabbitmq").absolute(),
    "install micromamba and run `make rabbitmq`, or set MQ_RABBITMQ_DIR",
)
"""The release that the integration tier and the benchmarks use."""
OLDEST: Final = Release("3.10", Path("/usr/lib/rabbitmq"), "apt-get install rabbitmq-server on Debian 12")
"""The oldest release from which users can migrate. Only tests/peers/test_oldest_release.py starts it."""


class RabbitCluster:
    """A cluster of RabbitMQ nodes under ``home``. The context manager stops every process that it started.

    Node i accepts clients on ``ports[i]``; with ``management`` its HTTP API is at ``urls[i]``, and it listens on
    ``mqtt_ports[i]`` and ``stream_ports[i]``. The cluster runs its own epmd (Erlang's port mapper), because one
    that a node starts would outlive the node. Only with ``is_benchmark`` does a node use all cores.
    """

    def __init__(
        self,
        home: Path,
        nodes: int = 1,
        *,
        management: bool = False,
        release: Release = REFERENCE,
        plugins: tuple[str, ...] = (),
        settings: tuple[str, ...] = (),
        is_benchmark: bool = False,
        erlang_flags: tuple[str, ...] = (),
    ) -> None:
        self._erlang_flags = [*erlang_flags] if is_benchmark else [*erlang_flags, ONE_SCHEDULER]
        if management:
            self._erlang_flags.append(FAST_TICKS)
        self._settings = settings
        self.home = home
        self.release = release
        self._search_path = release.search_path
        base = free_base_port(nodes + 1)
        self.ports = [base + number for number in range(nodes)]
        self.mqtt_ports: list[int] = []
        self.stream_ports: list[int] = []
        self._management = management
        self._plugins = PLUGINS if management else plugins
        self._epmd_port = base + nodes
        self._processes: list[subprocess.Popen[bytes]] = []
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}

    @property
    def urls(self) -> list[str]:
        """The URLs of the nodes' management API."""
        return [f"http://127.0.0.1:{port + 10_000}" for port in self.ports if "management" in self._plugins]

    @property
    def options(self) -> dict[str, object]:
        """The settings with which the console connects to this cluster."""
        return {
            "urls": self.urls,
            "user": "guest",
            "password": "guest",
            "amqp": [f"amqp://127.0.0.1:{port}" for port in self.ports],
        }

    def _distribution_port(self, number: int) -> int:
        return self.ports[number] + 20_000

    def _environment(self, number: int) -> dict[str, str]:
        folder = self.home / f"rabbit{number}"
        port = self.ports[number]
        return {
            **os.environ,
            "HOME": str(self.home),
            "PATH": self._search_path,
            "RABBITMQ_NODENAME": self.node(number),
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(port),
            "RABBITMQ_DIST_PORT": str(self._distribution_port(number)),
            "RABBITMQ_MNESIA_BASE": str(folder),
            "RABBITMQ_LOG_BASE": str(folder),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
            "RABBITMQ_CONF_ENV_FILE": str(folder / "env"),
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_CRASH_DUMP": str(folder / "erl_crash.dump"),
            "ERL_EPMD_PORT": str(self._epmd_port),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": " ".join(self._erlang_flags),
            "RABBITMQ_CTL_ERL_ARGS": ONE_SCHEDULER,
        }

    def node(self, number: int) -> str:
        """Return the Erlang node name of a node."""
        return f"rabbit{number}@localhost"

    def pid(self, number: int) -> int:
        """Return the ID of the process that started a node. The Erlang VM is that process or a descendant."""
        return self._nodes[number].pid

    def __enter__(self) -> Self:
        try:
            self.home.mkdir(parents=True, exist_ok=True)
            epmd = shutil.which("epmd", path=self._search_path) or "epmd"
            self._start(
                [epmd, "-port", str(self._epmd_port), "-address", "127.0.0.1"], dict(os.environ), "epmd"
            )
            for number in range(len(self.ports)):
                self._configure(number)
                self.restart_node(number)
        except BaseException:
            self._kill_all()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._kill_all()

    def restart_node(self, number: int) -> None:
        """Start a configured node and wait until it is ready."""
        self._start_node(number)
        self._wait(number)

    def kill_and_restart_all(self) -> None:
        """Kill all nodes, and start them together, because none is ready without a majority."""
        numbers = range(len(self.ports))
        for step in (self.stop_node, self._start_node, self._wait):
            for number in numbers:
                step(number)

    def _start_node(self, number: int) -> None:
        self._start(
            [str(self.release.scripts / "rabbitmq-server")], self._environment(number), f"rabbit{number}"
        )
        self._nodes[number] = self._processes[-1]

    def stop_node(self, number: int, signal_number: signal.Signals = signal.SIGKILL) -> None:
        """Stop a node with SIGKILL, or gracefully with SIGTERM."""
        process = self._nodes[number]
        os.killpg(process.pid, signal_number)
        process.wait(WAIT_TIMEOUT_S)

    @contextmanager
    def stopped_application(self, number: int) -> Iterator[None]:
        """Stop RabbitMQ on a node as ``rabbitmqctl stop_app`` does. Starting it again needs no new Erlang VM."""
        self.evaluate("ok = rabbit:stop().", number)
        try:
            yield
        finally:
            self.evaluate("ok = rabbit:start().", number)

    def reset(self) -> None:
        """Delete all virtual hosts and all users except ``guest``, and create an empty virtual host ``/``."""
        with self.open_api() as api:
            for section in ("vhosts", "users"):
                for row in api.get(section, params={"columns": "name"}).raise_for_status().json():
                    if (section, row["name"]) != ("users", "guest"):
                        api.delete(f"{section}/{quote(row['name'], safe='')}").raise_for_status()
            api.put("vhosts/%2F", json={"description": "Default virtual host"}).raise_for_status()
            full_access = dict.fromkeys(("configure", "write", "read"), ".*")
            api.put("permissions/%2F/guest", json=full_access).raise_for_status()

    def open_api(self) -> httpx.Client:
        """Return a client for the first node's management API, as the user ``guest``."""
        return httpx.Client(
            base_url=f"{self.urls[0]}/api/", auth=("guest", "guest"), timeout=WAIT_TIMEOUT_S, trust_env=False
        )

    def _configure(self, number: int) -> None:
        folder = self.home / f"rabbit{number}"
        folder.mkdir()
        lines = []
        if number:  # Join the first node, which is already running.
            config_key = "cluster_formation.classic_config.nodes"
            lines = [f"{config_key}.{member + 1} = {self.node(member)}" for member in (0, number)]
        if self._plugins:
            (folder / "plugins").write_text(f"[{','.join(f'rabbitmq_{name}' for name in self._plugins)}].\n")
        if "mqtt" in self._plugins:
            self.mqtt_ports.append(free_port())
            lines.append(f"mqtt.listeners.tcp.1 = 127.0.0.1:{self.mqtt_ports[number]}")
        if "management" in self._plugins:
            lines += ["management.tcp.ip = 127.0.0.1", f"management.tcp.port = {self.ports[number] + 10_000}"]
        if self._management:
            self.stream_ports.append(free_port())
            lines += [
                f"stream.listeners.tcp.1 = 127.0.0.1:{self.stream_ports[number]}",
                "stream.advertised_host = 127.0.0.1",
                # Tests wait for metrics: collect them every 500 ms and retain one sample per second.
                "collect_statistics_interval = 500",
                *(f"management.sample_retention_policies.{kind}.minute = 1" for kind in RETENTION_POLICIES),
            ]
        (folder / "rabbitmq.conf").write_text("\n".join([*lines, *self._settings, ""]))

    def _start(self, command: list[str], env: dict[str, str], name: str) -> None:
        with (self.home / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command,
                env=env,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )
        self._processes.append(process)

    def _wait(self, number: int) -> None:
        """Wait for the startup message. A node accepts clients earlier, before its peers consider it running."""
        log = self.home / f"rabbit{number}.log"

        def has_started() -> bool:
            output = log.read_text(errors="replace")
            if self._nodes[number].poll() is not None:
                raise RuntimeError(f"RabbitMQ node {number} exited during startup:\n{output[-2000:]}")
            return STARTUP_MESSAGE in output

        until(has_started, f"RabbitMQ node {number} starts (see {log})")

    def version(self) -> str:
        """Return the exact RabbitMQ version, for example "4.2.5"."""
        return self.control(0, "version").strip()

    def commands(self, folder: Path) -> Path:
        """Create ``folder`` with wrappers that run RabbitMQ's CLI tools against the first node."""
        folder.mkdir()
        overrides = {
            name: text for name, text in self._environment(0).items() if os.environ.get(name) != text
        }
        settings = " ".join(f"{name}={shlex.quote(text)}" for name, text in overrides.items())
        for program in self.release.scripts.glob("rabbitmq*"):
            script = folder / program.name
            command = shlex.quote(str(program))
            script.write_text(f'#!/bin/sh\nexec env {settings} {command} "$@"\n')
            script.chmod(0o700)
        return folder

    def control(self, number: int, *command: str) -> str:
        """Run ``rabbitmqctl`` on a node and return its output."""
        result = subprocess.run(
            [str(self.release.scripts / "rabbitmqctl"), *command],
            env=self._environment(number),
            capture_output=True,
            check=False,
            text=True,
        )
        assert not result.returncode, (command, result.stdout[-1000:], result.stderr[-1000:])
        return result.stdout

    def evaluate(self, expressions: str, number: int = 0) -> None:
        """Evaluate Erlang expressions on a node. Unlike ``rabbitmqctl eval``, this starts no Erlang VM."""
        address = f"127.0.0.1:{self._distribution_port(number)}"
        result = subprocess.run(
            ["erl_call", "-address", address, "-e"],
            env=self._environment(number),
            input=expressions + "\n",
            capture_output=True,
            check=False,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )
        assert result.stdout.startswith("{ok,"), (expressions, result.stdout[-1000:], result.stderr[-1000:])

    def _kill_all(self) -> None:
        """Kill all processes, epmd last. The data is temporary, so a graceful shutdown is not needed."""
        for process in reversed(self._processes):
            with suppress(ProcessLookupError):  # The process group has already exited.
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(WAIT_TIMEOUT_S)
