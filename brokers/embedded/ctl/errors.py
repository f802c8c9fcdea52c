"""The failures of a command, with the exit codes of RabbitMQ's tools (from ``sysexits.h``)."""

from __future__ import annotations

from enum import IntEnum


class ExitCode(IntEnum):
    OK = 0
    USAGE = 64
    DATA_ERROR = 65
    NO_USER = 67
    UNAVAILABLE = 69
    SOFTWARE = 70
    TEMPORARY_FAILURE = 75
    CONFIG = 78


class CommandError(Exception):
    """A failed command. ``text`` goes to standard error, or ``document`` with ``--formatter json``."""

    def __init__(self, code: ExitCode, text: str, document: object = None) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.document = document


class NodeDownError(CommandError):
    """The node did not respond, or has no configuration yet. Commands that wait retry after this error."""


def failure(code: ExitCode, reason: str, document: object = None) -> CommandError:
    """Return a ``CommandError`` that prints "Error:" and then ``reason``, as ``rabbitmqctl`` does."""
    return CommandError(code, f"Error:\n{reason}", document)


def invalid_arguments(reason: str, code: ExitCode = ExitCode.USAGE) -> CommandError:
    return CommandError(code, f"Error (argument validation): {reason}")


def no_such_vhost(name: str) -> CommandError:
    return CommandError(ExitCode.DATA_ERROR, f"Virtual host '{name}' does not exist")
