"""The ``mqconsole`` command: this product's management commands, without Django's generic ones.

Django is imported only for the commands that need it, so the supervisor is small and ``--help`` writes nothing.
"""

from __future__ import annotations

import argparse
import atexit
import difflib
import gc
import io
import os
import select
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from brokers.embedded.engine import __version__, secret_files
from brokers.management import lifecycle
from brokers.system.environment import ConfigError
from mqconsole import paths
from mqconsole.container.process import adapt_to_container

if TYPE_CHECKING:
    from django.core.management.base import BaseCommand

    from brokers.management.standalone import StandaloneCommand

PROGRAM: Final = "mqconsole"
EXIT_FAILURE: Final = 1
EXIT_USAGE: Final = 2
EXIT_BROKEN_PIPE: Final = 128 + signal.SIGPIPE
HELP_OPTIONS: Final = frozenset({"-h", "--help"})
HIDDEN_OPTIONS: Final = frozenset(
    {"--force-color", "--no-color", "--pythonpath", "--settings", "--traceback", "--verbosity", "--version"}
)
"""Django's generic options. They still work, but a command's help does not list them."""
CONSOLE_ARGUMENTS: Final = HELP_OPTIONS | {"rejoin", "rehearse"}
"""The arguments of ``standby`` that need the console, which takes longer to load than a promotion takes."""
MODEL_APPS: Final = ("django.contrib.contenttypes", "django.contrib.auth", "brokers")


@dataclass(frozen=True, slots=True)
class Subcommand:
    """A management command, as ``mqconsole --help`` lists it."""

    name: str
    summary: str
    needs_database: bool = True
    uses_django: bool = True
    """False for a ``StandaloneCommand`` in ``brokers.management.commands``."""


GROUPS: Final[dict[str, tuple[Subcommand, ...]]] = {
    "Getting started": (
        Subcommand("run", "Run the broker and the console in the foreground", uses_django=False),
        Subcommand("demo", "Run a demo shop with real traffic, or remove it", needs_database=False),
        Subcommand("cluster", "Start, stop, inspect or extend the broker alone", uses_django=False),
        Subcommand("adopt", "Assess a live RabbitMQ cluster, and migrate it", needs_database=False),
        Subcommand("testbroker", "Run a temporary broker for an application's tests", uses_django=False),
    ),
    "Messages and operations": (
        Subcommand("messages", "List or search the messages of queues"),
        Subcommand("redrive", "List, redrive or discard dead letters"),
        Subcommand("replay", "Publish messages from a queue's history again"),
        Subcommand("export", "Export a queue's messages as JSON Lines"),
        Subcommand("import", "Publish the messages of an export file to a queue"),
        Subcommand("drill", "Run a failover drill and measure the outage"),
        Subcommand("operate", "List the console's operations, or run one"),
    ),
    "Backup and restore": (
        Subcommand("backup", "Create, list, verify and schedule backups"),
        Subcommand("archive", "Manage continuous archiving for point-in-time restore"),
        Subcommand("restore", "Restore a backup, or a point in time from an archive"),
        Subcommand("standby", "Replicate to a standby site, switch over or promote", needs_database=False),
        Subcommand("console_database", "Back up or restore the console's own database", needs_database=False),
    ),
    "Users and security": (
        Subcommand("ensure_admin", "Create the admin user if it does not exist"),
        Subcommand("changepassword", "Change a console user's password"),
        Subcommand("secrets", "Re-encrypt stored secrets with the current key"),
        Subcommand("audit", "Verify or export the audit log"),
    ),
    "Deployment": (
        Subcommand("console", "Run the console alone, for nodes on other machines", uses_django=False),
        Subcommand("migrate", "Create or upgrade the console's database", needs_database=False),
        Subcommand("config", "Check rabbitmq.conf and show the broker's settings", needs_database=False),
        Subcommand("check", "Check the settings (--deploy: for production)", needs_database=False),
        Subcommand("collectstatic", "Copy the static files to MQ_STATIC_ROOT", needs_database=False),
        Subcommand("services", "Run the Celery worker, beat, the collector and the watcher"),
        Subcommand("collect", "Run only the collector and the watcher"),
        Subcommand("watch", "Run only the watcher, which evaluates the alert rules"),
        Subcommand("manage", "Run any other Django management command", needs_database=False),
    ),
}
SUBCOMMANDS: Final = {command.name: command for group in GROUPS.values() for command in group}
RABBITMQ_TOOLS: Final = {"ctl": "rabbitmqctl", "diagnostics": "rabbitmq-diagnostics"}
"""Commands that run without Django, and the RabbitMQ tools that they replace."""


def format_help() -> str:
    """Return the text of ``mqconsole --help``."""
    width = max(map(len, SUBCOMMANDS))
    lines = [
        f"usage: {PROGRAM} [--help] [--version] COMMAND [ARGUMENTS]",
        "",
        "A replicated AMQP 0-9-1 broker and its operations console.",
    ]
    for title, commands in GROUPS.items():
        lines += ["", f"{title}:", *(f"  {command.name:{width}}  {command.summary}" for command in commands)]
    lines += [
        "",
        "RabbitMQ compatibility:",
        *(f"  {name:{width}}  Run a command of {tool}" for name, tool in RABBITMQ_TOOLS.items()),
        "",
        f"Run '{PROGRAM} COMMAND --help' for the arguments of a command.",
        f"Data directory (MQ_HOME): {paths.data_dir()}",
    ]
    return "\n".join(lines)


def main(argv: list[str] | None = None) -> None:
    """Run the command line ``argv`` (default: this process's arguments). Raises ``SystemExit`` on failure."""
    adapt_to_container()
    name, *arguments = (sys.argv[1:] if argv is None else argv) or ["--help"]
    try:
        _dispatch(name, arguments)
        sys.stdout.flush()
    except BrokenPipeError:
        if not _is_output_closed():
            raise
        # The reader, such as "head", has seen enough. Keep the interpreter from flushing again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise SystemExit(EXIT_BROKEN_PIPE) from None


def _is_output_closed() -> bool:
    poller = select.poll()
    poller.register(sys.stdout, select.POLLERR)
    return bool(poller.poll(0))


def _dispatch(name: str, arguments: list[str]) -> None:
    if name == "help":
        name = arguments[0] if arguments else "--help"
        arguments = ["--help"]
    if name in HELP_OPTIONS:
        print(format_help())
    elif name == "--version":
        _print_version()
    elif name in RABBITMQ_TOOLS:
        from brokers.embedded.ctl.main import run
        from mqconsole import report_command

        report_command.register()
        raise SystemExit(run(RABBITMQ_TOOLS[name], arguments, paths.data_dir(), f"{PROGRAM} {name}"))
    elif name not in SUBCOMMANDS:
        suggestions = difflib.get_close_matches(name, [*SUBCOMMANDS, *RABBITMQ_TOOLS], n=1)
        hint = f" Did you mean '{suggestions[0]}'?" if suggestions else ""
        _fail(f"unknown command '{name}'.{hint} Run '{PROGRAM} --help' for a list of commands.", EXIT_USAGE)
    elif [name, *arguments] == ["config", "check"]:
        _check_configuration()
    elif name == "testbroker":  # It ignores the environment's settings, so invalid ones must not stop it.
        load_command(name).run_from_argv([PROGRAM, name, *arguments])
    elif name == "cluster" and arguments and arguments[0] in lifecycle.ACTIONS:
        lifecycle.main(f"{PROGRAM} cluster", arguments, paths.data_dir())
    elif HELP_OPTIONS.isdisjoint(arguments):
        _run(SUBCOMMANDS[name], arguments)
    else:
        # Loading the settings creates the data directory and a secret key, which reading the help must not do.
        with tempfile.TemporaryDirectory() as scratch:
            os.environ["MQ_HOME"] = scratch
            _run(SUBCOMMANDS[name], arguments)


def _print_version() -> None:
    from brokers.embedded.supervisor.engine_builds import node_build

    try:
        print(f"{PROGRAM} {__version__} ({node_build()})")
    except ConfigError as error:
        _fail(f"invalid configuration: {error}")


def prepare_environment(command_line: Sequence[str] = ()) -> None:
    """Check the platform and set the environment variables that every command needs."""
    system = sys.platform
    if system != "linux":
        _fail(f"this program runs only on Linux, not on {system}. Use a Linux container or virtual machine.")
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # Routing keys and headers need not be UTF-8.
    # Otherwise the interpreter collects Django's objects when it exits, which takes a quarter of a short command.
    atexit.register(gc.freeze)
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mqconsole.settings")
    try:
        secret_files.apply()
    except ConfigError as error:
        _fail(f"invalid configuration: {error}")
    paths.make_paths_absolute(os.environ)
    os.environ["MQ_HOME"] = str(paths.data_dir())
    _apply_rabbitmq_conf(command_line)


def _apply_rabbitmq_conf(command_line: Sequence[str]) -> None:
    """Convert rabbitmq.conf settings to environment variables. Errors stop only commands that start the broker."""
    from brokers.embedded.engine import rabbitmq_conf

    home = paths.data_dir()
    words = list(command_line)
    if words[:1] == ["cluster"]:
        parser = argparse.ArgumentParser(prog=f"{PROGRAM} cluster", add_help=False)
        parser.add_argument("--data", type=Path, default=home)
        options, words = parser.parse_known_args(words)
        home = options.data.expanduser().absolute()
    configuration = rabbitmq_conf.apply(home)
    starts_broker = words[:1] == ["run"] or words[:2] in (["demo"], ["cluster", "start"], ["cluster", "run"])
    if starts_broker and HELP_OPTIONS.isdisjoint(words):
        for warning in configuration.warnings:
            print(f"{PROGRAM}: warning: {warning}", file=sys.stderr)
        if configuration.errors:
            _fail("invalid configuration:\n  " + "\n  ".join(configuration.errors))
        _check_resource_limits()


def _check_resource_limits() -> None:
    """Exit if a limit is invalid. Otherwise the nodes would crash repeatedly before the error is reported."""
    from brokers.embedded.engine.node.resource_limits import ResourceLimits

    try:
        ResourceLimits.from_environment(local_nodes=1, segment_bytes=0)
    except ConfigError as error:
        _fail(f"invalid configuration: {error}")


def _check_configuration() -> None:
    from brokers.embedded.supervisor.config_check import check_configuration

    if not check_configuration(paths.data_dir(), print):
        raise SystemExit(EXIT_FAILURE)


def load_command(name: str, *, needs_console: bool = True) -> BaseCommand | StandaloneCommand:
    """Return the management command ``name``, with Django's generic options hidden from its help.

    Without ``needs_console``, only the models of ``brokers`` are loaded, and nothing may use the database.
    """
    if not SUBCOMMANDS[name].uses_django:
        standalone: StandaloneCommand = import_module(f"brokers.management.commands.{name}").Command()
        return standalone

    import django
    from django.apps import AppConfig, apps
    from django.core.management import get_commands, load_command_class

    from mqconsole import data_directory

    if needs_console:
        django.setup()
    else:
        data_directory.prepare()
        apps.populate([AppConfig(app, import_module(app)) for app in MODEL_APPS])
    command = load_command_class(get_commands()[name] if needs_console else "brokers", name)
    command.suppressed_base_arguments = set(HIDDEN_OPTIONS)
    return command


def _run(subcommand: Subcommand, arguments: list[str]) -> None:
    # Another Django project's settings may be configured in the user's shell.
    os.environ["DJANGO_SETTINGS_MODULE"] = "mqconsole.settings"
    os.environ.setdefault("MQ_PROGRAM", subcommand.name)
    prepare_environment(arguments if subcommand.name == "manage" else [subcommand.name, *arguments])
    if subcommand.uses_django:
        _run_with_django(subcommand, arguments)
    else:
        load_command(subcommand.name).run_from_argv([PROGRAM, subcommand.name, *arguments])


def _run_with_django(subcommand: Subcommand, arguments: list[str]) -> None:
    from django.core.exceptions import ImproperlyConfigured
    from django.core.management import execute_from_command_line
    from django.db import OperationalError, ProgrammingError

    try:
        if subcommand.name == "manage":
            execute_from_command_line([f"{PROGRAM} manage", *arguments])
            return
        is_site_command = subcommand.name == "standby" and CONSOLE_ARGUMENTS.isdisjoint(arguments)
        gc.disable()  # Collections during the imports would free nothing, and take a fifth of the time.
        try:
            command = load_command(subcommand.name, needs_console=not is_site_command)
        finally:
            gc.freeze()
            gc.enable()
        # "demo" creates the database when it starts the console, but its actions need an existing one.
        is_demo_action = subcommand.name == "demo" and not {"start", "stop"}.isdisjoint(arguments)
        is_migration = subcommand.name == "adopt" and "--check" not in arguments
        if (subcommand.needs_database or is_demo_action or is_migration) and HELP_OPTIONS.isdisjoint(
            arguments
        ):
            # These two continue "standby rejoin", also on a site that has only ever run the broker.
            is_failback_step = subcommand.name == "restore" or (
                subcommand.name == "backup" and arguments[:1] == ["search"]
            )
            _require_database_file(can_create=is_failback_step or is_migration)
        command.run_from_argv([PROGRAM, subcommand.name, *arguments])
    except (ConfigError, ImproperlyConfigured) as error:
        _fail(f"invalid configuration: {error}")
    except EOFError:
        if subcommand.name != "changepassword":
            raise
        _fail("no password was entered. Run this command in a terminal, such as with 'docker exec -it'.")
    except OperationalError, ProgrammingError:
        if problem := _diagnose_database():
            _fail(problem)
        raise


def _require_database_file(*, can_create: bool) -> None:
    """Exit if the SQLite database is missing. Connecting to it would create an empty file.

    With ``can_create``, create the database instead if MQ_HOME has a cluster, and therefore is not mistyped.
    """
    from django.core.management import call_command
    from django.db import connection

    from brokers.embedded.engine.config import ClusterConfig

    name = connection.settings_dict["NAME"]
    if connection.vendor != "sqlite" or Path(name).exists():
        return
    if not (can_create and ClusterConfig.path(paths.data_dir()).exists()):
        _fail(
            f"the console's database {name} does not exist. Create it with '{PROGRAM} run' or "
            f"'{PROGRAM} migrate', or set MQ_HOME to the data directory of an existing installation. "
            "If the console runs in another container or on another machine, run this command there."
        )
    print("Creating the console's database, which records this operation.", file=sys.stderr)
    call_command("migrate", verbosity=0)


def _diagnose_database() -> str | None:
    """Return an error message if the database is unreachable or has unapplied migrations."""
    from django.db import OperationalError, connection
    from django.db.migrations.executor import MigrationExecutor

    from brokers.framework.db.migration_history import diagnose_migration_history

    try:
        if problem := diagnose_migration_history(connection):
            return problem
        executor = MigrationExecutor(connection)
    except OperationalError as error:
        return f"cannot open the console's database. Check DATABASE_URL and MQ_HOME. The error was: {error}"
    if executor.migration_plan(executor.loader.graph.leaf_nodes()):
        return f"the console's database is empty or out of date. Run '{PROGRAM} migrate'."
    return None


def _fail(message: str, status: int = EXIT_FAILURE) -> NoReturn:
    print(f"{PROGRAM}: {message}", file=sys.stderr)
    raise SystemExit(status)
