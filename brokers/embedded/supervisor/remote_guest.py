"""Warns at startup if the well-known default credentials work from other machines."""

from __future__ import annotations

import asyncio
from typing import Final

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.supervisor.supervisor import Supervisor
from brokers.system.environment import env

WARNING: Final = (
    "warning: anyone who can reach this broker can log in as guest with the default password. Change the password "
    "with 'rabbitmqctl change_password guest', or create another administrator and delete guest. For a new "
    "container, set RABBITMQ_DEFAULT_USER and RABBITMQ_DEFAULT_PASS."
)


async def warn_about_remote_guest(supervisor: Supervisor, config: ClusterConfig) -> None:
    """Warn if ``guest`` can log in from other machines with the default password.

    A local node is asked, because the user may have been changed or deleted since the cluster was created.
    """
    if "guest" in env.MQ_LOOPBACK_USERS:
        return
    control = ControlClient.from_config(config)
    node = config.local_nodes[0].name
    try:
        if await asyncio.to_thread(control.call, "allows_remote_guest", node=node):
            supervisor.report(WARNING)
    except ControlError as error:
        supervisor.report(f"warning: cannot check whether guest has the default password: {error.text}")
