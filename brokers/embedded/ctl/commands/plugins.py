"""``rabbitmq-plugins``. The features of some plugins are built in, and only protocols can be disabled."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

from brokers.embedded.ctl.errors import ExitCode, failure, invalid_arguments
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.listeners import read_listeners
from brokers.embedded.ctl.output import Message
from brokers.embedded.ctl.registry import plugin_commands
from brokers.embedded.engine import RABBITMQ_VERSION
from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.plugins import (
    ACCESS_PLUGINS,
    BUILT_IN_PLUGINS,
    EVENT_EXCHANGE_PLUGIN,
    PROTOCOL_PLUGINS,
    active_plugins,
    affects_authentication,
    protocols_of,
)
from brokers.system.environment import env
from brokers.text.patterns.regex import PatternError, Regex

_PLUGINS_USAGE: Final = "<plugin> [<plugin> ...] [--offline] [--online]"
_ALL_PLUGINS: Final = sorted((*BUILT_IN_PLUGINS, *PROTOCOL_PLUGINS))


def _read_plugins_file(cli: Invocation) -> tuple[Path, list[str]]:
    """Return the path of ``enabled_plugins`` and its names, which default to those of RabbitMQ's image."""
    # Imported on demand, so that the other commands start faster.
    from brokers.embedded.engine.rabbitmq_conf.sources import read_plugins

    try:
        path, names = read_plugins(os.environ, cli.home)
    except ConfigError as error:
        raise failure(ExitCode.SOFTWARE, f"Cannot read the enabled plugins: {error}") from error
    return path, ["rabbitmq_management", "rabbitmq_prometheus"] if names is None else names


def _is_remote(cli: Invocation) -> bool:
    # Without -n, a Dockerfile or an entry point means the local file, whatever RABBITMQ_NODENAME is.
    return "node" in cli.options and "offline" not in cli.options and cli.remote_host is not None


def _enabled_plugins(cli: Invocation) -> list[str]:
    if _is_remote(cli):
        return active_plugins(listener.protocol for listener in read_listeners(cli))
    protocols = env.MQ_PROTOCOLS or protocols_of(_read_plugins_file(cli)[1])
    return [*BUILT_IN_PLUGINS, *(f"rabbitmq_{name}" for name in protocols)]


def _switch_plugins(cli: Invocation, *, is_enabled: bool) -> str:
    """Add the given plugins that admit clients to ``enabled_plugins``, or remove them. Return the text to print."""
    changed = [name for name in cli.arguments if name in PROTOCOL_PLUGINS]
    if changed and _is_remote(cli):
        raise failure(
            ExitCode.SOFTWARE, f"To change {changed[0]}, run this command in the node's own container."
        )
    if changed and env.MQ_PROTOCOLS:
        raise failure(ExitCode.SOFTWARE, "MQ_PROTOCOLS overrides the plugins. Change that variable instead.")
    if not _is_remote(cli):
        changed += [name for name in cli.arguments if name in ACCESS_PLUGINS]
    path, before = _read_plugins_file(cli) if changed else (Path(), [])
    # As in RabbitMQ, disabling a plugin also disables the WebSocket plugin that depends on it.
    remaining = {name for name in before if name not in changed and name.replace("_web_", "_") not in changed}
    after = {*before, *changed} if is_enabled else remaining
    if after == set(before):
        return "Plugin configuration unchanged."
    try:
        path.write_text(f"[{','.join(sorted(after))}].\n")
    except OSError as error:
        raise failure(
            ExitCode.SOFTWARE,
            f"Cannot write {path}: {error.strerror}. Edit that file, or set MQ_PROTOCOLS for MQTT and STOMP.",
        ) from error
    return f"Updated {path}. The change takes effect at the next start of the broker."


def _describe_missing(plugins: list[str]) -> str:
    return f"This broker does not provide {', '.join(plugins)}. Run 'rabbitmq-plugins list' for its features."


@plugin_commands.add("list", "[<pattern>] [--enabled] [--implicitly-enabled] [--minimal]")
def list_plugins(cli: Invocation) -> Message:
    """List the plugins whose features are built in."""
    pattern = cli.arguments[0] if cli.arguments else ".*"
    enabled = _enabled_plugins(cli)
    is_filtered = "enabled" in cli.options or "implicitly-enabled" in cli.options
    try:
        names = [*filter(Regex(pattern).search, sorted(enabled) if is_filtered else _ALL_PLUGINS)]
    except PatternError as error:
        raise invalid_arguments(f"{pattern!r} is not a regular expression: {error}") from error
    cli.announce(f'Listing plugins with pattern "{pattern}" ...')
    width = max(map(len, names), default=0)
    lines = [f"[{'E*' if name in enabled else '  '}] {name:{width}} {RABBITMQ_VERSION}" for name in names]
    plugins = [
        {
            "name": name,
            "version": RABBITMQ_VERSION,
            "enabled": "enabled" if name in enabled else "not_enabled",
        }
        for name in names
    ]
    return Message("\n".join(names if "minimal" in cli.options else lines) or None, {"plugins": plugins})


@plugin_commands.add("enable", _PLUGINS_USAGE)
def enable(cli: Invocation) -> Message:
    """Enable plugins from the next start on. A plugin that is not built in is ignored, with a warning."""
    missing = [name for name in cli.arguments if name not in _ALL_PLUGINS]
    if required := ", ".join(filter(affects_authentication, missing)):
        raise failure(
            ExitCode.SOFTWARE,
            f"This broker does not provide {required}, and ignoring it would weaken authentication. "
            "Remove it to continue without it.",
        )
    if missing:
        print(f"Warning: {_describe_missing(missing)}", file=sys.stderr)
    text = _switch_plugins(cli, is_enabled=True)
    if EVENT_EXCHANGE_PLUGIN in cli.arguments:
        text += (
            "\nUsers need the monitoring or administrator tag to bind to amq.rabbitmq.event, "
            "unless the nodes run with MQ_EVENT_EXCHANGE=yes."
        )
    return Message(None if cli.is_quiet else text, {"result": "ok"})


@plugin_commands.add("disable", _PLUGINS_USAGE)
def disable(cli: Invocation) -> Message:
    """Disable MQTT or STOMP from the next start on. Other built-in plugins cannot be disabled."""
    if built_in := [name for name in cli.arguments if name in BUILT_IN_PLUGINS]:
        raise failure(
            ExitCode.SOFTWARE, f"The features of {', '.join(built_in)} are built in and cannot be disabled."
        )
    text = _switch_plugins(cli, is_enabled=False)
    return Message(None if cli.is_quiet else text, {"result": "ok"})


@plugin_commands.add("is_enabled", _PLUGINS_USAGE)
def is_enabled(cli: Invocation) -> Message:
    """Fail unless all given plugins are enabled."""
    if missing := [name for name in cli.arguments if name not in _ALL_PLUGINS]:
        raise failure(ExitCode.UNAVAILABLE, _describe_missing(missing))
    if disabled := sorted(set(cli.arguments).difference(_enabled_plugins(cli))):
        raise failure(
            ExitCode.UNAVAILABLE, f"Not enabled: {', '.join(disabled)}. Run 'rabbitmq-plugins enable'."
        )
    names = ", ".join(cli.arguments)
    text = f"Plugin {names} is enabled" if len(cli.arguments) == 1 else f"Plugins {names} are enabled"
    if "offline" not in cli.options:
        cli.call(api.Ping())
        text += f" on node {cli.node_name}"
    return Message(text)
