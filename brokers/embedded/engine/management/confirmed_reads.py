"""The base class of the components that read confirmed state for a standby, the archiver or a backup."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final

from brokers.embedded.engine.core.metadata.site import is_replicated
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from brokers.embedded.engine.node.scheduler import TICK_S

ITEMS_PER_TURN: Final = 250
CONFIRM_TIMEOUT_S: Final = 2.0
"""The timeout for confirming leadership. On a busy node, some leaders are nearly always waiting for that."""


async def iter_yielding[Item](items: Iterable[Item]) -> AsyncIterator[Item]:
    """Yield ``items``, and let the event loop run in between, because there may be a million."""
    for count, item in enumerate(items, 1):
        yield item
        if not count % ITEMS_PER_TURN:
            await asyncio.sleep(0)


class ConfirmedReadsApi(ManagementApi):
    @property
    def _is_coordinator(self) -> bool:
        """True if this node leads the metadata. That node acts for its site."""
        return (
            self._replication.multi.is_leader(METADATA_GROUP)
            and self._replication.has_applied_own_term(METADATA_GROUP)
            and self._lease.is_valid()
        )

    @property
    def _definitions_version(self) -> str:
        return f"{self._local.boot}.{self._guard.definitions_version}"

    async def _confirmed_leaders(
        self, replicas: Iterable[QueueReplica], *, is_local: bool
    ) -> AsyncIterator[tuple[QueueReplica, QueueInfo]]:
        """Yield those of ``replicas`` that are durable and have every message confirmed before this call.

        Without ``is_local``, leave out the virtual hosts that belong to this site.
        """
        pending = [(replica, replica.leader) for replica in replicas if replica.leader]
        since = self._queues.leaders.suspicion_count()
        deadline = self._scheduler.now() + CONFIRM_TIMEOUT_S
        while True:
            unconfirmed = []
            async for replica, leader in iter_yielding(pending):
                info = self._state.by_group.get(replica.group)
                # Without a lease, this node may not know that its site has stopped, and may append further entries.
                if info is None or info.home is not None or not self._lease.is_current():
                    continue
                if replica.leader is not leader or not (is_local or is_replicated(info)):
                    continue
                if self._queues.leaders.confirm_leadership(replica, since):
                    yield replica, info
                else:
                    unconfirmed.append((replica, leader))
            if not (pending := unconfirmed) or self._scheduler.now() >= deadline:
                return
            await asyncio.sleep(TICK_S)
