"""Publishers and consumers that record their history, and the consistency check of that history.

Clients reconnect to the next node when theirs fails. Messages are numbered per channel, which is the scope of
the ordering guarantee: messages from a dead node may still be in flight after their publisher has
reconnected. Unconfirmed messages are not resent, so each number is published at most once.
"""

from __future__ import annotations

import contextlib
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count, pairwise

from tests.bench.rawclient import RawClient, method
from tests.timeouts import WAIT_TIMEOUT_S

CONFIRM_WINDOW = 100
PREFETCH = 100


@dataclass
class History:
    """The recorded history. A key is (channel, number); a delivery is (key, redelivered, consumer session)."""

    attempted: set[tuple[int, int]] = field(default_factory=set)
    acked: set[tuple[int, int]] = field(default_factory=set)
    nacked: set[tuple[int, int]] = field(default_factory=set)
    deliveries: list[tuple[tuple[int, int], bool, int]] = field(default_factory=list)
    confirm_times: list[float] = field(default_factory=list)
    reconnects: int = 0
    problems: list[str] = field(default_factory=list)

    def longest_gap(self) -> float:
        """Return the longest time between two confirms, in seconds."""
        times = sorted(self.confirm_times)
        return max((b - a for a, b in pairwise(times)), default=0.0)

    def check(self) -> dict[str, int]:
        """Assert that no message was lost, fabricated, reordered, or duplicated without the flag. Return counts."""
        assert not self.problems, self.problems
        delivered = Counter(key for key, _, _ in self.deliveries)
        lost = self.acked - set(delivered)
        assert not lost, f"{len(lost)} confirmed messages were lost, e.g. {sorted(lost)[:5]}"
        phantoms = set(delivered) - self.attempted
        assert not phantoms, (
            f"{len(phantoms)} messages were delivered but never published, e.g. {sorted(phantoms)[:5]}"
        )
        # A consumer whose node died may read its last deliveries after they were redelivered to others. The
        # invariant is that at most one delivery lacks the redelivered flag.
        first_deliveries = Counter(key for key, redelivered, _ in self.deliveries if not redelivered)
        unflagged = [key for key, count in first_deliveries.items() if count > 1]
        assert not unflagged, (
            f"{len(unflagged)} messages were duplicated without the redelivered flag, e.g. "
            f"{sorted(unflagged)[:5]}"
        )
        last: dict[tuple[int, int], int] = {}
        for key, redelivered, session in self.deliveries:
            stream = (key[0], session)
            number = key[1]
            if not redelivered:
                assert number > last.get(stream, -1), f"{key} was delivered after {last[stream]}"
                last[stream] = number
        return {
            "confirmed": len(self.acked),
            "delivered": len(self.deliveries),
            "duplicates": len(self.deliveries) - len(delivered),
            "reconnects": self.reconnects,
        }


class Traffic:
    """Runs publishers and consumers of one queue in threads until they are stopped."""

    def __init__(self, queue: str, connect: Callable[[int], RawClient] = RawClient) -> None:
        self.queue = queue
        self._connect = connect
        self.history = History()
        self.window = CONFIRM_WINDOW
        """The maximum number of unconfirmed messages per publisher."""
        self._stop_publishing = threading.Event()
        self._stop_consuming = threading.Event()
        self._publishers: list[threading.Thread] = []
        self._consumers: list[threading.Thread] = []
        self._lock = threading.Lock()
        self._channels = count()
        self._delivered_keys: set[tuple[int, int]] = set()
        """The keys of the deliveries that ``finish`` has checked so far."""
        self._checked_deliveries = 0

    def publish(self, ports: list[int], *, pause: float = 0.05) -> None:
        """Start a publisher that prefers the first of ``ports`` and sleeps ``pause`` seconds after each window."""
        self._start(self._publishers, lambda: self._publish(ports, pause))

    def consume(self, ports: list[int]) -> None:
        """Start a consumer that prefers the first of ``ports``."""
        self._start(self._consumers, lambda: self._consume(ports))

    def _start(self, threads: list[threading.Thread], run: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                run()
            except Exception as error:
                self.history.problems.append(repr(error))
                raise

        thread = threading.Thread(target=guarded, daemon=True)
        threads.append(thread)
        thread.start()

    def confirmed(self) -> int:
        """Return the number of messages confirmed so far."""
        return len(self.history.acked)

    def stop_publishing(self, timeout: float = WAIT_TIMEOUT_S) -> None:
        """Stop publishing and wait for outstanding confirms."""
        self._stop_publishing.set()
        for thread in self._publishers:
            thread.join(timeout)

    def finish(
        self, timeout: float = WAIT_TIMEOUT_S, is_queue_empty: Callable[[], bool] = lambda: True
    ) -> History:
        """Stop all clients once every confirmed message is delivered and ``is_queue_empty()``.

        Return the history.
        """
        self.stop_publishing(timeout)
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            if self._all_delivered() and is_queue_empty():
                break
            time.sleep(0.05)
        self._stop_consuming.set()
        for thread in self._consumers:
            thread.join(timeout)
        return self.history

    def _all_delivered(self) -> bool:
        new = self.history.deliveries[self._checked_deliveries :]
        self._checked_deliveries += len(new)
        self._delivered_keys.update(key for key, _, _ in new)
        with self._lock:
            return (
                len(self._delivered_keys) >= len(self.history.acked)
                and self.history.acked <= self._delivered_keys
            )

    # -- publishers -----------------------------------------------------------------------------------

    def _publish(self, ports: list[int], pause: float) -> None:
        attempt = 0
        while not self._stop_publishing.is_set():
            with contextlib.suppress(OSError, RuntimeError, ConnectionError):
                client = self._connect(ports[attempt % len(ports)])
                client.socket.settimeout(WAIT_TIMEOUT_S)
                with contextlib.closing(client.socket):
                    client.confirm()
                    self._publish_on(client, next(self._channels), pause)
                    continue
            attempt += 1
            self.history.reconnects += 1
            time.sleep(0.02)

    def _publish_on(self, client: RawClient, channel: int, pause: float) -> None:
        tags: set[int] = set()
        tag = 0
        try:
            while True:
                stopping = self._stop_publishing.is_set()
                if stopping and not tags:
                    return
                frames = []
                new_keys = []
                while len(tags) < self.window and not stopping:
                    tag += 1
                    tags.add(tag)
                    new_keys.append((channel, tag))
                    frames.append(client.publish_frames(self.queue, struct.pack(">IQ", channel, tag)))
                with self._lock:
                    self.history.attempted.update(new_keys)
                client.socket.sendall(b"".join(frames))
                self._read_confirms(client, channel, tags)
                time.sleep(pause)
        except OSError:
            raise ConnectionError from None

    def _read_confirms(self, client: RawClient, channel: int, tags: set[int]) -> None:
        for kind, payload in client.frames():
            if kind != 1 or payload[:4] not in (b"\x00\x3c\x00\x50", b"\x00\x3c\x00\x78"):
                if kind == 1:
                    raise ConnectionError(f"unexpected method {payload!r}")
                continue
            tag, multiple = struct.unpack_from(">QB", payload, 4)
            settled = {t for t in tags if t <= tag} if multiple & 1 else {tag}
            outcome_set = self.history.acked if payload[3] == 0x50 else self.history.nacked
            now = time.monotonic()
            with self._lock:
                outcome_set.update((channel, t) for t in settled)
                self.history.confirm_times.append(now)
            tags -= settled

    # -- consumers ------------------------------------------------------------------------------------

    def _consume(self, ports: list[int]) -> None:
        attempt = 0
        while not self._stop_consuming.is_set():
            with contextlib.suppress(OSError, RuntimeError, ConnectionError):
                client = self._connect(ports[attempt % len(ports)])
                with contextlib.closing(client.socket):
                    client.consume(self.queue, PREFETCH)
                    client.socket.settimeout(0.2)
                    self._consume_on(client)
            attempt += 1
            time.sleep(0.02)

    def _consume_on(self, client: RawClient) -> None:
        tag = 0
        head: tuple[int, bool] | None = None
        while not self._stop_consuming.is_set():
            try:
                frames = client.frames()
            except TimeoutError:
                continue
            for kind, payload in frames:
                if kind == 1 and payload[:4] == b"\x00\x3c\x00\x3c":
                    head = struct.unpack_from(">Q?", payload, 5 + payload[4])
                elif kind == 1:
                    raise ConnectionError(f"unexpected method {payload!r}")
                elif kind == 3 and head is not None:
                    publisher, number = struct.unpack(">IQ", payload)
                    tag, redelivered = head
                    with self._lock:
                        self.history.deliveries.append(
                            (
                                (publisher, number),
                                redelivered,
                                client.socket.fileno() * 100_000 + client.socket.getsockname()[1],
                            )
                        )
            if tag:
                client.socket.sendall(method(60, 80, struct.pack(">QB", tag, 1)))
                tag = 0
