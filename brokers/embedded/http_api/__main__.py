"""``python -m brokers.embedded.http_api --home MQ_HOME``: serve the local nodes' HTTP ports until SIGTERM.

The exit status is 0 after a clean shutdown, and 2 if the server could not start.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import signal
import sys
from pathlib import Path
from typing import Final

import uvloop

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.json_log import create_formatter
from brokers.embedded.engine.safe_log import RateLimit
from brokers.embedded.http_api import PROCESS_NAME
from brokers.embedded.http_api.console.proxy import ConsoleProxy
from brokers.embedded.http_api.console.upstream import ConsoleAddress
from brokers.embedded.http_api.server.process import HttpServer
from brokers.embedded.http_api.server.settings import Settings
from brokers.system.environment import env
from brokers.system.files import raise_open_file_limit

NICE_INCREMENT: Final = 5
"""The process's nice value, so that consensus and AMQP clients take precedence over listings and scrapes."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m brokers.embedded.http_api", description=__doc__)
    parser.add_argument("--home", type=Path, required=True, help="the data directory (MQ_HOME)")
    parser.add_argument(
        "--console-host", default="", help="the address on which this machine's console listens"
    )
    parser.add_argument("--console-port", type=int, default=0, help="the port of this machine's console")
    options = parser.parse_args()
    os.nice(NICE_INCREMENT)  # Linux applies this to one thread, so it must precede the start of any other.
    raise_open_file_limit()
    local = ConsoleAddress(options.console_host, options.console_port) if options.console_port else None
    try:
        _configure_logging()
        config = ClusterConfig.load(options.home)
        settings = Settings.parse(os.environ, config.host)
        address = (settings.console or local) if settings.serves_console else None
        is_local_only = address is not None and not settings.publishes(address)
        console = ConsoleProxy(config.home, address, env.MQ_BASE_URL, is_local_only)
        server = HttpServer(config, settings, console)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_serve(server))
    except ConfigError as error:
        print(f"{PROCESS_NAME} cannot start: {error}", file=sys.stderr)
        return 2
    return 0


def _configure_logging() -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(create_formatter(PROCESS_NAME))
    handler.addFilter(RateLimit())  # Clients can cause most messages without credentials.
    logging.basicConfig(level=logging.INFO, handlers=[handler])


async def _serve(server: HttpServer) -> None:
    stopping = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, stopping.set)
    await server.run(stopping)


if __name__ == "__main__":
    sys.exit(main())
