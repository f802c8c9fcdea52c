"""Topology test harness: cluster metadata, a client, and execution of handler decisions."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.methods import Method
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.events import Event
from brokers.embedded.engine.core.metadata.handlers import decide
from brokers.embedded.engine.core.metadata.handlers.decision import Commit, Context, QueueRequest
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result
from brokers.embedded.engine.core.metadata.topology import NodeInfo, Permission, QueueInfo, User
from brokers.embedded.engine.core.routing.router import route

HASH = "rabbit_password_hashing_sha256$ZR6073Is7PCJtCE5ohUrM57cNa+lPC+cH8wWWcSvKqHs9zTc"
NODES = tuple(
    NodeInfo(number, f"node{number}", {"amqp": f"127.0.0.1:{5671 + number}"}) for number in (1, 2, 3)
)


def bootstrap(cluster: str, user: str, password_hash: str, nodes: Collection[NodeInfo] = ()) -> Command:
    account = User(user, password_hash, ("administrator",))
    permission = Permission(".*", ".*", ".*")
    return commands.Bootstrap(cluster, NEWEST_FORMAT, account, tuple(nodes), "/", permission)


def encode(proposal: commands.Proposal) -> bytes:
    return commands.encode_proposal(proposal, NEWEST_FORMAT)


class MetadataReplica:
    """One replica of the metadata, bootstrapped with three nodes and the ``guest`` user."""

    def __init__(self) -> None:
        self.metadata = Metadata()
        self.serial = 0
        self.log: list[bytes] = []
        self.events: list[Event] = []
        self.name_counter = 0
        self.live: Collection[int] = (1, 2, 3)
        self.commit(bootstrap("test", "guest", HASH, NODES))

    def commit(self, command: Command, budget_bytes: int | None = None) -> Result:
        """Stamp, encode, decode and apply a command, as the Raft log does."""
        self.serial += 1
        payload = encode(commands.Proposal(command, 1, self.serial, budget_bytes=budget_bytes))
        self.log.append(payload)
        result = self.metadata.apply(commands.decode_proposal(payload))
        self.events += result.events
        return result

    def client(self, connection: str = "connection-1", user: str = "guest", node: int = 1) -> TopologyClient:
        return TopologyClient(self, connection, user, node)

    def queue(self, name: str, vhost: str = "/") -> QueueInfo | None:
        return self.metadata.state.vhosts[vhost].queues.get(name)

    def routed(
        self, exchange: str, key: str = "", headers: dict[str, object] | None = None, vhost: str = "/"
    ) -> set[str]:
        queues = route(self.metadata.state.vhosts[vhost], exchange, key, lambda: headers or {})
        names = [queue.name for queue in queues]
        assert len(names) == len(set(names)), "a queue was routed to more than once"
        return set(names)


class TopologyClient:
    """One channel of a connection.

    ``counts`` is the (messages, consumers) pair returned when a handler queries a queue.
    """

    def __init__(self, cluster: MetadataReplica, connection: str, user: str, node: int) -> None:
        self.cluster = cluster
        self.counts = (0, 0)
        self.queue_requests: list[QueueRequest] = []
        self.committed: list[Command] = []
        self.context = Context("/", user, connection, node, self._new_name, lambda: cluster.live)

    def _new_name(self, prefix: str) -> str:
        self.cluster.name_counter += 1
        return f"{prefix}-{self.cluster.name_counter}"

    def last_queue(self, name: str) -> TopologyClient:
        self.context = replace(self.context, last_queue=name)
        return self

    def call(self, method: Method) -> Method | AmqpError | None:
        """Execute the handler's decisions for ``method`` and return the reply or error."""
        decision = decide(self.cluster.metadata, self.context, method)
        while True:
            match decision:
                case Commit():
                    self.committed.append(decision.command)
                    decision = decision.then(self.cluster.commit(decision.command))
                case QueueRequest():
                    self.queue_requests.append(decision)
                    decision = decision.then(*self.counts)
                case _:
                    return decision

    def ok(self, method: Method) -> Method | None:
        reply = self.call(method)
        assert not isinstance(reply, AmqpError), str(reply)
        return reply

    def refused(self, method: Method) -> str:
        """Call ``method``, assert that it fails, and return the error code and text."""
        reply = self.call(method)
        assert isinstance(reply, AmqpError), f"expected an error, got {reply!r}"
        return str(reply)
