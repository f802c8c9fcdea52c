"""Republishes dead letters through RabbitMQ. Each is confirmed by its target before it leaves its queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from brokers.adapters.amqp.client import AmqpClient, InvalidMessage
from brokers.adapters.interfaces.dead_letters import RedriveTarget, edited_properties
from brokers.adapters.rabbitmq.dead_letters.identity import (
    DELIVERY_COUNT_HEADERS,
    UnackedMessage,
    identify_in_batch,
)
from brokers.adapters.republishing import Alteration, ClientPublisher, properties_of
from brokers.domain.errors import (
    ClusterError,
    ClusterUnavailable,
    OutcomeUnknown,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.domain.runners import current_runner
from brokers.embedded.engine.control.dead_letter_causes import LastDeath, last_death
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.republishing import (
    REDRIVEN_POSITION_HEADER,
    RedriveMarker,
    apply_edit,
    mark_duplicate,
)
from brokers.embedded.engine.control.text_codes import TEMPLATES, TextCode
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.messages.dead_lettering import encode_long_field
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop

MAX_BATCH_MESSAGES: Final = 256
"""The maximum number of unconfirmed messages."""
MAX_BATCH_BYTES: Final = 1 << 20
"""The total body size of a batch. A larger message is sent alone."""
SOURCE: Final = "dead letters"
"""Names the messages of a redrive in ``Runner.in_flight``."""


@dataclass(frozen=True, slots=True)
class SendOptions:
    """Options for a redrive. ``queue`` is the dead-letter queue; see ``DeadLetters.redrive`` for the rest."""

    queue: str
    run: str
    target: RedriveTarget
    edit: Mapping[str, Any] | None = None


class Republisher:
    """Republishes messages on a separate connection, because a memory alarm blocks publishing connections."""

    def __init__(self, connect: Callable[[], AmqpClient], publisher: ClientPublisher) -> None:
        self._connect = connect
        self._publisher = publisher
        self._client = self._open_client()

    def _open_client(self) -> AmqpClient:
        client = self._connect()
        client.enable_confirms()
        self._has_published = False
        return client

    def send(
        self, messages: Sequence[UnackedMessage], options: SendOptions, skipped: Counter[str]
    ) -> Iterator[list[UnackedMessage]]:
        """Publish messages and yield the confirmed ones in batches. ``skipped`` counts the rest by reason.

        Raises ``OutcomeUnknown`` if messages were sent but their confirms were lost.
        """
        start = 0
        while start < len(messages):
            # Send the first message alone. Otherwise a blocked broker would receive a whole batch on every
            # retry.
            batch = _next_batch(messages, start) if self._has_published else messages[start : start + 1]
            start += len(batch)
            yield self._send_batch(batch, options, skipped)

    def _send_batch(
        self, batch: Sequence[UnackedMessage], options: SendOptions, skipped: Counter[str]
    ) -> list[UnackedMessage]:
        in_flight: dict[int, UnackedMessage] = {}
        runner = current_runner()
        ids = identify_in_batch(batch, runner.in_flight.ids.get(SOURCE, ()))
        repeated = runner.begin_publish(SOURCE, ids.values())
        try:
            for message in batch:
                if tag := self._publish(
                    message, options, skipped, is_repeated=ids[message.position] in repeated
                ):
                    in_flight[tag] = message
            outcomes = self._client.wait_for_confirms()
        except (ClusterUnavailable, TemporarilyUnavailable) as error:
            raise OutcomeUnknown(_("some messages may have been redriven: %s") % error) from error
        except InvalidMessage as error:
            if len(batch) > 1 or options.edit is not None:  # The user can correct an edited message.
                raise with_possible_duplicates(error, len(batch)) from error
            skipped[gettext_noop("too large for RabbitMQ, or has a property that RabbitMQ rejects")] += 1
            runner.end_publish(SOURCE, (), ids.values())
            self._client = self._open_client()
            return []
        except ClusterError as error:
            raise with_possible_duplicates(error, len(batch)) from error
        self._has_published = self._has_published or bool(in_flight)
        confirmed = []
        for tag, message in in_flight.items():
            if outcomes[tag] == "confirmed":
                confirmed.append(message)
            elif outcomes[tag] == "refused":
                skipped[gettext_noop(TEMPLATES[TextCode.SKIPPED_QUEUE_FULL])] += 1
            else:
                skipped[_unroutable_reason(message, options)] += 1
        stored = {ids[message.position] for message in confirmed}
        # If one queue of an exchange rejects a message, the others have stored it.
        partly_stored = {
            ids[message.position]
            for tag, message in in_flight.items()
            if outcomes[tag] == "refused" and options.target.exchange
        }
        runner.end_publish(SOURCE, stored, set(ids.values()) - stored - partly_stored)
        return confirmed

    def unaccepted_alterations(self, message: UnackedMessage, options: SendOptions) -> list[Alteration]:
        if options.target.allows_alteration:
            return []
        properties = edited_properties(properties_of(message.delivery.header), options.edit)
        return self._publisher.alterations(properties)

    def close(self) -> None:
        self._client.close()

    def _publish(
        self, message: UnackedMessage, options: SendOptions, skipped: Counter[str], *, is_repeated: bool
    ) -> int:
        """Publish a message and return its sequence number, or 0 if it is skipped."""
        header = message.delivery.header
        body = message.delivery.body
        headers = decode_properties(header).headers or {}
        origin = last_death(headers)
        if options.target.is_return and (origin is None or not origin.queue):
            skipped[gettext_noop(TEMPLATES[TextCode.SKIPPED_NO_SOURCE])] += 1
            return 0
        allowed = options.target.allowed_origins
        if allowed is not None and origin is not None and origin.queue not in allowed:
            skipped[gettext_noop(TEMPLATES[TextCode.SKIPPED_SOURCE_NOT_PLANNED])] += 1
            return 0
        if options.edit is not None:
            try:
                header, body = apply_edit(options.edit, header, body)
            except ControlError as error:
                raise RequestRejected(error.text) from error
        header = self._publisher.prepare(header, len(body))
        marker = RedriveMarker(options.queue, options.run, drop=DELIVERY_COUNT_HEADERS)
        header = marker.mark(header, message.position)[1]
        if is_repeated:
            header = mark_duplicate(header)
        exchange, key = _exchange_and_key(message, origin, options.target)
        return self._client.publish(
            exchange, key, header, body, encode_long_field(REDRIVEN_POSITION_HEADER, message.position)
        )


def _exchange_and_key(
    message: UnackedMessage, origin: LastDeath | None, target: RedriveTarget
) -> tuple[str, str]:
    """Return the exchange and routing key for a redrive.

    The default exchange is used to reach exactly one queue.
    """
    if target.queue is not None:
        return "", target.queue
    if target.exchange is None:
        return "", origin.queue if origin is not None else ""
    original_key = origin.routing_key if origin is not None else message.delivery.routing_key
    return target.exchange, original_key if target.key is None else target.key


def _unroutable_reason(message: UnackedMessage, options: SendOptions) -> str:
    if options.target.is_return:
        return gettext_noop(TEMPLATES[TextCode.SKIPPED_SOURCE_DELETED]) % {"name": repr(message.cause.queue)}
    return gettext_noop(TEMPLATES[TextCode.SKIPPED_UNROUTABLE])


def _next_batch(messages: Sequence[UnackedMessage], start: int) -> Sequence[UnackedMessage]:
    """Return the batch of messages that starts at index ``start``."""
    size = 0
    end = start
    while end < min(len(messages), start + MAX_BATCH_MESSAGES):
        size += len(messages[end].delivery.body)
        if size > MAX_BATCH_BYTES and end > start:
            break
        end += 1
    return messages[start:end]


def with_possible_duplicates(error: ClusterError, count: int) -> ClusterError:
    """Add a warning about possible duplicates to ``error`` if several messages were in flight."""
    if count == 1:
        return error
    return type(error)(
        _("%(reason)s. Up to %(count)s messages may have been redriven although they are still in the queue.")
        % {"reason": str(error).removesuffix("."), "count": count}
    )
