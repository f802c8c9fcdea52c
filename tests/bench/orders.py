"""JSON messages of 1 KiB for the browsing benchmark, and clients that publish them."""

from __future__ import annotations

import json
import random
import struct
import time
from collections.abc import Sequence
from functools import cache
from typing import Final

from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.messages.dead_lettering import build_dead_letter
from tests.bench.backups import ACK, METHOD
from tests.bench.load import MeasurementError
from tests.bench.rawclient import RawClient, publish

BODY_BYTES: Final = 1024
WINDOW: Final = 500
"""Max unconfirmed messages, as in the pipelined workloads of ``make bench``."""
BULK_WINDOW: Final = 20_000
VARIANTS: Final = 100
PLACEHOLDER: Final = "ORD-#########"
FLAGS_OFFSET: Final = 12


def order_id(number: int) -> str:
    return f"ORD-{number:09d}"


@cache
def _body(variant: int) -> bytes:
    noise = random.Random(variant)
    items = [
        {"sku": noise.randbytes(8).hex(), "quantity": noise.randrange(9), "price": noise.randrange(9999)}
        for _ in range(14)
    ]
    order = {"order": PLACEHOLDER, "customer": f"customer-{variant:03d}", "items": items, "note": ""}
    return json.dumps({**order, "note": "n" * (BODY_BYTES - len(json.dumps(order)))}).encode()


def _template(queue: str, variant: int, rejected_by: Sequence[str]) -> list[bytes]:
    """Return the frames of a message, split at its ID. The ID also makes each table of headers unique."""
    headers: dict[str, object] = {"tenant": "a", "request": PLACEHOLDER}
    properties = BasicProperties("application/json", None, headers, 2, message_id=PLACEHOLDER)
    header = encode_header(properties, BODY_BYTES)
    if rejected_by:
        source = rejected_by[variant % len(rejected_by)]
        seconds = int(time.time()) - variant
        route = join_route("", source)
        header = build_dead_letter(
            route, header, queue=source, reason="rejected", seconds=seconds, exchange="", key=queue
        ).header
    return publish(queue, header[FLAGS_OFFSET:], _body(variant)).split(PLACEHOLDER.encode())


def publish_orders(port: int, queue: str, numbers: range, rejected_by: Sequence[str] = ()) -> float:
    """Publish with pipelined confirms, and return the messages per second.

    With ``rejected_by``, the messages are dead letters of these queues in turn.
    """
    templates = [_template(queue, variant, rejected_by) for variant in range(VARIANTS)]
    return publish_pipelined(port, queue, templates, numbers, WINDOW)


def publish_small_orders(port: int, queue: str, numbers: range) -> float:
    """Publish messages that have little more than a ``message_id``, as fast as possible."""
    body = b'{"total":42}'
    header = encode_header(BasicProperties(delivery_mode=2, message_id=PLACEHOLDER), len(body))
    template = publish(queue, header[FLAGS_OFFSET:], body).split(PLACEHOLDER.encode())
    return publish_pipelined(port, queue, [template] * VARIANTS, numbers, BULK_WINDOW)


def publish_pipelined(
    port: int, queue: str, templates: list[list[bytes]], numbers: range, window: int
) -> float:
    client = RawClient(port)
    with client.socket:
        client.confirm()
        sent = confirmed = 0
        started = time.perf_counter()
        while confirmed < len(numbers):
            batch = numbers[sent : confirmed + window]
            client.socket.sendall(b"".join(order_id(n).encode().join(templates[n % VARIANTS]) for n in batch))
            sent += len(batch)
            for kind, payload in client.frames():
                if kind != METHOD or payload[:4] != ACK:
                    raise MeasurementError(f"expected a confirm from {queue}, got {payload!r}")
                tag, is_multiple = struct.unpack_from(">QB", payload, 4)
                confirmed = tag if is_multiple else confirmed + 1
        return len(numbers) / (time.perf_counter() - started)


def measure_p99_ms(port: int, queue: str, seconds: float) -> float:
    """Return the p99 latency of a client that waits for each confirm."""
    client = RawClient(port)
    latencies = []
    with client.socket:
        client.confirm()
        frames = client.publish_frames(queue, _body(0))
        deadline = time.perf_counter() + seconds
        while (started := time.perf_counter()) < deadline:
            client.socket.sendall(frames)
            client.expect(60, 80)
            latencies.append(time.perf_counter() - started)
            time.sleep(0.002)
    return 1000 * sorted(latencies)[int(0.99 * len(latencies))]
