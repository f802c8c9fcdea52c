"""Finds the Erlang cookie and the node name, with which RabbitMQ's nodes and tools identify each other."""

from __future__ import annotations

import os
import re
import socket
from pathlib import Path
from typing import Final

from brokers.system.environment import Environment, env

_ARGUMENT_VARIABLES: Final = (
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
    "RABBITMQ_SERVER_START_ARGS",
    "RABBITMQ_CTL_ERL_ARGS",
)
_SET_COOKIE: Final = re.compile(r"""-setcookie\s+["']?([^\s"']+)""")


def read_cookie(env: Environment = env) -> bytes:
    """Return the cookie that the user has configured, or empty bytes. There is no default."""
    path = Path(env.values.get("HOME") or os.devnull, ".erlang.cookie")
    is_readable = os.path.isfile(path) and os.access(path, os.R_OK)
    arguments = _SET_COOKIE.search(" ".join(env.values.get(name, "") for name in _ARGUMENT_VARIABLES))
    variable = env.values.get("RABBITMQ_ERLANG_COOKIE") or (arguments[1] if arguments else "")
    return (path.read_bytes().strip() if is_readable else b"") or os.fsencode(variable).strip()


def own_node_name() -> str:
    """Return the name that RabbitMQ would give to a node on this machine, such as ``rabbit@mq-1``."""
    prefix, _, host = (env.values.get("RABBITMQ_NODENAME") or "rabbit").partition("@")
    is_long = env.values.get("RABBITMQ_USE_LONGNAME", "").lower() in ("true", "yes", "1")
    return f"{prefix}@{host or (socket.getfqdn() if is_long else socket.gethostname())}"
