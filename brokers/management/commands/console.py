"""``mqconsole console run``: run the console without nodes."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from brokers.embedded.supervisor.attached_console import run_console
from brokers.embedded.supervisor.console import web_address
from brokers.management.standalone import StandaloneCommand
from brokers.management.subcommands import Subcommands


class Command(StandaloneCommand):
    """Run the console for a cluster whose nodes are on other machines. It finds them with MQ_PEERS, and
    authenticates with MQ_JOIN_SECRET_FILE.
    """

    def add_arguments(self, parser: ArgumentParser) -> None:
        Subcommands(parser).add("run", "run the console in the foreground until Ctrl-C")

    def handle(self, *args: Any, **options: Any) -> None:
        run_console(self.home, web_address(), self.stdout.write)
