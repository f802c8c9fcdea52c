"""Finds RabbitMQ's configuration files and environment variables, and merges them into one set of entries."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.plugins import BUILT_IN_PLUGINS, PROTOCOL_PLUGINS
from brokers.embedded.engine.rabbitmq_conf import erlang_arguments, erlang_terms, syntax
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry
from brokers.system.environment import Environment

ENVIRONMENT_KEYS: Final = {
    "RABBITMQ_DEFAULT_USER": "default_user",
    "RABBITMQ_DEFAULT_PASS": "default_pass",
    "RABBITMQ_DEFAULT_VHOST": "default_vhost",
}
"""The environment variables of RabbitMQ that override a key of ``rabbitmq.conf``."""
_ENVIRONMENT_PREFIXES: Final = (
    "RABBITMQ_NODE_PORT",
    "RABBITMQ_NODE_IP_ADDRESS",
    "RABBITMQ_MNESIA_",
    "RABBITMQ_LOG",
    "RABBITMQ_VM_MEMORY_HIGH_WATERMARK",
    "RABBITMQ_DEFAULT_USER_FILE",
    "RABBITMQ_DEFAULT_PASS_FILE",
    "RABBITMQ_MANAGEMENT_SSL_",
    "RABBITMQ_SSL_CERTFILE",
    "RABBITMQ_SSL_FAIL_IF_NO_PEER_CERT",
)
"""The variables that become entries under their own name. Client applications use many other RABBITMQ_ names."""
_LIST_KEYS: Final = (
    "listeners.tcp",
    "listeners.ssl",
    "loopback_users",
    "default_user_tags",
    "auth_mechanisms",
    "auth_backends",
    "ssl_options.versions",
    "ssl_options.ciphers",
    "vm_memory_high_watermark",
    "disk_free_limit",
    "auth_cache.cached_backend",
    "cluster_formation.classic_config.nodes",
    "mqtt.listeners.tcp",
    "mqtt.listeners.ssl",
    "stomp.listeners.tcp",
    "stomp.listeners.ssl",
)
"""The key groups that are one list in Erlang's format. Setting that list replaces all keys of the group."""


@dataclass(slots=True)
class Sources:
    """The files that were read, the entries in effect by key, and the enabled plugins."""

    files: list[Path] = field(default_factory=list)
    entries: dict[str, Entry] = field(default_factory=dict)
    plugins: list[Entry] = field(default_factory=list)
    has_plugin_list: bool = False
    unread_files: list[Path] = field(default_factory=list)


def read_sources(environment: Mapping[str, str], home: Path) -> Sources:
    """Read all sources, from the lowest precedence to the highest. Raise ``ConfigError`` if one is invalid."""
    directory, main_file = _find_config_paths(environment, home)
    main_files = (
        [main_file] if main_file else _list_existing_files(directory, "rabbitmq.config", "rabbitmq.conf")
    )
    advanced_file = _configured_file(environment, "RABBITMQ_ADVANCED_CONFIG_FILE", ".config")
    advanced_files = [advanced_file] if advanced_file else _list_existing_files(directory, "advanced.config")
    extra = _absolute(environment.get("RABBITMQ_CONFIG_FILES")) or directory / "conf.d"
    extra_files = syntax.matching_files(extra / "*.conf" if os.path.isdir(extra) else extra)

    shell_file = _absolute(environment.get("RABBITMQ_CONF_ENV_FILE")) or directory / "rabbitmq-env.conf"
    sources = Sources(unread_files=_list_existing_files(shell_file.parent, shell_file.name))
    literal_entries: set[Entry] = set()

    def add_erlang_entries(entries: list[Entry]) -> None:
        literal_entries.update(entries)
        groups = tuple(f"{g}." for g in _LIST_KEYS if any(f"{e.key}.".startswith(f"{g}.") for e in entries))
        sources.entries = {key: e for key, e in sources.entries.items() if not f"{key}.".startswith(groups)}
        sources.entries |= {entry.key: entry for entry in entries}

    for path in (*main_files, *extra_files, *advanced_files):
        sources.files.append(path)
        if path.suffix == ".config" or path in advanced_files:
            add_erlang_entries(list(erlang_terms.read_entries(path)))
        else:
            sources.entries |= {entry.key: entry for entry in syntax.read_entries(path)}
    for layer in erlang_arguments.read_layers(environment, directory):
        add_erlang_entries(layer)
    for name, value in sorted(environment.items()):
        if value and (name in ENVIRONMENT_KEYS or name.startswith(_ENVIRONMENT_PREFIXES)):
            key = ENVIRONMENT_KEYS.get(name, name)
            sources.entries[key] = Entry(key, value, "environment" if key == name else name, directory)
            literal_entries.add(sources.entries[key])
    sources.entries = {
        key: entry if entry in literal_entries else syntax.interpolate(entry, sources.entries, environment)
        for key, entry in sources.entries.items()
    }

    plugins_file, names = read_plugins(environment, home)
    if names is not None:
        sources.files += _list_existing_files(plugins_file.parent, plugins_file.name)
        sources.has_plugin_list = True
        sources.plugins = [Entry(name, "true", str(plugins_file), directory) for name in names]
    return sources


def read_plugins(environment: Mapping[str, str], home: Path) -> tuple[Path, list[str] | None]:
    """Return the path of ``enabled_plugins``, and the plugins, or None for the default. Raise ``ConfigError``."""
    configured = _absolute(environment.get("RABBITMQ_ENABLED_PLUGINS_FILE"))
    path = configured or _find_config_paths(environment, home)[0] / "enabled_plugins"
    if (names := environment.get("RABBITMQ_ENABLED_PLUGINS")) is not None:
        listed = names.replace(",", " ").split()
        return path, [*BUILT_IN_PLUGINS, *PROTOCOL_PLUGINS] if listed == ["ALL"] else listed
    if os.path.isfile(path):
        return path, [*map(str, erlang_terms.read_list(path))]
    # RabbitMQ's image enables its plugins with a file, which a mount hides.
    is_replaced = configured is not None and configured != Path("/etc/rabbitmq/enabled_plugins")
    is_hidden = Environment(environment).MQ_CONTAINER and is_mounted(path.parent)
    return path, [] if is_replaced or is_hidden or os.path.lexists(path) else None


def is_mounted(path: Path) -> bool:
    """Return whether ``path`` is a mount point. ``ismount`` alone misses a bind mount within one file system."""
    table = Path("/proc/self/mounts")
    return os.path.ismount(path) or (table.exists() and b" %b " % bytes(path) in table.read_bytes())


def _find_config_paths(environment: Mapping[str, str], home: Path) -> tuple[Path, Path | None]:
    """Return the configuration directory, and the file that ``RABBITMQ_CONFIG_FILE`` names."""
    main_file = _configured_file(environment, "RABBITMQ_CONFIG_FILE", ".conf", ".config")
    configured = Environment(environment).MQ_CONFIG_DIR
    directory = _absolute(configured) or (main_file.parent if main_file else home)
    if configured and not directory.is_dir():
        raise ConfigError(f"MQ_CONFIG_DIR is {directory}, which is not a directory; create it or unset it")
    return directory, main_file


def _list_existing_files(directory: Path, *names: str) -> list[Path]:
    # A dangling link counts, so that reading it fails instead of starting the broker with the defaults.
    return [directory / name for name in names if os.path.lexists(directory / name)]


def _absolute(value: str | None) -> Path | None:
    return Path(value).expanduser().absolute() if value else None


def _configured_file(environment: Mapping[str, str], variable: str, *extensions: str) -> Path | None:
    """Return the file that ``variable`` names, with or without its extension."""
    path = _absolute(environment.get(variable))
    if path is None:
        return None
    for candidate in (*(Path(f"{path}{extension}") for extension in extensions), path):
        if os.path.isfile(candidate):
            return candidate
    raise ConfigError(
        f"{variable} is {path}, but there is no such file; correct the path or unset the variable"
    )
