"""Translates RabbitMQ's configuration files and environment variables to ``MQ_`` variables.

Every entry point calls ``apply`` once, and all other code reads only the ``MQ_`` variables. ``sources`` finds and
merges the files, and the tables in ``supported`` and ``unsupported`` decide what each key does. See
docs/reference/rabbitmq-conf.md.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.plugins import BUILT_IN_PLUGINS, PROTOCOL_PLUGINS, TRUST_STORE_PLUGIN
from brokers.embedded.engine.rabbitmq_conf import exposure, image_defaults
from brokers.embedded.engine.rabbitmq_conf.formation import protect_cookie
from brokers.embedded.engine.rabbitmq_conf.rules import Context, Rule, Unsupported, existing_path
from brokers.embedded.engine.rabbitmq_conf.sources import read_sources
from brokers.embedded.engine.rabbitmq_conf.supported import RULES
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry
from brokers.embedded.engine.rabbitmq_conf.unsupported import UNKNOWN_ACCESS_KEYS, UNSUPPORTED
from brokers.system.environment import Environment

APPLIED: Final = "MQ_CONFIG_APPLIED"
_STRICT_FORMAT: Final = 18
"""Clusters founded in an older format may already run with settings that are not enforced."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The value of an environment variable, and the ``rabbitmq.conf`` entries that it was derived from."""

    value: str
    entries: tuple[Entry, ...]


@dataclass(slots=True)
class Configuration:
    """RabbitMQ's configuration, translated to environment variables. The broker must not start with ``errors``."""

    files: list[Path] = field(default_factory=list)
    settings: dict[str, Setting] = field(default_factory=dict)
    """The derived variables, without those that the environment sets itself."""
    warnings: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


def load(environment: Mapping[str, str], home: Path) -> Configuration:
    """Translate RabbitMQ's configuration to environment variables. ``home`` is the files' default directory."""
    try:
        sources = read_sources(environment, home)
    except ConfigError as error:
        return Configuration(errors=[str(error)])
    env = Environment(environment)
    if env.MQ_CONTAINER:
        sources.entries = image_defaults.add_default_entries(sources.entries, env)
    configuration = Configuration(sources.files)
    context = Context(sources.entries | {plugin.key: plugin for plugin in sources.plugins}, env)
    for rule in RULES:
        try:
            if setting := _resolve(rule, context):
                configuration.settings[rule.variable] = setting
        except ConfigError as error:
            if str(error) not in configuration.errors:
                configuration.errors.append(str(error))
    derived = {name: setting.value for name, setting in configuration.settings.items()}
    for name, value in exposure.close_listeners(context, sources, derived).items():
        configuration.settings[name] = Setting(value, (Entry(name, value, exposure.ORIGIN, home),))
        derived[name] = value
    try:
        if restriction := protect_cookie(context, derived, sources.unread_files, home):
            configuration.settings["MQ_ACCEPT_COOKIE"] = Setting("no", (restriction,))
            configuration.settings.pop("MQ_JOIN_SECRET_FILE", None)  # It is the cookie's file.
    except ConfigError as error:
        configuration.errors.append(str(error))
    if env.MQ_CONTAINER:
        for name, value in image_defaults.default_variables(context, derived, home).items():
            configuration.settings[name] = Setting(value, (Entry(name, value, image_defaults.ORIGIN, home),))
    supported = set(context.find(*(key for rule in RULES for key in rule.keys)))
    unenforced = list(exposure.find_unenforced(context, sources, derived))
    for entry in sources.entries.values():
        if entry not in supported:
            row = next(row for row in UNSUPPORTED if row.applies_to(entry))
            if problem := _check_unsupported(entry, row, context):
                (unenforced if row is UNKNOWN_ACCESS_KEYS else configuration.errors).append(problem)
    is_strict = image_defaults.is_new_data(home, _STRICT_FORMAT)  # An upgrade must not stop a node.
    (configuration.errors if is_strict else configuration.warnings).extend(unenforced)
    # Other authentication plugins take effect only through auth_backends and auth_mechanisms, which have own rules.
    if context.find(TRUST_STORE_PLUGIN) and context.find("ssl_options.*"):
        plugin = context.entries[TRUST_STORE_PLUGIN]
        problem = "is not available, and without it any certificate of the CA is accepted"
        if image_defaults.is_new_data(home):
            configuration.errors.append(f"the plugin {plugin} {problem}. Remove it to start without it.")
        else:  # Release 0.9 started with it, and an upgrade must not stop a node.
            context.warn(plugin, problem)
    configuration.warnings += [
        *context.warnings.values(),
        *(
            f"the plugin {plugin} is not available and is ignored"
            for plugin in sources.plugins
            if plugin.key not in (*BUILT_IN_PLUGINS, *PROTOCOL_PLUGINS)
        ),
        *(f"{path} is ignored: set its variables in the environment" for path in sources.unread_files),
    ]
    return configuration


def apply(home: Path, environment: MutableMapping[str, str] = os.environ) -> Configuration:
    """Add the variables derived from RabbitMQ's configuration to ``environment``.

    Do nothing if this process or its parent has already done so.

    If there are errors, nothing is added, so a node that is started from this process finds the same errors.
    """
    if Environment(environment).MQ_CONFIG_APPLIED is not None:
        return Configuration()
    configuration = load(environment, home)
    if not configuration.errors and (configuration.settings or configuration.warnings):
        environment.update({name: setting.value for name, setting in configuration.settings.items()})
        environment[APPLIED] = ",".join(configuration.settings)
    return configuration


def undo(environment: MutableMapping[str, str]) -> None:
    """Remove the variables that ``apply`` has added."""
    for name in environment.pop(APPLIED, "").split(","):
        environment.pop(name, None)


def _resolve(rule: Rule, context: Context) -> Setting | None:
    entries = context.find(*rule.keys)
    if not entries:
        return None
    if rule.condition is not None and not rule.condition.is_met(context):
        for entry in entries:
            context.warn(entry, f"has no effect without {rule.condition.description}")
        return None
    override = context.env.text(rule.variable)
    # An overridden path is not checked, because its file may exist only on other machines.
    is_overridden = bool(override) and rule.resolve is existing_path
    value = entries[0].value if is_overridden else rule.resolve(entries, context)
    if override and value not in (None, override):
        context.warn(entries[0], f"is overridden by {rule.variable}")
    return None if override or value is None else Setting(value, tuple(entries))


def _check_unsupported(entry: Entry, row: Unsupported, context: Context) -> str | None:
    """Warn about an unsupported key, or return an error message if it must not be ignored."""
    if entry.value in row.accepted:
        return None
    if row is UNKNOWN_ACCESS_KEYS or row is UNSUPPORTED[-1]:
        # An unknown key can be the start of a secret on its own line. The diagnostics report masks quoted text.
        entry = replace(entry, key=repr(entry.key))
    if row.is_fatal:
        return (
            f"{entry} is not supported, and ignoring it would weaken security or durability: {row.reason}. "
            "Remove it to start without it."
        )
    context.warn(entry, f"is not supported and is ignored: {row.reason}")
    return None
