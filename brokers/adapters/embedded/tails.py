"""Live tails on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import secrets

from brokers.adapters.control.calls import Call, ControlCalls
from brokers.adapters.interfaces.tails import Tail, TailBatch, TailSource
from brokers.embedded.engine.control import api
from brokers.text.translatable import gettext as _


class EmbeddedTail(ControlCalls, Tail):
    """Samples the messages that pass a queue or exchange. Any one node collects the samples of all nodes."""

    def __init__(self, call: Call, source: TailSource) -> None:
        super().__init__(call)
        self._command = api.ReadTail(
            secrets.token_hex(8), source.kind, source.name, source.search, vhost=source.vhost
        )

    def read(self) -> TailBatch:
        batch = self._call(self._command)
        text = _(
            "No sample from %s. Messages that are published through these nodes are not shown or counted."
        )
        self.warnings = [text % ", ".join(batch.silent)] if batch.silent else []
        return batch

    def close(self) -> None:
        self._call(api.StopTail(self._command.id))
