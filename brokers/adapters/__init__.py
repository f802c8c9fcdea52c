"""Adapters that give the embedded cluster and RabbitMQ clusters one interface (``interfaces.cluster.Cluster``).

Terms used throughout this package:

- Embedded cluster: the console's built-in broker. The control API is the management protocol of its nodes.
- Row: one object (queue, node, user, ...) as a broker reports it, usually a JSON dictionary.
- Position: the number that identifies a message within its queue, like a stream offset.
- Settled: acknowledged, rejected, expired or otherwise removed from the queue.
- History: the stored messages of a queue, including settled ones. On RabbitMQ, a companion stream holds them.
- Redrive: republish dead letters and remove them from their queue. Replay: republish copies from a history.
- Plan: the preview of an operation that the user confirms. ``run``: the ID of one redrive or discard operation.
- Capability: a console feature that a cluster may lack (``types.Capability``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, Final

from django.conf import settings

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.cluster import Adapter
from brokers.adapters.unknown import UnknownCluster
from brokers.embedded.engine import __version__
from brokers.text.translatable import gettext as _

VERSION: Final = __version__
"""The version of the console and its embedded broker."""

EMBEDDED = "embedded"
RABBITMQ = "rabbitmq"

ADAPTER_FACTORIES: dict[str, Callable[[Mapping[str, Any]], Adapter]] = {
    EMBEDDED: lambda options: EmbeddedCluster(settings.MQ_HOME),
    RABBITMQ: lambda options: import_module("brokers.adapters.rabbitmq.cluster").connect(options),
}
"""Maps a cluster type to a function that builds its adapter from the cluster's settings."""


def connect(kind: str, options: Mapping[str, Any]) -> Adapter:
    """Return an adapter for a cluster of type ``kind``.

    For an unsupported type, every call to the adapter raises an error that says so.
    """
    factory = ADAPTER_FACTORIES.get(kind)
    if factory is None:
        supported = ", ".join(ADAPTER_FACTORIES)
        return UnknownCluster(
            _("unsupported cluster type %(kind)r; supported types: %(supported)s")
            % {"kind": kind, "supported": supported}
        )
    return factory(options)
