"""``mqconsole config check``: prints the broker's effective settings and their sources, without Django."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from brokers.embedded.engine import rabbitmq_conf, secret_files
from brokers.embedded.engine.config import (
    DEFAULT_AMQP_PORT,
    DEFAULT_NODES,
    LOOPBACK,
    ClusterConfig,
    ConfigError,
    NodeConfig,
)
from brokers.embedded.engine.control.join_secret import WEAK_COOKIE_WARNING, is_secret_weak, require_key
from brokers.embedded.engine.management.dry_run import check_definitions
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess, read_definitions
from brokers.embedded.engine.node.listeners.amqp import ListenerConfig
from brokers.embedded.engine.node.listeners.tls import TlsCertificates
from brokers.embedded.engine.rabbitmq_conf.supported import RULES
from brokers.embedded.http_api.server.settings import Settings
from brokers.embedded.supervisor.formation import forms_from_peers
from brokers.system.environment import VARIABLES, env


def check_configuration(home: Path, write: Callable[[str], None]) -> bool:
    """Print the configuration files, settings, warnings and errors. Return whether the broker can start."""
    rabbitmq_conf.undo(os.environ)
    files = {}
    file_errors = []
    try:
        files = secret_files.apply()
    except ConfigError as error:
        file_errors.append(str(error))
    configuration = rabbitmq_conf.load(os.environ, home)
    configuration.errors += file_errors
    os.environ.update({name: setting.value for name, setting in configuration.settings.items()})
    os.environ[rabbitmq_conf.APPLIED] = ",".join(configuration.settings)
    warnings = list(configuration.warnings)
    errors = configuration.errors or list(dict.fromkeys(_check_variables(home, warnings.append)))
    write(f"Files: {', '.join(map(str, configuration.files)) or 'none'}\n")
    rows = [("Setting", "Value", "Source"), *_describe_settings(configuration, files, home)]
    name_width, value_width = (max(len(row[column]) for row in rows) for column in (0, 1))
    for name, value, source in rows:
        write(f"{name:{name_width}}  {value:{value_width}}  {source}")
    write("")
    for level, messages in (("warning", warnings), ("error", errors)):
        for message in messages:
            write(f"{level}: {message}")
    write("The broker cannot start with this configuration." if errors else "The configuration is valid.")
    return not errors


def _describe_settings(
    configuration: rabbitmq_conf.Configuration, files: Mapping[str, Path], home: Path
) -> Iterator[tuple[str, str, str]]:
    """Yield the variables that are set, and the defaults of those that rabbitmq.conf can set."""
    sources = {name: f"{name}_FILE ({path})" for name, path in files.items()}
    sources |= {
        name: ", ".join(map(str, setting.entries)) for name, setting in configuration.settings.items()
    }
    configurable = {rule.variable for rule in RULES}
    for name, variable in VARIABLES.items():
        if name != rabbitmq_conf.APPLIED and (value := env.text(name)):
            yield name, variable.display(value), sources.get(name, "environment")
        elif name == "MQ_AMQP_PORT" and (port := _stored_amqp_port(home)):
            yield name, str(port), str(ClusterConfig.path(home))
        elif name in configurable and variable.default_text:
            yield name, variable.default_text, "default"


def _stored_amqp_port(home: Path) -> int | None:
    """Return the AMQP port of this machine's first node, or None without a readable cluster.json."""
    try:
        nodes = ClusterConfig.load(home).local_nodes
    except ConfigError:
        return None
    return nodes[0].amqp if nodes else None


def _check_variables(home: Path, warn: Callable[[str], None]) -> Iterator[str]:
    """Validate the environment variables, individually and in combination, and yield the error messages."""
    has_cluster = ClusterConfig.path(home).exists()
    checks: tuple[Callable[[], object], ...] = (
        *(partial(getattr, env, name) for name in VARIABLES),
        lambda: _check_amqp_listeners(_next_cluster(home)),
        lambda: _check_http_listeners(_next_cluster(home)),
        DefaultAccess.from_environment,
        lambda: _check_credentials(home, warn),
        lambda: asyncio.run(check_definitions(read_definitions(), warn, has_cluster=has_cluster)),
    )
    for check in checks:
        try:
            check()
        except ConfigError as error:
            yield str(error)


def _check_credentials(home: Path, warn: Callable[[str], None]) -> None:
    if is_secret_weak():
        warn(WEAK_COOKIE_WARNING)
    if forms_from_peers(home):
        require_key()
    if "guest" not in env.MQ_LOOPBACK_USERS and (
        env.MQ_DEFINITIONS or (env.MQ_DEFAULT_USER == env.MQ_DEFAULT_PASSWORD == "guest")
    ):
        warn(
            "guest may log in from other machines. Unless its default password was changed, anyone who can reach "
            "this broker can log in. Set RABBITMQ_DEFAULT_USER and RABBITMQ_DEFAULT_PASS, or restrict guest with "
            "loopback_users.guest = true"
        )


def _next_cluster(home: Path) -> ClusterConfig:
    """Return the nodes that the next start would run, without creating or changing a cluster."""
    stored = ClusterConfig.load(home).local_nodes if ClusterConfig.path(home).exists() else ()
    count = env.MQ_NODES or len(stored) or DEFAULT_NODES
    base = env.MQ_AMQP_PORT or (stored[0].amqp if stored else DEFAULT_AMQP_PORT)
    nodes = tuple(NodeConfig.from_amqp_port(base + i, i + 1, f"node{i + 1}", LOOPBACK) for i in range(count))
    return ClusterConfig(home, "", "", nodes, ())


def _check_amqp_listeners(config: ClusterConfig) -> None:
    for node in config.nodes:
        ListenerConfig.from_environment(config, node)


def _check_http_listeners(config: ClusterConfig) -> None:
    settings = Settings.parse(os.environ, config.host)
    settings.listeners(config)
    if settings.tls is not None:
        TlsCertificates(settings.tls)
