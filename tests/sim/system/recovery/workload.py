"""The clients and the operator of the recovery workload."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from tests.sim.system.clients import Client, ConnectionClosed
from tests.sim.system.recovery.model import QUEUES, Message, Model
from tests.sim.system.traffic import DEAD_LETTER_QUEUE, Arguments
from tests.sim.system.world import World

SESSION_TIMEOUT_S = 1.5
ACK_COMMIT_S = 0.15
"""A healthy cluster commits an ack within this time."""
DEAD_LETTERING: Arguments = {"dead-letter-exchange": "", "dead-letter-routing-key": DEAD_LETTER_QUEUE}
RETENTION_POLICIES: list[Arguments] = [{}, {"retention-bytes": 0}, {"retention-ms": 100}]
POLICIES: list[Arguments] = [
    {"max-length": 1},
    {"max-length": 2},
    {"max-length": 4},
    {"message-ttl": 50},
    {"message-ttl": 1000},
    {"expires": 100},
    {"delivery-limit": 0},
    {"delivery-limit": 1},
    *RETENTION_POLICIES,
]


class Workload:
    """Each operation uses its own connection to one of ``nodes``, and may fail."""

    def __init__(
        self, world: World, model: Model, policies: list[Arguments], note: Callable[[str], None]
    ) -> None:
        self._world = world
        self._rng = world.rng
        self._model = model
        self._policies = policies
        self._note = note
        self._with_policy: set[str] = set()
        self.nodes = world.names

    @asynccontextmanager
    async def _session(self, queue: str) -> AsyncIterator[Client]:
        """Connect and declare ``queue``, which may have expired."""
        async with asyncio.timeout(SESSION_TIMEOUT_S):
            client = await Client.connect(self._world.config.node(self._rng.choice(self.nodes)).amqp)
            try:
                await client.declare(
                    queue, {**QUEUES[queue], "x-quorum-initial-group-size": len(self._world.names)}
                )
                yield client
            finally:
                client.close()

    async def publish(self, queue: str, batches: int) -> bool:
        """Publish some batches, each after the previous one was confirmed. Return whether all were confirmed."""
        sent: list[Message] = []
        unconfirmed: set[int] = set()

        def on_confirm(tag: int, multiple: bool, is_ack: bool) -> None:
            for number in [n for n in unconfirmed if n <= tag] if multiple else [tag]:
                unconfirmed.remove(number)
                sent[number - 1].is_confirmed = is_ack

        is_complete = False
        with suppress(ConnectionClosed, TimeoutError):
            async with self._session(queue) as client:
                client.on_confirm = on_confirm
                await client.confirm()
                for _ in range(batches):
                    for _ in range(self._rng.choice([1, 1, 2, 5])):
                        sent.append(self._model.create_message(queue, self._world.loop.now))
                        unconfirmed.add(len(sent))
                        client.publish(queue, sent[-1].body)
                    while unconfirmed and not client.is_closed:  # virtual time
                        await asyncio.sleep(0.004)
                is_complete = all(message.is_confirmed for message in sent)
        if sent:
            confirmed = sum(message.is_confirmed for message in sent)
            self._note(f"published {sent[0].id} to {sent[-1].id} to {queue}, {confirmed} confirmed")
        return is_complete

    async def consume(self, queue: str, max_count: int, requeue_share: float = 0.0) -> list[Message]:
        """Get up to ``max_count`` messages, then ack or requeue each. Return the acked messages."""
        unacked: dict[int, Message] = {}
        acked: list[Message] = []
        try:
            async with self._session(queue) as client:
                while len(unacked) < max_count and (delivery := await client.get(queue)) is not None:
                    unacked[delivery[0]] = self._model.check_delivery(
                        queue, delivery[2], self._world.loop.now
                    )
                for tag, message in unacked.items():
                    if self._rng.random() < requeue_share:
                        client.reject(tag, requeue=True)
                    else:
                        client.ack(tag)
                        message.is_acked = True
                        acked.append(message)
                await client.confirm()  # The reply shows that the node has received the acks.
        except (ConnectionClosed, TimeoutError):
            for message in self._model.messages:
                message.deliveries += message.queue == queue
            return []
        if unacked:
            self._note(f"got {[m.id for m in unacked.values()]} from {queue}, acked {[m.id for m in acked]}")
        return acked

    async def settle(self, queue: str) -> None:
        """Ack some messages and wait until that is committed. The cluster must be healthy."""
        acked = await self.consume(queue, self._rng.randint(3, 10))
        await asyncio.sleep(ACK_COMMIT_S)
        for message in acked:
            message.is_settled = True

    async def change_policy(self, queue: str) -> None:
        """Add, replace or remove the policy of ``queue``."""
        policy = self._rng.choice(self._policies)
        if queue in self._with_policy and self._rng.random() < 0.6:
            policy = {}
        if self._policies is POLICIES and self._rng.random() < (0.7 if QUEUES[queue] else 0.2):
            policy = policy | DEAD_LETTERING
        await self.replace_policy(queue, policy)

    async def replace_policy(self, queue: str, policy: Arguments) -> None:
        """Set the policy of ``queue``, or remove it if ``policy`` is empty."""
        previous = self._model.periods[queue][-1]
        self._model.add_period(queue, policy)
        if policy:
            await self._set_policy(queue, policy)
            self._with_policy.add(queue)
        elif queue in self._with_policy:
            await self._world.call("delete_policy", {"vhost": "/", "name": queue}, self.nodes)
            self._with_policy.remove(queue)
        previous.end = self._world.loop.now
        self._note(f"the policy of {queue} is {policy}")

    async def change_other_metadata(self) -> None:
        """Append unrelated entries to the metadata log, so that a snapshot may include the current policies."""
        for number in range(self._rng.randint(1, 6)):
            await self._set_policy("unrelated", {"max-length": number})

    async def _set_policy(self, queue: str, definition: Arguments) -> None:
        params = {"vhost": "/", "name": queue, "pattern": f"^{queue}$", "definition": definition}
        await self._world.call("set_policy", params, self.nodes)
