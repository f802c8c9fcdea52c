"""Requests the admission of this machine to a cluster, with an invitation or the join secret."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

from brokers.engine.cluster_format import NEWEST_FORMAT
from brokers.engine.config import ClusterConfig, NodeConfig
from brokers.engine.control.client import ControlClient, Endpoint
from brokers.engine.control.protocol import JOIN, JOIN_SECRET
from brokers.environment import env
from brokers.supervisor.home import check_ports
from brokers.supervisor.nodes import broker_ports

JOIN_TIMEOUT_S: Final = 30.0
"""Allows for the cluster to test connectivity to this machine and commit the join."""


def check_node_ports(home: Path, node: NodeConfig) -> None:
    """Raise HomeError if a port of ``node`` is in use. Its ports cannot be changed after it has joined."""
    check_ports(broker_ports(ClusterConfig(home, "", "", (node,), (), host=node.host)))


def request_admission(
    member: Endpoint, node: NodeConfig, secret: bytes, invitation: str = JOIN_SECRET
) -> dict[str, Any]:
    """Return the argument for ``ClusterConfig.join``. Raises ControlError or ConfigError.

    The caller must listen on the cluster port of ``node``, because the cluster tests that it can connect.
    """
    params = {
        "invitation": invitation,
        "host": node.host,
        "amqp": node.amqp,
        "peer": node.peer,
        "management": node.management,
        "certificate": node.certificate,
        "zone": env.MQ_ZONE or "",
        "format": NEWEST_FORMAT,
        "time": int(time.time()),
    }
    client = ControlClient.for_applicant(member, secret, invitation)
    response: dict[str, Any] = client.call(JOIN, params, timeout=JOIN_TIMEOUT_S)
    return response
