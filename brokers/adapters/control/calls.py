"""Helpers for calling the embedded cluster's nodes."""

from __future__ import annotations

from typing import Protocol, TypedDict

from brokers.domain.content import DELAYED, SourceKey
from brokers.embedded.engine.control.api import Command, StoreKind


class Call(Protocol):
    def __call__[Result](self, command: Command[Result], /, node: str | None = None) -> Result:
        """Run ``command`` on the given node, or on any node. Raises ``ClusterError``."""


class ControlCalls:
    """Base class for adapter components that call the nodes' control API."""

    def __init__(self, call: Call) -> None:
        self._call = call


class QueueParams(TypedDict):
    vhost: str
    name: str
    kind: StoreKind


def queue_params(queue: SourceKey) -> QueueParams:
    """Return the parameters of a ``QueueCommand`` that identify a queue."""
    return {"vhost": queue[0], "name": queue[1], "kind": "delayed" if queue[2:] == (DELAYED,) else "queue"}
