"""``mqconsole run``: run the broker, the web server and the console's services in the foreground."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from brokers.embedded.supervisor.console import web_address
from brokers.embedded.supervisor.stack import Options, run_stack
from brokers.management.standalone import LineWriter, StandaloneCommand
from brokers.system.environment import env


class Command(StandaloneCommand):
    """Run the broker and the console in the foreground until Ctrl-C. Configure them with environment
    variables, such as MQ_HOME (data directory), MQ_NODES (3), MQ_AMQP_PORT (5672) and MQ_HTTP_PORT (8000).
    """

    def handle(self, *args: Any, **options: Any) -> None:
        run(self.home)


def run(home: Path, *, demo: bool = False) -> None:
    """Run the broker and the console as the environment configures them. Raises ``STARTUP_ERRORS``."""
    options = Options(
        home=home,
        nodes=env.MQ_NODES,
        amqp_port=env.MQ_AMQP_PORT,
        host=env.MQ_HOST,
        web=web_address(),
        demo=demo,
    )
    run_stack(options, LineWriter().write)
