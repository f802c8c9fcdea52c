"""Every timeout and limit that can close, cancel, expire or refuse something, on both brokers.

``python -m tests.peers.boundaries.table`` writes the tables into docs/reference/boundaries.md.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from brokers.embedded.engine.node.clocks import MAX_TICK_GAP_S
from tests.peers.boundaries import probes
from tests.peers.boundaries.clients import Ports
from tests.timeouts import WAIT_TIMEOUT_S

PAGE: Final = Path(__file__).parents[3] / "docs/reference/boundaries.md"
KIB = 1 << 10
MIB = 1 << 20
TEN_YEARS_MS: Final = 315_360_000_000
CLOCK_RESOLUTION_S: Final = MAX_TICK_GAP_S
"""A node reads the time once per event loop iteration, so input during a long one gets an earlier timestamp."""
STARTUP_ALLOWANCE_S: Final = 2.0
"""RabbitMQ loads the code of a protocol at its first use, before it starts the timer."""
PHASE_TOLERANCE: Final = 0.15
"""The fraction by which a probe may miss RabbitMQ's most lenient phase."""


@dataclass(frozen=True)
class Timeout:
    """A timeout in seconds. ``reason`` is required if this broker is stricter."""

    name: str
    rabbitmq: tuple[float, float]
    """The earliest and the latest time, depending on the phase of its periodic check."""
    here: float
    measure: Callable[[Ports, float], float]
    reason: str = ""

    @property
    def is_stricter(self) -> bool:
        return self.here < self.rabbitmq[1]

    def check_here(self, ports: Ports) -> None:
        elapsed_s = self.measure(ports, self.here + WAIT_TIMEOUT_S)
        assert self.here - CLOCK_RESOLUTION_S <= elapsed_s < inf, f"measured {elapsed_s:.2f} s"

    def check_rabbitmq(self, ports: Ports) -> None:
        latest_s = self.rabbitmq[1]
        max_s = (self.here if latest_s == inf else latest_s) * (1 + PHASE_TOLERANCE) + STARTUP_ALLOWANCE_S
        elapsed_s = self.measure(ports, max_s)
        print(f"{self.name}: {elapsed_s:.2f} s")
        assert elapsed_s >= latest_s * (1 - PHASE_TOLERANCE), f"measured {elapsed_s:.2f} s"
        assert elapsed_s < inf or latest_s == inf, f"nothing happened within {max_s:.2f} s"

    def cells(self) -> tuple[str, ...]:
        rabbitmq = " to ".join(f"{seconds:g}" for seconds in dict.fromkeys(self.rabbitmq))
        return (
            self.name,
            "Never" if inf in self.rabbitmq else f"{rabbitmq} s",
            f"{self.here:g} s",
            self.reason,
        )


@dataclass(frozen=True)
class Limit:
    """The largest accepted amount. ``reason`` is required if this broker is stricter."""

    name: str
    rabbitmq: int | None
    """None if RabbitMQ accepts more than this broker, and has no limit of this kind."""
    here: int
    use: Callable[[Ports, int], None]
    reason: str = ""
    is_encodable_above: bool = True
    """False if the protocol cannot express a larger amount."""

    @property
    def is_stricter(self) -> bool:
        return self.rabbitmq is None or self.here < self.rabbitmq

    def check_here(self, ports: Ports) -> None:
        self.use(ports, self.here)
        if self.is_stricter:
            self._check_refused(ports, self.here + 1)

    def check_rabbitmq(self, ports: Ports) -> None:
        self.use(ports, self.rabbitmq or self.here + 1)
        if self.rabbitmq is not None and self.is_encodable_above:
            self._check_refused(ports, self.rabbitmq + 1)

    def _check_refused(self, ports: Ports, amount: int) -> None:
        try:
            self.use(ports, amount)
        except ConnectionError:
            return
        raise AssertionError(f"{amount} is accepted")

    def cells(self) -> tuple[str, ...]:
        return (
            self.name,
            "No limit" if self.rabbitmq is None else f"{self.rabbitmq:,}",
            f"{self.here:,}",
            self.reason,
        )


PARSING: Final = "A node parses it in one step, during which its other clients wait."
METADATA: Final = "Every node stores them in memory, and in each snapshot of the metadata."
ROUTING: Final = "A node routes a message in one step, during which its other clients wait."
UNAUTHENTICATED: Final = "An unauthenticated client must not hold a connection slot for long."

TIMEOUTS: Final = (
    Timeout("TLS handshake", (5, 5), 5, partial(probes.silent_login, "amqp_tls")),
    Timeout("AMQP login", (10, 10), 10, partial(probes.silent_login, "amqp")),
    Timeout("MQTT login", (10, 10), 10, partial(probes.silent_login, "mqtt")),
    Timeout("STOMP login", (10, 10), 10, partial(probes.silent_login, "stomp")),
    Timeout("Login over WebSocket", (60, 66), 10, probes.silent_websocket_login, UNAUTHENTICATED),
    Timeout("AMQP client is silent, with a heartbeat of 4 s", (8, 12), 12, probes.amqp_heartbeat),
    Timeout("MQTT client is silent, with a keep alive of 4 s", (6, 9), 9, probes.mqtt_keep_alive),
    Timeout("STOMP client is silent, with a heart-beat of 4 s", (8, 12), 12, probes.stomp_heartbeat),
    Timeout("AMQP client does not answer `connection.close`", (30, 30), 30, probes.unanswered_close),
    Timeout("AMQP delivery is unacked, with a consumer timeout of 1 s", (1, 61), 61, probes.amqp_unacked),
    Timeout("STOMP delivery is unacked, with a consumer timeout of 1 s", (1, 61), 61, probes.stomp_unacked),
    Timeout(
        "MQTT delivery is unacked, with a consumer timeout of 1 s",
        (inf, inf),
        61,
        probes.mqtt_unacked,
        "Sessions share their queues, so one unacked message would retain the log entries of other clients.",
    ),
    Timeout(
        "Classic queue is unused, with `x-expires` of 5 s", (5, 5), 5, partial(probes.unused_queue, "classic")
    ),
    Timeout(
        "Quorum queue is unused, with `x-expires` of 5 s", (5, 10), 10, partial(probes.unused_queue, "quorum")
    ),
)

LIMITS: Final = (
    Limit("AMQP frame payload before the login, in bytes", 8 * KIB, 8 * KIB, probes.login_frame),
    Limit("AMQP frame payload, in bytes", 128 * KIB, 128 * KIB, probes.body_frame),
    Limit("AMQP message body, in bytes", 16 * MIB, 16 * MIB, probes.message_size),
    Limit("AMQP properties and headers, in bytes", 128 * KIB, 128 * KIB, probes.header_size),
    Limit("Values in the headers, including nested ones", None, 16_384, probes.header_values, PARSING),
    Limit("Nesting of the headers", None, 128, probes.header_depth, "Deeper tables can exhaust the stack."),
    Limit("Routing keys in `CC` and `BCC`", None, 1024, probes.cc_keys, ROUTING),
    Limit("`#` wildcards in a binding key", None, 2, probes.hash_wildcards, ROUTING),
    Limit("Channels per connection", 2047, 2047, probes.channels),
    Limit(
        "Consumers per channel",
        None,
        10_000,
        probes.consumers,
        "Some channel methods visit all of them in one step.",
    ),
    Limit("Queue name, in bytes", 255, 255, probes.queue_name, is_encodable_above=False),
    Limit("Values in the arguments of a queue", None, 256, probes.argument_values, METADATA),
    Limit("Arguments of a queue, in bytes of JSON", None, 8 * KIB, probes.argument_size, METADATA),
    Limit("`expiration`, in ms", TEN_YEARS_MS, TEN_YEARS_MS, probes.expiration),
    Limit(
        "`x-message-ttl`, in ms", TEN_YEARS_MS, TEN_YEARS_MS, partial(probes.queue_argument, "x-message-ttl")
    ),
    Limit("`x-expires`, in ms", TEN_YEARS_MS, TEN_YEARS_MS, partial(probes.queue_argument, "x-expires")),
    Limit("`x-max-priority`", 255, 255, partial(probes.queue_argument, "x-max-priority")),
    Limit("Deliveries of a message in a quorum queue", 21, 21, probes.deliveries),
    Limit("Messages in a classic queue that rejects above 5", 5, 5, partial(probes.full_queue, "classic")),
    Limit(
        "Messages in a quorum queue that rejects above 5",
        6,
        5,
        partial(probes.full_queue, "quorum"),
        "The limit is the same for all queue types. A publisher must handle the nack on both brokers.",
    ),
    Limit("MQTT CONNECT packet, in bytes", 64 * KIB, 64 * KIB, probes.mqtt_connect_size),
    Limit("MQTT PUBLISH packet, in bytes", 16 * MIB, 16 * MIB, probes.mqtt_publish_size),
    Limit(
        "MQTT client ID, in bytes",
        None,
        233,
        probes.mqtt_client_id,
        "Permissions apply to a queue name that contains the ID, and a name has at most 255 bytes.",
    ),
    Limit("MQTT topic, in bytes", None, 255, probes.mqtt_topic, "A topic is stored as an AMQP routing key."),
    Limit("MQTT topic aliases", 16, 16, probes.mqtt_topic_alias),
    Limit("MQTT properties per packet", None, 1024, probes.mqtt_properties, PARSING),
    Limit("MQTT topic filters per packet", None, 1024, probes.mqtt_filters, PARSING),
    Limit("STOMP frame, in bytes", 4 * MIB, 4 * MIB, probes.stomp_frame_size),
    Limit(
        "STOMP command and headers, in bytes",
        None,
        64 * KIB,
        probes.stomp_head_size,
        "An AMQP consumer must receive the headers in one frame.",
    ),
    Limit("STOMP headers per frame", None, 1000, probes.stomp_headers, PARSING),
    Limit(
        "STOMP `receipt`, in characters",
        None,
        1024,
        probes.stomp_receipt,
        "A node holds each receipt in memory until the message is stored.",
    ),
)


def find_mismatches(checks: dict[str, Callable[[], None]]) -> list[str]:
    """Run the checks concurrently, and describe those that fail."""
    with ThreadPoolExecutor(len(checks)) as pool:
        futures = {name: pool.submit(check) for name, check in checks.items()}
    return [f"{name}: {future.exception()!r}" for name, future in futures.items() if future.exception()]


def update_page(text: str) -> str:
    """Replace the rows of the page's generated tables."""
    tables: dict[str, Sequence[Timeout | Limit]] = {"Timeout": TIMEOUTS, "Limit": LIMITS}
    for title, rows in tables.items():
        table = re.search(rf"^\| {title} \|.*\n.*\n((?:\|.*\n)*)", text, re.MULTILINE)
        assert table is not None, f"the page has no table with the column {title}"
        lines = "".join(f"| {' | '.join(row.cells()).rstrip()} |\n" for row in rows)
        text = text[: table.start(1)] + lines + text[table.end(1) :]
    return text


if __name__ == "__main__":
    PAGE.write_text(update_page(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
