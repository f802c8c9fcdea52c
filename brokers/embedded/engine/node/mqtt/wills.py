"""Publishes due wills on the metadata leader. Each will, and each of its queues, proceeds independently."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.errors import AmqpError, precondition_failed
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.metadata.authorization import MqttClient
from brokers.embedded.engine.core.metadata.handlers.names import authorize_publish
from brokers.embedded.engine.core.metadata.mqtt import Will
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.mqtt import messages, packets
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE, swap_separators, unqualify_client_id
from brokers.embedded.engine.core.mqtt.versions import WILL_SEQUENCE, Version
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route as find_queues
from brokers.embedded.engine.node.queues.forwarder import Forwarder

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterLayer
    from brokers.embedded.engine.node.queues.manager import Queues

MIN_PAUSE_S, MAX_PAUSE_S = 0.5, 8.0
"""The pause before a rejected will is sent again. It doubles each time."""
VERSION_TIMEOUT_S: Final = 1.0
MAX_RETRIED_WILLS = 16
"""Only this many of a client's latest wills are retried, because they count toward the size of the topology."""

_log = logging.getLogger(__name__)


class Wills:
    """``has_duties`` returns whether this node is still the one that publishes wills."""

    def __init__(self, cluster: ClusterLayer, queues: Queues, has_duties: Callable[[], bool]) -> None:
        self._cluster, self._queues, self._has_duties = cluster, queues, has_duties
        self._forwarder: Forwarder[asyncio.Future[bool]] = Forwarder(
            partial(_resolve, True), partial(_resolve, False), frees_space=False
        )

    async def publish(self, vhost: VHost, client_id: str, will: Will) -> bool:
        """Publish a will, or drop it with a reason. Return False if that is left to the next metadata leader."""
        now, key = self._cluster.clock.now(), swap_separators(will.topic).decode()
        version = Version(will.ended_at, will.id, WILL_SEQUENCE, now, vhost.mqtt.subscribed_at)
        extra: dict[str, object] = {messages.PUBLISHER_HEADER: client_id}
        if will.is_retained:
            extra |= messages.build_retained_headers(will.owner, client_id, version)
        properties = packets.decode_properties(will.properties, packets.WILL_PROPERTIES)
        header = messages.to_header(will.qos, properties, extra, len(will.payload), now)
        name = f"the will of MQTT client {client_id!r} in vhost {vhost.name!r}"

        async def check() -> VHost:
            """Raise ``AmqpError`` if the will must no longer be published."""
            if will.is_retained and await self._is_outdated(vhost.name, key, version):
                raise precondition_failed("its topic has a newer retained value")
            metadata = self._cluster.metadata
            metadata.state.exchange(vhost.name, will.exchange)
            if will.user:
                client = MqttClient(will.user, unqualify_client_id(client_id))
                authorize_publish(metadata, vhost.name, client, will.exchange, (key,))
            return metadata.state.vhost(vhost.name)

        async def publish_to(queue: QueueInfo) -> bool:
            pause_s = MIN_PAUSE_S
            while not await self._send(queue, will, join_route(will.exchange, key), header):
                if pause_s == MIN_PAUSE_S:
                    _log.warning("%s waits for queue %r, which is full or fenced", name, queue.name)
                await asyncio.sleep(pause_s)
                pause_s = min(MAX_PAUSE_S, 2 * pause_s)
                try:
                    wills = (await check()).mqtt.due_wills.get(client_id, ())
                    if will in wills[:-MAX_RETRIED_WILLS]:
                        raise precondition_failed(f"the client has {MAX_RETRIED_WILLS} newer wills")
                except AmqpError as error:
                    _log.warning("%s is dropped for queue %r: %s", name, queue.name, error.text)
                    break
                if will not in wills or not self._has_duties():
                    return False
            return True

        try:
            vhost = await check()
            queues = list(find_queues(vhost, will.exchange, key, lazy_headers(header)))
        except AmqpError as error:
            _log.warning("%s is dropped: %s", name, error.text)
            return True
        if will.is_retained and (retained := vhost.queues.get(RETAINED_QUEUE)) and retained not in queues:
            queues.append(retained)
        return self._has_duties() and all(await asyncio.gather(*map(publish_to, queues)))

    async def _send(self, queue: QueueInfo, will: Will, route: bytes, header: bytes) -> bool:
        """Return whether a queue needs no retry. The unique key lets it drop the next leader's repetition."""
        if queue.group not in self._cluster.metadata.state.by_group:
            return True
        link, is_stored = self._queues.link(queue), self._cluster.scheduler.loop.create_future()
        self._forwarder.forward(
            is_stored, [link], route, header, will.payload, unique_keys=[will.id.encode()]
        )
        self._cluster.scheduler.wake()
        # Each retry would produce another dead letter.
        return await is_stored or (link.settings.dead_letters_rejected_publishes and not link.crashed)

    async def _is_outdated(self, vhost: str, key: str, version: Version) -> bool:
        """Return whether a newer retained value is known. Unlike MQTT subscribers, others get no correction."""
        command = api.GetRetainedVersion(vhost=vhost, name=RETAINED_QUEUE, key=key.encode().hex())
        try:
            async with asyncio.timeout(VERSION_TIMEOUT_S):
                current = await self._cluster.calls.call_node(self._cluster.local.me.id, command)
        except (ControlError, TimeoutError) as error:
            _log.debug("the retained value of %r is unknown: %r", key, error)
            return False  # That queue must not hold up the others, and orders the will by itself.
        return current is not None and not version.follows(current)


def _resolve(is_stored: bool, results: list[asyncio.Future[bool]]) -> None:
    for result in results:
        if not result.cancelled():
            result.set_result(is_stored)
