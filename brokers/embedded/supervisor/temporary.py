"""A temporary node for an application's tests. See docs/guides/application-tests.md.

The command forks a supervisor. Each of the two processes cleans up if the other one is killed.
"""

from __future__ import annotations

import asyncio
import os
import select
import shutil
import signal
import socket
import sys
import tempfile
import traceback
import uuid
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NoReturn

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.log_files import log_dir
from brokers.embedded.supervisor.child import describe_exit, terminate_with_parent
from brokers.embedded.supervisor.home import HomeLock, terminate_orphaned_nodes
from brokers.embedded.supervisor.nodes import start_broker
from brokers.embedded.supervisor.supervisor import StartFailed, StopRequested, Supervisor

HOME_PREFIX: Final = "mqconsole-testbroker-"
PORT_VARIABLES: Final = {"mqtt": "MQ_MQTT_PORT", "stomp": "MQ_STOMP_PORT"}
"""The optional protocols."""
PARENT_POLL_INTERVAL_S: Final = 0.2

_AWAITED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD)
_CREDENTIALS: Final = "guest:guest"


def run_temporary_node(protocols: Collection[str], on_ready: Callable[[Mapping[str, str]], None]) -> None:
    """Run a node until a stop signal arrives, the parent exits or the standard output loses its reader.

    ``protocols`` are keys of ``PORT_VARIABLES``. ``on_ready`` receives the URLs by name, in a forked process.
    The caller must have only one thread, and exit afterward. Raises StartFailed or HomeError.
    """
    parent = os.getppid()
    # From here on, no stop signal can skip the cleanup.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED_SIGNALS)
    _remove_abandoned_homes()
    with ExitStack() as cleanup:
        home = Path(tempfile.mkdtemp(prefix=HOME_PREFIX))
        cleanup.callback(_remove, home)
        cleanup.callback(HomeLock.acquire(home, "testbroker").release)
        ports = {name: _reserve_port(cleanup) for name in ("amqp", "peer", "management", *protocols)}
        config = _configure(home, ports)
        stop_with_command = terminate_with_parent()
        supervisor = os.fork()
        if supervisor == 0:
            _run_supervisor(config, stop_with_command, lambda: on_ready(_format_urls(ports)))
        code = _wait_for_supervisor(supervisor, parent)
        asyncio.run(terminate_orphaned_nodes(config))
    if code != 0:
        raise StartFailed(f"the broker's supervisor {describe_exit(code)}")


def _reserve_port(cleanup: ExitStack) -> int:
    """Return a free port, and keep the kernel from assigning it to another socket until ``cleanup`` closes.

    A listener with SO_REUSEADDR can still bind it by number, because this socket does not listen.
    """
    reservation = cleanup.enter_context(socket.socket())
    reservation.bind((LOOPBACK, 0))
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return int(reservation.getsockname()[1])


def _configure(home: Path, ports: Mapping[str, int]) -> ClusterConfig:
    """Create the cluster, and replace the settings in this process's environment."""
    # The variables of the application, or of a real broker, must not apply: they could name a cluster to join.
    for name in [name for name in os.environ if name.startswith(("MQ_", "RABBITMQ_"))]:
        del os.environ[name]
    os.environ.update(MQ_CONFIG_APPLIED="", MQ_PROMETHEUS_PORT="0")  # Skips /etc/rabbitmq.
    os.environ.update(
        {PORT_VARIABLES[name]: str(ports[name]) for name in ports.keys() & PORT_VARIABLES.keys()}
    )
    node = NodeConfig(1, "node1", LOOPBACK, ports["amqp"], ports["peer"], ports["management"])
    config = ClusterConfig(home, uuid.uuid4().hex, "mqconsole", nodes=(node,), founders=(node.id,))
    config.create()
    return config


def _format_urls(ports: Mapping[str, int]) -> dict[str, str]:
    urls = {
        "amqp": f"amqp://{_CREDENTIALS}@{LOOPBACK}:{ports['amqp']}/%2F",
        "management": f"http://{_CREDENTIALS}@{LOOPBACK}:{ports['management']}/api/",
    }
    for protocol in PORT_VARIABLES:
        if protocol in ports:
            urls[protocol] = f"{protocol}://{_CREDENTIALS}@{LOOPBACK}:{ports[protocol]}"
    return urls


def _wait_for_supervisor(supervisor: int, parent: int) -> int:
    """Stop the supervisor once the broker is no longer wanted. Return its exit code, or the negated signal."""
    # A wrapper, such as uvx, outlives a killed test process, but the test's end of the pipe does not.
    output = select.poll()
    output.register(sys.stdout, select.POLLERR)
    while True:
        received = signal.sigtimedwait(_AWAITED_SIGNALS, PARENT_POLL_INTERVAL_S)
        pid, status = os.waitpid(supervisor, os.WNOHANG)
        if pid:
            return os.waitstatus_to_exitcode(status)
        is_stop_signal = received is not None and received.si_signo != signal.SIGCHLD
        # PR_SET_PDEATHSIG would also fire when only the thread that started this process ends.
        if is_stop_signal or os.getppid() != parent or output.poll(0):
            os.kill(supervisor, signal.SIGTERM)


def _run_supervisor(
    config: ClusterConfig, stop_with_command: Callable[[], None], on_ready: Callable[[], None]
) -> NoReturn:
    """Run the forked process, which never returns to the command's code."""
    code = 1
    try:
        os.setsid()  # A SIGKILL for the command's process group must leave this process to clean up.
        stop_with_command()
        try:
            asyncio.run(_serve(config, on_ready))
        finally:
            _remove(config.home)
        code = 0
    except (ConfigError, StartFailed) as error:
        _report(str(error))
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(code)


async def _serve(config: ClusterConfig, on_ready: Callable[[], None]) -> None:
    supervisor = Supervisor(log_dir(config.home), _report)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, supervisor.stop_requested.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _AWAITED_SIGNALS)
    try:
        with suppress(StopRequested, BrokenPipeError):  # Both mean that the broker is no longer wanted.
            await supervisor.until_stopped(start_broker(supervisor, config))
            on_ready()
            await supervisor.stop_requested.wait()
    finally:
        supervisor.force_requested.set()  # A graceful stop would save data that is about to be deleted.
        await supervisor.stop()
        supervisor.close()


def _report(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _remove_abandoned_homes() -> None:
    """Delete the directories of this user's earlier commands, if both of their processes were killed."""
    for home in Path(tempfile.gettempdir()).glob(f"{HOME_PREFIX}*"):
        with suppress(FileNotFoundError):  # Its own command, or another new one, is deleting it.
            is_own = home.lstat().st_uid == os.geteuid()
            # A command locks its directory before it creates the cluster.
            if is_own and ClusterConfig.path(home).exists() and HomeLock.holder(home) is None:
                _remove(home)


def _remove(home: Path) -> None:
    with suppress(FileNotFoundError):  # Another process has deleted it, or is doing so.
        shutil.rmtree(home)
