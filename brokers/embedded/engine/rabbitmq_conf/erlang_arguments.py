"""Reads the ``-application key value`` settings in the variables that RabbitMQ passes to Erlang's command line."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.rabbitmq_conf import erlang_terms
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry

VARIABLES: Final = (
    "RABBITMQ_SERVER_ERL_ARGS",
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
    "RABBITMQ_SERVER_START_ARGS",
)
"""The variables that hold Erlang arguments, in the order of Erlang's command line."""
_APPLICATION: Final = re.compile(r"-(rabbit\w*|ra|ssl|mnesia)")
_FLAG: Final = re.compile(r"[-+][A-Za-z]")
_PIECE: Final = re.compile(r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|.""", re.DOTALL)


def read_layers(environment: Mapping[str, str], directory: Path) -> Iterator[list[Entry]]:
    """Yield the entries of each setting, from the lowest precedence to the highest. Raises ``ConfigError``.

    As in Erlang, the first flag that sets a key wins, but within one flag the last value does. Any other flag
    becomes an entry with the flag as its key.
    """
    for variable in reversed(VARIABLES):
        for flag, *words in reversed(_split_flags(environment.get(variable, ""))):
            if not _APPLICATION.fullmatch(flag):
                yield [Entry(flag, " ".join(words), variable, directory)]
                continue
            # Erlang ignores a last key that has no value.
            for key, text in dict(zip(words[::2], words[1::2], strict=False)).items():
                try:
                    settings = erlang_terms.flatten_settings(flag[1:], [(key, _parse_value(text))])
                except ValueError:
                    raise ConfigError(
                        f"{variable}: {flag} {key} is not a valid Erlang term; check its brackets and quotes"
                    ) from None
                yield [Entry(name, value, variable, directory) for name, value in settings]


def _split_flags(text: str) -> list[list[str]]:
    """Return each flag followed by its words. Spaces inside quotes or brackets do not end a word."""
    words = [""]
    depth = 0
    for match in _PIECE.finditer(text):
        piece = match[0]
        if piece.isspace() and _APPLICATION.match(text, match.end()):
            depth = 0  # An unpaired bracket, as in a cookie, must not hide the settings after it.
        if piece in "[{":
            depth += 1
        if piece in "]}":
            depth -= 1
        if piece.isspace() and depth <= 0:
            words.append("")
        else:
            words[-1] += piece
    flags: list[list[str]] = []
    for word in filter(None, words):
        if _FLAG.match(word):
            flags.append([word])
        elif flags:
            flags[-1].append(word)
        else:
            flags.append(["leading text", word])
    return flags


def _parse_value(text: str) -> erlang_terms.Term:
    """Parse a term. A bare word such as a path is accepted too, because a shell may have removed its quotes."""
    return erlang_terms.parse(f"{text} .") if text[0] in "\"'[{<#\\" else text
