"""Passes the revocations on Celery's control exchanges to the queues that hold scheduled tasks.

The node that routes a broadcast sends its keys to the leader of each such queue in the virtual host, until that
queue has committed them. Neither a worker nor the console takes part. See docs/design/queues.md#scheduled-messages.
"""

from __future__ import annotations

import asyncio
import logging
from array import array
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.errors import AmqpError, AuthorizationPending
from brokers.embedded.engine.core.messages import revocations
from brokers.embedded.engine.core.metadata.topology import QueueInfo, ResourceKind
from brokers.embedded.engine.node.pacing import Lane, Pacer, current_lane

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import ClientConnection
    from brokers.embedded.engine.core.metadata.authorization import Principal
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.queues.manager import Queues

MAX_BROADCAST_BYTES: Final = 4 << 20
"""Enough for the IDs of twice as many tasks as a Celery worker remembers."""
MAX_PENDING_BYTES: Final = 16 << 20
"""The memory for the broadcasts and keys of one virtual host that its queues have not committed."""
ITEM_OVERHEAD_BYTES: Final = 200
REFERENCE_BYTES: Final = 8
RETRY_DELAY_RANGE_S: Final = 0.1, 5.0
WARNING_INTERVAL_S: Final = 60.0
RESTART_DELAY_S: Final = 1.0

_log = logging.getLogger(__name__)


class _Broadcast(NamedTuple):
    vhost: str
    principal: Principal
    header: bytes
    body: bytes

    @property
    def size(self) -> int:
        return len(self.header) + len(self.body) + ITEM_OVERHEAD_BYTES


class _Part:
    """Some keys of a broadcast. Its queues share them, so they are charged once, until the last one has them."""

    __slots__ = ("keys", "queue_count", "size")

    def __init__(self, keys: list[int], queue_count: int) -> None:
        self.keys = array("Q", keys)
        self.queue_count = queue_count
        self.size = self.keys.itemsize * len(keys) + REFERENCE_BYTES * queue_count + ITEM_OVERHEAD_BYTES


class RevocationForwarder:
    """Receives the broadcasts that this node routes, and forwards the revocations among them."""

    def __init__(self, cluster: ClusterComponents, queues: Queues) -> None:
        self._metadata = cluster.metadata
        self._calls = cluster.calls
        self._scheduler = cluster.scheduler
        self._queues = queues
        self._broadcasts: asyncio.Queue[_Broadcast] = asyncio.Queue()
        self._unsent: dict[int, deque[_Part]] = {}
        """The keys for each queue, by Raft group. One task sends them, and removes the item when it is empty."""
        self._pending_bytes: dict[str, int] = {}
        self._next_warning_at = 0.0
        cluster.scheduler.periodic_work.append((self._run, RESTART_DELAY_S))

    def offer(self, connection: ClientConnection, header: bytes, body: bytes) -> None:
        """Note a message that ``connection`` has published to a control exchange."""
        if len(body) <= MAX_BROADCAST_BYTES and not revocations.may_be_revocation(body):
            return
        broadcast = _Broadcast(
            connection.vhost, connection.principal, header, bytes(body[:MAX_BROADCAST_BYTES])
        )
        if self._reserve(broadcast.vhost, broadcast.size):
            self._broadcasts.put_nowait(broadcast)

    def _reserve(self, vhost: str, size: int) -> bool:
        total = self._pending_bytes.get(vhost, 0) + size
        if total > MAX_PENDING_BYTES:
            self._warn(vhost, f"more than {MAX_PENDING_BYTES} bytes of them are waiting")
            return False
        self._pending_bytes[vhost] = total
        return True

    def _free(self, vhost: str, size: int) -> None:
        if remaining := self._pending_bytes.pop(vhost) - size:
            self._pending_bytes[vhost] = remaining

    def _release(self, vhost: str, part: _Part) -> None:
        part.queue_count -= 1
        if not part.queue_count:
            self._free(vhost, part.size)

    def _warn(self, vhost: str, reason: str) -> None:
        if self._scheduler.now() >= self._next_warning_at:
            self._next_warning_at = self._scheduler.now() + WARNING_INTERVAL_S
            _log.warning(
                "a Celery revocation in vhost '%s' has not reached the queues with scheduled tasks: %s. "
                "Until it does, it lasts only as long as the workers that have received it",
                vhost,
                reason,
            )

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                broadcast = await self._broadcasts.get()
                self._free(broadcast.vhost, broadcast.size)
                current_lane.set(Lane(self._scheduler, RevocationForwarder, broadcast.vhost))
                await self._distribute(broadcast, tasks)

    async def _distribute(self, broadcast: _Broadcast, tasks: asyncio.TaskGroup) -> None:
        pacer = Pacer()
        queues = await self._find_queues(broadcast, pacer)
        if not queues:
            return
        keys: list[int] = []
        try:
            for key in revocations.read_revoked_keys(broadcast.header, broadcast.body):
                if key is not None:
                    keys.append(key)
                if len(keys) == api.MAX_REVOKED_KEYS:
                    await self._enqueue(_Part(keys, len(queues)), queues, tasks, pacer)
                    keys = []
                await pacer.pace()
        except ValueError as error:
            self._warn(broadcast.vhost, str(error))
        if keys:
            await self._enqueue(_Part(keys, len(queues)), queues, tasks, pacer)

    async def _enqueue(
        self, part: _Part, queues: list[QueueInfo], tasks: asyncio.TaskGroup, pacer: Pacer
    ) -> None:
        if not self._reserve(queues[0].vhost, part.size):
            return
        for queue in queues:
            if queue.group not in self._unsent:
                self._unsent[queue.group] = deque()
                tasks.create_task(self._send(queue))
            self._unsent[queue.group].append(part)
            await pacer.pace()

    async def _find_queues(self, broadcast: _Broadcast, pacer: Pacer) -> list[QueueInfo]:
        vhost = self._metadata.state.vhosts.get(broadcast.vhost)
        queues = []
        for queue in list(vhost.queues.values()) if vhost is not None else ():
            if self._holds_tasks(queue) and await self._may_remove_messages(broadcast, queue):
                queues.append(queue)
            await pacer.pace()
        return queues

    def _holds_tasks(self, queue: QueueInfo) -> bool:
        settings = self._queues.settings(queue.group)
        is_current = queue.group in self._metadata.state.by_group and queue.exclusive is None
        return is_current and settings is not None and settings.due_header == revocations.CELERY_DUE_HEADER

    async def _may_remove_messages(self, broadcast: _Broadcast, queue: QueueInfo) -> bool:
        """Return whether the publisher could also purge or delete the queue. Any user can declare an exchange."""
        while True:
            try:
                authorizer = self._metadata.authorizer(broadcast.principal, broadcast.vhost)
                authorizer.check_read_or_configure(ResourceKind.QUEUE, queue.name)
            except AuthorizationPending as pending:
                is_decided = asyncio.Event()
                pending.wait(is_decided.set)
                await is_decided.wait()
            except AmqpError:
                return False
            else:
                return True

    async def _send(self, queue: QueueInfo) -> None:
        unsent = self._unsent[queue.group]
        try:
            while unsent:
                keys: list[int] = []
                part_count = 0
                for part in unsent:
                    if len(keys) + len(part.keys) > api.MAX_REVOKED_KEYS:
                        break
                    keys += part.keys
                    part_count += 1
                await self._commit(queue, keys)
                for _ in range(part_count):
                    self._release(queue.vhost, unsent.popleft())
        finally:
            for part in self._unsent.pop(queue.group):
                self._release(queue.vhost, part)

    async def _commit(self, queue: QueueInfo, keys: list[int]) -> None:
        """Return when the queue has committed the keys, or no longer holds scheduled tasks."""
        command = api.RevokeScheduled(keys, vhost=queue.vhost, name=queue.name)
        delay_s, max_delay_s = RETRY_DELAY_RANGE_S
        while self._holds_tasks(queue) and self._metadata.state.site.is_writable:
            try:
                await self._calls.call(command.method, command.to_params())
            except ControlError as error:
                if delay_s == max_delay_s:
                    self._warn(queue.vhost, f"queue {queue.name!r} does not accept it yet ({error})")
            else:
                return
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, max_delay_s)
