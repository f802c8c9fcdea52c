"""The deliberate differences that the fuzzer accepts. Each has a row in docs/reference/compatibility.md."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, takewhile
from typing import TypeGuard

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from tests.peers.differential.programs import Publish, Settle, Step
from tests.peers.differential.session import Message, Observation


@dataclass(frozen=True)
class Mismatch:
    """The brokers disagree about the last step of ``program``."""

    program: Sequence[Step]
    ours: Observation
    rabbitmq: Observation

    def __str__(self) -> str:
        lines = [f"  channel {channel}: {action}" for channel, action in self.program]
        for name, ours in vars(self.ours).items():
            if ours != (theirs := getattr(self.rabbitmq, name)):
                lines += [f"{name} on this broker: {ours}", f"{name} on RabbitMQ:    {theirs}"]
        return "\n".join(lines)


@dataclass(frozen=True)
class Difference:
    """``example`` is a program that shows the difference, so that a test notices when it no longer exists."""

    name: str
    explains: Callable[[Mismatch], bool]
    example: Sequence[Step]


@dataclass(frozen=True)
class Adjustment:
    """Explains a mismatch if ``apply`` turns RabbitMQ's observation into exactly ours."""

    apply: Callable[[Mismatch], Observation]

    def __call__(self, mismatch: Mismatch) -> bool:
        return self.apply(mismatch) == mismatch.ours


def _error(observation: Observation) -> str:
    replies = (reply for replies in observation.replies.values() for reply in replies)
    return next((r.reply_text for r in replies if isinstance(r, m.ChannelClose | m.ConnectionClose)), "")


def _reports_properties_first(mismatch: Mismatch) -> bool:
    return (
        isinstance(mismatch.program[-1].action, Publish)
        and re.search(
            "invalid expiration|user_id property|unacceptable_type_in_header", _error(mismatch.ours)
        )
        is not None
        and re.search("no exchange|internal exchange", _error(mismatch.rabbitmq)) is not None
    )


def _reports_user_id_first(mismatch: Mismatch) -> bool:
    return "user_id property" in _error(mismatch.ours) and bool(
        re.search("invalid expiration|unacceptable_type_in_header", _error(mismatch.rabbitmq))
    )


def _find_quorum_queues(mismatch: Mismatch) -> dict[str, m.QueueDeclare]:
    return {
        action.queue: action
        for _, action in reversed(mismatch.program)
        if isinstance(action, m.QueueDeclare) and action.arguments.get("x-queue-type") == "quorum"
    }


def _may_requeue(mismatch: Mismatch, queue: str) -> bool:
    """Return whether the last step can return messages to ``queue``, which may exceed its max length on both."""
    replies = (reply for replies in mismatch.ours.replies.values() for reply in replies)
    ends_connection = any(isinstance(reply, m.ConnectionClose) for reply in replies)
    last = mismatch.program[-1]
    if isinstance(last.action, Publish) and not _error(mismatch.ours):
        return False
    return any(
        isinstance(action, m.BasicConsume | m.BasicGet)
        and action.queue in (queue, "")
        and (ends_connection or channel == last.channel)
        for channel, action in mismatch.program
    )


def _is_burst(mismatch: Mismatch, queue: str) -> bool:
    """Return whether the last step can send several new messages to ``queue``, which only dead-lettering does."""
    return not isinstance(mismatch.program[-1].action, Publish) and any(
        isinstance(action, m.QueueDeclare) and action.arguments.get("x-dead-letter-routing-key") == queue
        for _, action in mismatch.program
    )


def _rejects_at_max_length(mismatch: Mismatch) -> bool:
    ours = mismatch.ours
    theirs = mismatch.rabbitmq

    def is_overshot(name: str) -> bool:
        """RabbitMQ's queue accepts all messages that are in flight when it becomes full."""
        messages, consumers = ours.queues[name]
        their_messages, their_consumers = theirs.queues.get(name, (0, 0))
        excess = their_messages - messages
        return consumers == their_consumers and (excess == 1 or (excess > 1 and _is_burst(mismatch, name)))

    overshot = {
        name: ours.queues[name]
        for name, declaration in _find_quorum_queues(mismatch).items()
        if declaration.arguments.get("x-overflow") == "reject-publish"
        and name in ours.queues
        and ours.queues[name][0] == declaration.arguments.get("x-max-length")
        and is_overshot(name)
        and not _may_requeue(mismatch, name)
    }
    nacks = dict.fromkeys(theirs.confirms, False)
    return bool(overshot) and replace(theirs, queues=theirs.queues | overshot, confirms=nacks) == ours


def _keeps_deliveries_of_failed_commit(mismatch: Mismatch) -> bool:
    *earlier, last = mismatch.program
    own_actions = (action for channel, action in reversed(earlier) if channel == last.channel)
    transaction = takewhile(
        lambda action: not isinstance(action, m.TxSelect | m.TxCommit | m.TxRollback), own_actions
    )
    ours = mismatch.ours
    return (
        "partial tx completion" in _error(ours)
        and any(isinstance(action, Settle) for action in transaction)
        and replace(mismatch.rabbitmq, queues=ours.queues, deliveries=ours.deliveries) == ours
    )


def _count_fewer_quorum_consumers(mismatch: Mismatch) -> Observation:
    quorum_queues = _find_quorum_queues(mismatch)
    ours = mismatch.ours
    theirs = mismatch.rabbitmq
    adjusted = {
        name: (messages, min(consumers, ours.queues[name][1]))
        if name in quorum_queues and name in ours.queues
        else (messages, consumers)
        for name, (messages, consumers) in theirs.queues.items()
    }
    return replace(theirs, queues=adjusted)


def _names_another_argument(mismatch: Mismatch) -> bool:
    ours, theirs = (
        re.search("inequivalent arg '(x-.*?)'", _error(o)) for o in (mismatch.ours, mismatch.rabbitmq)
    )
    return ours is not None and theirs is not None and ours[1] != theirs[1]


def _accepts_missing_type(mismatch: Mismatch) -> bool:
    action = mismatch.program[-1].action
    return (
        isinstance(action, m.QueueDeclare)
        and "x-queue-type" not in action.arguments
        and "inequivalent arg 'x-queue-type'" in _error(mismatch.rabbitmq)
    )


def _accepts_type_after_missing_type(mismatch: Mismatch) -> bool:
    *earlier, action = (step.action for step in mismatch.program)
    return (
        isinstance(action, m.QueueDeclare)
        and any(
            isinstance(other, m.QueueDeclare)
            and other.queue == action.queue
            and "x-queue-type" not in other.arguments
            for other in earlier
        )
        and "received 'quorum' but current is 'classic'" in _error(mismatch.rabbitmq)
    )


def _without_header(message: Message, name: str) -> Message:
    headers = {key: value for key, value in (message.properties.headers or {}).items() if key != name}
    return replace(message, properties=replace(message.properties, headers=headers))


def _map_items(
    observation: Observation, convert: Callable[[m.Method | Message], m.Method | Message]
) -> Observation:
    """Apply ``convert`` to the replies and then to the deliveries, in the order of their channels."""
    replies, deliveries = (
        {channel: list(map(convert, items)) for channel, items in sorted(by_channel.items())}
        for by_channel in (observation.replies, observation.deliveries)
    )
    return replace(observation, replies=replies, deliveries=deliveries)


def _adjust_dead_letters(mismatch: Mismatch, adjust: Callable[[Message], Message]) -> Observation:
    """Return RabbitMQ's observation with ``adjust`` applied to each dead letter."""

    def adjust_dead_letter(item: m.Method | Message) -> m.Method | Message:
        if isinstance(item, Message) and "x-death" in (item.properties.headers or {}):
            return adjust(item)
        return item

    return _map_items(mismatch.rabbitmq, adjust_dead_letter)


def _remove_cc_from_dead_letters(mismatch: Mismatch) -> Observation:
    return _adjust_dead_letters(mismatch, lambda message: _without_header(message, "CC"))


def _reset_delivery_count_of_dead_letters(mismatch: Mismatch) -> Observation:
    def as_first_delivery(message: Message) -> Message:
        headers = message.properties.headers or {}
        if (
            isinstance(message.method, m.BasicDeliver | m.BasicGetOk)
            and headers.get("x-delivery-count")
            and headers.get("x-last-death-queue") in _find_quorum_queues(mismatch)
        ):
            method = replace(message.method, redelivered=False)
            return replace(_without_header(message, "x-delivery-count"), method=method)
        return message

    return _adjust_dead_letters(mismatch, as_first_delivery)


def _is_quorum_redelivery(item: m.Method | Message) -> TypeGuard[Message]:
    """Return whether a quorum queue has delivered ``item`` before. Only such a queue counts the deliveries."""
    return isinstance(item, Message) and bool((item.properties.headers or {}).get("x-delivery-count"))


def _is_rejected(item: m.Method | Message) -> TypeGuard[Message]:
    headers = (item.properties.headers or {}) if isinstance(item, Message) else {}
    return headers.get("x-last-death-reason") == "rejected"


def _redeliver_in_publish_order(mismatch: Mismatch) -> Observation:
    return _prefer_older_messages(mismatch, _is_quorum_redelivery)


def _dead_letter_in_publish_order(mismatch: Mismatch) -> Observation:
    """Adjust only after a nack of several messages. Single ones are dead-lettered in the order of rejection."""
    methods = (action.method for _, action in mismatch.program if isinstance(action, Settle))
    if any(isinstance(method, m.BasicNack) and method.multiple and not method.requeue for method in methods):
        return _prefer_older_messages(mismatch, _is_rejected)
    return mismatch.rabbitmq


def _prefer_older_messages(
    mismatch: Mismatch, is_selected: Callable[[m.Method | Message], TypeGuard[Message]]
) -> Observation:
    """Return RabbitMQ's observation with our selected messages, if the first one that differs is older."""

    def list_items(observation: Observation) -> list[m.Method | Message]:
        channels = (*sorted(observation.replies.items()), *sorted(observation.deliveries.items()))
        return [item for _, items in channels for item in items]

    # The body of a message is its number in the program.
    ours, theirs = (
        list(filter(is_selected, list_items(observation)))
        for observation in (mismatch.ours, mismatch.rabbitmq)
    )
    our_numbers = [int(message.body or 0) for message in ours]
    their_numbers = [int(message.body or 0) for message in theirs]
    if len(ours) != len(theirs) or our_numbers >= their_numbers:
        return mismatch.rabbitmq
    replacements = iter(ours)
    return _map_items(mismatch.rabbitmq, lambda item: next(replacements) if is_selected(item) else item)


QUORUM_QUEUE = Step(1, m.QueueDeclare("q1", durable=True, arguments={"x-queue-type": "quorum"}))
DIFFERENCES = (
    Difference(
        "quorum-conditional-delete",
        lambda mismatch: "flag set are not supported by quorum queues" in _error(mismatch.rabbitmq),
        [QUORUM_QUEUE, Step(1, m.QueueDelete("q1", if_empty=True))],
    ),
    Difference(
        "redeclare-without-type",
        _accepts_missing_type,
        [QUORUM_QUEUE, Step(1, m.QueueDeclare("q1", durable=True))],
    ),
    Difference(
        "redeclare-with-type",
        _accepts_type_after_missing_type,
        [Step(1, m.QueueDeclare("q1", durable=True)), QUORUM_QUEUE],
    ),
    Difference(
        "inequivalent-argument-order",
        _names_another_argument,
        [
            Step(
                1,
                m.QueueDeclare(
                    "q1", durable=True, arguments={"x-queue-type": "quorum", "x-dead-letter-exchange": ""}
                ),
            ),
            Step(
                1,
                m.QueueDeclare("q1", durable=True, arguments={"x-queue-type": "quorum", "x-expires": 60_000}),
            ),
        ],
    ),
    Difference(
        "quorum-consumer-count",
        Adjustment(_count_fewer_quorum_consumers),
        [
            QUORUM_QUEUE,
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"")),
            Step(1, m.BasicGet("q1")),
        ],
    ),
    Difference(
        "dead-letter-cc",
        Adjustment(_remove_cc_from_dead_letters),
        [
            Step(1, m.QueueDeclare("dead", durable=True)),
            Step(
                1,
                m.QueueDeclare(
                    "q1",
                    durable=True,
                    arguments={
                        "x-max-length": 0,
                        "x-dead-letter-exchange": "",
                        "x-dead-letter-routing-key": "dead",
                    },
                ),
            ),
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(headers={"CC": ["q2"]}), b"")),
            Step(1, m.BasicGet("dead")),
        ],
    ),
    Difference(
        "dead-letter-delivery-count",
        Adjustment(_reset_delivery_count_of_dead_letters),
        [
            Step(1, m.QueueDeclare("dead", durable=True, arguments={"x-queue-type": "quorum"})),
            Step(
                1,
                m.QueueDeclare(
                    "q1",
                    durable=True,
                    arguments={
                        "x-queue-type": "quorum",
                        "x-dead-letter-exchange": "",
                        "x-dead-letter-routing-key": "dead",
                    },
                ),
            ),
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"")),
            Step(1, m.BasicConsume("q1", "c")),
            Step(1, Settle(m.BasicReject(0, requeue=False), 0)),
            Step(2, m.BasicConsume("dead", "c")),
        ],
    ),
    Difference(
        "quorum-requeue-order",
        Adjustment(_redeliver_in_publish_order),
        [
            QUORUM_QUEUE,
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"1")),
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"2")),
            Step(1, m.BasicConsume("q1", "c")),
            Step(1, m.ChannelClose(200, "", 0, 0)),
            Step(2, m.BasicQos(prefetch_count=1)),
            Step(2, m.BasicConsume("q1", "c")),
            Step(2, Settle(m.BasicReject(0, requeue=True), 0)),
        ],
    ),
    Difference(
        "dead-letter-order",
        Adjustment(_dead_letter_in_publish_order),
        [
            Step(1, m.QueueDeclare("dead", durable=True)),
            Step(
                1,
                m.QueueDeclare(
                    "q1",
                    durable=True,
                    arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"},
                ),
            ),
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"1")),
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"2")),
            Step(1, m.BasicConsume("q1", "c")),
            Step(1, Settle(m.BasicReject(0, requeue=True), 0)),
            Step(1, Settle(m.BasicNack(0, multiple=True, requeue=False), 1)),
            Step(1, m.BasicGet("dead")),
        ],
    ),
    Difference(
        "quorum-max-length",
        _rejects_at_max_length,
        [
            Step(
                1,
                m.QueueDeclare(
                    "q1",
                    durable=True,
                    arguments={"x-queue-type": "quorum", "x-max-length": 1, "x-overflow": "reject-publish"},
                ),
            ),
            *[Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b""))] * 2,
        ],
    ),
    Difference(
        "failed-commit",
        _keeps_deliveries_of_failed_commit,
        [
            Step(
                1,
                m.QueueDeclare(
                    "q1", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"}
                ),
            ),
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"")),
            Step(1, m.BasicGet("q1")),
            Step(1, m.TxSelect()),
            Step(1, Settle(m.BasicAck(0), 0)),
            *[Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b""))] * 2,
            Step(1, m.TxCommit()),
        ],
    ),
    Difference(
        "publish-error-order",
        _reports_properties_first,
        [Step(1, Publish(m.BasicPublish("missing"), BasicProperties(expiration="soon"), b""))],
    ),
    Difference(
        "property-error-order",
        _reports_user_id_first,
        [Step(1, Publish(m.BasicPublish(), BasicProperties(expiration="soon", user_id="other"), b""))],
    ),
)


def explain(mismatch: Mismatch) -> str | None:
    """Return the names of the deliberate differences that explain ``mismatch``, or None.

    Only adjustments can be combined, and the observations must then be equal in every field.
    """
    if name := next((difference.name for difference in DIFFERENCES if difference.explains(mismatch)), None):
        return name
    adjustments = {item.name: item.explains for item in DIFFERENCES if isinstance(item.explains, Adjustment)}
    for count in range(2, len(adjustments) + 1):
        for names in combinations(adjustments, count):
            adjusted = mismatch
            for name in names:
                adjusted = replace(adjusted, rabbitmq=adjustments[name].apply(adjusted))
            if adjusted.rabbitmq == mismatch.ours:
                return ", ".join(names)
    return None
