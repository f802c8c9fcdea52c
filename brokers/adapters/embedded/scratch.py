"""A temporary single-node cluster, used to verify a backup and to rehearse a promotion."""

from __future__ import annotations

import fcntl
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import ClusterError, ClusterUnavailable, RequestRejected
from brokers.embedded.engine import rabbitmq_conf
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.rabbitmq_conf.supported import RULES
from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from brokers.embedded.supervisor.nodes import node_process_spec
from brokers.system import clock

START_TIMEOUT_S: Final = 60.0
STOP_TIMEOUT_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.1
_PORTS: Final = range(10_000, 32_000)
_PORT_OFFSETS: Final = (0, 20_000)
"""The AMQP and cluster ports. A scratch cluster has no HTTP process."""


@dataclass(frozen=True, slots=True)
class ScratchCluster:
    """A temporary single-node cluster whose process has started but may not accept requests yet."""

    cluster: Cluster
    process: subprocess.Popen[bytes]
    log: Path
    address: str
    """The ``host:port`` of its cluster port."""

    def run_command(self, *arguments: str, timeout_s: float) -> None:
        """Run ``mqconsole`` on this cluster, as an operator would. Raises ``RequestRejected`` if it fails."""
        try:
            subprocess.run(  # noqa: S603  runs the project's own command
                [sys.executable, "-m", "mqconsole", *arguments],
                cwd=PROJECT_ROOT,
                env=_without_broker_settings(dict(os.environ)) | {"MQ_HOME": str(self.log.parent)},
                input=b"",
                capture_output=True,
                timeout=timeout_s,
                check=True,
            )
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            output = (error.stderr or b"")[-2000:].decode(errors="replace")
            raise RequestRejected(f"{error}\n{output}") from error

    def wait_until_ready(self) -> Iterator[None]:
        """Poll until the cluster is ready, yielding between polls so that the caller can report progress.

        Raises ``ClusterUnavailable`` if it fails to start.
        """
        deadline = clock.monotonic() + START_TIMEOUT_S
        last_error = "no response"
        while clock.monotonic() < deadline and self.process.poll() is None:
            try:
                if all(node.state == "running" for node in self.cluster.status().nodes):
                    return
            except ClusterError as error:
                last_error = str(error)
            yield
            clock.sleep(POLL_INTERVAL_S)
        tail = self.log.read_text(errors="replace")[-2000:]
        raise ClusterUnavailable(f"the scratch cluster failed to start: {last_error}\n{tail}")


@contextmanager
def scratch_cluster(parent: Path) -> Iterator[ScratchCluster]:
    """Run a cluster on free loopback ports with its data under ``parent``, and remove it on exit.

    The node exits with this process, even after a crash. Leftover data is removed when the next cluster
    starts.
    """
    parent.mkdir(parents=True, exist_ok=True)
    with _claim_directory(parent) as home:
        yield from _run_cluster(home)


@contextmanager
def _claim_directory(parent: Path) -> Iterator[Path]:
    """Create and lock a directory under ``parent``, and remove those left by dead processes."""
    with _lock_directory(parent):
        for leftover in parent.glob("scratch-*"):
            with suppress(BlockingIOError), _lock_directory(leftover, fcntl.LOCK_NB):
                shutil.rmtree(leftover, ignore_errors=True)
        home = Path(tempfile.mkdtemp(prefix="scratch-", dir=parent))
        lock_stack = ExitStack()
        lock_stack.enter_context(_lock_directory(home))
    with lock_stack:
        try:
            yield home
        finally:
            shutil.rmtree(home, ignore_errors=True)


@contextmanager
def _lock_directory(folder: Path, flags: int = 0) -> Iterator[None]:
    """Hold an exclusive flock(2) on ``folder``. The kernel releases it if this process dies."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | flags)
        yield
    finally:
        os.close(descriptor)


def _run_cluster(home: Path) -> Iterator[ScratchCluster]:
    process: subprocess.Popen[bytes] | None = None
    try:
        config = ClusterConfig.ensure(home, 1, _find_free_base_port())
        spec = node_process_spec(config, config.nodes[0].name)
        log = home / "node.log"
        with log.open("wb") as output:
            process = subprocess.Popen(  # noqa: S603  starts the project's own node process
                spec.argv,
                cwd=spec.cwd,
                env=_without_broker_settings(spec.environment()),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )
        yield ScratchCluster(EmbeddedCluster(home), process, log, f"{config.host}:{config.nodes[0].peer}")
    finally:
        if process is not None:
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def _without_broker_settings(environment: dict[str, str]) -> dict[str, str]:
    """Return the environment for the temporary node, without the real cluster's listeners, users and definitions.

    The result also keeps the node from reading the real cluster's configuration files.
    """
    removed = {
        rule.variable for rule in RULES if "_MEMORY" not in rule.variable and "_DISK_" not in rule.variable
    }
    return {name: value for name, value in environment.items() if name not in removed} | {
        rabbitmq_conf.APPLIED: "",
        # The node holds real messages, and has the user guest and those of the backup. EXTERNAL needs TLS, which
        # is off, so only the console's user can log in.
        "MQ_AUTH_MECHANISMS": "EXTERNAL",
    }


def _find_free_base_port() -> int:
    for _ in range(200):
        base = random.choice(_PORTS)  # noqa: S311  a port, not a secret
        if all(_is_port_free(base + offset) for offset in _PORT_OFFSETS):
            return base
    raise ClusterUnavailable("cannot find free ports for a scratch cluster")


def _is_port_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
