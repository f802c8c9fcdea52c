"""Reads the files in Erlang's term syntax: ``advanced.config``, ``rabbitmq.config`` and ``enabled_plugins``.

Settings are translated to the keys of ``rabbitmq.conf``, so that one table decides how each is treated.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.plugins import PROTOCOL_PLUGINS
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry, read_text

type Term = str | list[Term] | tuple[Term, ...]
"""Atoms, numbers, strings and binaries are all strings. A map is a list of pairs."""

MAX_DEPTH: Final = 50

_LEXEME: Final = re.compile(
    r"""\s+|%.*|(?P<lexeme>"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|-?\d+\.\d+|-?[\w@]+|<<|>>|\#\{|=>|\S)"""
)
_NODE_NAME: Final = re.compile(r"[\w.-]+@[\w.-]+")
_CLOSERS: Final = {"[": "]", "{": "}", "#{": "}", "<<": ">>"}
_PREFIXES: Final = {
    "rabbit": "",
    "rabbitmq_management": "management.",
    "rabbitmq_prometheus": "prometheus.",
    "rabbitmq_auth_backend_cache": "auth_cache.",
    "rabbitmq_auth_backend_http": "auth_http.",
    "rabbitmq_auth_backend_oauth2": "auth_oauth2.",
    "ra": "raft.",
    **{name: f"{name.removeprefix('rabbitmq_')}." for name in PROTOCOL_PLUGINS},
}
_RENAMED: Final = {
    "tcp_listeners": "listeners.tcp",
    "ssl_listeners": "listeners.ssl",
    "quorum_cluster_size": "quorum_queue.initial_cluster_size",
    "management.tcp_config": "management.tcp",
    "management.ssl_config": "management.ssl",
    "management.ssl.ssl_opts": "management.ssl",
    "prometheus.tcp_config": "prometheus.tcp",
    "prometheus.ssl_config": "prometheus.ssl",
    "vm_memory_high_watermark": "vm_memory_high_watermark.relative",
    "disk_free_limit": "disk_free_limit.absolute",
    "ssl.versions": "ssl_options.versions",
    **{
        f"{p}.{kind}_listeners": f"{p}.listeners.{kind}" for p in ("mqtt", "stomp") for kind in ("tcp", "ssl")
    },
    **{f"web_{p}.{kind}_config": f"web_{p}.{kind}" for p in ("mqtt", "stomp") for kind in ("tcp", "ssl")},
}


def parse(source: str) -> Term:
    """Parse one term and its final period. Raise ``ValueError`` with the line of a syntax error."""
    lexemes = [match for match in _LEXEME.finditer(source) if match["lexeme"]][::-1]

    def fail() -> ValueError:
        line = source.count("\n", 0, lexemes[-1].start() if lexemes else len(source.rstrip())) + 1
        return ValueError(f"syntax error on line {line}")

    def accept(expected: str) -> bool:
        is_next = bool(lexemes) and lexemes[-1][0] == expected
        if is_next:
            lexemes.pop()
        return is_next

    def read_term(depth: int) -> Term:
        lexeme = lexemes[-1][0] if lexemes and depth < MAX_DEPTH else ""
        if lexeme not in _CLOSERS:
            if not re.match(r"""-?\w|["'].""", lexeme, re.DOTALL):
                raise fail()
            lexemes.pop()
            return re.sub(r"\\(.)", r"\1", lexeme[1:-1]) if lexeme[0] in "\"'" else lexeme
        lexemes.pop()
        items: list[Term] = []
        while not accept(_CLOSERS[lexeme]):
            if items and not accept(","):
                raise fail()
            item = read_term(depth + 1)
            items.append((item, read_term(depth + 1)) if lexeme == "#{" and accept("=>") else item)
        if lexeme == "<<":
            return "".join(map(str, items))
        return tuple(items) if lexeme == "{" else items

    if not lexemes:
        return []
    term = read_term(0)
    if not accept(".") or lexemes:
        raise fail()
    return term


def read_list(path: Path) -> list[Term]:
    """Return the list that a file contains. Raise ``ConfigError`` if it contains anything else."""
    try:
        term = parse(read_text(path))
    except ValueError as error:
        raise ConfigError(f"{path}: {error}; it must contain one Erlang list and a period") from error
    if not isinstance(term, list):
        raise ConfigError(f"{path} must contain one Erlang list and a period")
    return term


def read_entries(path: Path) -> Iterator[Entry]:
    """Yield the settings of a file as ``rabbitmq.conf`` entries. Raise ``ConfigError`` if it is invalid."""
    for application in read_list(path):
        match application:
            case (str(name), list(settings)) if _is_property_list(settings):
                for key, value in flatten_settings(name, settings):
                    yield Entry(key, value, str(path), path.parent)
            case _:
                raise ConfigError(f"{path}: every item must have the form {{application, [{{key, value}}]}}")


def flatten_settings(application: str, settings: list[Term]) -> Iterator[tuple[str, str]]:
    """Yield the ``rabbitmq.conf`` keys and values for an application's ``(key, value)`` pairs."""
    return _flatten_properties(_PREFIXES.get(application, f"{application}."), settings)


def _is_property_list(items: list[Term]) -> bool:
    return all(isinstance(item, tuple) and len(item) == 2 and isinstance(item[0], str) for item in items)


def _flatten_properties(prefix: str, properties: list[Term]) -> Iterator[tuple[str, str]]:
    for name, value in (item for item in properties if isinstance(item, tuple)):
        yield from _flatten(f"{prefix}{name}", value)


def _flatten(key: str, term: Term) -> Iterator[tuple[str, str]]:
    key = _RENAMED.get(key, key)
    match key, term:
        case "vm_memory_high_watermark.relative", tuple(("absolute" | "relative" as kind, str(value))):
            yield f"vm_memory_high_watermark.{kind}", value
        case "disk_free_limit.absolute", tuple(("mem_relative", str(value))):
            yield "disk_free_limit.relative", value
        case "disk_free_limit.absolute", tuple(("absolute", str(value))):
            yield key, value
        case "cluster_nodes", _:
            # The value is {Nodes, disc}, {Nodes, ram} or only the list. On a command line, it may also be quoted.
            for index, node in enumerate(_NODE_NAME.findall(str(term)), 1):
                yield f"cluster_formation.classic_config.nodes.{index}", node
        case "prometheus.tcp" | "web_mqtt.tcp" | "web_stomp.tcp" | "web_mqtt.ssl" | "web_stomp.ssl", []:
            yield f"{key}.listener", "none"
        case "management.path_prefix", "" | []:
            yield key, "/"
        case "default_permissions", [str(configure), str(write), str(read)]:
            yield from {f"{key}.configure": configure, f"{key}.write": write, f"{key}.read": read}.items()
        case "loopback_users" | "default_user_tags", list([_, *_] as names):
            yield from ((f"{key}.{name}", "true") for name in names)
        case _, list([_, *_] as listeners) if key.endswith(("listeners.tcp", "listeners.ssl")):
            for index, item in enumerate(listeners, 1):
                yield f"{key}.{index}", item if isinstance(item, str) else ":".join(map(str, item[:2]))
        case _, str(value):
            yield key, value
        case _, []:
            yield key, "none"
        case _, list(items) if _is_property_list(items) and key != "auth_backends":
            yield from _flatten_properties(f"{key}.", items)
        case _, list(items):
            yield from ((f"{key}.{index}", str(item)) for index, item in enumerate(items, 1))
        case _:
            yield key, str(term)
