"""Simulates consumers that read nothing during long tasks, and the ways in which their connections end.

The queues have a delivery limit of 0, so a message that uses one delivery attempt disappears.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from pathlib import Path

from brokers.system.environment import env
from tests.sim.system.clients import Arguments, Client, ConnectionClosed
from tests.sim.system.loop import Loop
from tests.sim.system.network import Network
from tests.sim.system.swarm.protocols import MqttClient, StompClient
from tests.sim.system.world import PORT, Violation, World

PORTS = {Client: PORT, MqttClient: 11_883, StompClient: 11_613}
ARGUMENTS: Arguments = {"x-queue-type": "quorum", "x-delivery-limit": 0}
TASK_RANGE_S = 20, 45
BACKLOG_BYTES = 4 << 20
ENDINGS = ("crash", "consumer timeout", "forced close", "shutdown")


async def fill(world: World, exchange: str, key: str, size: int) -> int:
    """Publish more than a socket's buffers hold, and return the number of messages."""
    publisher = await Client.connect(PORT)
    count = BACKLOG_BYTES // size
    confirmed = set[int]()
    publisher.on_confirm = lambda tag, multiple, is_acked: confirmed.add(tag)
    await publisher.confirm()
    for number in range(count):
        publisher.publish_to(exchange, key, (b"%d" % number).ljust(size), {"x-mqtt-publish-qos": 1}, 0)
    await world.until(lambda: count in confirmed, f"the messages for {key} are confirmed")
    return count


async def check_slow_consumer(world: World, protocol: type[Client]) -> None:
    """Check that a consumer stays connected during a task, and gets each message once."""
    rng = world.rng
    name = protocol.__name__
    received = list[tuple[int, bool]]()
    client = await protocol.connect(PORTS[protocol] + rng.randrange(len(world.names)))

    def on_message(tag: int, is_redelivered: bool, body: bytes) -> None:
        received.append((int(body), is_redelivered))
        client.ack(tag)

    client.on_message = on_message
    if isinstance(client, MqttClient):
        await client.log_in(name, is_persistent=rng.random() < 0.5, keep_alive_s=60)
        await client.subscribe(name)
    else:
        await (await Client.connect(PORT)).declare(name, ARGUMENTS)
        await client.consume(name, rng.choice([0, 4, 100]))
    client.set_reading(False)
    count = await fill(
        world, "amq.topic" if protocol is MqttClient else "", name, rng.choice([16 << 10, 1 << 20])
    )
    await asyncio.sleep(rng.uniform(*TASK_RANGE_S))
    client.set_reading(True)
    await world.until(lambda: client.is_closed or len(received) >= count, f"{name} has its messages")
    client.check_open()
    if received != [(number, False) for number in range(count)]:
        raise Violation(f"{name} did not get each of {count} messages once: {received}")


async def check_attempts(world: World, ending: str) -> None:
    """Check that only a consumer's own failure uses attempts, and only those of messages that were sent."""
    name, other = world.rng.sample(world.names, 2)
    client = await Client.connect(world.config.node(name).amqp)
    await client.declare(ending, ARGUMENTS)
    await client.consume(ending, 0, {"x-consumer-timeout": 3000} if ending == "consumer timeout" else {})
    client.set_reading(False)
    count = await fill(world, "", ending, 1 << 20)
    await asyncio.sleep(1)
    if ending == "crash":
        client.close()
    elif ending == "forced close":
        world.nodes[name].broker.disconnect(lambda connection: True, "closed by an operator")
    elif ending == "shutdown":
        await world.shut_down(name)
    await asyncio.sleep(6 + (env.MQ_CONSUMER_TIMEOUT_GRACE / 1000 if ending == "consumer timeout" else 0))
    left = await (await Client.connect(world.config.node(other).amqp)).declare(ending, ARGUMENTS)
    if not (0 < left < count if ending in ("crash", "consumer timeout") else left == count):
        raise Violation(f"{left} of {count} messages are left after the {ending}")


async def run(world: World) -> None:
    for name in world.names:
        world.start(name)
    await world.until(world.is_ready, "all nodes are ready")
    await asyncio.gather(*(check_slow_consumer(world, protocol) for protocol in PORTS))
    for ending in ENDINGS:
        await check_attempts(world, ending)
    if world.errors.messages:
        raise Violation(world.errors.messages[0])


def run_seed(loop: Loop, network: Network, rng: random.Random, seed: int, home: Path) -> list[str]:
    os.environ.update(MQ_MQTT_PORT=str(PORTS[MqttClient]), MQ_STOMP_PORT=str(PORTS[StompClient]))
    world = World(loop, network, rng, home, 0)
    logging.getLogger("brokers").addHandler(world.errors)
    try:
        loop.run(run(world))
    except (Violation, ConnectionClosed) as error:
        print(f"seed {seed}: {error!r}")
        return ["slow-consumers"]
    return []
