"""The embedded cluster as the broker of the console's Celery tasks."""

from __future__ import annotations

from pathlib import Path

from kombu.exceptions import OperationalError

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.supervisor import amqp_tunnel


def broker_url(home: Path, vhost: str = CONSOLE_VHOST) -> str:
    """Return a Celery broker URL with this machine's nodes, or with the tunnel to all nodes if it has none.

    Raises ``OperationalError`` without a cluster.
    """
    try:
        config = ClusterConfig.load(home)
        login = f"{CONSOLE_USER}:{config.console_password()}"
        ports = [amqp_tunnel.port(home)] if config.is_attached else [node.amqp for node in config.local_nodes]
    except ConfigError as error:
        raise OperationalError(f"{error}. Start the cluster, or set MQ_CELERY_BROKER.") from error
    return ";".join(f"amqp://{login}@{LOOPBACK}:{port}/{vhost}" for port in ports)
