"""A virtual switch between test machines. Each direction of each link has its own delay and packet loss.

A process forwards packets between the machines' TAP devices, because not every kernel has netem.
"""

from __future__ import annotations

import fcntl
import os
import random
import select
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from multiprocessing import get_context
from multiprocessing.sharedctypes import RawArray
from typing import Final

from brokers.embedded.supervisor.child import terminate_with_parent

_TUNSETIFF: Final = 0x400454CA
_TAP = 0x0002
_NO_HEADER = 0x1000
_MAX_PACKET_BYTES: Final = 1 << 16
_BATCH_PACKETS: Final = 64
"""The maximum number of packets read from one machine before the others get a turn."""


def mac_address(port: int) -> str:
    """Return the MAC address of the device on a port. The switch forwards by its last byte."""
    return f"02:00:00:00:00:{port:02x}"


class Switch:
    """A switch that creates a TAP device and a port for each name in ``devices``."""

    def __init__(self, devices: list[str]) -> None:
        self._taps = [_tap(name) for name in devices]
        link_count = len(devices) ** 2
        self._delays = RawArray("d", link_count)
        self._losses = RawArray("d", link_count)
        bind_to_parent = terminate_with_parent()
        self._process = get_context("fork").Process(target=self._forward, args=(bind_to_parent,), daemon=True)

    def start(self) -> None:
        """Start forwarding packets."""
        self._process.start()
        for tap in self._taps:
            os.close(tap)

    def stop(self) -> None:
        """Stop forwarding packets."""
        self._process.kill()
        self._process.join()

    def set_link(self, source: int, target: int, *, delay: float = 0.0, loss: float = 0.0) -> None:
        """Set the ``delay`` in seconds and the ``loss`` ratio for packets from port ``source`` to ``target``."""
        link = source * len(self._taps) + target
        self._delays[link] = delay
        self._losses[link] = loss

    def _forward(self, bind_to_parent: Callable[[], None]) -> None:
        bind_to_parent()
        taps = self._taps
        all_ports = range(len(self._taps))
        in_flight: list[tuple[float, int, int, bytes]] = []
        order = count()
        while True:
            pause = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
            for tap in select.select(taps, [], [], pause)[0]:
                source = taps.index(tap)
                for _ in range(_BATCH_PACKETS):
                    try:
                        packet = os.read(tap, _MAX_PACKET_BYTES)
                    except OSError:  # No packet is pending, or the device was removed.
                        break
                    now = time.monotonic()
                    for target in all_ports if packet[0] & 1 else (packet[5],):
                        link = source * len(taps) + target
                        if target != source and random.random() >= self._losses[link]:
                            heappush(in_flight, (now + self._delays[link], next(order), target, packet))
            now = time.monotonic()
            while in_flight and in_flight[0][0] <= now:
                _, _, target, packet = heappop(in_flight)
                with suppress(OSError):  # The target's buffer is full, or its device was removed.
                    os.write(taps[target], packet)


def _tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP | _NO_HEADER))
    return tap
