"""Replay: republishes the retained messages of a queue, including those that were already acked.

A job reads the local replica's log and publishes like a client with publisher confirms. It therefore survives
leader changes of both the source and the target. If its node stops or freezes, another job starts from the saved
*cursor*, the queue position below which all messages are confirmed. It registers with each target queue, which
then rejects the former job, and omits the messages that the queue has stored (``core.queue.runners``).

A console of release 1.0.0, or of a cluster with format 18, names no runner. Its takeover can repeat messages.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Literal

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.message_rows import Replay
from brokers.embedded.engine.control.message_selection import MessageSelection
from brokers.embedded.engine.control.protocol import (
    ControlError,
    bad_params,
    not_found,
    too_busy,
    unavailable,
)
from brokers.embedded.engine.control.republishing import REPLAYED_FROM, readdress_to_queue
from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.amqp.routes import join_route, split_route
from brokers.embedded.engine.core.amqp.table import Timestamp, encode_field
from brokers.embedded.engine.core.messages.dead_lettering import mark_republished, rewrite_header
from brokers.embedded.engine.core.messages.searchable_body import SearchGap
from brokers.embedded.engine.core.metadata.topology import DEFAULT_EXCHANGE, QueueInfo
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.mqtt.messages import EXPIRES_AT_HEADER
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION_HEADERS
from brokers.embedded.engine.core.queue.forwarding import StoredCopies
from brokers.embedded.engine.core.queue.intervals import IntervalSet, count_positions
from brokers.embedded.engine.core.queue.runners import MAX_UNSAVED_MESSAGES
from brokers.embedded.engine.core.raft.records import UnreadableRecord
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route as find_queues
from brokers.embedded.engine.management.base import Component, LeaderQueue, ManagementApi
from brokers.embedded.engine.management.browse import summarize
from brokers.embedded.engine.management.history import (
    oldest_position,
    position_at,
)
from brokers.embedded.engine.management.publisher import ConfirmedPublisher, format_queues
from brokers.embedded.engine.management.reading.api import ReadingApi, ReadingComponents
from brokers.embedded.engine.management.reading.scanner import Scanner
from brokers.embedded.engine.management.reading.sinks import MessageBatch, Rows, StoredMessage, Totals
from brokers.embedded.engine.management.runners import Registrations, refuse_superseded
from brokers.embedded.engine.node.cluster.rpc import RpcDispatcher, check_exists
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.pacing import Pacer
from brokers.embedded.engine.node.queues.replicas import QueueReplica

LEASE_DURATION_S: Final = 120
LEASE_RENEW_INTERVAL_S: Final = 10.0
MAX_LEASES_PER_QUEUE: Final = 100


async def hold_retention(calls: RpcDispatcher, info: QueueInfo, owner: str, first: int, seconds: int) -> None:
    """Make all replicas retain the messages from ``first`` on for ``seconds``. 0 releases the lease."""
    _, unresponsive = await calls.call_all(api.HoldReplay(info.group, owner, first, seconds))
    if unresponsive:
        _log.info(
            "%s did not acknowledge the retention lease of replay %s on queue %r; it may discard "
            "messages that are still to be replayed",
            ", ".join(unresponsive),
            owner,
            info.name,
        )


class RetentionLeaseApi(ManagementApi):
    """Retention leases, which keep the messages that a replay has yet to read on every replica.

    A job renews its lease every few seconds with its current cursor. If the job or its node stops, the lease
    expires, but it lasts long enough for another node to resume the job.
    """

    async def do_replay_hold(self, command: api.HoldReplay) -> None:
        replica = self._queues.replicas.get(command.group)
        owner = command.owner
        first = command.first
        seconds = command.seconds
        if seconds > LEASE_DURATION_S:
            raise bad_params(f"a lease can last at most {LEASE_DURATION_S} s, not {seconds}")
        if replica is None:
            return
        if len(replica.holds) >= MAX_LEASES_PER_QUEUE and owner not in replica.holds:
            raise too_busy(f"{MAX_LEASES_PER_QUEUE} replays are already reading this queue; try again later")
        replica.hold(first, self._scheduler.now() + seconds, owner)


UNPOLLED_TIMEOUT_S = 60.0
"""A job stops if its status is not requested for this long, because its initiator is gone or has paused it."""
RUNNER_UNPOLLED_TIMEOUT_S: Final = 10.0
"""The same for the job of a runner. Its successor loses no progress, and a frozen worker cannot cancel it."""
POLL_INTERVAL_S = 0.25
"""Interval between checks of whether publishing is still blocked."""
_DROPPED_HEADERS: Final = DEDUPLICATION_HEADERS | {EXPIRES_AT_HEADER}

READ_BATCH_MESSAGES = 2000

JobState = Literal["running", "done", "failed", "cancelled"]

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Destination:
    """The target of a replay: ``queue``, or ``exchange`` with ``routing_key`` (None keeps each message's own)."""

    vhost: str
    queue: str | None
    exchange: str | None = None
    routing_key: str | None = None
    is_readdressed: bool = False

    def find(self, vhost: VHost, message: StoredMessage) -> tuple[bytes, tuple[QueueInfo, ...]]:
        """Return the message's new route and its target queues. Raise ``LookupError`` if the target is gone."""
        if self.queue is not None:
            queue = vhost.queues.get(self.queue)
            if queue is None:
                raise LookupError(f"queue {self.queue!r} no longer exists in vhost {self.vhost!r}")
            return message.route, (queue,)
        exchange = self.exchange or DEFAULT_EXCHANGE
        if exchange != DEFAULT_EXCHANGE and exchange not in vhost.exchanges:
            raise LookupError(f"exchange {exchange!r} no longer exists in vhost {self.vhost!r}")
        key = split_route(message.route)[1] if self.routing_key is None else self.routing_key
        queues = find_queues(vhost, exchange, key, lazy_headers(message.header), origin=(0, message.position))
        return join_route(exchange, key), queues


class ReplayJob(Component):
    """A running replay. It stops at the first message that a full or fenced queue rejects."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        job_id: str,
        source: QueueInfo,
        replica: QueueReplica,
        scanner: Scanner,
        destination: Destination,
        rate: float,
        stopped: ReplayJob | None,
        runner: api.Runner | None,
    ) -> None:
        """Create a job. ``rate`` is per second, or 0.

        Without a ``runner``, a job that resumes a ``stopped`` one omits the copies which that one has stored.
        """
        super().__init__(cluster, messaging)
        self.id = job_id
        self.state: JobState = "running"
        self.error = ""
        self.waiting = ""
        """The reason why the job is blocked, or an empty string."""
        self.runner = runner
        self._published = 0
        self._unroutable = 0
        """These counts end at the cursor, because the next job handles the later messages again."""
        self._unroutable_positions = IntervalSet()
        self._possible_duplicates = 0
        self.ended_at = 0.0
        self._source = source
        self._replica = replica
        self._scan = scanner
        self._end_position = scanner.end
        self._read_position = scanner.first
        """All messages before this position have been published or skipped. Some may be unconfirmed."""
        self._destination = destination
        self._rate = rate
        self._origin_key = (0, 0)
        self._origin_prefix = b""
        self._registrations = (
            None if runner is None else Registrations(self._calls, self._queues, runner, scanner.first)
        )
        self._unsaved: deque[int] = deque()
        """The positions that a runner has published since its operation's last checkpoint."""
        self._publisher: ConfirmedPublisher = ConfirmedPublisher(
            self._queues, StoredCopies(), self._registrations
        )
        if runner is None and stopped is not None and stopped._source.group == source.group:
            self._publisher = stopped._publisher.resume()
        self._is_canceled = False
        self._last_polled_at = self._scheduler.now()
        self._task = asyncio.create_task(self._run())

    @property
    def cursor(self) -> int:
        """The queue position from which the replay would resume.

        Every earlier message is confirmed, filtered out, unroutable or no longer retained.
        """
        return self._publisher.first_unconfirmed(default=self._read_position)

    def report(self) -> Replay:
        """Return the job's status, and reset its ``UNPOLLED_TIMEOUT_S`` timer."""
        self._last_polled_at = self._scheduler.now()
        self._published += count_positions(self._publisher.confirmed_positions.remove(0, self.cursor))
        self._unroutable += count_positions(self._unroutable_positions.remove(0, self.cursor))
        return Replay(
            id=self.id,
            node=self._local.me.name,
            state=self.state,
            cursor=self.cursor,
            end=self._end_position,
            published=self._published,
            unroutable=self._unroutable,
            gone=self._scan.gaps[SearchGap.REMOVED] + self._scan.gaps[SearchGap.DAMAGED],
            waiting=self.waiting,
            error=self.error,
            is_fenced=self.runner is not None,
            possible_duplicates=self._possible_duplicates,
        )

    def record_checkpoint(self, saved: int) -> None:
        """Let the job continue, because its operation has saved the progress below the position ``saved``."""
        while self._unsaved and self._unsaved[0] < saved:
            self._unsaved.popleft()
        if self._registrations is not None:
            self._registrations.record_checkpoint(saved)
        self._publisher.changed.set()

    async def cancel(self, timeout_s: float) -> None:
        """Stop publishing, and wait up to ``timeout_s`` for the in-flight messages."""
        self._is_canceled = True
        self._publisher.changed.set()
        await asyncio.wait([self._task], timeout=timeout_s)
        if not self._task.done():
            self._task.cancel()
            await asyncio.wait([self._task])
            self._end("cancelled")

    # -- publishing -----------------------------------------------------------------------------------

    async def _run(self) -> None:
        lease_task = asyncio.create_task(self._renew_lease())
        try:
            await self._publish_all()
            await self._publisher.drain()
        except LookupError as error:
            self._fail(str(error.args[0]))
        except ControlError as error:
            self._fail(error.text)
        except UnreadableRecord as error:
            self._fail(str(error))
        except WorkLimitExceeded as error:
            self._fail(f"cannot replay the message at position {self._read_position}: {error.text}")
        except Exception:
            # Any error must reach both the operator and this node's log.
            _log.exception("replay %s of queue %r failed", self.id, self._source.name)
            self._fail("internal error in the node that ran the replay; see its log")
        else:
            if self._publisher.rejected:
                self._fail(self._describe_rejection())
            else:
                self._end(
                    "cancelled" if self._is_canceled and self._read_position < self._scan.end else "done"
                )
        finally:
            lease_task.cancel()
            await asyncio.wait([lease_task])
        if self.state == "done":
            await hold_retention(self._calls, self._source, self.id, self._scan.end, 0)

    def _describe_rejection(self) -> str:
        names = format_queues(name for names in self._publisher.rejections for name in names)
        subject = f"a queue ({names})" if names else "a queue"
        return (
            f"{subject} is full or fenced, and rejected the messages from position {self.cursor} on; "
            "resume when it accepts messages again"
        )

    async def _renew_lease(self) -> None:
        """Keep renewing the retention lease.

        If the job stops early, the lease is left to expire, so that the job can be resumed.
        """
        while True:
            try:
                await hold_retention(self._calls, self._source, self.id, self.cursor, LEASE_DURATION_S)
            except ControlError as error:
                _log.warning(
                    "replay %s of queue %r could not renew its retention lease: %s",
                    self.id,
                    self._source.name,
                    error,
                )
            await asyncio.sleep(LEASE_RENEW_INTERVAL_S)

    async def _publish_all(self) -> None:
        started_at = self._scheduler.now()
        sent = 0
        pacer = Pacer()
        while not self._scan.is_done:
            messages = (await self._scan.fill(MessageBatch(READ_BATCH_MESSAGES), 0)).messages
            for message in messages:
                self._read_position = message.position
                has_room = self._has_room()
                if message is messages[0] or self._rate or pacer.is_due or not has_room:
                    await pacer.pace()
                    await self._wait_until_publishable(started_at, sent)
                    if self._should_stop:
                        return
                if message.position not in self._publisher.confirmed_positions:
                    while unregistered := self._publish(message):
                        await self._register(unregistered)
                    sent += 1
                self._read_position = message.position + 1
            if self._should_stop:
                return
            self._read_position = self._scan.first
            if self._queues.replicas.get(self._replica.group) is not self._replica:
                raise LookupError(
                    "the queue was deleted, or its replica was removed from this node; resume the "
                    "replay if the queue still exists"
                )
        self._read_position = self._end_position

    async def _register(self, queues: tuple[QueueInfo, ...]) -> None:
        if self._registrations is not None:
            await self._registrations.register(queues)

    def _has_room(self) -> bool:
        return len(self._unsaved) < MAX_UNSAVED_MESSAGES and self._publisher.has_room(self._destination.vhost)

    @property
    def _should_stop(self) -> bool:
        timeout_s = UNPOLLED_TIMEOUT_S if self.runner is None else RUNNER_UNPOLLED_TIMEOUT_S
        if self._scheduler.now() - self._last_polled_at > timeout_s:
            self._is_canceled = True
        return self._is_canceled or bool(self._publisher.rejected)

    async def _wait_until_publishable(self, started_at: float, sent: int) -> None:
        publisher = self._publisher
        due = started_at + sent / self._rate if self._rate else started_at
        while not self._should_stop:
            self.waiting = self._broker.flow.get_reason(self._destination.vhost)
            if self.waiting or not self._queues.leaders.can_route():
                await asyncio.sleep(POLL_INTERVAL_S)
            elif (ahead := due - self._scheduler.now()) > 0:
                await asyncio.sleep(min(ahead, POLL_INTERVAL_S))
            elif not self._has_room():
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_S):
                        await publisher.wait()
            else:
                return

    def _publish(self, message: StoredMessage) -> tuple[QueueInfo, ...]:
        """Publish a message, or else return the queues with which the runner must register first."""
        vhost = self._metadata.state.vhosts.get(self._destination.vhost)
        if vhost is None:
            raise LookupError(f"vhost {self._destination.vhost!r} no longer exists")
        route, queues = self._destination.find(vhost, message)
        if queues and self._destination.is_readdressed:
            route, header = readdress_to_queue(message.header, queues[0].name)
            message = message._replace(header=header)
        mark = {REPLAYED_FROM: self._encode_origin(message)}
        # A replay restarts the TTL. Only a retained message depends on the header, and would never expire.
        is_retained = RETAINED_QUEUE in [queue.name for queue in queues]
        dropped = DEDUPLICATION_HEADERS if is_retained else _DROPPED_HEADERS
        header = rewrite_header(mark_republished(message.header), mark, dropped)
        if not (queues := self._publisher.select_receiving(queues, route, header)):
            self._unroutable_positions.add(message.position, message.position + 1)
            return ()
        if (registrations := self._registrations) is not None:
            if unregistered := registrations.find_unregistered(queues):
                return unregistered
            if registrations.may_repeat(message.position, queues):
                self._possible_duplicates += 1
            self._unsaved.append(message.position)
        if self._destination.queue is None:
            self._queues.exchange_taps.observe(vhost, route, header, message.body)
        self._publisher.publish(message.position, queues, route, header, message.body)
        return ()

    def _encode_origin(self, message: StoredMessage) -> bytes:
        """Return the ``x-replayed-from`` field. Within one second, only its last bytes differ: the position."""
        seconds = message.stamp // 1000
        width = 4 if message.position < 2**31 else 8
        if self._origin_key != (seconds, width):
            origin = {
                "vhost": self._source.vhost,
                "queue": self._source.name,
                "time": Timestamp(seconds),
                "replay": self.id,
                "position": message.position,
            }
            self._origin_prefix = encode_field(REPLAYED_FROM, origin)[:-width]
            self._origin_key = (seconds, width)
        return self._origin_prefix + message.position.to_bytes(width, "big")

    def _fail(self, reason: str) -> None:
        self.error = reason
        self._end("failed")

    def _end(self, state: JobState) -> None:
        self.state = state
        self.waiting = ""
        self.ended_at = self._scheduler.now()


MAX_PREVIEW = 100
MAX_FINISHED_JOBS = 200
"""Number of finished jobs whose status can still be requested."""
CANCEL_TIMEOUT_S = 4.0
"""The time that a canceled job waits for the confirms of its in-flight messages."""


class ReplayApi(ReadingApi):
    """Replay methods. A job starts on the queue's leader, and stays on that node if the leader changes."""

    def __init__(
        self, cluster: ClusterComponents, messaging: MessagingComponents, reading: ReadingComponents
    ) -> None:
        super().__init__(cluster, messaging, reading)
        self._new_job = partial(ReplayJob, cluster, messaging)
        self._jobs: dict[str, ReplayJob] = {}

    # -- methods --------------------------------------------------------------------------------------

    async def do_replay_plan(self, command: api.PlanReplay, queue: LeaderQueue) -> api.ReplayPlan:
        if command.to_queue is not None or command.to_exchange is not None:
            self._destination(command)
        replica = queue.replica
        first, end = _range(replica, command)
        selection = _selection_of(command, max(first, command.resume_at), end)
        scanner = self._scanner(queue, selection)
        totals = await scanner.fill(Totals())
        preview = Rows(
            min(command.preview, totals.count, MAX_PREVIEW), max_body_bytes=api.DEFAULT_PREVIEW_BYTES
        )
        if preview.limit:
            preview = await self._scanner(queue, selection).fill(preview)
        return api.ReplayPlan(
            oldest=oldest_position(replica.state),
            first=first,
            end=end,
            counted_to=end if scanner.is_done else scanner.first,
            count=totals.count,
            bytes=totals.body_bytes,
            messages=preview.rows,
            search_gaps=+scanner.gaps,
            summary=summarize(totals),
        )

    async def do_replay_start(self, command: api.StartReplay, queue: LeaderQueue) -> Replay:
        info, replica, _ = queue
        job_id = command.id
        destination = self._destination(command)
        rate = command.rate
        previous = self._jobs.get(job_id)
        while previous is not None:
            refuse_superseded(command.runner, previous.runner)
            if previous.state != "running":
                break
            if command.runner in (None, previous.runner):
                return previous.report()
            await previous.cancel(0)  # The registration of the new job accounts for its messages in flight.
            previous = self._jobs.get(job_id)
        stopped = previous if previous is not None and previous.state != "done" else None
        first, end = command.first, command.end
        if end > replica.state.next_position:
            raise bad_params(
                f"'end' is {end}, but queue {info.name!r} has received only "
                f"{replica.state.next_position} messages"
            )
        scanner = self._scanner(queue, _selection_of(command, first, end))
        if command.selection is None or not command.selection.snapshot:
            scanner.first = scanner.expected_from = min(_selection_of(command, first, end).first, scanner.end)
        self._prune_finished_jobs()
        job = self._jobs[job_id] = self._new_job(
            job_id, info, replica, scanner, destination, rate, stopped, command.runner
        )
        return job.report()

    async def do_replay_status(self, command: api.GetReplayStatus) -> Replay:
        return await self._call_job_node(command)

    async def do_replay_cancel(self, command: api.CancelReplay) -> Replay:
        return await self._call_job_node(command)

    async def _call_job_node(self, command: api.GetReplayStatus) -> Replay:
        node_name = command.node
        job_id = command.id
        if node_name == self._local.me.name:
            job = self._jobs.get(job_id)
            if job is None:
                raise not_found(f"{node_name} has not run replay {job_id!r} since it started")
            if isinstance(command, api.CancelReplay):
                await job.cancel(CANCEL_TIMEOUT_S)
            job.record_checkpoint(command.saved)
            return job.report()
        peer = next(
            (peer for peer in self._peers.connections if self._directory.node_name(peer) == node_name), None
        )
        if peer is None:
            raise unavailable(f"{node_name} is unreachable from {self._local.me.name}")
        return await self._calls.call_node(peer, command)

    def _destination(self, command: api.ReplayRequest[Any]) -> Destination:
        vhost_name = command.vhost if command.to_vhost is None else command.to_vhost
        queue = command.to_queue
        exchange = command.to_exchange
        key = command.to_routing_key
        if (queue is None) == (exchange is None):
            raise bad_params("specify exactly one of 'to_queue' and 'to_exchange'")
        check_exists(self._vhost(vhost_name), queue=queue, exchange=exchange or None)
        if key is not None and len(key.encode("utf-8", "surrogateescape")) > 255:
            raise bad_params("'to_routing_key' is longer than 255 bytes")
        return Destination(vhost_name, queue, exchange, key, command.is_readdressed)

    def _prune_finished_jobs(self) -> None:
        finished = sorted(
            (job for job in self._jobs.values() if job.state != "running"), key=lambda j: j.ended_at
        )
        for job in finished[: max(0, len(finished) - MAX_FINISHED_JOBS + 1)]:
            del self._jobs[job.id]


def _selection_of(command: api.ReplayRequest[Any], first: int, end: int) -> MessageSelection:
    selection = command.selection or MessageSelection(
        history=True,
        routing_key=command.match_key,
        headers=command.match_headers,
        search=command.search,
        cursor=command.cursor,
    )
    return replace(
        selection,
        first=max(first, selection.first),
        end=end if selection.end is None else min(end, selection.end),
    )


def _range(replica: QueueReplica, command: api.PlanReplay) -> tuple[int, int]:
    """Return the [first, end) queue positions that a replay requests, limited to the retained messages."""
    low, high = oldest_position(replica.state), replica.state.next_position
    first = low if command.first is None else command.first
    end = high if command.end is None else command.end
    if command.since is not None:
        first = max(first, position_at(replica, command.since))
    if command.until is not None:
        end = min(end, position_at(replica, command.until))
    first = max(low, min(first, high))
    return first, max(first, min(end, high))
