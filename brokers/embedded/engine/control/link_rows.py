"""Rows for shovels and federation links."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from brokers.embedded.engine.control.open_literal import OpenLiteral
from brokers.text.client_data import redact_client_data

LinkState = OpenLiteral["starting", "running", "blocked", "paused", "error", "stopped"]
"""A ``blocked`` link is connected, but its destination accepts no messages. A ``stopped`` one runs on no node."""


@dataclass(frozen=True, slots=True)
class LinkEnd:
    """The source or destination of a link. ``uri`` has no credentials and no query."""

    uri: str = ""
    queue: str | None = None
    exchange: str | None = None
    routing_key: str | None = None


@dataclass(frozen=True, slots=True)
class LinkRow:
    """The status of a shovel, or of the link from one upstream to a federated exchange or queue."""

    vhost: str
    kind: Literal["shovel", "exchange", "queue"]
    name: str
    """The name of the shovel or of the upstream."""
    state: LinkState
    source: LinkEnd
    destination: LinkEnd
    id: str = ""
    """Identifies a federation link in the cluster. It is safe in URLs."""
    node: str = ""
    since: float | None = None
    """When the link entered its state, in seconds since the epoch, like ``error_at``."""
    forwarded: int = 0
    rate: float = 0.0
    """Forwarded messages per second."""
    backlog: int | None = None
    """The ready messages at the source, if known."""
    unacked: int = 0
    remaining: int | None = None
    """The messages left until ``src-delete-after`` is reached."""
    error: str = ""
    """The last error. It remains after the link has recovered."""
    error_at: float | None = None
    is_caught_up: bool = False
    """True if the source is a stream whose messages are all forwarded, and which has had no new one for seconds."""

    def __post_init__(self) -> None:
        # The node may run release 1.0.0.
        object.__setattr__(self, "error", redact_client_data(self.error))
