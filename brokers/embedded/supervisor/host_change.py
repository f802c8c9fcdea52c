"""Distinguishes a machine that has moved from a copy of its data directory, before its nodes start."""

from __future__ import annotations

import logging
from pathlib import Path

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, normalize_host
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient, Endpoint, client_tls
from brokers.embedded.engine.control.protocol import ControlError

_log = logging.getLogger(__name__)


def check_host_change(home: Path, host: str | None) -> None:
    """Reject a copied data directory: raise ConfigError if ``host`` is new, but the nodes still run at the old one.

    The other machines refuse such a copy too (``PeerLocator``), but one that has a majority of the nodes would not
    need them to serve clients.
    """
    if host is None or not ClusterConfig.path(home).exists():
        return
    config = ClusterConfig.load(home)
    if config.host in (normalize_host(host), LOOPBACK) or not config.local_nodes:
        return
    endpoints = [Endpoint(node.name, node.host, node.peer, node_id=node.id) for node in config.local_nodes]
    try:
        name = ControlClient(endpoints, config.secret(), client_tls(config)).send(api.Ping()).node
    except ControlError as error:
        _log.debug("No node answers at the previous host: %s", error.text)
        return
    raise ConfigError(
        f"{name} is still running on {config.host}, so {config.folder} is a copy of its data. To move the "
        f"machine to {host}, stop it there first; to add a machine, join with an empty MQ_HOME"
    )
