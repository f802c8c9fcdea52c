"""Dynamic shovels: https://www.rabbitmq.com/docs/shovel-dynamic."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from math import inf
from typing import Any, Final
from zlib import crc32

from brokers.embedded.engine.control.link_rows import LinkEnd, LinkRow
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import decode_selected_headers
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.links.definitions import ShovelDefinition, parse_shovel
from brokers.embedded.engine.core.links.forwarding import DELAY_FIELD
from brokers.embedded.engine.core.links.frames import Message
from brokers.embedded.engine.core.links.shovel_messages import ShovelRewriter
from brokers.embedded.engine.core.links.upstream import declare_if_missing, exists
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.messages.table_values import arguments_from_json
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.changes.parameters import MAX_PARAMETERS
from brokers.embedded.engine.core.metadata.parameters import (
    INTERNAL_PURPOSE,
    SHOVEL,
    Parameter,
    default_vhost,
    has_same_source,
    stream_copy_key,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue.arguments import parse_age
from brokers.embedded.engine.core.queue_protocol.stream import CURSOR_ARGUMENT, OFFSET_ARGUMENT
from brokers.embedded.engine.core.routing.delayed import DELAYED_EXCHANGE_TYPE, get_delay_ms
from brokers.embedded.engine.links.client import Client, LinkError, PermanentLinkError
from brokers.embedded.engine.links.host import LinkHost
from brokers.embedded.engine.links.link import Link, LinkSpec, SourceInUse

MAX_CHECKPOINTED_PREFETCH: Final = 1000
CHECKPOINT_INTERVAL_S: Final = 1.0
"""Progress is saved at this interval, or earlier when the whole prefetch has been forwarded."""
MIN_CHECKPOINT_INTERVAL_S: Final = 0.005
REREAD_TIMEOUT_S: Final = 5.0
"""A stream that delivers nothing for this long has no message at the requested offset."""
EMPTY_STREAM_TIMEOUT_S: Final = 0.1
"""The same if its broker counts no messages. That count can be outdated, and omits a queue's history."""
CONFIRM_STREAM_TIMEOUT_S: Final = 1.1
"""The time that a stop waits for ``_confirm_stream``, which needs up to a second."""
MAX_CLOCK_LAG_S: Final = 60
"""The tolerated lag of RabbitMQ's clock. A stream that retains less than this time may be read again."""
CAUGHT_UP_POLLS: Final = 3
"""A stream is read to its end if it delivers nothing while its broker answers this many polls, a second apart."""
_LINK_KEYS: Final = ("queue", "binding", "may_hold_deliveries")
"""The keys of the checkpoint that an edit does not reset."""
_STREAM_KEYS: Final = frozenset({"offset", "since", "cursor", "last", "read_before"})
_NEWER: Final = "mqconsole-check-newer"
_LAST: Final = "mqconsole-check-last"
_FIRST: Final = "mqconsole-check-first"
"""The tags of the consumers that check a stream from ``read_before``, from ``last`` and from its start."""
_FILTER_ARGUMENT: Final = "x-stream-filter"
_CURSOR_HEADER: Final = frozenset({CURSOR_ARGUMENT})
_POSITION_HEADERS: Final = _CURSOR_HEADER | {OFFSET_ARGUMENT}


def find_shovels(vhost: VHost) -> Iterator[LinkSpec]:
    return (_build_spec(item) for item in tuple(vhost.parameters.values()) if item.component == SHOVEL)


@lru_cache(MAX_PARAMETERS)
def _build_spec(parameter: Parameter) -> LinkSpec:
    shovel = parse_shovel(parameter.value)
    sources = shovel.src_uris
    destinations = shovel.dest_uris
    source_key = None if shovel.src_exchange is None else shovel.src_exchange_key
    source = LinkEnd(sources[0].redacted, shovel.src_queue, shovel.src_exchange, source_key)
    destination = LinkEnd(
        destinations[0].redacted, shovel.dest_queue, shovel.dest_exchange, shovel.dest_exchange_key
    )
    row = LinkRow(parameter.vhost, "shovel", parameter.name, "stopped", source, destination)
    key = f"{SHOVEL}:{parameter.name}"
    delay_s = shovel.reconnect_delay or inf
    return LinkSpec(
        key, Shovel, parameter, shovel, row, sources, destinations, delay_s, direct_queue=shovel.direct_queue
    )


class Shovel(Link):
    """A shovel. With a stream source or ``src-delete-after``, it saves its progress before each acknowledgement.

    The checkpoint has these keys:

    - ``source``, ``uris``, ``limit``: the settings that the progress belongs to.
    - ``offset``: the next offset of a stream. Until the first delivery, ``since`` (Unix seconds) can replace it.
    - ``former_stream``: the ``source`` and ``uris`` of a stream that was replaced by a queue of another type.
    - ``cursor``: the history to which the offset belongs. Other brokers have none, so ``last`` holds the offset and
      the checksum of a delivered message, and ``read_before`` a time at which the stream existed (Unix seconds).
      A stream without an older message may be a new one.
    - ``is_restored``: the shovel was created from a backup or promoted by force, and has not run since.
    - ``is_imported``: the same for a definitions file. ``refused_revision`` is the parameter's revision at which
      the source had another consumer.
    - ``remaining``: the number of messages left to move.
    - ``counted``: checksums of the counted messages whose acknowledgement may not have reached the source.
    - ``queue``, ``binding``: the shovel's own queue for ``src-exchange``, and its exchange and routing key.

    If a whole stream is copied with ``dest-keep-route``, the checkpoint belongs to the destination queue. A later
    shovel between the same two queues continues the copy. Without that checkpoint, a copy can only repeat messages.
    """

    def __init__(self, host: LinkHost, spec: LinkSpec) -> None:
        super().__init__(host, spec)
        self._shovel: ShovelDefinition = spec.definition
        self._rewriter = ShovelRewriter(self._shovel, spec.row.name, self.vhost, host.cluster_name)
        self._is_stream = self._is_checkpointed = False
        self._queue = ""
        self._expected_offset = 0
        """The offset at which the current connection has resumed, until its first delivery."""
        self._has_position = False
        """True if the checkpoint's offset belongs to the stream that the current connection reads."""
        self._subscribed_until = self._polled_at = 0.0
        """A Unix time at which that stream was not yet deleted, and the time that the next poll proves."""
        self._first_read_before: float = inf
        """A Unix time after a delivery of that stream, and before its deletion."""
        self._prefetch = self._shovel.src_prefetch_count
        self._quota: float = inf
        """The number of further deliveries to forward."""
        self._counted: set[int] = set()
        self._repeated_tags: set[int] = set()
        """The deliveries that were counted on an earlier connection."""
        self._saving = asyncio.Lock()
        self._is_delayed: dict[str, bool | None] = {}
        """By destination of ``x-delay`` messages: True for a delayed exchange of RabbitMQ, None if unknown."""
        self._idle_polls = 0
        self._copy_vhost = spec.destination_uris[0].vhost or default_vhost(SHOVEL, self.vhost)
        self._copy_queue = self._shovel.direct_queue if self._shovel.reads_whole_stream else None
        self._copy_group = 0
        """The Raft group of the destination to which the checkpoint of a copy refers. It differs between sites."""

    async def prepare_destination(self, destination: Client) -> None:
        shovel = self._shovel
        if shovel.dest_queue and not shovel.dest_predeclared:
            await _ensure_queue(destination, shovel.dest_queue, shovel.dest_queue_args)
        self._is_delayed = dict.fromkeys(self._is_delayed)
        destination.spawn(lambda: self._inspect_exchanges(destination))

    async def _inspect_exchanges(self, destination: Client) -> None:
        while True:
            await self.wait_until(lambda: None in self._is_delayed.values())
            for name in [name for name, is_delayed in self._is_delayed.items() if is_delayed is None]:
                self._is_delayed[name] = await _is_rabbitmq_delayed_exchange(destination, name)
            self.pump()

    def can_publish(self, destination: Client) -> bool:
        return None not in self._is_delayed.values() and super().can_publish(destination)

    def on_return(self, message: Message) -> None:
        """Ignore the return of a message that RabbitMQ's delayed exchange has stored."""
        delay_ms = get_delay_ms(decode_selected_headers(message.header, ["x-delay"]))
        if not (0 < delay_ms < 2**32 and self._is_delayed.get(split_route(message.route)[0])):
            super().on_return(message)

    async def prepare_source(self, source: Client) -> str:
        shovel = self._shovel
        self._subscribed_until = self._polled_at = time.time()
        self._first_read_before = inf
        self._queue = queue = await self._bind_queue(source) if shovel.src_queue is None else shovel.src_queue
        if shovel.src_queue and not shovel.src_predeclared:
            await _ensure_queue(source, queue, shovel.src_queue_args)
        arguments = dict(arguments_from_json(shovel.src_consumer_args))
        local = self.host.metadata.state.queue(source.vhost, queue) if source.is_local else None
        self._is_stream = OFFSET_ARGUMENT in arguments or (
            local.type == "stream" if local else await _is_remote_stream(source, queue)
        )
        self._is_checkpointed = self._is_stream or shovel.src_delete_after != "never"
        if "is_imported" in self.checkpoint and not (source.is_mqconsole or self._is_stream):
            await self._refuse_source_in_use(source)
        if self._copy_queue:
            self._load_copy_checkpoint(self._copy_queue)
        await self._resume_from_checkpoint(source)
        self._idle_polls = 0
        self._expected_offset = self.checkpoint.get("offset", 0)
        if self._is_stream and source.is_mqconsole:
            arguments[CURSOR_ARGUMENT] = self.checkpoint.get("cursor") or ""
        is_intact = True
        needs_check = bool(self.checkpoint.get("last"))
        if "offset" in self.checkpoint:
            is_intact = not needs_check or await self._verify_position(source, arguments)
            arguments[OFFSET_ARGUMENT] = self.checkpoint["offset"] if is_intact else "first"
        elif "since" in self.checkpoint:
            arguments[OFFSET_ARGUMENT] = Timestamp(self.checkpoint["since"])
        elif self._is_stream:
            # The argument must be explicit, because ``consume`` recognizes a stream by it.
            start = arguments.setdefault(OFFSET_ARGUMENT, "next")
            if isinstance(start, str) and start != "first":
                await self._update_checkpoint(**await self._locate_start(source, start))
        self._has_position = is_intact and "offset" in self.checkpoint
        if self._quota:
            await self.consume(source, queue, self._prefetch, arguments, shovel.src_consumer_name)
        if needs_check:
            # A reply could wait behind more deliveries than the link reads before its first acknowledgement.
            source.send(m.BasicCancel(_FIRST, nowait=True))
        if self._is_stream and not source.is_mqconsole and self._first_read_before == inf:
            source.spawn(lambda: self._confirm_stream(source))
        if self._is_checkpointed:
            source.spawn(lambda: self._run_checkpoint_loop(source))
        return queue

    async def _refuse_source_in_use(self, source: Client) -> None:
        revision = self.spec.parameter.revision
        is_restarted = self.checkpoint.get("refused_revision", revision) != revision
        if not is_restarted and await self.has_other_consumer(source, self._queue):
            await self._update_checkpoint(refused_revision=revision)
            raise SourceInUse(
                f"queue {self._queue!r} has a consumer, so another broker may still run this imported shovel; "
                "stop it there, or make sure that the queue is meant to be shared"
            )

    def _describe_source(self) -> dict[str, Any]:
        identity = [self._queue, self._shovel.src_consumer_args.get(OFFSET_ARGUMENT), self._is_stream]
        return {"source": identity, "uris": [uri.redacted for uri in self.spec.source_uris]}

    def _load_copy_checkpoint(self, queue: str) -> None:
        state = self.host.metadata.state
        source = self._describe_source()
        self._copy_group = state.queue(self._copy_vhost, queue).group
        saved = state.vhost(self._copy_vhost).link_checkpoints.get(stream_copy_key(queue), {})
        self.checkpoint = next(
            (copy for copy in saved.get("copies", ()) if has_same_source(copy, source)), {}
        )

    async def save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        if not self._copy_queue:
            await super().save_checkpoint(checkpoint)
        elif checkpoint != self.checkpoint:
            # No claim is needed: the checkpoint of a replaced shovel is older, which only repeats messages.
            await self.host.commit(
                commands.SetStreamCopy(self._copy_vhost, self._copy_queue, self._copy_group, checkpoint)
            )
            self.checkpoint = checkpoint

    def on_source_polled(self) -> None:
        state = self.host.metadata.state
        if self._copy_queue and state.queue(self._copy_vhost, self._copy_queue).group != self._copy_group:
            raise LinkError("the destination was recreated, so the stream is copied again")
        if self.consumer_tag is not None:
            # The reply may have waited in the socket, so it proves only the time before its request.
            self._subscribed_until = max(self._subscribed_until, self._polled_at)
        self._polled_at = time.time()
        is_idle = self._is_stream and self.consumer_tag is not None and not self.forwarder.unacked
        self._idle_polls = self._idle_polls + 1 if is_idle else 0

    def update_status(self) -> None:
        super().update_status()
        is_caught_up = self.row.state == "running" and self._idle_polls > CAUGHT_UP_POLLS
        if is_caught_up != self.row.is_caught_up:
            self.row = replace(self.row, is_caught_up=is_caught_up)

    async def _locate_start(self, source: Client, start: str) -> dict[str, Any]:
        """Return the checkpoint's keys for resuming no later than a relative ``start`` is now.

        A remote source has another clock, so only one of its messages can mark the position.
        """
        age_ms = parse_age(start) or 0
        if source.is_local and start != "last":
            # Messages are stamped by the cluster's clock, which lags long after a step of the system clock.
            return {"since": max(0, self.host.queues.clock() - age_ms) // 1000}
        timeout_s = EMPTY_STREAM_TIMEOUT_S
        with suppress(AmqpError):  # The user may lack the permission to count.
            if (await source.inspect_queue(self._queue)).message_count:
                timeout_s = REREAD_TIMEOUT_S
        cursor = {CURSOR_ARGUMENT: ""} if source.is_mqconsole else {}
        for offset in (start, "last") if age_ms else ("last",):
            if message := await self._peek(source, {**cursor, OFFSET_ARGUMENT: offset}, timeout_s):
                if message.problem:
                    break
                message.stream_header = message.header
                return _build_stream_progress(
                    source, message, self._read_before, is_forwarded=offset != start
                )
        return {"since": 0}

    async def _peek(self, source: Client, arguments: dict[str, Any], timeout_s: float) -> Message | None:
        """Return the first message that the stream delivers for ``arguments``, without forwarding it."""
        messages = list[Message]()
        forward, source.on_message = source.on_message, messages.append
        await self.consume(source, self._queue, 1, arguments)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.wait_until(lambda: messages)
        await self.cancel(source)  # A delivery that a slow network has delayed precedes the reply.
        source.on_message = forward
        return next(iter(messages), None)

    async def _verify_position(self, source: Client, arguments: dict[str, Any]) -> bool:
        """Return whether resuming at the checkpoint skips nothing. A replaced or stalled stream is read again.

        The consumer ``_FIRST`` stays subscribed, so that a later deletion of the stream fails the connection.
        """
        offset, checksum = self.checkpoint["last"]
        read_before = self.checkpoint.get("read_before")
        starts = {_NEWER: Timestamp(read_before or 0), _LAST: offset, _FIRST: "first"}
        messages: dict[str, Message] = {}

        def record(message: Message) -> None:
            messages.setdefault(message.consumer_tag.decode(errors="replace"), message)

        forward, source.on_message = source.on_message, record
        for tag, start in starts.items():
            await self.consume(source, self._queue, 1, arguments | {OFFSET_ARGUMENT: start}, tag)
        # RabbitMQ serves a channel's consumers together, so ``_NEWER`` gets any message no later than the others.
        with suppress(TimeoutError):
            async with asyncio.timeout(REREAD_TIMEOUT_S):
                await self.wait_until(lambda: _LAST in messages and _FIRST in messages)
        has_answered = _LAST in messages and _FIRST in messages
        for tag in (_NEWER, _LAST) if has_answered else starts:
            await source.request(m.BasicCancel(tag), m.BasicCancelOk)
        self.consumer_tag = None
        source.on_message = forward
        if not has_answered:
            return False
        first = messages[_FIRST]
        last = messages[_LAST]
        found = _read_offset(last.header)
        if found > offset and last.header == first.header:
            return True  # Retention has removed the message, so all remaining ones follow the checkpoint.
        is_filtered = found > offset and _FILTER_ARGUMENT in arguments
        if (found, crc32(last.body)) != (offset, checksum) and not is_filtered:
            return False
        if read_before:
            if _NEWER in messages and messages[_NEWER].header == first.header:
                return False
            self._first_read_before = read_before
        return True

    async def _confirm_stream(self, source: Client) -> None:
        """Save a ``read_before`` that follows the stream's first message. Timestamps have only whole seconds."""
        await self.wait_until(lambda: self._has_position)
        second = int(time.time()) + 1
        await asyncio.sleep(second - time.time())
        await self.commit_acks(
            source
        )  # A deletion of the stream would cancel the consumer before this reply.
        async with self._saving:
            if self.consumer_tag is not None:
                self._subscribed_until = max(self._subscribed_until, second)
                self._first_read_before = second
                await self._update_checkpoint(read_before=self._read_before)
        self.pump()

    @property
    def _read_before(self) -> int:
        """A time before any deletion of the stream, and if possible after its first message, in Unix seconds."""
        latest = int(self._subscribed_until)
        return int(min(latest, max(self._first_read_before, latest - MAX_CLOCK_LAG_S)))

    async def _drain(self) -> None:
        # Without a confirmed time, the next run would read a new stream again.
        if self._is_stream and self._has_position and self.source and not self.source.is_mqconsole:
            with suppress(TimeoutError):
                async with asyncio.timeout(CONFIRM_STREAM_TIMEOUT_S):
                    await self.wait_until(lambda: self._first_read_before < inf)
        await super()._drain()

    async def _bind_queue(self, source: Client) -> str:
        """Bind a durable queue to ``src-exchange``, which collects messages while the shovel is disconnected."""
        queue: str = self.checkpoint.get("queue") or f"shovel: {self.row.name[:50]} {secrets.token_hex(6)}"
        await self._update_checkpoint(queue=queue)
        await _ensure_queue(source, queue, self._shovel.src_queue_args | {INTERNAL_PURPOSE: SHOVEL})
        exchange, key = binding = [self._shovel.src_exchange or "", self._shovel.src_exchange_key]
        await source.call(m.QueueBind(queue, exchange, key))
        if (previous := self.checkpoint.get("binding", binding)) != binding:
            await source.call(m.QueueUnbind(queue, *previous))
        await self._update_checkpoint(binding=binding)
        return queue

    async def clean_up(self) -> None:
        if "queue" in self.checkpoint:
            await self.call_source(m.QueueDelete(self.checkpoint["queue"]))

    async def _resume_from_checkpoint(self, source: Client) -> None:
        """Continue from the checkpoint, unless an edit has changed the source or the limit."""
        shovel = self._shovel
        saved = self.checkpoint
        limit = self._shovel.src_delete_after
        progress: dict[str, Any] = {key: saved[key] for key in _LINK_KEYS if key in saved}
        stream = self._describe_source() | {"source": [self._queue, None, True]}
        if not self._is_stream and has_same_source(saved.get("former_stream", saved), stream):
            # The shovel declares a deleted stream as a queue, which the user may then replace with a stream again.
            progress["former_stream"] = stream
        if self._is_checkpointed:
            origin = self._describe_source()
            start = shovel.src_consumer_args.get(OFFSET_ARGUMENT)
            if has_same_source(saved.get("former_stream", {}), origin):
                progress["since"] = 0
            if "is_restored" in saved and self._is_stream and isinstance(start, str | None):
                progress["since"] = 0  # A start that is relative to the present would skip messages.
            if has_same_source(saved, origin):
                kept = saved.keys() if saved["limit"] == limit else saved.keys() & _STREAM_KEYS
                progress |= {key: saved[key] for key in kept if key != "is_restored"}
            progress |= origin | {"limit": limit}
            if limit == "queue-length" and "remaining" not in progress:
                progress["remaining"] = (await source.inspect_queue(self._queue, is_exact=True)).message_count
            elif isinstance(limit, int):
                progress.setdefault("remaining", limit)
            self._quota = progress.get("remaining", inf)
            self._prefetch = int(
                min(shovel.src_prefetch_count or inf, MAX_CHECKPOINTED_PREFETCH, self._quota)
            )
        # A body that recurs identifies no message. Most redeliveries were not counted, so assume that.
        self._counted = {item for item, count in Counter(progress.get("counted", ())).items() if count == 1}
        self._repeated_tags = set()
        await self.save_checkpoint(progress)

    async def _update_checkpoint(self, **changes: object) -> None:
        await self.save_checkpoint(self.checkpoint | changes)

    def on_delivery(self, message: Message) -> None:
        if self._is_stream:
            message.stream_header = message.header
            self._idle_polls = 0
            if self._expected_offset and not message.problem:
                self._report_rewind(_read_offset(message.header))
        if self._counted and message.is_redelivered and (checksum := crc32(message.body)) in self._counted:
            # The message is forwarded again, because a checksum does not prove that it is the same message.
            self._counted.remove(checksum)
            self._repeated_tags.add(message.tag)
        elif self._quota:
            self._quota -= 1
        else:
            self._counted.clear()  # No later delivery may be forwarded: its ack would cover this one.
            self.has_ignored_delivery = True
            return
        super().on_delivery(message)

    def _report_rewind(self, offset: int) -> None:
        expected, self._expected_offset = self._expected_offset, 0
        if offset < expected:
            self._report(
                f"the stream was replaced or rolled back; resumed at offset {offset} instead of {expected}"
            )

    def _report_gap(self, end: int, count: int) -> None:
        """Report if the ``count`` messages since the checkpoint do not cover all offsets before ``end``."""
        start = self.checkpoint.get("offset", end)
        if end - start > count and _FILTER_ARGUMENT not in self._shovel.src_consumer_args:
            self._report(
                "the stream skipped offsets, which may be messages that retention has removed; "
                f"{end - start - count} from {start} to {end - 1} were not delivered"
            )

    def transform(self, message: Message) -> bool:
        if self._is_stream:
            dropped = _POSITION_HEADERS if self._shovel.dest_keep_route else _CURSOR_HEADER
            message.header = rewrite_header(message.header, {}, dropped)
        self._rewriter.rewrite(message, self.row.source.uri, self.row.destination.uri, time.time)
        if message.route[0] and message.is_mandatory and DELAY_FIELD in message.header:
            self._is_delayed.setdefault(split_route(message.route)[0])
        return True

    def acknowledge(self, source: Client) -> None:
        if not self._is_checkpointed:
            super().acknowledge(source)

    async def acknowledge_last(self, source: Client) -> None:
        if self._is_checkpointed:
            await self._save_progress(source)
            await self.commit_acks(source)
            await self._update_checkpoint(counted=[])
        else:
            await super().acknowledge_last(source)

    async def _run_checkpoint_loop(self, source: Client) -> None:
        unacked = self.forwarder.unacked
        is_source_waiting = False

        def is_due() -> bool:
            is_full = len(unacked) >= self._max_unacked or not self._quota or not source.may_read.is_set()
            return (is_full or is_source_waiting) and self.forwarder.is_idle

        while (remaining := self.checkpoint.get("remaining")) != 0:
            self.row = replace(self.row, remaining=remaining)
            await self.wait_until(lambda: unacked and not unacked[0].problem)
            if self._is_stream and not self._has_position:
                # Starting at "next" again would skip messages after a failure.
                await self._update_checkpoint(
                    **_build_stream_progress(source, unacked[0], self._read_before, is_forwarded=False)
                )
                self._has_position = True
                self.pump()
            await asyncio.sleep(MIN_CHECKPOINT_INTERVAL_S)
            try:
                async with asyncio.timeout(CHECKPOINT_INTERVAL_S):
                    await self.wait_until(is_due)
            except TimeoutError:
                # With message groups, the prefetch never fills: each delivery waits for the previous ack.
                is_source_waiting = bool(self.row.backlog) and self.forwarder.is_idle and not self._is_stream
            if not self._quota and self.forwarder.is_idle and source.may_read.is_set():
                await self.cancel(source)
            # Each ack lets the source deliver another message, which is requeued if it exceeds the quota.
            is_prefetch_full = self._quota and len(unacked) >= self._max_unacked
            await self._save_progress(source, self._quota if is_prefetch_full else inf)
        parameter = self.spec.parameter
        await self.host.commit(
            commands.DeleteParameter(self.vhost, SHOVEL, parameter.name, parameter.revision)
        )

    async def _save_progress(self, source: Client, max_count: float = inf) -> None:
        async with self._saving:
            if not (messages := self.forwarder.take_done(max_count)):
                return
            new = [message for message in messages if message.tag not in self._repeated_tags]
            changes: dict[str, Any] = {}
            if self._is_stream:
                changes = _build_stream_progress(source, messages[-1], self._read_before, is_forwarded=True)
                self._report_gap(changes["offset"], len(messages))
            else:
                # The source can redeliver at most one prefetch of messages.
                counted = [*self.checkpoint.get("counted", ()), *(crc32(message.body) for message in new)]
                changes["counted"] = counted[-MAX_CHECKPOINTED_PREFETCH:]
            if "remaining" in self.checkpoint:
                changes["remaining"] = self.checkpoint["remaining"] - len(new)
            await self._update_checkpoint(**changes)
            self.send_ack(source, messages)
            self.pump()


async def _is_rabbitmq_delayed_exchange(client: Client, name: str) -> bool:
    """Read an exchange's type from the error for a conflicting declaration, which needs configure permission."""
    declaration = m.ExchangeDeclare(name, "direct", durable=True)
    try:
        if not client.is_mqconsole and await exists(client.call, declaration):
            await client.call(declaration)
    except AmqpError as error:
        return error.text.rstrip("'").endswith(f"'{DELAYED_EXCHANGE_TYPE}")
    return False


async def _is_remote_stream(client: Client, queue: str) -> bool:
    """Return whether the source is a stream, from its error for an invalid consumer. AMQP cannot read the type."""
    product, version = (client.server_properties.get(key) for key in ("product", "version"))
    if client.is_mqconsole or (product == "RabbitMQ" and not re.match(r"3\.\d\.", str(version))):
        arguments: dict[str, Any] = {OFFSET_ARGUMENT: "" if client.is_mqconsole else "next"}
        try:
            await client.call(m.BasicQos())
            await client.call(m.BasicConsume(queue, arguments=arguments))
        except AmqpError as error:
            if error.code != Reply.PRECONDITION_FAILED:
                raise
            return "prefetch count is not set" in error.text
        raise PermanentLinkError(f"cannot determine whether the source {queue!r} is a stream")
    return False


def _build_stream_progress(
    source: Client, message: Message, read_before: int, *, is_forwarded: bool
) -> dict[str, Any]:
    """Return the checkpoint's keys for resuming at ``message``, or after it if it ``is_forwarded``."""
    offset = _read_offset(message.stream_header)
    cursor = None
    last = None
    if source.is_mqconsole:
        cursor = decode_selected_headers(message.stream_header, [CURSOR_ARGUMENT]).get(CURSOR_ARGUMENT)
    else:
        last = [offset, crc32(message.body)]
    return {
        "offset": offset + 1 if is_forwarded else offset,
        "cursor": cursor,
        "last": last,
        "read_before": read_before if last else None,
    }


def _read_offset(header: bytes) -> int:
    offset = decode_selected_headers(header, [OFFSET_ARGUMENT]).get(OFFSET_ARGUMENT)
    if not isinstance(offset, int):
        raise PermanentLinkError(f"the source is not a stream; remove {OFFSET_ARGUMENT} from the shovel")
    return offset


async def _ensure_queue(client: Client, name: str, arguments: dict[str, Any]) -> None:
    declaration = m.QueueDeclare(name, durable=True, arguments=dict(arguments_from_json(arguments)))
    await declare_if_missing(client.call, declaration)
