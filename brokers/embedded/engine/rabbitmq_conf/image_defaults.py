"""The settings that the container image has in common with RabbitMQ's image. Every other source overrides them.

They are not a file in conf.d, which would override the user's rabbitmq.conf and be hidden by a mount.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import DEFAULT_AMQP_PORT, FOUNDING_FORMAT_FILE, ClusterConfig, ConfigError
from brokers.embedded.engine.hosts import wildcard_addresses
from brokers.embedded.engine.rabbitmq_conf.rules import Context, join
from brokers.embedded.engine.rabbitmq_conf.sources import is_mounted
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry
from brokers.system.environment import Environment

ORIGIN: Final = "image default"
_DATA_DIR_VARIABLES: Final = frozenset({"RABBITMQ_MNESIA_BASE", "RABBITMQ_MNESIA_DIR"})
"""Variables from which the image derives its data directory. They get no warning about being ignored."""


def add_default_entries(entries: Mapping[str, Entry], env: Environment) -> dict[str, Entry]:
    """Return ``entries`` with a plain AMQP listener on all addresses, unless the user has configured one."""
    merged = {key: entry for key, entry in entries.items() if key not in _DATA_DIR_VARIABLES}
    if not env.text("MQ_AMQP_LISTEN") and not any(key.startswith("listeners.tcp") for key in entries):
        port = env.text("MQ_AMQP_PORT") or str(DEFAULT_AMQP_PORT)
        merged["listeners.tcp.default"] = Entry("listeners.tcp.default", port, ORIGIN, Path())
    return merged


def default_variables(context: Context, derived: Mapping[str, str], home: Path) -> dict[str, str]:
    """Return the defaults of the variables that neither the environment nor the files (``derived``) have set."""
    env = context.env
    configured = {**{name: value for name, value in env.values.items() if value}, **derived}
    # A deployment that has only changed its image has no other broker that could run its links.
    defaults = {"MQ_LOG_CONSOLE": "yes", "MQ_IMPORTED_LINKS": "running"}
    # In RabbitMQ these listeners are independent of AMQP's. With the broker's own variables, they follow it.
    if not env.text("MQ_AMQP_PORT"):
        defaults |= {"MQ_MANAGEMENT_PORT": "15672", "MQ_PROMETHEUS_PORT": "15692"}
    if not env.text("MQ_AMQP_LISTEN"):
        defaults |= dict.fromkeys(
            ("MQ_MANAGEMENT_LISTEN", "MQ_PROMETHEUS_LISTEN"), join(wildcard_addresses())
        )
    # Definitions replace the default user, and may contain guest.
    is_default_guest = Environment(configured).MQ_DEFAULT_USER == "guest"
    may_have_guest = is_default_guest or "MQ_DEFINITIONS" in derived
    # Release 0.9 always allowed the guest of a single node, and ignored a node list with one entry.
    has_one_entry = "MQ_MERGE_PEER_LISTS" in derived and len(Environment(configured).MQ_PEERS) == 1
    is_single_node = "MQ_PEERS" not in configured or (has_one_entry and _is_upgraded_single_machine(home))
    # An upgrade must not open the guest of a cluster that release 0.9 has founded.
    is_new_guest = is_new_data(home) and may_have_guest and not env.MQ_PEERS
    if (is_single_node and is_default_guest) or is_new_guest:
        if not _hides_default_file(env):
            defaults["MQ_LOOPBACK_USERS"] = "none"
        elif "MQ_LOOPBACK_USERS" not in configured:
            context.warnings["loopback_users"] = (
                "guest can log in only from loopback, as in RabbitMQ's image without its conf.d. Use another "
                "user, or set loopback_users.guest = false"
            )
    return {name: value for name, value in defaults.items() if name not in configured}


def _hides_default_file(env: Environment) -> bool:
    """Return whether RabbitMQ's image would not read its conf.d/10-defaults.conf, which allows a remote guest."""
    directory = Path(env.MQ_CONFIG_DIR, "conf.d")
    if Path(env.values.get("RABBITMQ_CONFIG_FILES") or directory) not in (directory, directory / "*.conf"):
        return True
    return bool(env.MQ_CONFIG_DIR) and (
        is_mounted(directory.parent)
        or is_mounted(directory)
        or os.path.lexists(directory / "10-defaults.conf")
    )


def _is_upgraded_single_machine(home: Path) -> bool:
    if is_new_data(home):
        return False
    try:
        return len({node.host for node in ClusterConfig.load(home).nodes}) == 1
    except ConfigError, PermissionError:
        return False  # The start reports an unreadable file.


def is_new_data(home: Path, min_format: int = 0) -> bool:
    """Return whether ``home`` has no cluster, or one founded after release 0.9 in at least ``min_format``."""
    cluster_file = ClusterConfig.path(home)
    try:
        cluster_file.stat()  # ``exists`` would report an inaccessible file as missing.
        marker = cluster_file.with_name(FOUNDING_FORMAT_FILE)
        return marker.exists() and int(marker.read_text() or 0) >= min_format
    except FileNotFoundError, NotADirectoryError:
        return True
    except PermissionError:
        # The entry point reads the settings as root, which cannot enter the data without CAP_DAC_OVERRIDE.
        return False
