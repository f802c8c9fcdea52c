"""Publishers and consumers that have the addresses of both sites."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.metadata.topology import Binding, Exchange, ResourceKind
from tests.sim.system.clients import Arguments, Client, ConnectionClosed
from tests.sim.system.sites.ledger import ID_BYTES, MOVED_QUEUE, Delivery, Ledger, Message, message_id
from tests.sim.system.sites.site import SiteWorld

DEAD_LETTERS: Arguments = {
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": MOVED_QUEUE,
    "x-dead-letter-strategy": "at-least-once",
}
QUEUES: dict[str, Arguments] = {
    MOVED_QUEUE: {},
    "work": {},
    "priority": {"x-max-priority": 4},
    "groups": {"x-group-header": "key", "x-queue-type": "quorum", "x-delivery-limit": -1},
    "unique": {"x-message-deduplication": True, "x-cache-size": 10_000},
    "retry": {"x-retry-attempts": 1, "x-retry-backoff": "700", **DEAD_LETTERS},
    "postponed": {"x-retry-attempts": 1000, "x-retry-backoff": "3600000"},
    "ttl": {"x-message-ttl": 1500, **DEAD_LETTERS},
    "dying": {"x-message-ttl": 300, **DEAD_LETTERS, "x-dead-letter-routing-key": "nowhere"},
    "paused": {"x-message-deduplication": True},
    "stream": {"x-queue-type": "stream"},
}
DELAYED_EXCHANGE = "delayed"
CONSUMED = (MOVED_QUEUE, "work", "priority", "groups", "unique", "retry", "postponed")
REJECTED_SHARE = {"retry": 0.7, "postponed": 1.0}
KEPT = ("postponed", "dying", "stream")
"""The queues that still have their messages at the end."""
DESTINATIONS = (*QUEUES.keys() - {MOVED_QUEUE}, DELAYED_EXCHANGE, "work", "work", "ttl")
SILENCE_TIMEOUT_S = 8.0
"""A client that gets no confirm for this long tries another node."""


class Session:
    """A connection in confirm mode to a node that is in ``epoch``."""

    def __init__(self, client: Client, epoch: int) -> None:
        self.client = client
        self.epoch = epoch
        self.unconfirmed: dict[int, Callable[[], None]] = {}
        self._tags = itertools.count(1)
        client.on_confirm = self._on_confirm

    def publish(
        self, queue: str, body: bytes, headers: dict[str, int | str], on_confirm: Callable[[], None]
    ) -> None:
        exchange = queue if queue == DELAYED_EXCHANGE else ""
        self.client.publish_to(
            exchange, queue, body, headers, message_id(body) % 5 if queue == "priority" else 0
        )
        self.unconfirmed[next(self._tags)] = on_confirm

    def _on_confirm(self, tag: int, multiple: bool, is_ack: bool) -> None:
        for number in [n for n in self.unconfirmed if n <= tag] if multiple else [tag]:
            on_confirm = self.unconfirmed.pop(number)
            if is_ack:
                on_confirm()


class Workload:
    def __init__(self, sites: Sequence[SiteWorld], ledger: Ledger) -> None:
        self._sites = sites
        self._ledger = ledger
        self._rng = sites[0].rng
        self._loop = sites[0].loop
        self._publishers: list[asyncio.Task[None]] = []
        self._consumers: list[asyncio.Task[None]] = []
        self._is_publishing = self._is_consuming = False
        self.knows_second_site = False
        """False while that site is still an independent cluster."""
        self._connections = itertools.count()

    async def declare(self, site: SiteWorld) -> None:
        for queue in QUEUES:
            await self.declare_queue(site, queue)
        arguments = {"x-delayed-type": "fanout"}
        await site.send(
            api.DeclareExchange(Exchange("/", DELAYED_EXCHANGE, "x-delayed-message", arguments=arguments))
        )
        await site.send(api.Bind(Binding("/", DELAYED_EXCHANGE, ResourceKind.QUEUE, MOVED_QUEUE)))
        await site.send(api.PauseQueue(name="paused"))

    async def declare_queue(self, site: SiteWorld, queue: str) -> None:
        retention = {} if queue == "stream" else {"x-retention-bytes": 0}
        await site.send(api.DeclareQueue(queue, arguments={**QUEUES[queue], **retention}))

    def start(self) -> None:
        self._is_publishing = True
        # Each publisher prefers one site, so that a site that wrongly serves clients does get some.
        self._publishers = [self._run(self._publish, lambda: self._is_publishing, s) for s in self._sites]
        self.start_consumers(CONSUMED)

    def start_consumers(self, queues: Sequence[str]) -> None:
        self._is_consuming = True
        self._consumers = [
            self._run(
                partial(self._consume, queue), lambda: self._is_consuming, self._rng.choice(self._sites)
            )
            for queue in queues
        ]

    async def stop(self) -> None:
        self._is_publishing = self._is_consuming = False
        await asyncio.gather(*self._publishers, *self._consumers)

    async def connect(self, site: SiteWorld) -> Session:
        """Connect to any node of ``site``. Raises ``ConnectionClosed``."""
        name = self._rng.choice(site.names)
        client = await Client.connect(site.config.node(name).amqp)
        await client.confirm()
        if name not in site.nodes:
            raise ConnectionClosed("the node was killed")
        return Session(client, max(1, site.nodes[name].metadata.state.site.epoch))  # Pairing starts epoch 1.

    def _run(
        self, work: Callable[[Session], Awaitable[None]], is_running: Callable[[], bool], preferred: SiteWorld
    ) -> asyncio.Task[None]:
        async def run() -> None:
            while is_running():
                for site in sorted(self._sites, key=lambda site: site is not preferred):
                    if site is not self._sites[0] and not self.knows_second_site:
                        continue
                    try:
                        session = await self.connect(site)
                    except ConnectionClosed, TimeoutError:
                        continue
                    # Its messages then remain unconfirmed or unacked in the ledger.
                    with suppress(ConnectionClosed, TimeoutError):
                        await work(session)
                    session.client.close()
                    break
                await asyncio.sleep(self._rng.uniform(0.05, 0.4))

        def report_failure(task: asyncio.Task[None]) -> None:
            task.result()

        task = asyncio.create_task(run())
        task.add_done_callback(report_failure)
        return task

    def publish(self, session: Session, queue: str, connection: int = 0) -> Message:
        rng = self._rng
        ledger = self._ledger
        message = Message(len(ledger.messages), queue, self._loop.now, session.epoch)
        headers: dict[str, int | str] = {"x-deduplication-header": message.id}
        if queue == "groups":
            headers["key"] = key = rng.randrange(3)
            message.group = connection, key
        elif queue == DELAYED_EXCHANGE:
            headers["x-delay"] = rng.choice([200, 2500])
        elif queue == "unique" and rng.random() < 0.3:
            originals = [
                m for m in ledger.messages if m.queue == queue and m.deliveries and not m.is_duplicate
            ]
            if originals:
                headers["x-deduplication-header"] = rng.choice(originals).id
                message.is_duplicate = True
        body = message.id.to_bytes(ID_BYTES) + bytes(rng.choice([0, 0, 100, 1500]))
        session.publish(queue, body, headers, lambda: ledger.on_confirm(message, self._loop.now))
        ledger.messages.append(message)
        return message

    async def _publish(self, session: Session) -> None:
        connection = next(self._connections)
        destinations = sorted(DESTINATIONS)
        end = self._loop.now + self._rng.uniform(1, SILENCE_TIMEOUT_S)
        while self._is_publishing and self._loop.now < end:
            for _ in range(self._rng.choice([1, 1, 3])):
                self.publish(session, self._rng.choice(destinations), connection)
            await asyncio.sleep(self._rng.choice([0.02, 0.1, 0.3]))

    async def _consume(self, queue: str, session: Session) -> None:
        rng = self._rng
        client = session.client

        def ack_source(tag: int, message: Message) -> None:
            if not client.is_closed:
                client.ack(tag)
                message.source_acks += 1

        def finish(tag: int, message: Message, body: bytes) -> None:
            if client.is_closed:
                return
            if queue == "work":  # A consumer moves a message: it acks after the confirm of the copy.
                message.copies += 1
                session.publish(MOVED_QUEUE, body, {}, lambda: ack_source(tag, message))
            elif rng.random() < REJECTED_SHARE.get(queue, 0):
                client.reject(tag, requeue=False)
            elif rng.random() < 0.1:
                client.reject(tag, requeue=True)
            else:
                client.ack(tag)
                message.acks += 1

        def on_message(tag: int, is_redelivered: bool, body: bytes) -> None:
            message = self._ledger.messages[message_id(body)]
            self._ledger.on_delivery(message, Delivery(self._loop.now, queue, session.epoch, is_redelivered))
            self._loop.call_later(rng.choice([0.001, 0.1, 0.6]), finish, tag, message, body)

        client.on_message = on_message
        await client.consume(queue, rng.choice([3, 10, 50]))
        end = self._loop.now + rng.uniform(2, SILENCE_TIMEOUT_S)
        while self._is_consuming and not client.is_closed and self._loop.now < end:
            await asyncio.sleep(0.25)
