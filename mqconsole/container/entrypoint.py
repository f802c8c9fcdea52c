"""Prepares the volume and starts the server. Any other command is executed as given."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

from brokers.embedded.engine import rabbitmq_conf
from brokers.embedded.engine.config import ConfigError, check_home_format
from brokers.embedded.engine.node.resource_limits import available_memory
from brokers.embedded.engine.secret_files import SECRET_VARIABLES
from brokers.system.directories import create_directory
from brokers.system.environment import Environment, env
from mqconsole import paths
from mqconsole.container import process, users, volume

RABBITMQ_SERVER: Final = "rabbitmq-server"
DETACHED: Final = "-detached"
SERVER_COMMANDS: Final = (["run"], ["demo"], ["cluster", "run"], ["console", "run"])
RESERVED_MEMORY_BYTES: Final = {"processes": 416 << 20, "threads": 288 << 20, "off": 0}
"""The memory of all processes except the node, with some room for requests, by ``MQ_CONSOLE_MODE``."""
MIN_MEMORY_FOR_CONSOLE_BYTES: Final = 384 << 20
MIN_MEMORY_FOR_PROCESSES_BYTES: Final = 640 << 20
"""Room for the node, an operation, and the web and services processes, which share no memory after a restart."""
INIT_COMMAND: Final = ("/usr/bin/tini", "-e", str(128 + signal.SIGTERM), "--")
"""Forwards signals and reaps orphans as PID 1. SIGTERM kills the supervisor only before it has started anything,
which counts as a clean stop.
"""
EXIT_FAILURE: Final = 1
EXIT_NOT_EXECUTABLE: Final = 127


class StartRefused(Exception):
    """The server must not start. The message gives the reason and the remedy."""


def main() -> int:
    """Run the container's command, and return its exit code."""
    command = sys.argv[1:]
    try:
        command, is_detached = resolve_command(command)
        if _is_server(command):
            _prepare_server(command)
            if os.getpid() == 1:
                command = [*INIT_COMMAND, *command]
                is_detached = False
        if is_detached:
            # The server keeps standard output, so that its log is still the container's log.
            subprocess.Popen(  # noqa: S603  The user has chosen the command.
                command, stdin=subprocess.DEVNULL, start_new_session=True
            )
            return 0
        # Python ignores these signals, and a program would inherit that.
        for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(ignored, signal.SIG_DFL)
        os.execvp(command[0], command)  # noqa: S606  The user has chosen the command.
    except (ConfigError, StartRefused) as refusal:
        print(f"mqconsole: {refusal}", file=sys.stderr)
        return EXIT_FAILURE
    except OSError as error:
        print(f"mqconsole: cannot run {command[0]}: {error}", file=sys.stderr)
        return EXIT_NOT_EXECUTABLE


def resolve_command(command: list[str]) -> tuple[list[str], bool]:
    """Return the command to run, and whether to run it in the background. Raise ``StartRefused``."""
    program, *arguments = command or [RABBITMQ_SERVER]
    if Path(program).name != RABBITMQ_SERVER:
        return command, False
    # A script that ends with 'rabbitmq-server "$@"' passes the image's CMD as an argument.
    if unknown := [word for word in arguments if word not in (DETACHED, RABBITMQ_SERVER)]:
        raise StartRefused(
            f"{RABBITMQ_SERVER} accepts only {DETACHED}, but got {' '.join(unknown)!r}. There is no Erlang VM; "
            "move any settings to rabbitmq.conf."
        )
    return ["mqconsole", "run"], DETACHED in arguments


def _is_server(command: list[str]) -> bool:
    program, *words = command
    return (
        Path(program).name == "mqconsole"
        and any(words[: len(server)] == server for server in SERVER_COMMANDS)
        and {"-h", "--help"}.isdisjoint(words)
    )


def _prepare_server(command: list[str]) -> None:
    if directory := volume.find_rabbitmq_data():
        raise StartRefused(
            f"{directory} contains RabbitMQ's data, which this broker cannot read. Nothing was changed.\n"
            "To keep your users, queues and messages, start RabbitMQ's image on this volume again, start this "
            "image with a new volume, and follow the guide 'Replace RabbitMQ' "
            "(docs/getting-started/replace-rabbitmq.md).\n"
            "To start without them, mount an empty volume instead."
        )
    home = paths.data_dir()
    if os.geteuid() == 0:
        _drop_root(paths.unresolved_data_dir())
    try:
        check_home_format(home)
        _prepare_home(home)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StartRefused(f"the volume of {home} is full. Free some space or enlarge it.") from error
        raise StartRefused(
            f"UID {os.geteuid()} cannot use {home}: {error.strerror}. Mount a writable volume there, and give it "
            f"to this user: run 'chown -R {os.geteuid()}' on the host, set fsGroup in Kubernetes, or start the "
            f"container as root with the default capabilities, so that it can give it to UID {users.DEFAULT.uid}."
        ) from error
    process.adapt_to_container()
    if command[1] == "console":
        os.environ.setdefault("MQ_HTTP_HOST", "0.0.0.0")  # noqa: S104  No management port forwards to it.
    elif not (home / "cluster" / "cluster.json").exists():
        # Only for a new cluster, so that nodes which were added later still start.
        os.environ["MQ_NODES"] = env.text("MQ_NODES") or "1"
    if command[1] == "run" and not env.text("MQ_CONSOLE_MODE"):
        os.environ["MQ_CONSOLE_MODE"] = choose_console_mode(available_memory())
    if command[1] in ("run", "demo"):
        os.environ.setdefault("MQ_RESERVED_MEMORY", str(RESERVED_MEMORY_BYTES[env.MQ_CONSOLE_MODE]))


def choose_console_mode(memory_bytes: int) -> str:
    """Return the default of ``MQ_CONSOLE_MODE`` for a memory limit, and warn if that turns the console off."""
    if memory_bytes >= MIN_MEMORY_FOR_PROCESSES_BYTES:
        return "processes"
    if memory_bytes >= MIN_MEMORY_FOR_CONSOLE_BYTES:
        return "threads"
    _warn(
        f"the memory limit of {memory_bytes >> 20} MiB is too small for the console. To run it, raise the limit "
        f"to at least {MIN_MEMORY_FOR_CONSOLE_BYTES >> 20} MiB."
    )
    return "off"


def _drop_root(home: Path) -> None:
    """Make the server's user the owner of ``home``, and switch from root to that user, as RabbitMQ's image does."""
    uid, gid = users.choose_user(_list_configured_paths(home))
    try:
        try:
            volume.change_owner(home, uid, gid)
        except OSError as error:
            # Without CAP_DAC_OVERRIDE, root cannot enter a directory that the user already owns.
            if not home.exists() or home.stat().st_uid != uid:
                raise
            _warn(f"cannot set the owner of the files in {home}: {error}")
        try:
            # Deployments also put private files next to the data, such as the Erlang cookie and TLS keys.
            volume.change_owner(volume.VOLUME, uid, gid)
        except OSError as error:
            _warn(f"cannot set the owner of all files in {volume.VOLUME}: {error}")
        process.switch_user(uid, gid)
    except OSError as error:
        _warn(f"running as root, because the user cannot be changed: {error}")


def _list_configured_paths(home: Path) -> list[Path]:
    """Return the files and directories that the server reads, except those that it gets with the volume."""
    configuration = rabbitmq_conf.load(os.environ, home)  # The server reports its errors.
    values = {name: setting.value for name, setting in configuration.settings.items()} | dict(os.environ)
    names = {*paths.PATH_VARIABLES, *(f"{name}_FILE" for name in SECRET_VARIABLES)} - {
        "MQ_HOME",
        "MQ_BACKUPS",
    }
    files = [Path(values[name]) for name in names if values.get(name)]
    files += [*configuration.files, volume.VOLUME / ".erlang.cookie"]
    if definitions := Environment(values).MQ_DEFINITIONS:
        files += Path(definitions).glob("*")
    resolved = [Path(os.path.realpath(file)) for file in files]
    return [
        path
        for file in resolved
        for path in (file, *file.parents)
        if not (path.is_relative_to(volume.VOLUME) and os.access(path, os.W_OK))
    ]


def _warn(text: str) -> None:
    print(f"mqconsole: warning: {text}", file=sys.stderr)


def _prepare_home(home: Path) -> None:
    create_directory(home)
    if os.geteuid() != 0:
        # Only the owner can close the directory to others, which the supervisor requires.
        home.chmod(home.stat().st_mode)
    if not process.needs_temporary_dir():
        return
    directory = process.temporary_dir(home)
    if directory.exists() and any(directory.iterdir()):
        from brokers.embedded.supervisor.home import HomeLock  # Imported on demand, to start faster.

        if HomeLock.holder(home) is None:
            shutil.rmtree(directory)
    directory.mkdir(mode=0o700, exist_ok=True)


if __name__ == "__main__":
    raise SystemExit(main())
