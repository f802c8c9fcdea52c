"""``python -m brokers.embedded.engine.node_main --home MQ_HOME --name node1``: run one node until SIGTERM.

The exit status is 0 after a clean shutdown, 1 after a fatal error, and 2 if the node could not start.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import os
import signal
import sys
from pathlib import Path
from typing import Any

import uvloop

from brokers.embedded.engine import rabbitmq_conf, secret_files
from brokers.embedded.engine.config import ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.json_log import create_formatter
from brokers.embedded.engine.management.reading.id_indexer import UPDATE_INTERVAL_S
from brokers.embedded.engine.node.heap import (
    RECLAIM_INTERVAL_S,
    HeapReclaimer,
    trim_small_heap,
)
from brokers.embedded.engine.node_process import Node
from brokers.embedded.engine.safe_log import RateLimit
from brokers.embedded.engine.storage.errors import StorageError
from brokers.system.allocator import TRIM_INTERVAL_S, use_one_arena
from brokers.system.environment import env
from brokers.system.files import raise_open_file_limit

_log = logging.getLogger("brokers.embedded.engine.node")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m brokers.embedded.engine.node_main", description=__doc__)
    parser.add_argument("--home", type=Path, required=True, help="the data directory (MQ_HOME)")
    parser.add_argument("--name", required=True, help="the name of this node in cluster.json")
    options = parser.parse_args()
    os.umask(0o077)
    use_one_arena()
    configuration = rabbitmq_conf.apply(options.home)
    handler = logging.StreamHandler(sys.stderr)
    logging.basicConfig(handlers=[handler])
    logging.getLogger("asyncio").addFilter(RateLimit())  # asyncio logs the errors of any client.
    try:
        handler.setFormatter(create_formatter(options.name))
        for warning in configuration.warnings:
            _log.warning("%s", warning)
        if configuration.errors:
            raise ConfigError("\n".join(configuration.errors))
        secret_files.apply()
        logging.getLogger().setLevel(env.MQ_NODE_LOG_LEVEL.upper())
        config = ClusterConfig.load(options.home)
        me = config.node(options.name)
    except ConfigError as error:
        print(error, file=sys.stderr)
        return 2
    # Even unauthenticated connections use a file descriptor, and the log must never run out of descriptors.
    raise_open_file_limit()
    # Messages are freed by reference counting, so frequent collections would only rescan the topology. But a
    # collection blocks the loop for up to 500 ns per young object, so the thresholds must not be too high either.
    # Every second collection covers generation 1, and so the survivors of the previous collection too.
    gc.set_threshold(25_000, 0, 600)
    # The log writer thread reacquires the GIL after every fsync and must not wait the default 5 ms for it.
    sys.setswitchinterval(0.0005)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(serve(config, me))


async def serve(config: ClusterConfig, me: NodeConfig) -> int:
    """Run one node and return its exit status."""
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stopping.set)
    try:
        node = Node(config, me, loop, stopping.set)
    except (StorageError, OSError, ConfigError) as error:
        print(f"{me.name} cannot start: {error}", file=sys.stderr)
        return 2
    node.scheduler.periodic_work.append((HeapReclaimer().reclaim, RECLAIM_INTERVAL_S))
    node.scheduler.periodic_work.append((trim_small_heap, TRIM_INTERVAL_S))
    node.scheduler.periodic_work.append((node.id_indexer.update, UPDATE_INTERVAL_S))
    maintenance: asyncio.Task[None] | None = None
    try:
        maintenance = loop.create_task(node.api.run())
        starting: asyncio.Future[Any] = loop.create_task(node.start())
        stop: asyncio.Future[Any] = loop.create_task(stopping.wait())
        failed: asyncio.Future[Any] = node.scheduler.failed
        maintenance_done: asyncio.Future[Any] = maintenance
        await asyncio.wait([starting, stop, failed], return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            starting.result()
            gc.freeze()  # The objects of the startup stay alive, and would only lengthen each collection.
            gc.callbacks.append(node.scheduler.on_garbage_collection)
            await asyncio.wait([stop, failed, maintenance_done], return_when=asyncio.FIRST_COMPLETED)
            if maintenance.done():
                maintenance.result()
        else:
            starting.cancel()
        stop.cancel()
        if node.scheduler.failed.done():
            return 1
        await node.stop()
        return 0
    except (OSError, ConfigError) as error:
        print(f"{me.name} cannot start: {error}", file=sys.stderr)
        return 2
    finally:
        if maintenance is not None:
            maintenance.cancel()
        await node.control.close()
        _log.info("%s stopped", me.name)


if __name__ == "__main__":
    sys.exit(main())
