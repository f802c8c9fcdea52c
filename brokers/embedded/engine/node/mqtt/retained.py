"""Enqueues the retained messages for new subscriptions in pages, at the pace at which the client reads them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import CompletionCallback
from brokers.embedded.engine.core.metadata.mqtt import Subscription
from brokers.embedded.engine.core.metadata.mqtt_changes import SaveRetainedFilters
from brokers.embedded.engine.core.mqtt.packets import MqttError, Reason
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE
from brokers.embedded.engine.core.mqtt.versions import MAX_SKEW_MS

if TYPE_CHECKING:
    from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd
    from brokers.embedded.engine.node.cluster.lost_nodes import LostNodes
    from brokers.embedded.engine.node.layers import ClusterComponents

SUBACK_TIMEOUT_S = 1.0
"""Maximum time that SUBACK waits for the first page, if the retained messages can be read."""
UNAVAILABLE_TIMEOUT_S = 5.0
"""If they cannot be read for this much longer, the connection is closed instead."""
MAX_FILTERS_PER_PAGE: Final = 256
MIN_PAUSE_S = 0.005
MAX_PAUSE_S = 1.0
"""The pause between two pages. It doubles while there is no progress."""

_log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Cursor:
    subscription: Subscription
    after: str = ""
    has_awaited_routed: bool = False


@dataclass(slots=True)
class _Feed:
    """The unfinished subscriptions of one connection."""

    client: MqttFrontEnd
    is_recorded: bool
    """True if the session's record lists unfinished filters."""
    cursors: dict[str, _Cursor] = field(default_factory=dict)
    """The progress through the retained messages, by topic filter."""
    on_suback: CompletionCallback | None = None
    is_paused: bool = False
    """True while the next page waits for the client or for the end of an alarm."""

    def prune(self) -> None:
        current = self.client.vhost.mqtt.subscriptions.get(self.client.client_id, {})
        self.cursors = {name: item for name, item in self.cursors.items() if item.subscription in current}

    def record(self, done: CompletionCallback = lambda refusal: None) -> None:
        """Store the progress of a persistent session, for its next connection.

        A refusal only means that the session no longer belongs to this connection.
        """
        client = self.client
        cursors = list(self.cursors.values())
        if client.is_persistent and (cursors or self.is_recorded):
            self.is_recorded = bool(cursors)
            checksums = tuple(item.subscription.checksum for item in cursors)
            change = SaveRetainedFilters(*client.scope, checksums, cursors[0].after if cursors else "")
            client.service.submit(change, done)
        else:
            done(None)

    def acknowledge(self, error: AmqpError | None = None) -> None:
        """Record the progress. Then allow SUBACK, or report the ``error`` instead."""
        done, self.on_suback = self.on_suback, None
        if done is None or self.client.connection.is_released:
            self.record()
        else:
            self.record(lambda refusal: done(refusal or error))


class RetainedCopies:
    def __init__(
        self,
        cluster: ClusterComponents,
        lost_nodes: LostNodes,
        start_task: Callable[[Coroutine[None, None, None]], None],
    ) -> None:
        self._scheduler = cluster.scheduler
        self._calls = cluster.calls
        self._me = cluster.local.me.id
        self._metadata = cluster.metadata
        self._lost_nodes = lost_nodes
        self._start = start_task
        self._feeds: dict[MqttFrontEnd, _Feed] = {}
        self._barriers: dict[str, asyncio.Task[bool]] = {}
        """The pending waits for routed retained messages, by virtual host. Callers share one until it starts."""

    def add(
        self,
        client: MqttFrontEnd,
        subscriptions: Sequence[Subscription],
        done: CompletionCallback,
        after: str,
    ) -> None:
        """See ``SessionService.copy_retained``. A repeated filter starts from the beginning."""
        session = client.vhost.mqtt.sessions.get(client.client_id)
        if client not in self._feeds:
            is_recorded = session is not None and bool(session.retained_filters)
            if RETAINED_QUEUE not in client.vhost.queues and not is_recorded:
                done(None)
                return
            self._feeds[client] = _Feed(client, is_recorded)
            self._start(self._run(self._feeds[client]))
            client.deliveries.expected_retained = max(0, client.deliveries.expected_retained)
            client.deliveries.is_copying_retained = True
        feed = self._feeds[client]
        for number, item in enumerate(subscriptions):
            feed.cursors[item.topic_filter] = _Cursor(item, "" if number else after)
        feed.prune()
        feed.on_suback = done
        self._scheduler.loop.call_later(
            0 if feed.is_paused else SUBACK_TIMEOUT_S, self._stop_waiting, feed, done
        )

    def _stop_waiting(self, feed: _Feed, done: CompletionCallback | None) -> None:
        if done is not None and feed.on_suback is done:
            self._start(self._acknowledge_if_readable(feed, done))

    async def _acknowledge_if_readable(self, feed: _Feed, done: CompletionCallback) -> None:
        """Allow SUBACK before the first page, but do not let an unavailable queue look empty."""
        connection = feed.client.connection
        pause_s = MIN_PAUSE_S
        error = None
        command = api.GetRetainedVersion(vhost=connection.vhost, name=RETAINED_QUEUE)
        try:
            async with asyncio.timeout(UNAVAILABLE_TIMEOUT_S):
                while feed.on_suback is done and not connection.is_released:
                    with suppress(ControlError):  # The timeout reports it.
                        await self._calls.call_node(self._me, command)
                        break
                    await asyncio.sleep(pause_s := min(MAX_PAUSE_S, 2 * pause_s))
        except TimeoutError:
            error = MqttError(
                Reason.UNSPECIFIED_ERROR, f"queue '{RETAINED_QUEUE}' is unavailable; try again later"
            )
        if feed.on_suback is done:
            feed.acknowledge(error)

    async def _run(self, feed: _Feed) -> None:
        client = feed.client
        connection = feed.client.connection
        pause_s = MIN_PAUSE_S
        try:
            while (feed.cursors or feed.on_suback) and not connection.is_released:
                has_progress = False
                done = feed.on_suback
                try:
                    was_paused, feed.is_paused = feed.is_paused, not await self._has_room(client)
                    if feed.is_paused and not was_paused:
                        self._stop_waiting(feed, feed.on_suback)
                    has_progress = not feed.is_paused and await self._copy_page(feed)
                except ControlError as error:
                    _log.debug("the retained messages for %r are delayed: %s", client.client_id, error.text)
                if has_progress and feed.on_suback in (done, None):
                    feed.acknowledge()  # The client's next SUBSCRIBE may add cursors during this call.
                pause_s = MIN_PAUSE_S if has_progress else min(MAX_PAUSE_S, 2 * pause_s)
                if feed.cursors or not has_progress:
                    await asyncio.sleep(pause_s)
        except AmqpError as error:  # The virtual host was deleted.
            connection.fail(error)
        except Exception as error:
            connection.on_internal_error(error)
        finally:
            client.deliveries.is_copying_retained = False
            del self._feeds[client]

    async def _has_room(self, client: MqttFrontEnd) -> bool:
        """Return whether the client has taken the previous page, and the next one can be stored."""
        connection = client.connection
        if client.is_persistent and connection.broker.flow.blocks(connection.vhost):
            return False
        if not client.may_have_backlog or client.session_id not in connection.channel.consumers:
            return True
        command = api.MeasureMqttPage(
            vhost=connection.vhost, name=client.own_queue, session=client.session_id
        )
        return not await self._calls.call_node(self._me, command)

    async def _copy_page(self, feed: _Feed) -> bool:
        """Enqueue the next page. Return whether a cursor has advanced."""
        client = feed.client
        vhost = feed.client.connection.vhost
        # The barrier does not cover subscriptions that are added while it runs. Only the first cursor has advanced.
        cursors = list(islice(feed.cursors.values(), MAX_FILTERS_PER_PAGE))
        if not all(item.has_awaited_routed for item in cursors):
            # A message that was routed before the subscription must be stored by now, or else cause a correction.
            late_at = self._scheduler.now() + 1.5 * MAX_SKEW_MS / 1000
            if not await self.await_routed(vhost):
                await asyncio.sleep(late_at - self._scheduler.now())
            for item in cursors:
                item.has_awaited_routed = True
        if client.connection.is_released:
            return False
        if RETAINED_QUEUE not in client.vhost.queues:
            feed.cursors.clear()
        feed.prune()
        if not (
            cursors := [item for item in cursors if feed.cursors.get(item.subscription.topic_filter) is item]
        ):
            return True
        subscriptions = [item.subscription for item in cursors]
        after = cursors[0].after
        # A failed call may store a page too.
        had_backlog, client.may_have_backlog = client.may_have_backlog, True
        command = api.CopyRetained(vhost=vhost, name=RETAINED_QUEUE, subscriptions=subscriptions, after=after)
        page = await self._calls.call_node(self._me, command)
        client.may_have_backlog = had_backlog or page.count > 0
        client.deliveries.expected_retained += page.count
        for number, item in enumerate(cursors[: page.finished + 1]):
            if number == page.finished:
                item.after = page.after
            elif feed.cursors.get(item.subscription.topic_filter) is item:
                del feed.cursors[item.subscription.topic_filter]
        return page.finished > 0 or page.after != after

    async def await_routed(self, vhost: str) -> bool:
        """Wait briefly for the retained messages that any node has routed. Return whether all are committed."""
        if vhost not in self._barriers:
            self._barriers[vhost] = self._scheduler.loop.create_task(self._run_barrier(vhost))
        return await asyncio.shield(self._barriers[vhost])

    async def _run_barrier(self, vhost: str) -> bool:
        del self._barriers[vhost]
        results, _ = await self._calls.call_all(api.AwaitRetained(vhost=vhost))
        return all(results.get(node, self._lost_nodes.is_lost(node)) for node in self._metadata.state.nodes)
