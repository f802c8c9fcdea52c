"""The commands, by subject. Importing a module registers its commands.

Messages repeat the wording of RabbitMQ 4.2, because scripts match it.
"""

from typing import Final

from brokers.embedded.ctl.commands import (
    clients,
    clustering,
    definitions,
    health,
    links,
    maintenance,
    parameters,
    plugins,
    policies,
    status,
    topology,
    users,
    vhosts,
)
from brokers.embedded.ctl.registry import commands, plugin_commands

__all__ = [
    "COMMANDS_BY_TOOL",
    "clients",
    "clustering",
    "definitions",
    "health",
    "links",
    "maintenance",
    "parameters",
    "plugins",
    "policies",
    "status",
    "topology",
    "users",
    "vhosts",
]

COMMANDS_BY_TOOL: Final = {
    "rabbitmqctl": commands,
    "rabbitmq-diagnostics": commands,
    "rabbitmq-queues": commands,
    "rabbitmq-upgrade": commands,
    "rabbitmq-plugins": plugin_commands,
}
