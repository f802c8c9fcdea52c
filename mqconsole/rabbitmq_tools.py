"""The entry point of ``rabbitmqctl`` and RabbitMQ's other tool names, which only the container image installs.

The wheel must not install these names, because they would shadow the tools of a real RabbitMQ.
"""

from __future__ import annotations

import sys
from pathlib import Path

from brokers.embedded.ctl.main import run
from brokers.system.environment import env
from mqconsole import paths, report_command
from mqconsole.container import stop
from mqconsole.container.process import adapt_to_container


def main() -> int:
    """Run the tool under whose name this process was started, and return its exit code."""
    adapt_to_container()
    report_command.register()
    if env.MQ_CONTAINER:
        stop.register_commands()
    return run(Path(sys.argv[0]).name, sys.argv[1:], paths.data_dir())
