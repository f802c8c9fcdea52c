"""The deliberate differences that the fuzzer accepts. Each has a row in docs/compatibility.md."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from tests.peers.differential.programs import Publish, Step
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


def _counts_fewer_quorum_consumers(mismatch: Mismatch) -> bool:
    quorum_queues = {
        action.queue
        for _, action in mismatch.program
        if isinstance(action, m.QueueDeclare) and action.arguments.get("x-queue-type") == "quorum"
    }
    ours, theirs = mismatch.ours, mismatch.rabbitmq
    adjusted = {
        name: (messages, min(consumers, ours.queues[name][1]))
        if name in quorum_queues and name in ours.queues
        else (messages, consumers)
        for name, (messages, consumers) in theirs.queues.items()
    }
    return replace(theirs, queues=adjusted) == ours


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


def _removes_cc_from_dead_letters(mismatch: Mismatch) -> bool:
    def without_cc(item: m.Method | Message) -> m.Method | Message:
        if not isinstance(item, Message) or "x-death" not in (headers := item.properties.headers or {}):
            return item
        others = {name: value for name, value in headers.items() if name != "CC"}
        return replace(item, properties=replace(item.properties, headers=others))

    theirs = mismatch.rabbitmq
    replies, deliveries = (
        {channel: list(map(without_cc, items)) for channel, items in by_channel.items()}
        for by_channel in (theirs.replies, theirs.deliveries)
    )
    return replace(theirs, replies=replies, deliveries=deliveries) == mismatch.ours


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
        _counts_fewer_quorum_consumers,
        [
            QUORUM_QUEUE,
            Step(1, Publish(m.BasicPublish("", "q1"), BasicProperties(), b"")),
            Step(1, m.BasicGet("q1")),
        ],
    ),
    Difference(
        "dead-letter-cc",
        _removes_cc_from_dead_letters,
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
    """Return the name of the deliberate difference that explains ``mismatch``, or None."""
    return next((difference.name for difference in DIFFERENCES if difference.explains(mismatch)), None)
