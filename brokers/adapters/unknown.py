"""A placeholder for an unsupported or misconfigured cluster, so that it does not affect other clusters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final, NoReturn, get_args

from brokers.adapters.interfaces.cluster import Adapter
from brokers.domain.errors import RequestRejected
from brokers.domain.types import Capability, ClusterUpdate

_CAPABILITIES: Final[tuple[Capability, ...]] = get_args(Capability)


class UnknownCluster(Adapter):
    """A cluster that is always unreachable and has no capabilities. ``reason`` is shown to the operator."""

    def __init__(self, reason: str) -> None:
        self._reason = reason
        self.unsupported_capabilities = dict.fromkeys(_CAPABILITIES, reason)

    def snapshot(self) -> NoReturn:
        raise RequestRejected(self._reason)

    def queue(self, vhost: str, name: str) -> NoReturn:
        raise RequestRejected(self._reason)

    _latest_snapshot = snapshot
    _latest_queue = queue

    def transfer_leadership(self, vhost: str, name: str, target: str | None) -> NoReturn:
        raise RequestRejected(self._reason)

    async def watch(self) -> AsyncGenerator[ClusterUpdate]:
        yield ClusterUpdate(lost=self._reason)
        await asyncio.Event().wait()  # There are never further updates.
