"""Live tails on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import secrets
from dataclasses import asdict
from typing import Final

from brokers.adapters.embedded.calls import Call, ControlCalls
from brokers.adapters.interfaces.tails import Tail, TailBatch, TailSource
from brokers.utils.translatable import gettext as _

CALL_TIMEOUT_S: Final = 6.0
"""Longer than a node waits for its peers, and shorter than the lease of a tail."""


class EmbeddedTail(ControlCalls, Tail):
    """Reads a tail through any node, which collects the samples of all nodes."""

    def __init__(self, call: Call, source: TailSource) -> None:
        super().__init__(call)
        self._params = {"id": secrets.token_hex(8), **asdict(source)}

    def read(self) -> TailBatch:
        batch = TailBatch(**self._call("tail", self._params, timeout=CALL_TIMEOUT_S))
        text = _(
            "No sample from %s. Messages that are published through these nodes are not shown or counted."
        )
        self.warnings = [text % ", ".join(batch.silent)] if batch.silent else []
        return batch

    def close(self) -> None:
        self._call("tail_stop", {"id": self._params["id"]}, timeout=CALL_TIMEOUT_S)
