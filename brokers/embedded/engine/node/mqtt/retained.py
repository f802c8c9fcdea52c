"""Enqueues the retained messages for new subscriptions in pages, at the pace at which the client reads them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeVar

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.api.base import Command
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import CompletionCallback
from brokers.embedded.engine.core.metadata.changes.mqtt import SaveRetainedFilters
from brokers.embedded.engine.core.metadata.mqtt import Subscription
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE

if TYPE_CHECKING:
    from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd
    from brokers.embedded.engine.node.layers import ClusterLayer

SUBACK_TIMEOUT_S = 1.0
"""Maximum time that SUBACK waits for the first page."""
MAX_BACKLOG_BYTES = 256 << 10
"""A page is enqueued if the session has less than this ready, or once the client has received what was ready."""
MAX_FILTERS_PER_PAGE: Final = 256
MIN_PAUSE_S, MAX_PAUSE_S = 0.02, 1.0
"""The pause between two pages. It doubles while there is no progress."""

Result = TypeVar("Result")
_log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Cursor:
    subscription: Subscription
    after: str = ""


@dataclass(slots=True)
class _Feed:
    """The unfinished subscriptions of one connection."""

    client: MqttFrontEnd
    is_recorded: bool
    """True if the session's record lists unfinished filters."""
    cursors: dict[str, _Cursor] = field(default_factory=dict)
    """By topic filter."""
    on_suback: CompletionCallback | None = None
    is_paused: bool = False
    awaited_count: int | None = None
    """The consumer's number of deliveries at which it has received the backlog that delays the next page."""

    def prune(self) -> None:
        current = self.client.vhost.mqtt.subscriptions.get(self.client.client_id, {})
        self.cursors = {name: item for name, item in self.cursors.items() if item.subscription in current}

    def acknowledge(self) -> None:
        """Allow SUBACK. A persistent session first records the unfinished filters for its next connection."""
        client, done, self.on_suback = self.client, self.on_suback, None
        if done is None or client.connection.is_released:
            return
        if client.is_persistent and self.cursors:
            self.is_recorded = True
            checksums = tuple(item.subscription.checksum for item in self.cursors.values())
            client.service.submit(SaveRetainedFilters(*client.scope, checksums), done)
        else:
            done(None)


class RetainedCopies:
    def __init__(self, cluster: ClusterLayer) -> None:
        self._scheduler, self._calls = cluster.scheduler, cluster.calls
        self._feeds: dict[MqttFrontEnd, tuple[_Feed, asyncio.Task[None]]] = {}
        self._barriers: dict[str, asyncio.Task[None]] = {}
        """By virtual host. Pages share a barrier until it starts."""

    def add(
        self, client: MqttFrontEnd, subscriptions: Sequence[Subscription], done: CompletionCallback
    ) -> None:
        """See ``SessionService.copy_retained``. A repeated filter starts from the beginning."""
        loop, session = self._scheduler.loop, client.vhost.mqtt.sessions.get(client.client_id)
        if client not in self._feeds:
            is_recorded = session is not None and bool(session.retained_filters)
            if RETAINED_QUEUE not in client.vhost.queues and not is_recorded:
                done(None)
                return
            feed = _Feed(client, is_recorded)
            self._feeds[client] = feed, loop.create_task(self._run(feed))
            client.deliveries.expected_retained = max(0, client.deliveries.expected_retained)
            client.deliveries.is_copying_retained = True
        feed = self._feeds[client][0]
        feed.cursors |= {item.topic_filter: _Cursor(item) for item in subscriptions}
        feed.prune()
        feed.on_suback = done
        if feed.is_paused:
            feed.acknowledge()
        else:
            loop.call_later(SUBACK_TIMEOUT_S, lambda: feed.acknowledge() if feed.on_suback is done else None)

    async def _run(self, feed: _Feed) -> None:
        client, connection, pause_s = feed.client, feed.client.connection, MIN_PAUSE_S
        try:
            while (feed.cursors or feed.on_suback) and not connection.is_released:
                try:
                    has_progress = await self._has_room(feed) and await self._copy_page(feed)
                except ControlError as error:
                    _log.debug("the retained messages for %r are delayed: %s", client.client_id, error.text)
                    has_progress = False
                pause_s = MIN_PAUSE_S if has_progress else min(MAX_PAUSE_S, 2 * pause_s)
                feed.is_paused = bool(feed.cursors)
                feed.acknowledge()  # The client's next SUBSCRIBE may add cursors during this call.
                if feed.is_paused:
                    await asyncio.sleep(pause_s)
                feed.is_paused = False
            if feed.is_recorded and not feed.cursors:
                # A refusal only means that the session no longer belongs to this connection.
                client.service.submit(SaveRetainedFilters(*client.scope, ()), lambda refusal: None)
        except AmqpError as error:  # The virtual host was deleted.
            connection.fail(error)
        except Exception as error:
            connection.on_internal_error(error)
        finally:
            client.deliveries.is_copying_retained = False
            del self._feeds[client]

    async def _has_room(self, feed: _Feed) -> bool:
        client, connection = feed.client, feed.client.connection
        if client.is_persistent and connection.broker.flow.blocks(connection.vhost):
            return False
        if (
            not client.may_have_backlog
            or (consumer := connection.channel.consumers.get(client.session_id)) is None
        ):
            return True
        if feed.awaited_count is None or consumer.delivered < feed.awaited_count:
            command = api.MeasureMqttBacklog(
                vhost=connection.vhost, name=client.own_queue, session=client.session_id
            )
            count, size = await self._call(command)
            if size >= MAX_BACKLOG_BYTES:
                feed.awaited_count = feed.awaited_count or consumer.delivered + count
                return False
        feed.awaited_count = None
        return True

    async def _copy_page(self, feed: _Feed) -> bool:
        """Enqueue the next page. Return whether a cursor has advanced."""
        client, vhost = feed.client, feed.client.connection.vhost
        # The barrier does not cover subscriptions that are added while it runs. Only the first cursor has advanced.
        cursors = list(islice(feed.cursors.values(), MAX_FILTERS_PER_PAGE))
        if vhost not in self._barriers:
            self._barriers[vhost] = self._scheduler.loop.create_task(self._await_retained(vhost))
        await self._barriers[vhost]
        if client.connection.is_released:
            return False
        if RETAINED_QUEUE not in client.vhost.queues:
            feed.cursors.clear()
        feed.prune()
        if not (
            cursors := [item for item in cursors if feed.cursors.get(item.subscription.topic_filter) is item]
        ):
            return True
        subscriptions, after = [item.subscription for item in cursors], cursors[0].after
        # A failed call may store a page too.
        had_backlog, client.may_have_backlog = client.may_have_backlog, True
        page = await self._call(
            api.CopyRetained(vhost=vhost, name=RETAINED_QUEUE, subscriptions=subscriptions, after=after)
        )
        client.may_have_backlog = had_backlog or page["count"] > 0
        client.deliveries.expected_retained += page["count"]
        for number, item in enumerate(cursors[: page["finished"] + 1]):
            if number == page["finished"]:
                item.after = page["after"]
            elif feed.cursors.get(item.subscription.topic_filter) is item:
                del feed.cursors[item.subscription.topic_filter]
        return page["finished"] > 0 or page["after"] != after

    async def _call(self, command: Command[Result]) -> Result:
        return command.parse_result(await self._calls.call(command.method, command.to_params()))

    async def _await_retained(self, vhost: str) -> None:
        """Wait for the retained messages that any node has routed before it knew the new subscriptions.

        A subscriber would otherwise get neither the message nor its retained copy, and keep the previous value.
        """
        del self._barriers[vhost]
        await self._calls.call_all(api.AwaitRetained(vhost=vhost))
