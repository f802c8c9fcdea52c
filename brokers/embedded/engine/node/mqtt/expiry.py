"""The metadata leader's duties for MQTT: wills, session expiry, and the clients of lost nodes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import mqtt_changes as changes
from brokers.embedded.engine.core.pacing import STEP_S, FairQueue
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.mqtt.wills import DueWill, Wills
from brokers.embedded.engine.node.scheduler import Phase

if TYPE_CHECKING:
    from brokers.embedded.engine.node.cluster.lost_nodes import LostNodes
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.mqtt.sessions import MqttSessions
    from brokers.embedded.engine.node.queues.manager import Queues

SCAN_INTERVAL_MS = 60_000
"""All sessions are checked at this interval, which finds adopted ones and those that expire soon."""
RETRY_INTERVAL_MS: Final = 1000

ClientKey = tuple[str, str]
"""A virtual host and a client ID."""


class SessionExpiry:
    """Checks sessions when they change, when a deadline is due, and when the set of live processes changes."""

    def __init__(
        self, cluster: ClusterComponents, queues: Queues, lost_nodes: LostNodes, sessions: MqttSessions
    ) -> None:
        self._cluster = cluster
        self._lost_nodes = lost_nodes
        self._sessions = sessions
        self._wills = Wills(
            cluster,
            queues,
            sessions.refusals,
            sessions.start_task,
            lambda: bool(self._live_boots) and cluster.lease.is_valid(),
            self._on_will_done,
        )
        self._live_boots: set[str] = set()
        """The connection ID prefixes of the live nodes. Empty unless this node is the metadata leader."""
        self._scan_at = 0
        self._unchecked: FairQueue[ClientKey] = FairQueue()
        self._scan: Iterator[ClientKey] = iter(())
        self._deadlines: list[tuple[int, ClientKey]] = []
        self._busy: set[tuple[ClientKey, str]] = set()
        """The clients whose session ("") or will (its ID) has work in progress."""
        cluster.scheduler.on_tick(Phase.MAINTENANCE, self._tick)

    def check_soon(self, vhost: str, client_ids: Iterable[str]) -> None:
        for client_id in client_ids if self._live_boots else ():
            self._unchecked.append((vhost, client_id), vhost)

    def _tick(self) -> None:
        cluster = self._cluster
        state = self._cluster.metadata.state
        if not (cluster.replication.multi.is_leader(METADATA_GROUP) and cluster.guard.can_act()):
            self._live_boots = set()
            self._unchecked = FairQueue()
            self._scan = iter(())
            return
        if not cluster.lease.is_valid():
            return
        now = cluster.clock.now()
        boots = {
            f"{node.boot:016x}" for node in state.nodes.values() if not self._lost_nodes.is_lost(node.id)
        }
        if boots != self._live_boots or now >= self._scan_at:
            self._live_boots = boots
            self._scan_at = now + SCAN_INTERVAL_MS
            self._deadlines = []
            self._scan = (
                (name, client_id)
                for name, vhost in list(state.vhosts.items())
                for client_id in vhost.mqtt.get_client_ids()
            )
        deadline = cluster.scheduler.now() + STEP_S
        while cluster.scheduler.now() < deadline:
            if self._deadlines and self._deadlines[0][0] <= now:
                self._check_session(heappop(self._deadlines)[1], now)
            elif key := self._unchecked.pop() if self._unchecked.count else next(self._scan, None):
                self._check_session(key, now)
            else:
                return

    def _check_session(self, key: ClientKey, now: int) -> None:
        name, client_id = key
        if (vhost := self._cluster.metadata.state.vhosts.get(name)) is None:
            return
        for will in vhost.mqtt.due_wills.get(client_id, ()):
            if (key, will.id) not in self._busy:
                self._busy.add((key, will.id))
                self._wills.publish(DueWill(vhost, client_id, will))
        if (session := vhost.mqtt.find(client_id)) is None or (key, "") in self._busy:
            return
        if session.is_connected:
            if session.connection.partition("-")[0] not in self._live_boots:
                ended_at = self._sessions.get_end_time(session.connection)
                self._submit_change(changes.Disconnect(*key, session.connection, ended_at=ended_at))
            return
        deadlines = [at for at in (session.will_due_at, session.expires_at) if at is not None]
        if (due_at := min(deadlines, default=self._scan_at)) <= now:
            self._submit_change(
                changes.Expire(*key, session.connection, self._sessions.settings.max_session_expiry_s)
            )
        elif due_at < self._scan_at:
            heappush(self._deadlines, (due_at, key))

    def _submit_change(self, change: changes.SessionChange) -> None:
        key = change.vhost, change.client_id
        work = key, change.connection if isinstance(change, changes.ForgetWill) else ""
        self._busy.add(work)

        def done(error: AmqpError | None) -> None:
            self._busy.discard(work)
            heappush(self._deadlines, (self._cluster.clock.now() + (RETRY_INTERVAL_MS if error else 0), key))

        self._sessions.submit(change, done)

    def _on_will_done(self, due: DueWill, is_finished: bool) -> None:
        if is_finished:
            self._submit_change(changes.ForgetWill(due.vhost.name, due.client_id, due.will.id))
        else:
            self._busy.discard(((due.vhost.name, due.client_id), due.will.id))
            self.check_soon(due.vhost.name, [due.client_id])
