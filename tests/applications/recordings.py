"""The reports of a real cluster during a run of the applications, as input for the alert catalog."""

from __future__ import annotations

import lzma
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from brokers.adapters.interfaces.clients import Consumer
from brokers.adapters.interfaces.cluster import Adapter
from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.domain.types import Queue

FOLDER: Final = Path(__file__).parents[1] / "data" / "recordings"
SAMPLE_INTERVAL_S: Final = 5
WARM_UP_S: Final = 60
DURATIONS_S: Final = {"incidents": 600, "healthy": 1800}
NODE_FIELDS: Final = (
    "unroutable_rate",
    "unroutable_exchanges",
    "expired_queues",
    "refusals",
    "connections",
    "channels",
)
"""The fields that depend on the applications. The others describe the machine."""


@dataclass
class Frame:
    node: dict[str, object]
    changed: list[Queue]
    removed: list[tuple[str, str]]
    consumers: list[Consumer]


@dataclass
class Recording:
    """The frames by their time in seconds, relative to the start of the faults."""

    frames: dict[int, Frame] = field(default_factory=dict)
    dead_letter_queues: list[DeadLetterQueue] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._queues: dict[tuple[str, str], Queue] = {}

    def add(self, at_s: int, cluster: Adapter) -> None:
        snapshot = cluster.latest_snapshot()
        before = self._queues
        self._queues = {
            queue.key: replace(queue, histograms={}, storage=None, confirm_latency=None, message_size=None)
            for queue in snapshot.application_queues
        }
        self.frames[at_s] = Frame(
            {name: getattr(snapshot.nodes[0], name) for name in NODE_FIELDS},
            [queue for key, queue in self._queues.items() if queue != before.get(key)],
            sorted(before.keys() - self._queues.keys()),
            list(cluster.clients().consumers().rows),
        )
        if at_s == 0:
            self.dead_letter_queues = list(cluster.dead_letters().queues())

    def save(self, name: str) -> None:
        content = {"frames": self.frames, "dead_letter_queues": self.dead_letter_queues}
        (FOLDER / f"{name}.json.xz").write_bytes(lzma.compress(msgspec.json.encode(content)))


@cache
def load(name: str) -> Recording:
    return msgspec.json.decode(lzma.decompress((FOLDER / f"{name}.json.xz").read_bytes()), type=Recording)
