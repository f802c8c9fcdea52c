"""The clients of the history workload. A run enables only some roles, which keeps it cheap and varied."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Collection, Coroutine
from enum import StrEnum
from functools import partial

from brokers.embedded.engine.core.amqp import methods as m
from tests.sim.system.history.client import Disconnected, RecordingClient
from tests.sim.system.history.records import Action, Flag, History
from tests.sim.system.world import World

LEDGER = "ledger"
PROBE = "probe"
PURGED = "purged"
FLOODED = "flooded"
EXCLUSIVE = "exclusive"
SINGLE = "single"
CHURN_QUEUES = ("churn1", "churn2")
EXCHANGE_TYPES = {"x.direct": "direct", "x.topic": "topic", "x.fanout": "fanout"}
DELETED_EXCHANGE = "x.direct"
BINDINGS = (("x.direct", "a"), ("x.topic", "a.*"), ("x.topic", "#.b"), ("x.fanout", ""))
ROUTES = (("x.direct", "a"), ("x.topic", "a.b"), ("x.topic", "a.c"), ("x.fanout", "any"))
CONTESTED_QUEUE = "owned"
"""An exclusive queue that clients on all nodes try to declare."""

LONG_TIMEOUT_S = 40.0
TIMEOUTS_S = (1.0, 4.0, LONG_TIMEOUT_S, LONG_TIMEOUT_S)
RECOVERY_TIMEOUT_S = 30.0
FLOOD_MESSAGES = 12
FLOOD_MESSAGE_BYTES = 100_000
"""Together more than the limit of uncommitted bytes that ``machine.py`` sets."""

Session = Callable[[RecordingClient], Awaitable[None]]


class Role(StrEnum):
    LEDGER = "ledger"
    """Publish to a queue from which nothing is removed before the end."""
    PROBE = "probe"
    """Publish to and consume from one queue at a steady rate, for the liveness properties."""
    PURGE = "purge"
    """Purge only around the start of a fault. A later purge would explain, and so hide, the loss of a message."""
    TOPOLOGY = "topology"
    EXCLUSIVE = "exclusive"
    SINGLE_ACTIVE = "single-active"
    TRANSIENT = "transient"
    TRANSACTIONS = "transactions"
    IF_EMPTY = "if-empty"


ROLE_QUEUES = {
    Role.LEDGER: (LEDGER,),
    Role.PROBE: (PROBE,),
    Role.PURGE: (PURGED,),
    Role.TOPOLOGY: CHURN_QUEUES,
    Role.EXCLUSIVE: (EXCLUSIVE,),
    Role.SINGLE_ACTIVE: (SINGLE,),
    Role.TRANSACTIONS: (LEDGER, PURGED),
}


class RecoveryError(Exception):
    """The cluster does not serve a request although no fault is active."""


class Workload:
    def __init__(self, world: World, history: History, roles: Collection[Role]) -> None:
        self._world = world
        self._rng = world.rng
        self._history = history
        self.roles = sorted(roles)
        self.queues = sorted({queue for role in roles for queue in ROLE_QUEUES.get(role, ())})
        self.replica_counts: dict[str, int] = {}
        """Overrides the default number of replicas, by queue."""
        self.publish_interval_s = 1.5
        self._is_running = True
        self._tasks: list[asyncio.Task[None]] = []
        self._clients: list[RecordingClient] = []
        self._transient_queues: list[str] = []
        self._serials = itertools.count(1)
        history.exchange_types = EXCHANGE_TYPES

    async def start(self) -> None:
        """Declare the topology and start the clients."""
        await self._retry(self._set_up, "declare the topology")
        repeating: dict[Role, tuple[Session, float]] = {
            Role.TOPOLOGY: (self._change_topology, 2.0),
            Role.TRANSIENT: (self._inspect_transient_queue, 4.0),
            Role.TRANSACTIONS: (self._transact, 3.0),
            Role.IF_EMPTY: (self._delete_if_empty, 8.0),
        }
        for node in self._world.names:
            sessions: list[Session] = []
            if self._routes():
                self._repeat(node, self._publish, 0.2, LONG_TIMEOUT_S)
            if Role.PROBE in self.roles:
                self._repeat(node, self._probe, 0.2, LONG_TIMEOUT_S)
                sessions.append(partial(self._consume, PROBE))
            if Role.EXCLUSIVE in self.roles:
                sessions.append(partial(self._consume, EXCLUSIVE))
            if Role.SINGLE_ACTIVE in self.roles:
                sessions.append(partial(self._consume, SINGLE))
            if Role.TRANSIENT in self.roles:
                sessions += [self._own_transient_queue, self._own_contested_queue]
            for session in sessions:
                self._repeat(node, session, 1.0, LONG_TIMEOUT_S)
            for role in self.roles:
                if role in repeating:
                    self._repeat(node, *repeating[role])

    def send_extra_requests(self, node: str, *, count: int, within_s: float) -> None:
        """Start ``count`` sessions on a node for each enabled role that sends synchronous requests."""
        sessions: dict[Role, Session] = {
            Role.PURGE: self._purge,
            Role.TOPOLOGY: self._change_topology,
            Role.TRANSIENT: self._inspect_transient_queue,
            Role.TRANSACTIONS: self._transact,
        }
        for role in self.roles:
            for _ in range(count if role in sessions else 0):
                self._spawn(self._run_after(self._rng.uniform(0, within_s), node, sessions[role]))

    def flood(self, node: str) -> None:
        """Publish more to one queue than a node buffers."""

        async def publish(client: RecordingClient) -> None:
            await client.call(m.ConfirmSelect())
            for _ in range(FLOOD_MESSAGES):
                client.publish("", FLOODED, padding_bytes=FLOOD_MESSAGE_BYTES)
            await asyncio.sleep(self._rng.choice([1, 10]))

        self._spawn(self._run_after(0, node, publish))

    async def stop(self) -> None:
        """Wait for the requests in flight, read which queues exist, and disconnect all clients."""
        self._is_running = False
        self._history.end = self._world.loop.now
        deadline = self._world.loop.now + RECOVERY_TIMEOUT_S
        while pending := [op for op in self._history.operations if op.end > self._world.loop.now]:
            if self._world.loop.now > deadline:
                raise RecoveryError(f"no reply in a healthy cluster: {pending[0]}")
            await asyncio.sleep(0.05)
        for task in self._tasks:
            if task.done():
                task.result()
        for queue in self._transient_queues:
            await self._retry(partial(self._read_final, queue), f"inspect {queue}")
        for task in self._tasks:
            task.cancel()
        for client in self._clients:
            client.close()

    async def drain(self) -> None:
        """Consume all remaining messages."""
        declares = [op for op in self._history.operations if op.action is Action.DECLARE]
        queues = sorted({op.queue for op in declares if not op.flags & {Flag.EXCLUSIVE, Flag.AUTO_DELETE}})
        await asyncio.gather(
            *(self._retry(partial(self._drain, queue), f"drain {queue}") for queue in queues)
        )

    # Running sessions

    def _spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        self._tasks.append(asyncio.create_task(coroutine))

    async def _run(self, node: str, session: Session, timeout_s: float) -> str | None:
        """Run a session on a new connection. Return the reason if the connection ended early."""
        client = RecordingClient(self._history, node, timeout_s)
        try:
            await client.open(self._world.config.node(node).amqp)
            self._clients.append(client)
            await session(client)
        except Disconnected as error:
            return str(error)
        client.close()
        return None

    async def _run_after(self, delay_s: float, node: str, session: Session, timeout_s: float = 0) -> None:
        await asyncio.sleep(delay_s)
        if self._is_running:
            await self._run(node, session, timeout_s or self._rng.choice(TIMEOUTS_S))

    def _repeat(self, node: str, session: Session, interval_s: float, timeout_s: float = 0) -> None:
        async def repeat() -> None:
            await self._run_after(self._rng.uniform(0, interval_s * 0.8), node, session, timeout_s)
            while self._is_running:
                await self._run_after(self._rng.uniform(0.5, 1.5) * interval_s, node, session, timeout_s)

        self._spawn(repeat())

    async def _retry(self, session: Session, purpose: str) -> None:
        deadline = self._world.loop.now + RECOVERY_TIMEOUT_S
        while reason := await self._run(self._rng.choice(self._world.names), session, RECOVERY_TIMEOUT_S):
            if "no queue" in reason:
                return
            if self._world.loop.now > deadline:
                raise RecoveryError(f"cannot {purpose} in a healthy cluster: {reason}")
            await asyncio.sleep(0.3)

    # Sessions

    async def _declare(self, client: RecordingClient, queue: str) -> None:
        arguments: dict[str, object] = {"x-delivery-limit": -1}
        flags = []
        if queue in self.replica_counts:
            arguments["x-quorum-initial-group-size"] = self.replica_counts[queue]
        if queue == SINGLE:
            arguments["x-single-active-consumer"] = True
            flags.append(Flag.SINGLE_ACTIVE)
        await client.request(Action.DECLARE, m.QueueDeclare(queue, durable=True, arguments=arguments), *flags)

    async def _declare_exchange(self, client: RecordingClient, exchange: str) -> None:
        method = m.ExchangeDeclare(exchange, EXCHANGE_TYPES[exchange], durable=True)
        await client.request(Action.DECLARE_EXCHANGE, method)

    async def _set_up(self, client: RecordingClient) -> None:
        for queue in self.queues:
            await self._declare(client, queue)
        if Role.TOPOLOGY in self.roles:
            for exchange in EXCHANGE_TYPES:
                await self._declare_exchange(client, exchange)
            for queue in CHURN_QUEUES:
                await client.request(Action.BIND, m.QueueBind(queue, *self._rng.choice(BINDINGS)))

    def _routes(self) -> list[tuple[str, str]]:
        routes = [("", queue) for queue in self.queues if queue not in (PROBE, FLOODED)]
        if Role.TOPOLOGY in self.roles:
            routes += ROUTES
        if Role.TRANSIENT in self.roles and self._transient_queues:
            routes.append(("", self._rng.choice(self._transient_queues)))
        return routes

    async def _publish(self, client: RecordingClient) -> None:
        await client.call(m.ConfirmSelect())
        timeout_s = self._rng.choice(TIMEOUTS_S)
        while self._is_running:
            routes = self._routes()
            for exchange, key in self._rng.sample(routes, min(2, len(routes))):
                client.publish(exchange, key, mandatory=self._rng.random() < 0.6)
            await asyncio.sleep(self._rng.uniform(0.3, 1.7) * self.publish_interval_s)
            oldest = client.oldest_unconfirmed
            if oldest is not None and self._world.loop.now - oldest.start > timeout_s:
                client.close("client timeout")
        await client.closed.wait()

    async def _probe(self, client: RecordingClient) -> None:
        await client.call(m.ConfirmSelect())
        while self._is_running:
            client.publish("", PROBE)
            await asyncio.sleep(self._rng.uniform(0.8, 1.4))
        await client.closed.wait()

    async def _consume(self, queue: str, client: RecordingClient) -> None:
        is_exclusive = queue == EXCLUSIVE
        await client.call(m.BasicQos(prefetch_count=5))
        method = m.BasicConsume(queue, "consumer", exclusive=is_exclusive)
        await client.request(Action.CONSUME, method, *([Flag.EXCLUSIVE] if is_exclusive else []))
        if queue != PROBE and self._rng.random() < 0.3:
            await asyncio.sleep(self._rng.uniform(1, 5))
        else:
            await client.closed.wait()

    async def _purge(self, client: RecordingClient) -> None:
        await client.request(Action.PURGE, m.QueuePurge(PURGED))

    async def _change_topology(self, client: RecordingClient) -> None:
        rng = self._rng
        queue = rng.choice(CHURN_QUEUES)
        binding = rng.choice(BINDINGS)
        weights = {"bind": 8, "unbind": 4, "delete": 3, "declare": 2, "get": 2, "exchange": 1}
        match rng.choices(list(weights), list(weights.values()))[0]:
            case "bind":
                await self._declare(client, queue)
                await client.request(Action.BIND, m.QueueBind(queue, *binding))
            case "unbind":
                await client.request(Action.UNBIND, m.QueueUnbind(queue, *binding))
            case "delete":
                flags = rng.choice([[], [], [Flag.IF_EMPTY], [Flag.IF_UNUSED]])
                method = m.QueueDelete(queue, Flag.IF_UNUSED in flags, Flag.IF_EMPTY in flags)
                await client.request(Action.DELETE, method, *flags)
                await self._declare(client, queue)
            case "declare":
                await self._declare(client, f"fresh{next(self._serials)}")
            case "get":
                await client.request(Action.GET, m.BasicGet(queue))
                if rng.random() < 0.7:
                    client.ack_last_get()
            case "exchange":
                if rng.random() < 0.5:
                    await client.request(Action.DELETE_EXCHANGE, m.ExchangeDelete(DELETED_EXCHANGE))
                await self._declare_exchange(client, DELETED_EXCHANGE)

    async def _own_transient_queue(self, client: RecordingClient) -> None:
        flag = self._rng.choice([Flag.EXCLUSIVE, Flag.AUTO_DELETE, Flag.NON_DURABLE])
        await self._own(client, f"{flag}{next(self._serials)}", flag)

    async def _own_contested_queue(self, client: RecordingClient) -> None:
        await self._own(client, CONTESTED_QUEUE, Flag.EXCLUSIVE)

    async def _own(self, client: RecordingClient, queue: str, flag: Flag) -> None:
        method = m.QueueDeclare(queue, exclusive=flag is Flag.EXCLUSIVE, auto_delete=flag is Flag.AUTO_DELETE)
        await client.request(Action.DECLARE, method, flag)
        if queue not in self._transient_queues:
            self._transient_queues.append(queue)
        if flag is not Flag.NON_DURABLE:
            await client.request(Action.CONSUME, m.BasicConsume(queue, "owner"))
        await client.closed.wait()

    async def _inspect_transient_queue(self, client: RecordingClient) -> None:
        if self._transient_queues:
            queue = self._rng.choice(self._transient_queues)
            await client.request(Action.PASSIVE, m.QueueDeclare(queue, passive=True))

    async def _transact(self, client: RecordingClient) -> None:
        will_roll_back = self._rng.random() < 0.3
        await client.call(m.TxSelect())
        if self._rng.random() < 0.5:
            await client.request(Action.GET, m.BasicGet(LEDGER))
            client.ack_last_get(will_roll_back=will_roll_back)
        client.publish("", LEDGER)
        client.publish("", PURGED)
        if will_roll_back:
            await client.request(Action.ROLLBACK, m.TxRollback())
        await client.request(Action.COMMIT, m.TxCommit())

    async def _delete_if_empty(self, client: RecordingClient) -> None:
        """Delete a queue whose only message is unacknowledged, or is still being published."""
        queue = f"short-lived{next(self._serials)}"
        await self._declare(client, queue)
        await client.call(m.ConfirmSelect())
        client.publish("", queue, mandatory=True)
        if self._rng.random() < 0.7:
            await asyncio.sleep(0.05)
            await client.request(Action.GET, m.BasicGet(queue))
        await client.request(Action.DELETE, m.QueueDelete(queue, if_empty=True), Flag.IF_EMPTY)

    async def _read_final(self, queue: str, client: RecordingClient) -> None:
        try:
            await self._count_ready(queue, client)
        except Disconnected as error:
            if "RESOURCE_LOCKED" not in str(error):  # an exclusive queue that exists
                raise

    async def _count_ready(self, queue: str, client: RecordingClient) -> int:
        reply = await client.request(Action.PASSIVE, m.QueueDeclare(queue, passive=True), Flag.FINAL)
        assert isinstance(reply, m.QueueDeclareOk)
        return reply.message_count

    async def _drain(self, queue: str, client: RecordingClient) -> None:
        if not await self._count_ready(queue, client):
            return
        await client.request(Action.CONSUME, m.BasicConsume(queue, "drain"), Flag.FINAL)
        deadline = self._world.loop.now + RECOVERY_TIMEOUT_S
        while await self._count_ready(queue, client):
            if self._world.loop.now > deadline:
                raise RecoveryError(f"{queue} has ready messages but does not deliver them")
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.1)
