"""Requests the admission of this machine to a cluster, with an invitation or the join secret."""

from __future__ import annotations

import time
from pathlib import Path

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig, JoinResponse, NodeConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient, Endpoint
from brokers.embedded.engine.control.protocol import JOIN_SECRET
from brokers.embedded.supervisor.home import check_ports
from brokers.embedded.supervisor.nodes import broker_ports
from brokers.system.environment import env


def check_node_ports(home: Path, node: NodeConfig) -> None:
    """Raise HomeError if a port of ``node`` is in use. Its ports cannot be changed after it has joined."""
    check_ports(broker_ports(ClusterConfig(home, "", "", (node,), (), host=node.host)))


def request_admission(
    member: Endpoint, node: NodeConfig, secret: bytes, invitation: str = JOIN_SECRET
) -> JoinResponse:
    """Ask ``member`` to admit ``node`` to its cluster, and return the response for ``ClusterConfig.join``.

    Raises ControlError or ConfigError. The caller must listen on the cluster port of ``node``, because the cluster
    tests that it can connect.
    """
    ports = node.amqp, node.peer, node.management
    command = api.Join(
        invitation, node.host, node.certificate, *ports, NEWEST_FORMAT, int(time.time()), env.MQ_ZONE or ""
    )
    return ControlClient.for_applicant(member, secret, invitation).send(command)
