"""Handlers for the methods of the AMQP classes ``exchange`` and ``queue``.

``decide`` reads only the local replica of the metadata. Changes are committed through Raft and validated
again when they are applied, because a concurrent change may have been committed first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from brokers.embedded.engine.core.amqp import errors, methods
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata.handlers import topology
from brokers.embedded.engine.core.metadata.handlers.decision import Context, Decision
from brokers.embedded.engine.core.metadata.state_machine import Metadata

HANDLERS: Mapping[type[methods.Method], Callable[[Metadata, Context, Any], Decision]] = {
    methods.ExchangeDeclare: topology.declare_exchange,
    methods.ExchangeDelete: topology.delete_exchange,
    methods.ExchangeBind: topology.bind,
    methods.ExchangeUnbind: topology.unbind,
    methods.QueueDeclare: topology.declare_queue,
    methods.QueueDelete: topology.delete_queue,
    methods.QueuePurge: topology.purge_queue,
    methods.QueueBind: topology.bind,
    methods.QueueUnbind: topology.unbind,
}


def decide(metadata: Metadata, context: Context, method: methods.Method) -> Decision:
    """Return the ``Decision`` for ``method``. This has no side effects, and returns client errors as values."""
    handler = HANDLERS.get(type(method))
    if handler is None:
        return errors.not_implemented(f"{type(method).__name__} is not an exchange or queue method")
    try:
        return handler(metadata, context, method)
    except AmqpError as error:
        return error
