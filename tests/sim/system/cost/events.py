"""The events that cost a node time, and their readable trace."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple


class EventType(Enum):
    WAKEUP = "wakeup"
    """The event loop reads from a socket, or runs the timers of one point in time."""
    SYNCED = "synced"
    """The event loop learns that a sync has ended. On a fast disk it has waited for that, and is not woken."""
    TURN = "turn"
    SEND = "send"
    SYNC = "sync"


class Event(NamedTuple):
    time_s: float
    node: str
    type: EventType
    detail: str
    recipient: str = ""


def _describe(events: Iterable[Event]) -> Iterator[str]:
    """Yield the lines for the events of one node at one time. What it sends comes last, by recipient."""
    sent = defaultdict(list)
    for event in events:
        if event.type is EventType.SEND:
            sent[event.recipient].append(event.detail)
        elif event.type is EventType.TURN:
            yield f"    turn for {event.detail}"
        else:
            yield f"{'*' if event.type is EventType.WAKEUP else ' '} {event.detail}"
    for recipient, messages in sorted(sent.items()):
        yield f"    -> {recipient}: {', '.join(messages)}"


def format_trace(events: list[Event]) -> str:
    """Return the events as text, in order of time and node. An asterisk marks each wakeup."""
    get_key = attrgetter("time_s", "node")
    lines = []
    for (time_s, node), simultaneous in groupby(sorted(events, key=get_key), get_key):
        heading = f"{1000 * (time_s - events[0].time_s):3.0f} ms  {node}"
        for line in _describe(simultaneous):
            lines.append(f"{heading:15}{line}\n")
            heading = ""
    return "".join(lines)
