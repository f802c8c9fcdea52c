"""Handlers for the methods on an open, idle channel.

A handler either replies directly, or calls the broker and leaves the channel busy until the broker replies.
It raises ``AmqpError`` in the same cases, and with the same texts, as RabbitMQ.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.confirms import Confirms
from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import Outcome

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.channel import Channel
    from brokers.embedded.engine.core.amqp.transaction import Transaction
    from brokers.embedded.engine.core.client import Delivery


def handle(channel: Channel, method: m.Method) -> None:
    """Execute ``method``. Any ``AmqpError`` that is raised identifies the method."""
    handler = _HANDLERS.get(type(method), _unimplemented)
    try:
        handler(channel, method)
    except AmqpError as exc:
        raise exc.during(method.class_id, method.method_id) from None


def _unimplemented(channel: Channel, method: m.Method) -> None:
    raise errors.command_invalid("unimplemented method")


# channel, access, confirm, tx


def _reject_duplicate_open(channel: Channel, method: m.ChannelOpen) -> None:
    raise errors.channel_error("second 'channel.open' seen")


def _close(channel: Channel, method: m.ChannelClose) -> None:
    connection = channel.connection
    channel.close()

    def on_released() -> None:
        if not connection.is_closed:
            channel.send(m.ChannelCloseOk())
            connection.remove_channel(channel)

    connection.broker.after_cleanup(connection, partial(connection.call_isolated, on_released))


def _flow(channel: Channel, method: m.ChannelFlow) -> None:
    if not method.active:
        raise errors.not_implemented("active=false")
    channel.send(m.ChannelFlowOk(True))


def _access_request(channel: Channel, method: m.AccessRequest) -> None:
    channel.send(m.AccessRequestOk(1))


def _confirm_select(channel: Channel, method: m.ConfirmSelect) -> None:
    if channel.tx is not None:
        raise errors.precondition_failed("cannot switch from tx to confirm mode")
    if channel.confirms is None:
        channel.confirms = Confirms(channel.number)
    channel.resumed_after = channel.confirms.published
    if not method.nowait:
        channel.send(m.ConfirmSelectOk())


def _tx_select(channel: Channel, method: m.TxSelect) -> None:
    if channel.confirms is not None:
        raise errors.precondition_failed("cannot switch from confirm to tx mode")
    channel.select_tx()
    channel.send(m.TxSelectOk())


def _require_tx(channel: Channel) -> Transaction:
    if channel.tx is None:
        raise errors.precondition_failed("channel is not transactional")
    return channel.tx


def _tx_commit(channel: Channel, method: m.TxCommit) -> None:
    """Keep the channel busy until all queues have committed the transaction's messages and acknowledgments."""
    tx = _require_tx(channel)
    finish = channel.begin_wait()

    def done(is_success: bool) -> None:
        if not finish():
            return
        if is_success:
            channel.send(m.TxCommitOk())
        else:
            error = errors.precondition_failed("partial tx completion")
            channel.connection.handle_error(error.during(method.class_id, method.method_id), channel)
        channel.resume()

    channel.commit(tx, done)


def _tx_rollback(channel: Channel, method: m.TxRollback) -> None:
    channel.rollback(_require_tx(channel))
    channel.send(m.TxRollbackOk())


# exchange and queue: forwarded to the broker after resolving empty queue names


def _resolve_queue_name(channel: Channel, queue: str) -> str:
    """Resolve an empty queue name to the queue last declared on this channel."""
    if queue:
        return queue
    if not channel.last_queue:
        raise errors.no_previous_queue()
    return channel.last_queue


def _forward_with_queue(channel: Channel, method: Any) -> None:
    queue = _resolve_queue_name(channel, method.queue)
    _call_broker(channel, replace(method, queue=queue))


def _forward_binding(channel: Channel, method: Any) -> None:
    """Forward queue.bind or queue.unbind. If both queue and key are empty, both default to the last queue."""
    if not method.queue and not method.routing_key:
        method = replace(method, routing_key=_resolve_queue_name(channel, ""))
    _forward_with_queue(channel, method)


def _call_broker(channel: Channel, method: m.Method) -> None:
    """Forward ``method`` to the broker, and keep the channel busy until it replies."""
    finish = channel.begin_wait()
    channel.pending_bind = method if isinstance(method, m.QueueBind) else None

    def done(reply: m.Method | AmqpError | None) -> None:
        channel.pending_bind = None
        if not finish():
            return
        if isinstance(reply, AmqpError):
            reply.is_probe = getattr(method, "passive", False) and reply.code == Reply.NOT_FOUND
            kind = "queue" if hasattr(method, "queue") else "exchange"
            reply.about(kind, getattr(method, kind, getattr(method, "source", "")))
            channel.connection.handle_error(reply.during(method.class_id, method.method_id), channel)
        elif reply is not None:
            if isinstance(reply, m.QueueDeclareOk):
                channel.last_queue = reply.queue
            if not getattr(method, "nowait", False):
                channel.send(reply)
        channel.resume()

    _call_with_reply(channel, done, partial(channel.connection.broker.topology.call, channel, method))


def _call_with_reply(
    channel: Channel, done: Callable[..., None], call: Callable[[Callable[..., None]], None]
) -> None:
    """Call the broker, passing a synchronously raised ``AmqpError`` to ``done`` like an error reply."""
    try:
        call(partial(channel.connection.call_isolated, done))
    except AmqpError as exc:
        done(exc)


# basic


def _qos(channel: Channel, method: m.BasicQos) -> None:
    if method.prefetch_size:
        raise errors.not_implemented(f"prefetch_size!=0 ({method.prefetch_size})")
    if method.global_:
        channel.set_global_prefetch(method.prefetch_count)
    else:
        channel.set_prefetch(method.prefetch_count)
    channel.send(m.BasicQosOk())


def _consume(channel: Channel, method: m.BasicConsume) -> None:
    queue = _resolve_queue_name(channel, method.queue)
    settings = channel.connection.settings
    tag = method.consumer_tag or f"amq.ctag-{settings.token()}"
    if tag in channel.consumers:
        raise errors.not_allowed(f"attempt to reuse consumer tag '{tag}'")
    if len(channel.consumers) >= settings.max_consumers:
        raise errors.not_allowed(f"reached maximum ({settings.max_consumers}) of consumers per channel")
    consumer = Consumer(
        channel,
        tag,
        no_ack=method.no_ack,
        exclusive=method.exclusive,
        arguments=method.arguments,
        prefetch=channel.prefetch,
    )
    consumer.prefetch = channel.shared_prefetch.effective_prefetch(consumer)
    channel.add_consumer(consumer)
    finish = channel.begin_wait()

    def done(reply: m.Method | AmqpError | None) -> None:
        if not finish():
            return
        if isinstance(reply, AmqpError):
            channel.forget_consumer(tag)
            reply.about("queue", queue)
            channel.connection.handle_error(reply.during(method.class_id, method.method_id), channel)
        else:
            if not method.nowait:
                channel.send(m.BasicConsumeOk(tag))
            channel.start_consumer(consumer)
        channel.resume()

    request = replace(method, queue=queue, consumer_tag=tag)
    _call_with_reply(
        channel, done, partial(channel.connection.broker.subscriptions.consume, channel, consumer, request)
    )


def _cancel(channel: Channel, method: m.BasicCancel) -> None:
    consumer = channel.consumers.get(method.consumer_tag)
    if consumer is not None:
        consumer.return_buffered()
        channel.connection.broker.subscriptions.cancel(consumer)
        channel.remove_consumer(consumer)
    if method.nowait:
        return
    finish = channel.begin_wait()

    def on_released() -> None:
        if finish():
            channel.send(m.BasicCancelOk(method.consumer_tag))
            channel.resume()

    connection = channel.connection
    connection.broker.after_cleanup(connection, partial(connection.call_isolated, on_released))


def _cancel_ok(channel: Channel, method: m.BasicCancelOk) -> None:
    """Ignore the client's reply to a broker-initiated cancel."""


def _get(channel: Channel, method: m.BasicGet) -> None:
    queue = _resolve_queue_name(channel, method.queue)
    finish = channel.begin_wait()
    channel.fetching_from = queue

    def done(result: Delivery | AmqpError | None, ready: int = 0, holder: Consumer | None = None) -> None:
        channel.fetching_from = None
        if not finish():
            if isinstance(result, tuple) and holder is not None:
                holder.return_unsent((result[0],))
            return
        if isinstance(result, AmqpError):
            channel.connection.handle_error(result.during(method.class_id, method.method_id), channel)
        elif result is None or holder is None:
            channel.connection.counts.get_empty += 1
            channel.send(m.BasicGetEmpty())
        else:
            _send_get_ok(channel, holder, result, ready)
        channel.resume()

    request = replace(method, queue=queue)
    subscriptions = channel.connection.broker.subscriptions
    create_holder = partial(Consumer, channel, "", no_ack=method.no_ack, is_get_holder=True)
    _call_with_reply(channel, done, partial(subscriptions.get, channel, request, create_holder))


def _send_get_ok(channel: Channel, holder: Consumer, delivery: Delivery, ready: int) -> None:
    position, redelivered, route, header, body = delivery
    channel.delivered += 1
    counts = channel.connection.counts
    counts.deliver += 1
    counts.get += 1
    if holder.no_ack:
        counts.get_auto += 1
        holder.queue.settle(holder, (position,), Outcome.ACK)
    else:
        channel.unacked[channel.delivered] = (holder, position)
        if not holder.unsettled:
            holder.busy_since = channel.connection.current_time()
        holder.unsettled += 1
    method = (
        b"\x00\x3c\x00\x47"
        + channel.delivered.to_bytes(8, "big")
        + bytes((redelivered,))
        + route
        + ready.to_bytes(4, "big")
    )
    channel.send_content(method, header, body)
    if channel.connection.on_sent is not None:
        channel.connection.on_sent(holder, (delivery,))


def _settle(channel: Channel, tag: int, multiple: bool, outcome: Outcome) -> None:
    if channel.tx is not None:
        channel.tx.settle(channel.unacked, tag, multiple, outcome)
    elif tag or not multiple:
        channel.settle_tag(tag, multiple, outcome)
    elif channel.unacked:  # Tag 0 means all.
        channel.settle_tag(next(reversed(channel.unacked)), True, outcome)


def _ack(channel: Channel, method: m.BasicAck) -> None:
    _settle(channel, method.delivery_tag, method.multiple, Outcome.ACK)


def _nack(channel: Channel, method: m.BasicNack) -> None:
    outcome = Outcome.NACK if method.requeue else Outcome.REJECT
    _settle(channel, method.delivery_tag, method.multiple, outcome)


def _reject(channel: Channel, method: m.BasicReject) -> None:
    outcome = Outcome.REQUEUE if method.requeue else Outcome.REJECT
    _settle(channel, method.delivery_tag, False, outcome)


def _recover(channel: Channel, method: m.BasicRecover | m.BasicRecoverAsync) -> None:
    if not method.requeue:
        raise errors.not_implemented("requeue=false")
    if channel.tx is None:
        _settle(channel, 0, True, Outcome.NACK)
    else:
        channel.recover(channel.tx)
    if isinstance(method, m.BasicRecover):
        channel.send(m.BasicRecoverOk())


_HANDLERS: dict[type[m.Method], Callable[[Channel, Any], None]] = {
    m.ChannelOpen: _reject_duplicate_open,
    m.ChannelClose: _close,
    m.ChannelFlow: _flow,
    m.AccessRequest: _access_request,
    m.ConfirmSelect: _confirm_select,
    m.TxSelect: _tx_select,
    m.TxCommit: _tx_commit,
    m.TxRollback: _tx_rollback,
    m.ExchangeDeclare: _call_broker,
    m.ExchangeDelete: _call_broker,
    m.ExchangeBind: _call_broker,
    m.ExchangeUnbind: _call_broker,
    m.QueueDeclare: _call_broker,
    m.QueueBind: _forward_binding,
    m.QueueUnbind: _forward_binding,
    m.QueuePurge: _forward_with_queue,
    m.QueueDelete: _forward_with_queue,
    m.BasicQos: _qos,
    m.BasicConsume: _consume,
    m.BasicCancel: _cancel,
    m.BasicCancelOk: _cancel_ok,
    m.BasicGet: _get,
    m.BasicAck: _ack,
    m.BasicNack: _nack,
    m.BasicReject: _reject,
    m.BasicRecover: _recover,
    m.BasicRecoverAsync: _recover,
}
