"""The tables of commands, which the modules in ``commands`` fill."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.output import Message, Table

Handler = Callable[[Invocation], Message | Table | None]

DEFAULT_TIMEOUT_S: Final = 60
_OPTION: Final = re.compile(r"\[--([\w-]+)( <\w+>)?\]")


class Command(NamedTuple):
    """A command. Its ``usage`` both documents and defines its arguments.

    The syntax is ``[--flag]``, ``[--option <value>]``, ``<required>``, ``[<optional>]`` and ``[<repeated> ...]``.
    """

    name: str
    usage: str
    run: Handler
    timeout_s: int

    @property
    def options(self) -> list[str]:
        """The command's own long options, in the notation of ``getopt``."""
        return [name + ("=" if value else "") for name, value in _OPTION.findall(self.usage)]

    @property
    def summary(self) -> str:
        return (self.run.__doc__ or "").partition("\n")[0].replace("``", "")

    def check_argument_count(self, count: int) -> str | None:
        """Return an error message if the command does not accept ``count`` positional arguments."""
        words = _OPTION.sub("", self.usage).split()
        if count < sum(word.startswith("<") for word in words):
            return "not enough arguments."
        return "too many arguments." if count > len(words) and "..." not in self.usage else None


class Registry(dict[str, Command]):
    """The commands of a tool, by name."""

    def add(
        self, name: str, usage: str = "", timeout_s: int = DEFAULT_TIMEOUT_S
    ) -> Callable[[Handler], Handler]:
        """Return a decorator that registers a handler. The first line of its docstring is the help text."""

        def register(handler: Handler) -> Handler:
            self[name] = Command(name, usage, handler, timeout_s)
            return handler

        return register


commands: Final = Registry()
"""The commands of all tools except ``rabbitmq-plugins``. RabbitMQ's tools also share most of theirs."""
plugin_commands: Final = Registry()
