"""Translates RabbitMQ's ``cluster_formation`` keys to ``MQ_PEERS`` and the related variables."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.rabbitmq_conf import syntax
from brokers.embedded.engine.rabbitmq_conf.rules import Context, Rule, convert, join
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry

_BACKEND: Final = "cluster_formation.peer_discovery_backend"
_NODES: Final = "cluster_formation.classic_config.nodes.*"
_DNS_NAME: Final = "cluster_formation.dns.hostname"
_SIZE: Final = "cluster_formation.target_cluster_size_hint"
_ERLANG_NODES: Final = "cluster_nodes*"


def _backend(context: Context) -> str:
    return context.value(_BACKEND).removeprefix("rabbit_peer_discovery_") or "classic_config"


def _peers(entries: Sequence[Entry], context: Context) -> str | None:
    if context.env.MQ_PEERS:
        context.warn(entries[0], "is overridden by MQ_PEERS")
        return None
    if _backend(context) == "dns":
        if not context.value(_DNS_NAME):
            raise ConfigError(f"{entries[0]} requires {_DNS_NAME}; set it to the name of all machines")
        if not (context.value(_SIZE) or context.env.MQ_CLUSTER_SIZE):
            raise ConfigError(f"{entries[0]} requires {_SIZE}; set it to the number of machines")
        return context.value(_DNS_NAME)
    erlang_nodes = [entry for entry in context.find(_ERLANG_NODES) if "@" in entry.value]
    if _backend(context) != "classic_config" or erlang_nodes:
        raise ConfigError(
            f"{(erlang_nodes or entries)[0]} is not supported, and without it each machine would form a separate "
            "cluster. Set MQ_PEERS to the machines' names, or to one DNS name (such as that of a headless "
            "Service) with MQ_CLUSTER_SIZE; see docs/cluster-formation.md"
        )
    hosts = join(entry.value.strip("'").rpartition("@")[2] for entry in context.find(_NODES))
    # A list of only this machine needs no peers, and thus no join secret.
    return hosts if "," in hosts else None


def _size(entries: Sequence[Entry], context: Context) -> str | None:
    """Return the cluster size hint if the peers come from one DNS name. A list of peers determines the size."""
    peers = context.env.MQ_PEERS
    has_one_name = len(peers) == 1 if peers else _backend(context) == "dns"
    return convert(entries[0], syntax.integer) if has_one_name else None


def _erlang_cookie(entries: Sequence[Entry], context: Context) -> str | None:
    """Return the path of the Erlang cookie file, as the default join secret. Both are shared by all machines."""
    home = context.env.values.get("HOME")
    if context.env.MQ_JOIN_SECRET_FILE or not home:
        return None
    cookie = Path(home, ".erlang.cookie")
    return str(cookie) if os.path.isfile(cookie) else None


FORMATION_RULES: Final = (
    Rule("MQ_PEERS", (_BACKEND, _NODES, _DNS_NAME, _ERLANG_NODES), _peers),
    Rule("MQ_CLUSTER_SIZE", (_SIZE,), _size),
    Rule("MQ_JOIN_SECRET_FILE", (_NODES, _DNS_NAME), _erlang_cookie),
)
