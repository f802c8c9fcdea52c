"""Sends a node's statistics to its peers, which add them to their cluster views."""

from __future__ import annotations

import asyncio

from msgspec import structs

from brokers.embedded.engine.management.queue_stats import QueueRows
from brokers.embedded.engine.node.cluster.notices import Notice, StatisticsReport, send_notice
from brokers.embedded.engine.node.cluster.peers import JSON, PeerConnection, Peers

SYNC_BATCH_SIZE = 250
"""Number of queue rows per report in the initial sync with a newly connected peer."""
POLL_INTERVAL_S = 0.01
"""Interval between checks of whether the connection is ready for the next batch."""


class Reports:
    """Sends this node's statistics, and those of the queues that it leads, to its peers."""

    def __init__(self, peers: Peers, rows: QueueRows) -> None:
        self._peers = peers
        self._rows = rows
        self._synced_connections: dict[int, PeerConnection] = {}
        """The connections on which the peer has been sent all queue rows and every change since."""
        self._sync_tasks: set[asyncio.Task[None]] = set()

    def send(self, report: StatisticsReport) -> None:
        """Send ``report``, which has the queues that have changed, to all peers.

        A newly connected peer also receives the statistics of all other queues that this node leads.
        """
        peers = self._peers
        connections = {
            peer: connection
            for peer, connection in peers.connections.items()
            if not peers.is_backlogged(peer, JSON)
        }
        send_notice(peers, connections, Notice(statistics=report))
        for peer, connection in connections.items():
            if self._synced_connections.get(peer) is not connection:
                task = asyncio.get_running_loop().create_task(self._send_all_rows(peer, connection, report))
                self._sync_tasks.add(task)
                task.add_done_callback(self._sync_tasks.discard)
        self._synced_connections = connections
        peers.flush()

    def send_measurements(self, me: int, limit: int) -> None:
        """Pass up to ``limit`` histograms that the node ``me`` has measured on to the queues' leaders."""
        peers = self._peers
        by_leader = self._rows.take_measurements(
            lambda peer: peer in peers.connections and not peers.is_backlogged(peer, JSON), limit
        )
        self._rows.add_measurements(by_leader.pop(me, ()))
        for peer, measurements in by_leader.items():
            send_notice(peers, [peer], Notice(measurements=measurements))

    async def _send_all_rows(self, peer: int, connection: PeerConnection, report: StatisticsReport) -> None:
        """Send the statistics of all locally led queues to a peer, in batches that do not block the loop."""
        groups = list(self._rows.all())
        for at in range(0, len(groups), SYNC_BATCH_SIZE):
            if self._peers.connections.get(peer) is not connection:
                return
            current = self._rows.all()
            rows = [current[group] for group in groups[at : at + SYNC_BATCH_SIZE] if group in current]
            send_notice(self._peers, [peer], Notice(statistics=structs.replace(report, queues=rows)))
            self._peers.flush()
            await asyncio.sleep(0)
            while connection.outbox.waiting[JSON] and not connection.closed:  # noqa: ASYNC110  # no event to await
                await asyncio.sleep(POLL_INTERVAL_S)
