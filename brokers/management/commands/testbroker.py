"""``mqconsole testbroker``: run a temporary node for an application's tests."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from dataclasses import dataclass
from typing import Any

from brokers.embedded.supervisor.temporary import PORT_VARIABLES, run_temporary_node
from brokers.management.handlers import Options, run_handler, set_handler
from brokers.management.standalone import StandaloneCommand


@dataclass(frozen=True, kw_only=True)
class BrokerOptions(Options):
    protocols: list[str]


class Command(StandaloneCommand):
    """Run one temporary node on free ports, and print its URLs as one line of JSON when it is ready. The node and
    its data are removed when this command or its parent exits, or when the reader of the output closes it.
    Settings such as MQ_HOME and rabbitmq.conf do not apply.
    """

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--protocols",
            nargs="+",
            default=[],
            choices=PORT_VARIABLES,
            help="protocols to serve besides AMQP",
        )
        set_handler(parser, BrokerOptions, self._run)

    def handle(self, *args: Any, **options: Any) -> None:
        run_handler(options)

    def _run(self, options: BrokerOptions) -> None:
        run_temporary_node(options.protocols, lambda urls: self.stdout.write(json.dumps(urls)))
