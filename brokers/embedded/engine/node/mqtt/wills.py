"""Publishes due wills on the metadata leader. A lost node can leave thousands, so they run in time slices."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.errors import AmqpError, precondition_failed
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.metadata.authorization import MqttClient
from brokers.embedded.engine.core.metadata.handlers.names import authorize_publish
from brokers.embedded.engine.core.metadata.mqtt import Will
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.mqtt import messages, packets
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE, swap_separators, unqualify_client_id
from brokers.embedded.engine.core.mqtt.versions import WILL_SEQUENCE, Version
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route as find_queues
from brokers.embedded.engine.node.listeners.refusals import Client, Refusals, classify
from brokers.embedded.engine.node.queues.forwarder import Attempt, Forwarder

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.queues.manager import Queues

MIN_PAUSE_S = 0.5
MAX_PAUSE_S = 8.0
"""The pause before a rejected will is sent again. It doubles each time."""
VERSION_TIMEOUT_S: Final = 1.0
MAX_RETRIED_WILLS = 16
"""Only this many of a client's latest wills are retried, because they count toward the size of the topology."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class DueWill:
    vhost: VHost
    client_id: str
    will: Will
    header: bytes = b""
    """Empty until the will is routed."""
    groups: tuple[int, ...] = ()
    """The queues that have yet to store it."""
    pause_s: float = 0.0

    def __str__(self) -> str:
        return f"the will of MQTT client {self.client_id!r} in vhost {self.vhost.name!r}"


class Wills(Forwarder[DueWill]):
    """Retries each will only for the queues that have rejected it.

    Args:
        has_duties: Returns whether this node is still the one that publishes wills.
        on_done: Receives a will, and False if it is left to the next metadata leader.
    """

    def __init__(
        self,
        cluster: ClusterComponents,
        queues: Queues,
        refusals: Refusals,
        start_task: Callable[[Coroutine[None, None, None]], None],
        has_duties: Callable[[], bool],
        on_done: Callable[[DueWill, bool], None],
    ) -> None:
        super().__init__(self._on_stored, self._retry_later, frees_space=False)
        self._cluster = cluster
        self._queues = queues
        self._start_task = start_task
        self._refusals = refusals
        self._has_duties = has_duties
        self._on_done = on_done

    def publish(self, due: DueWill) -> None:
        session = due.vhost.mqtt.sessions.get(due.client_id)
        if due.will.is_retained and session is not None and session.connection != due.will.id:
            self._start_task(self._send_unless_outdated(due))
        else:
            self._run_soon(self._send, due)

    async def _send_unless_outdated(self, due: DueWill) -> None:
        """Drop the will of a client that has returned if its topic has a newer value."""
        key = swap_separators(due.will.topic)
        current = None
        command = api.GetRetainedVersion(vhost=due.vhost.name, name=RETAINED_QUEUE, key=key.hex())
        try:
            async with asyncio.timeout(VERSION_TIMEOUT_S):
                current = await self._cluster.calls.call_node(self._cluster.local.me.id, command)
        except (ControlError, TimeoutError) as error:
            # The retained queue must not delay the others. It checks the version when the will arrives.
            _log.debug("the retained value for %s is unknown: %r", due, error)
        version = Version(due.will.ended_at, due.will.id, WILL_SEQUENCE)
        if current is None or version.replaces(current, 0):
            self._run_soon(self._send, due)
        else:
            _log.warning("%s is dropped: the client has returned, and the topic has a newer value", due)
            self._on_done(due, True)

    def _send(self, due: DueWill) -> None:
        will = due.will
        metadata = self._cluster.metadata
        key = swap_separators(will.topic).decode()
        if not self._has_duties():
            self._on_done(due, False)
            return
        try:
            due.vhost = metadata.state.vhost(due.vhost.name)  # A snapshot replaces it.
            metadata.state.exchange(due.vhost.name, will.exchange)
            if will.user:
                client = MqttClient(will.user, unqualify_client_id(due.client_id))
                authorize_publish(metadata, due.vhost.name, client, will.exchange, (key,))
            if not due.header:
                self._route(due, key)
            elif will not in due.vhost.mqtt.due_wills.get(due.client_id, ())[-MAX_RETRIED_WILLS:]:
                raise precondition_failed(
                    f"the will is not among the client's {MAX_RETRIED_WILLS} latest due wills"
                )
        except AmqpError as error:
            owner = Client("", will.owner, due.vhost.name, due.client_id)
            text = f"{due} is dropped: {error.text}"
            self._refusals.record(
                owner, text, classify(error.text), ("exchange", will.exchange), data=error.client_text.data
            )
            self._on_done(due, True)
            return
        by_group = metadata.state.by_group
        proxies = [self._queues.proxy(by_group[group]) for group in due.groups if group in by_group]
        # The unique key lets the queues drop the next leader's repetition.
        route = join_route(will.exchange, key)
        self.forward(due, proxies, route, due.header, will.payload, unique_keys=[will.id.encode()])
        self._cluster.scheduler.wake()

    def _route(self, due: DueWill, key: str) -> None:
        will = due.will
        vhost = due.vhost
        now = self._cluster.clock.now()
        extra: dict[str, object] = {messages.PUBLISHER_HEADER: due.client_id}
        if will.is_retained:
            version = Version(will.ended_at, will.id, WILL_SEQUENCE, now, vhost.mqtt.subscribed_at)
            extra |= messages.build_retained_headers(will.owner, due.client_id, version)
        properties = packets.decode_properties(will.properties, packets.WILL_PROPERTIES)
        due.header = messages.to_header(will.qos, properties, extra, len(will.payload), now)
        queues = list(find_queues(vhost, will.exchange, key, lazy_headers(due.header)))
        if will.is_retained and RETAINED_QUEUE in vhost.queues:
            queues.append(vhost.queues[RETAINED_QUEUE])
        due.groups = tuple(dict.fromkeys(queue.group for queue in queues))

    def is_final(self, proxy: QueueProxy) -> bool:
        # Each retry would produce another dead letter.
        return proxy.settings.dead_letters_rejected_publishes and not proxy.crashed

    def _finish(self, attempt: Attempt[DueWill]) -> bool:
        due = attempt.receipt
        rejected = attempt.rejected
        if rejected and not due.pause_s:
            _log.warning("%s waits for queue %r, which is full or fenced", due, rejected[0].name)
        due.groups = tuple(proxy.group for proxy in rejected)
        return not rejected

    def _on_stored(self, wills: list[DueWill]) -> None:
        for due in wills:
            self._on_done(due, True)

    def _retry_later(self, wills: list[DueWill]) -> None:
        for due in wills:
            due.pause_s = min(MAX_PAUSE_S, max(MIN_PAUSE_S, 2 * due.pause_s))
            self._cluster.scheduler.loop.call_later(due.pause_s, self._run_soon, self.publish, due)

    def _run_soon(self, step: Callable[[DueWill], None], due: DueWill) -> None:
        self._cluster.scheduler.slice.run(partial(step, due), vhost=due.vhost.name)
        self._cluster.scheduler.wake()
