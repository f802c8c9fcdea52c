"""Resends the current retained value to MQTT sessions that may have an outdated one (``core.mqtt.versions``)."""

from __future__ import annotations

import asyncio
import logging
from itertools import islice
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.mqtt import get_client_id
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE
from brokers.embedded.engine.core.mqtt.versions import MAX_SKEW_MS, Correction, RetainedOrder, Version
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.mqtt.retained import RetainedCopies

CORRECTION_DELAY_MS = 2 * MAX_SKEW_MS
"""The delay before a correction, because the topic's next message usually makes it unnecessary."""
BATCH_SIZE: Final = 64
MIN_PAUSE_S = 0.25
MAX_PAUSE_S = 8.0

_log = logging.getLogger(__name__)


async def send_all_corrections(
    cluster: ClusterComponents, retained: RetainedCopies, vhost: str, order: RetainedOrder
) -> None:
    """Send corrections until no session of the queue is suspected of having an outdated retained value."""
    pause_s = MIN_PAUSE_S
    pacer = Pacer()
    while order.corrections and (virtual_host := cluster.metadata.state.vhosts.get(vhost)) is not None:
        quiet_at = cluster.clock.now() - CORRECTION_DELAY_MS
        if next(iter(order.corrections.values())).stored_at > quiet_at or not cluster.lease.is_valid():
            await asyncio.sleep(MIN_PAUSE_S)
            continue
        try:  # The retained messages must have every value that the sessions have.
            has_failed = not await retained.await_routed(vhost)
        except ControlError as error:
            _log.debug("the corrections of retained values are delayed: %s", error.text)
            has_failed = True
        due = [
            item
            for item in islice(order.corrections.items(), 0 if has_failed else BATCH_SIZE)
            if item[1].stored_at <= quiet_at
        ]
        for subject, _ in due:
            del order.corrections[subject]
        sessions: dict[tuple[bytes, Correction], list[str]] = {}
        for (key, session), correction in due:
            if session:
                sessions.setdefault((key, correction), []).append(session.decode(errors="replace"))
                continue
            for trie in list(virtual_host.mqtt.tries.values()):
                for item in trie.match((key.decode(errors="replace"),), WorkBudget(1 << 62)):
                    record = virtual_host.mqtt.sessions.get(get_client_id(item.session_id))
                    if record is not None and record.subscribed_at > correction.seen.subscribed_at:
                        unseen = Correction(Version(0), correction.stored_at)
                        order.add_correction(key, item.session_id.encode(), unseen)
                await pacer.pace()
        commands = (
            api.CorrectRetained(vhost=vhost, name=RETAINED_QUEUE, key=key.hex(), doubt=value, sessions=names)
            for (key, value), names in sessions.items()
        )
        results = await asyncio.gather(*(_send_corrections(cluster, command) for command in commands))
        for (key, correction), remaining in zip(sessions, results, strict=True):
            has_failed |= bool(remaining)
            for name in remaining:
                order.add_correction(key, name.encode(), correction)
        if has_failed:
            if pause_s < MAX_PAUSE_S <= 2 * pause_s:
                _log.warning(
                    "MQTT subscribers in vhost %r may have outdated retained values until its MQTT queues accept "
                    "messages again",
                    vhost,
                )
            await asyncio.sleep(pause_s)
        pause_s = min(MAX_PAUSE_S, 2 * pause_s) if has_failed else MIN_PAUSE_S


async def _send_corrections(cluster: ClusterComponents, command: api.CorrectRetained) -> list[str]:
    """Send the corrections for one topic, and return the sessions for which they must be sent again."""
    try:
        return await cluster.calls.call_node(cluster.local.me.id, command)
    except ControlError as error:
        _log.debug("the correction of a retained value is delayed: %s", error.text)
        vhost = cluster.metadata.state.vhosts.get(command.vhost)
        return list(command.sessions) if vhost is not None and RETAINED_QUEUE in vhost.queues else []
