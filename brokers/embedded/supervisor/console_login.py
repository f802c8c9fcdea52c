"""Lets Celery's connections follow a rotation of the console's broker password without a restart."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from amqp.sasl import SASL

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER


@dataclass(frozen=True)
class ConsoleLogin(SASL):
    """SASL PLAIN with the password that is in ``MQ_HOME`` at the time of each connection attempt."""

    home: Path
    mechanism = b"PLAIN"

    def start(self, connection: object) -> bytes:
        try:
            password = ClusterConfig.load(self.home).console_password()
        except ConfigError as error:
            raise ConnectionError(str(error)) from error  # Celery retries these.
        return f"\0{CONSOLE_USER}\0{password}".encode()


def transport_options(broker_url: object, home: Path) -> dict[str, object]:
    """Return kombu options that read the embedded cluster's current password on each connect.

    Empty for other brokers.
    """
    is_console = not broker_url or (
        f"//{CONSOLE_USER}:" in str(broker_url) and ClusterConfig.path(home).exists()
    )
    return {"authentication": ConsoleLogin(home)} if is_console else {}
