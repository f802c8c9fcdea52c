"""Passes peer connects, disconnects and messages on to the components that handle them."""

from __future__ import annotations

from collections.abc import Callable

from brokers.embedded.engine.node.cluster.isolation import Isolation
from brokers.embedded.engine.node.cluster.machines import Machines
from brokers.embedded.engine.node.cluster.metadata_forwarder import MetadataForwarder
from brokers.embedded.engine.node.cluster.peers import COMMAND, DELIVERY, JSON, LEASE, QUEUE, RAFT, REPLY
from brokers.embedded.engine.node.layers import ClusterComponents
from brokers.embedded.engine.node.listeners.direct_reply_to import DirectReplies
from brokers.embedded.engine.node.queues.manager import Queues


class PeerDispatcher:
    """Routes peer connects, disconnects and incoming messages to Raft, the queues, the topology lease and RPC."""

    def __init__(
        self,
        cluster: ClusterComponents,
        queues: Queues,
        machines: Machines,
        replies: DirectReplies,
        forwarder: MetadataForwarder,
        isolation: Isolation,
        *,
        on_json: Callable[[int, bytes], None],
    ) -> None:
        self._scheduler = cluster.scheduler
        self._directory = cluster.directory
        self._peers = cluster.peers
        self._replication = cluster.replication
        self._lease = cluster.lease
        self._calls = cluster.calls
        self._queues = queues
        self._machines = machines
        self._replies = replies
        self._forwarder = forwarder
        self._isolation = isolation
        self._on_json = on_json
        self._boots: dict[int, int] = {}

    def on_peer_up(self, node: int, boot: int) -> None:
        if self._boots.get(node, boot) != boot:
            self.on_peer_exited(node)
        self._boots[node] = boot
        self._lease.peer_up(node)
        self._replication.multi.connection_up(node, boot, self._scheduler.now())
        self._queues.leaders.peer_up(node)
        self._machines.send_members(node)
        self._scheduler.request_tick()

    def on_peer_down(self, node: int) -> None:
        self._replication.multi.connection_down(node, self._scheduler.now())
        self._queues.peer_down(node, is_rerouted=node in self._peers.connections)
        self._lease.peer_down(node)
        self._directory.stopping_nodes.pop(node, None)
        self._calls.peer_down(node)
        self._replies.peer_down(node)
        self._isolation.peer_down()
        if node in self._lease.released:
            self.on_peer_exited(node)
        self._scheduler.request_tick()

    def on_peer_exited(self, node: int) -> None:
        self._queues.leaders.peer_lost(node)
        self._scheduler.request_tick()

    def on_frame(self, node: int, channel: int, frame: bytes, rest: bytes) -> None:
        try:
            self._directory.last_frame_at[node] = self._scheduler.now()
            if channel in (QUEUE, DELIVERY):
                self._queues.receive(node, frame, rest)
            elif channel == RAFT:
                self._replication.receive(node, frame, rest)
            elif channel == JSON:
                self._on_json(node, frame + rest)
            elif channel == LEASE:
                self._lease.receive(node, frame)
            elif channel == COMMAND:
                self._forwarder.receive(frame)
            elif channel == REPLY:
                self._replies.receive(node, frame, rest)
            else:
                raise ValueError(
                    f"a peer node sent a frame on unknown channel {channel} of the inter-node protocol"
                )
            self._scheduler.wake()
        except ValueError:
            raise  # The frame is malformed. ``PeerConnection`` closes the connection.
        except Exception as error:
            self._scheduler.fail(error)  # A local bug has left an operation half done.
