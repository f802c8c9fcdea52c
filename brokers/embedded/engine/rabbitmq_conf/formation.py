"""Translates RabbitMQ's ``cluster_formation`` keys to ``MQ_PEERS`` and the related variables."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.core.formation import STATEFUL_SET_POD
from brokers.embedded.engine.rabbitmq_conf import syntax
from brokers.embedded.engine.rabbitmq_conf.rules import Context, Rule, convert, enabled_names, join
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry

_BACKEND: Final = "cluster_formation.peer_discovery_backend"
_NODES: Final = "cluster_formation.classic_config.nodes.*"
_DNS_NAME: Final = "cluster_formation.dns.hostname"
_SIZE: Final = "cluster_formation.target_cluster_size_hint"
_ERLANG_NODES: Final = "cluster_nodes*"
_KUBERNETES_KEYS: Final = tuple(
    f"cluster_formation.k8s.{name}" for name in ("hostname_suffix", "service_name", "address_type", "host")
)


def _backend(context: Context) -> str:
    return context.value(_BACKEND).removeprefix("rabbit_peer_discovery_") or "classic_config"


def _uses_kubernetes(context: Context) -> bool:
    return _backend(context) in ("k8s", "kubernetes") and not context.env.MQ_PEERS


def _pod_host_candidates(context: Context) -> Iterator[str]:
    variables = context.env.values
    suffix = variables.get("K8S_HOSTNAME_SUFFIX") or context.value("cluster_formation.k8s.hostname_suffix")
    pod = variables.get("HOSTNAME") or socket.gethostname()
    for host in (variables.get("RABBITMQ_NODENAME", "").partition("@")[2], pod + suffix):
        # The cluster operator writes pod.service.namespace.
        yield f"{host}.svc" if host.count(".") == 2 else host
    yield socket.getfqdn()


def _pod_host(context: Context) -> str:
    """Return this pod's DNS name. Formation relies on its ordinal, so any other name raises ``ConfigError``."""
    for host in [context.env.MQ_HOST] if context.env.MQ_HOST else _pod_host_candidates(context):
        if STATEFUL_SET_POD.fullmatch(host):
            return host
    raise ConfigError(
        f"{context.entries[_BACKEND]} requires a StatefulSet's pod, such as mq-0.SERVICE.NAMESPACE.svc, but this "
        f"machine is {host}. Set MQ_PEERS, or set MQ_HOST to such a name; see docs/cluster-formation.md"
    )


def loopback_users(entries: Sequence[Entry], context: Context) -> str:
    """List the loopback users. Cluster setups often empty the list, but ``MQ_PEERS`` needs guest in it."""
    users = enabled_names(entries, context)
    default_user = context.env.text("MQ_DEFAULT_USER") or context.value("default_user") or "guest"
    is_cluster = _uses_kubernetes(context) or _backend(context) == "dns" or len(context.find(_NODES)) > 1
    if users == "none" and is_cluster and default_user != "guest":
        context.warn(entries[0], "does not apply to guest, which stays restricted to loopback in a cluster")
        return "guest"
    return users


def _peers(entries: Sequence[Entry], context: Context) -> str | None:
    if context.env.MQ_PEERS:
        context.warn(entries[0], "is overridden by MQ_PEERS")
        return None
    if _uses_kubernetes(context):
        return _pod_host(context).partition(".")[2]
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
    if "," in hosts:
        return hosts
    # A list of only this machine needs no peers, and thus no join secret.
    if hosts:
        _require_own_host(hosts, context.find(_NODES)[0], context)
    return None


def _require_own_host(host: str, entry: Entry, context: Context) -> None:
    """Raise ``ConfigError`` if ``host`` is another machine, which RabbitMQ would join."""
    try:
        with socket.socket() as probe:
            probe.bind((host, 0))
    except socket.gaierror:
        context.warn(entry, "names an unknown host, so this machine does not join a cluster")
    except OSError as error:
        raise ConfigError(
            f"{entry} names only another machine, so this one would form a separate cluster. List all machines "
            "on every machine; see docs/cluster-formation.md"
        ) from error


def _host(entries: Sequence[Entry], context: Context) -> str | None:
    if _uses_kubernetes(context):
        return _pod_host(context)
    for entry in context.find(*_KUBERNETES_KEYS):
        context.warn(entry, "has no effect, because Kubernetes peer discovery is not in use")
    return None


def _size(entries: Sequence[Entry], context: Context) -> str | None:
    """Return the cluster size hint if the peers come from one DNS name. A list of peers determines the size."""
    peers = context.env.MQ_PEERS
    has_one_name = len(peers) == 1 if peers else _backend(context) == "dns" or _uses_kubernetes(context)
    return convert(entries[0], syntax.integer) if has_one_name else None


def _erlang_cookie(entries: Sequence[Entry], context: Context) -> str | None:
    """Return the path of the Erlang cookie file, as the default join secret. Both are shared by all machines."""
    home = context.env.values.get("HOME")
    has_peers = context.find(_NODES, _DNS_NAME) or _uses_kubernetes(context)
    if context.env.MQ_JOIN_SECRET_FILE or not home or not has_peers:
        return None
    cookie = Path(home, ".erlang.cookie")
    return str(cookie) if os.path.isfile(cookie) else None


FORMATION_RULES: Final = (
    Rule("MQ_PEERS", (_BACKEND, _NODES, _DNS_NAME, _ERLANG_NODES), _peers),
    Rule("MQ_CLUSTER_SIZE", (_SIZE,), _size),
    Rule("MQ_JOIN_SECRET_FILE", (_NODES, _DNS_NAME, _BACKEND), _erlang_cookie),
    Rule("MQ_HOST", (_BACKEND, *_KUBERNETES_KEYS), _host),
)
