"""Parses a command line, runs the command and prints its result."""

from __future__ import annotations

import getopt
import os
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.ctl.commands import COMMANDS_BY_TOOL
from brokers.embedded.ctl.errors import CommandError, ExitCode, failure, invalid_arguments
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.output import FORMATTERS, Message, Table, format_message, format_table, to_json
from brokers.embedded.ctl.registry import Command, Registry
from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.control import protocol
from brokers.embedded.engine.control.protocol import ControlError

_SHORT_OPTIONS: Final = {
    "n:": "node",
    "p:": "vhost",
    "P:": "pid",
    "t:": "timeout",
    "q": "quiet",
    "s": "silent",
    "l": "longnames",
    "h": "help",
    "?": "help",
    "e": "enabled",
    "E": "enabled",
    "m": "minimal",
}
_GENERAL_OPTIONS: Final = (
    "node=",
    "vhost=",
    "timeout=",
    "formatter=",
    "quiet",
    "silent",
    "table-headers",
    "no-table-headers",
    "help",
    "erlang-cookie=",
    "longnames",  # It has no effect, because hosts are always used as they are written.
)
_GENERAL_USAGE: Final = "[--node <node>] [--timeout <seconds>] [--quiet] [--silent] [--formatter <formatter>]"


def run(tool: str, argv: Sequence[str], home: Path, program: str | None = None) -> int:
    """Run ``tool`` (such as ``rabbitmqctl``) against the cluster in ``home``, and return the exit code.

    ``program`` replaces the tool's name in help texts.
    """
    try:
        _dispatch(program or tool, COMMANDS_BY_TOOL[tool], argv, home)
        sys.stdout.flush()
    except CommandError as error:
        if error.text:
            print(error.text, file=sys.stderr)
        return error.code
    except BrokenPipeError:
        # The reader, such as "grep -q", has seen enough. Keep the interpreter from flushing again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return ExitCode.OK


def _format_commands(program: str, registry: Registry) -> str:
    width = max(map(len, registry))
    return "\n".join(
        [
            f"Usage\n\n{program} {_GENERAL_USAGE} <command> [<command options>]\n\nAvailable commands:\n",
            *(f"   {command.name:{width}}  {command.summary}" for command in registry.values()),
            f"\nUse '{program} help <command>' to learn more about a specific command",
        ]
    )


def _dispatch(program: str, registry: Registry, argv: Sequence[str], home: Path) -> None:
    options, words = _parse(registry, argv)
    if words[:1] == ["help"]:
        options = {"help": ""}
        words = words[1:]
    if not words:
        if "help" not in options:
            raise CommandError(ExitCode.USAGE, _format_commands(program, registry))
        print(_format_commands(program, registry))
        return
    name, *arguments = words
    if (command := registry.get(name)) is None:
        raise CommandError(
            ExitCode.USAGE, f"Command '{name}' not found. Run '{program} help' for the supported commands."
        )
    usage = f"Usage\n\n{program} {_GENERAL_USAGE} {name} {command.usage}".rstrip()
    if "help" in options:
        print(f"{usage}\n\n{command.summary}")
        return
    accepted = {option.removesuffix("=") for option in (*_GENERAL_OPTIONS, *command.options)}
    if invalid := [f"--{option}" for option in options if option not in accepted]:
        raise invalid_arguments(f"Invalid options for this command: {' '.join(invalid)}\n\n{usage}")
    if problem := command.check_argument_count(len(arguments)):
        raise invalid_arguments(f"{problem}\n\n{usage}")
    invocation = Invocation(home, arguments, options, command.timeout_s)
    if invocation.formatter not in FORMATTERS:
        raise invalid_arguments(
            f"--formatter must be one of {', '.join(FORMATTERS)}, not {invocation.formatter!r}"
        )
    for line in _execute(command, invocation):
        print(line.encode("utf-8", "backslashreplace").decode())  # Routing keys need not be valid UTF-8.


def _parse(registry: Registry, argv: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Separate the options, which may come before or after the command, from the positional arguments."""
    long_options = {
        *_GENERAL_OPTIONS,
        *(option for command in registry.values() for option in command.options),
    }
    long_names = {f"-{short[0]}": name for short, name in _SHORT_OPTIONS.items()}
    try:
        pairs, words = getopt.gnu_getopt(list(argv), "".join(_SHORT_OPTIONS), sorted(long_options))
    except getopt.GetoptError as error:
        raise invalid_arguments(f"{error}. Put '--' before arguments that start with '-'.") from error
    return {long_names.get(option, option.removeprefix("--")): value for option, value in pairs}, words


def _execute(command: Command, invocation: Invocation) -> Iterable[str]:
    is_json = invocation.formatter == "json"
    try:
        result = command.run(invocation)
        if isinstance(result, Table):
            has_header = not invocation.is_silent and "no-table-headers" not in invocation.options
            result = Table(result.columns, (invocation.names.present(row) for row in result.rows))
            # Rows are read lazily, so formatting can raise the errors below.
            return list(format_table(result, invocation.formatter, has_header=has_header))
    except ControlError as error:
        is_temporary = error.code in (protocol.NO_QUORUM, protocol.TIMEOUT, protocol.BUSY)
        raise failure(
            ExitCode.TEMPORARY_FAILURE if is_temporary else ExitCode.UNAVAILABLE, error.text
        ) from error
    except ConfigError as error:
        raise failure(ExitCode.CONFIG, str(error)) from error
    except CommandError as error:
        if is_json and error.document is not None:
            raise CommandError(error.code, to_json(error.document)) from error
        raise
    if result is None:
        result = Message(None, {"result": "ok", "node": invocation.display_name} if is_json else None)
    return format_message(result, invocation.formatter)
