"""A complete node in the test's process, on virtual time, with clients that need no socket."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.connection_limiter import Admission
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.node.listeners.amqp import AmqpSocket
from brokers.embedded.engine.node_process import Node
from tests.cluster.harness import free_base_port
from tests.unit import virtual_time
from tests.unit.engine.amqp.recording import handshake, split_frames
from tests.unit.virtual_time import until


async def declare(node: Node, queue: str) -> None:
    """Declare a durable queue."""
    declared = asyncio.Event()
    node.broker.topology.administer("/", m.QueueDeclare(queue, durable=True), lambda answer: declared.set())
    await declared.wait()


async def node_with_queues(folder: Path, count: int) -> Node:
    """Start a single node with ``count`` queues that hold one message each. Its disk takes no virtual time."""
    config = ClusterConfig.ensure(folder, 1, free_base_port(1))
    loop = virtual_time.get_loop()
    node = Node(config, config.nodes[0], loop)
    log_writer = node.replication.log._writer
    loop.pause_clock_while(lambda: log_writer._worker.is_alive() and not log_writer._is_sleeping)
    await node.start()
    for number in range(count):
        await declare(node, f"q{number}")
    for info in list(node.service.metadata.state.queues()):
        node.queues.proxy(info).publishes.add(None, 0, b"\0\1q", b"\0<\0\0" + bytes(10), b"body")
    while any(not replica.state.messages for replica in node.queues.replicas.values()):
        await asyncio.sleep(0)
    return node


class AttachedTransport(asyncio.Transport):
    """The client's end of a connection to ``node``. ``accept`` creates the node's end."""

    def __init__(
        self, node: Node, accept: Callable[[Admission], AmqpSocket], host: str = "127.0.0.1"
    ) -> None:
        super().__init__({"peername": (host, 5)})
        admission = node.listener.limiter.admit(host, self.abort)
        assert admission is not None
        self.socket = accept(admission)
        self.socket.connection_made(self)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return True  # The node then leaves reading and closing to the test.


class AmqpClient(AttachedTransport):
    """An AMQP client that uses channel 1."""

    def __init__(self, node: Node, host: str = "127.0.0.1") -> None:
        self.received: list[m.Method] = []
        super().__init__(node, node.listener.accept, host)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.received += [
            m.decode_method(payload) for kind, _, payload in split_frames(bytes(data)) if kind == 1
        ]

    def send(self, *items: m.Method | bytes) -> None:
        frames = (item if isinstance(item, bytes) else method_frame(1, item) for item in items)
        self.socket.data_received(b"".join(frames))

    async def expect(self, kind: type[m.Method]) -> Any:
        await until(lambda: any(isinstance(method, kind) for method in self.received))
        method = next(method for method in self.received if isinstance(method, kind))
        self.received.remove(method)
        return method

    async def call(self, *methods: m.Method) -> None:
        for method in methods:
            self.send(method)
            await self.expect(getattr(m, f"{type(method).__name__}Ok"))


class Broker:
    """A single node with its control API."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.api = node.api

    async def connect(self) -> AmqpClient:
        client = AmqpClient(self.node)
        client.send(handshake(), m.ChannelOpen())
        await client.expect(m.ChannelOpenOk)
        return client

    async def call(self, method: str, **params: object) -> Any:
        return await self.api.call(method, {"vhost": "/", **params})

    def messages(self, queue: str) -> int:
        vhost = self.node.service.metadata.state.vhosts["/"]
        info = vhost.queues.get(queue) or vhost.delay_queues[queue]
        return self.node.queues.replicas[info.group].state.messages


Scenario = Callable[[Broker], Awaitable[None]]
Run = Callable[[Scenario], None]


def run_scenario(folder: Path, scenario: Scenario) -> None:
    """Run ``scenario`` on a new node whose data directory is ``folder``. Fail if the node has a fatal error."""

    async def main() -> None:
        node = await node_with_queues(folder, 0)
        try:
            await scenario(Broker(node))
            assert not node.scheduler.failed.done()
        finally:
            await node.stop()

    virtual_time.run(main())
