"""Translates RabbitMQ's ``cluster_formation`` keys to ``MQ_PEERS`` and the related variables."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control.erlang_cookie import read_cookie
from brokers.embedded.engine.core.formation import STATEFUL_SET_POD
from brokers.embedded.engine.hosts import is_own_host
from brokers.embedded.engine.rabbitmq_conf import erlang_arguments, syntax
from brokers.embedded.engine.rabbitmq_conf.rules import Context, Rule, convert, enabled_names, join
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry

_BACKEND: Final = "cluster_formation.peer_discovery_backend"
_NODES: Final = ("cluster_formation.classic_config.nodes.*", "cluster_nodes*")
_DNS_NAME: Final = "cluster_formation.dns.hostname"
_SIZE: Final = "cluster_formation.target_cluster_size_hint"
_LOCAL_HOSTS: Final = ("", "localhost", "127.0.0.1")
_KUBERNETES_KEYS: Final = tuple(
    f"cluster_formation.k8s.{name}" for name in ("hostname_suffix", "service_name", "address_type", "host")
)
_ERLANG_VARIABLES: Final = (
    *erlang_arguments.VARIABLES,
    "ERL_FLAGS",
    "ERL_AFLAGS",
    "ERL_ZFLAGS",
    "ERL_EPMD_ADDRESS",
)
_RESTRICTION: Final = re.compile(
    r"-proto_dist\s+\S*tls"
    # Every value counts, also a name or a shell variable, except for all interfaces: {0,0,0,0}, 0.0.0.0, :: or any.
    r"|(?:inet_dist_use_interface|distribution\.listener\.interface)"
    r"(?![\s\\\"']*(?:[{(][0\s,'\\]+[})]|(?:[0.:]+|any)(?![\w.:$])))"
    r"|ERL_EPMD_ADDRESS(?==[\"']?[0.:]*[^0.:\s\"'])"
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
        f"machine is {host}. Set MQ_PEERS, or set MQ_HOST to such a name; see docs/guides/cluster-formation.md"
    )


def loopback_users(entries: Sequence[Entry], context: Context) -> str:
    """List the loopback users. Clusters often empty the list, but an explicit ``MQ_PEERS`` needs guest in it."""
    users = enabled_names(entries, context)
    default_user = context.env.text("MQ_DEFAULT_USER") or context.value("default_user") or "guest"
    if users == "none" and context.env.MQ_PEERS and default_user != "guest":
        context.warn(entries[0], "does not apply to guest, which stays restricted to loopback with MQ_PEERS")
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
    if _backend(context) != "classic_config":
        raise ConfigError(
            f"{entries[0]} is not supported, and without it each machine would form a separate "
            "cluster. Set MQ_PEERS to the machines' names, or to one DNS name (such as that of a headless "
            "Service) with MQ_CLUSTER_SIZE; see docs/guides/cluster-formation.md"
        )
    hosts = _listed_hosts(context)
    has_secret = context.env.MQ_JOIN_SECRET_FILE or read_cookie(context.env)
    if "," in hosts or (hosts not in _LOCAL_HOSTS and has_secret):
        return hosts
    # Without a shared secret, one entry is usually a leftover in the file of a single node.
    if hosts not in _LOCAL_HOSTS and not is_own_host(hosts):
        _require_unknown_host(hosts, context.find(*_NODES)[0], context)
    return None


def _listed_hosts(context: Context) -> str:
    return join(entry.value.strip("'\"").rpartition("@")[2] for entry in context.find(*_NODES))


def _require_unknown_host(host: str, entry: Entry, context: Context) -> None:
    """Raise ``ConfigError`` if ``host`` is another machine, which this one cannot join without a secret."""
    try:
        socket.getaddrinfo(host, None)
    except socket.gaierror:
        context.warn(entry, "names an unknown host, so this machine does not join a cluster")
    else:
        raise ConfigError(
            f"{entry} names another machine, but there is no Erlang cookie, so this one would form a separate "
            "cluster. Give all machines the same RABBITMQ_ERLANG_COOKIE; see docs/guides/cluster-formation.md"
        )


def _merges_lists(entries: Sequence[Entry], context: Context) -> str | None:
    is_used = _backend(context) == "classic_config" and not context.env.MQ_PEERS
    return "yes" if is_used and _peers(entries, context) else None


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
    has_peers = context.find(*_NODES, _DNS_NAME) or _uses_kubernetes(context)
    if context.env.MQ_JOIN_SECRET_FILE or not home or not has_peers:
        return None
    cookie = Path(home, ".erlang.cookie")
    return str(cookie) if os.path.isfile(cookie) else None


def _find_distribution_restrictions(context: Context, shell_files: Sequence[Path]) -> Iterator[Entry]:
    """Yield the settings with which RabbitMQ limits who can use the Erlang cookie."""
    for entry in context.find("distribution.listener.interface", "kernel.inet_dist_use_interface*"):
        if _RESTRICTION.search(f"{entry.key} {entry.value}"):
            yield entry
    lines = [(name, f"{name}={context.env.values.get(name, '')}") for name in _ERLANG_VARIABLES]
    lines += [(str(path), line) for path in shell_files for line in read_shell_lines(path)]
    for origin, line in lines:
        if restriction := _RESTRICTION.search(line):
            yield Entry(restriction[0], "", origin, Path())


def read_shell_lines(path: Path) -> list[str]:
    text = path.read_text(errors="replace") if os.access(path, os.R_OK) else ""
    return [line for line in text.splitlines() if not line.lstrip().startswith("#")]


def protect_cookie(
    context: Context, derived: Mapping[str, str], shell_files: Sequence[Path], home: Path
) -> Entry | None:
    """Return the setting because of which the Erlang cookie must not open this node, if there is one.

    Such a setting is not enforced here, and the cookie behind it may be public. A new node that needs the cookie
    for its peers raises ``ConfigError``. An existing one gets a warning, so that an upgrade does not stop it.
    """
    env = context.env
    if env.MQ_ACCEPT_COOKIE or env.MQ_JOIN_SECRET_FILE or not read_cookie(env):
        return None
    if (entry := next(_find_distribution_restrictions(context, shell_files), None)) is None:
        return None
    problem = "is not enforced, so the Erlang cookie alone would give full access"
    if env.MQ_PEERS or "MQ_PEERS" in derived:
        remedy = "Use a random cookie, restrict the port with MQ_CLUSTER_LISTEN, and set MQ_ACCEPT_COOKIE=yes"
        if not os.path.exists(ClusterConfig.path(home)):  # Path.exists raises if root may not enter home.
            raise ConfigError(f"{entry} {problem}. {remedy}")
        context.warn(entry, f"{problem}. {remedy}")
    elif env.MQ_CONTAINER and env.MQ_ACCEPT_COOKIE is None:
        context.warn(entry, f"{problem}. The cookie is ignored until you set MQ_ACCEPT_COOKIE=yes")
        return entry
    return None


FORMATION_RULES: Final = (
    Rule("MQ_PEERS", (_BACKEND, *_NODES, _DNS_NAME), _peers),
    Rule("MQ_MERGE_PEER_LISTS", _NODES, _merges_lists),
    Rule("MQ_CLUSTER_SIZE", (_SIZE,), _size),
    Rule("MQ_JOIN_SECRET_FILE", (*_NODES, _DNS_NAME, _BACKEND), _erlang_cookie),
    Rule("MQ_HOST", (_BACKEND, *_KUBERNETES_KEYS), _host),
)
