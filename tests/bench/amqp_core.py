"""Measure the AMQP hot paths without a broker behind them, in microseconds per message.

    python -m tests.bench.amqp_core [body size in bytes, default 1024]

Prints the best of several rounds. Asserts nothing.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from time import perf_counter

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.client import ClientChannel, ClientConsumer, Delivery, Outcome
from tests.unit.engine.amqp.recording import AmqpDriver, open_client, publish, route

ROUNDS = 7
READ_SIZE_BYTES = 65536


class Sink:
    """A publish target and queue that do nothing."""

    name = "q"

    def publish(
        self, channel: ClientChannel, tag: int, route: bytes, header: bytes, body: bytes, mandatory: bool
    ) -> None:
        """Drop the message."""

    def settle(self, consumer: ClientConsumer, positions: Sequence[int], outcome: Outcome) -> None:
        """Ignore the settlement."""

    def commit_settlements(self, done: Callable[[bool], None]) -> None:
        done(True)

    def limit(self, consumer: ClientConsumer, on_applied: Callable[[], None] | None = None) -> None:
        """Ignore the limit."""


def best_us_per_message(run: Callable[[], float], messages: int) -> float:
    return min(run() for _ in range(ROUNDS)) / messages * 1e6


def time_receive(client: AmqpDriver, stream: bytes, chunk: int) -> float:
    chunks = [stream[offset : offset + chunk] for offset in range(0, len(stream), chunk)]
    receive = client.connection.receive
    take = client.connection.take_output
    started = perf_counter()
    for piece in chunks:
        receive(piece, 0.0)
        take()
    return perf_counter() - started


def bench_publish(size: int, properties: BasicProperties, messages: int = 10_000) -> float:
    client = open_client(1)
    client.exchange(m.ConfirmSelect())
    client.connection.routes[route("", "bench")] = Sink()
    stream = publish(1, b"x" * size, routing_key="bench", properties=properties) * messages
    return best_us_per_message(lambda: time_receive(client, stream, READ_SIZE_BYTES), messages)


def create_consumer(client: AmqpDriver) -> Consumer:
    client.exchange(m.BasicConsume("q", "ctag1.0123456789abcdef"))
    consumer = client.broker.consumers[0]
    consumer.queue = Sink()
    return consumer


def bench_deliver(size: int, *, spread: int = 1, messages: int = 10_000, batch: int = 50) -> float:
    """Measure deliveries. If ``spread`` is above 1, consecutive bodies differ in length."""
    client = open_client(1)
    consumer = create_consumer(client)
    bodies = [b"x" * (size + n) for n in range(spread)]
    headers = [encode_header(BasicProperties(delivery_mode=2), len(body)) for body in bodies]
    plan: list[list[Delivery]] = [
        [
            (offset + n, False, bytes(bytearray(route("", "bench"))), headers[n % spread], bodies[n % spread])
            for n in range(batch)
        ]
        for offset in range(0, messages, batch)
    ]

    def run() -> float:
        started = perf_counter()
        for deliveries in plan:
            consumer.deliver(deliveries)
            b"".join(client.connection.take_output())
        elapsed = perf_counter() - started
        client.connection.channels[1].unacked.clear()
        return elapsed

    return best_us_per_message(run, messages)


def bench_ack(multiple: int, messages: int = 10_000) -> float:
    client = open_client(1)
    consumer = create_consumer(client)
    channel = client.connection.channels[1]
    header = encode_header(BasicProperties(), 1)

    def run() -> float:
        first = channel.delivered + 1
        consumer.deliver([(n, False, route("", "bench"), header, b"x") for n in range(messages)])
        client.connection.take_output()
        stream = b"".join(
            method_frame(1, m.BasicAck(tag, multiple > 1))
            for tag in range(first + multiple - 1, first + messages, multiple)
        )
        return time_receive(client, stream, 50 * 21)

    return best_us_per_message(run, messages)


def main() -> None:
    size = int(sys.argv[1]) if len(sys.argv) > 1 else 1024
    headers = BasicProperties(delivery_mode=2, content_type="text/plain")
    print(f"{size}-byte bodies, best of {ROUNDS}, us per message")
    print(f"publish, parsed from {READ_SIZE_BYTES // 1024} KiB reads   {bench_publish(size, headers):6.2f}")
    print(f"deliver, batches of 50             {bench_deliver(size):6.2f}")
    print(f"deliver, bodies of many lengths    {bench_deliver(size, spread=50):6.2f}")
    print(f"ack, one by one                    {bench_ack(1):6.2f}")
    print(f"ack, multiple of 50                {bench_ack(50):6.2f}")


if __name__ == "__main__":
    main()
