"""The settings that the container image has in common with RabbitMQ's image. Every other source overrides them.

They are not a file in conf.d, which would override the user's rabbitmq.conf and be hidden by a mount.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import DEFAULT_AMQP_PORT
from brokers.embedded.engine.hosts import wildcard_addresses
from brokers.embedded.engine.rabbitmq_conf.rules import join
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry
from brokers.environment import Environment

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


def default_variables(env: Environment, derived: Mapping[str, str]) -> dict[str, str]:
    """Return the defaults of the variables that neither ``env`` nor the files (``derived``) have set."""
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
    may_have_guest = Environment(configured).MQ_DEFAULT_USER == "guest" or "MQ_DEFINITIONS" in derived
    if may_have_guest and not env.MQ_PEERS:
        defaults["MQ_LOOPBACK_USERS"] = "none"
    return {name: value for name, value in defaults.items() if name not in configured}
