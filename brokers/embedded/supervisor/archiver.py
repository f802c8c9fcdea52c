"""Run this machine's archiver while the cluster archives, so that it uses no memory at other times."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import cached_client
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.supervisor.child import ProcessSpec, python_command
from brokers.embedded.supervisor.discovery import in_daemon_thread
from brokers.embedded.supervisor.supervisor import StartFailed, Supervisor

PROCESS_NAME: Final = "archiver"
POLL_INTERVAL_S: Final = 2.0
GRACE_PERIOD_S: Final = 2.0
"""The archiver's shutdown timeout. It is short, because a killed archiver loses only the current round."""


@asynccontextmanager
async def supervise_archiver(supervisor: Supervisor, home: Path) -> AsyncIterator[None]:
    """Start and stop the archiver as the settings change. Leave the block before the nodes stop."""
    task = supervisor.watch("following the archive settings", _follow_settings(supervisor, home))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
        await supervisor.stop(PROCESS_NAME)


async def _follow_settings(supervisor: Supervisor, home: Path) -> None:
    argv = python_command("-m", "brokers.archiver", str(home))
    spec = ProcessSpec(PROCESS_NAME, argv, {"DJANGO_SETTINGS_MODULE": None}, grace_period_s=GRACE_PERIOD_S)
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        try:
            state = await in_daemon_thread(
                lambda: cached_client(ClusterConfig.load(home)).send(
                    api.GetArchiveState(), skip_unavailable=True
                )
            )
        except ControlError, ConfigError:
            continue  # The cluster is starting or unreachable. A running archiver reports that itself.
        if not state.is_archiving:
            await asyncio.shield(supervisor.stop(PROCESS_NAME))
        elif not any(child.spec is spec for child in supervisor.children):
            try:
                await supervisor.start(spec)
            except StartFailed as failure:
                supervisor.report(str(failure))
