"""Records recent client actions and changes, so that operators can find out who performed one."""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Final

from brokers.embedded.engine.control.frameworks import name_worker
from brokers.embedded.engine.control.rows import ChangeAction, ChangedResource, ClientAction, QueueAction
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import (
    ClientConnection,
    ReplyCallback,
)
from brokers.embedded.engine.core.metadata import commands, events
from brokers.embedded.engine.core.metadata.state_machine import Result
from brokers.embedded.engine.core.metadata.topology import (
    CONSOLE_VHOST,
    PREDECLARED_EXCHANGES,
    Exchange,
    QueueInfo,
)
from brokers.embedded.engine.core.recent import RecentDict
from brokers.embedded.engine.node.listeners.action_log import RETENTION_S, ActionLog
from brokers.embedded.engine.node.observers import observer
from brokers.embedded.engine.safe_log import escape_field

MAX_ENTRIES: Final = 500
"""Number of actions remembered for deduplication, separately for queue actions and consumer actions."""
LONG_LIVED_AFTER_S: Final = 600.0
"""The deletion of an older queue has its own quota, so that the churn of short-lived queues does not hide it."""
CREATION_SAMPLE_INTERVAL_S: Final = 60.0
MAX_NAME_CHARS: Final = 255
DEDUPLICATION_WINDOW_S: Final = 60.0
"""A repeated action of a client is not recorded within this time. Some clients resubscribe for every message."""
MAX_CHANGE_AGE_S: Final = 86_400.0
"""An older change does not explain a refusal."""
RESTART_WINDOW_S: Final = 60.0
"""A client that has stopped consuming within this time is assumed to be trying to resume."""

Key = tuple[QueueAction, Hashable, str, str]
"""The action, its subject, and the client's user and host."""


class ClientActivity:
    """A bounded log of client actions, except those on exclusive and auto-delete queues.

    ``clock`` returns Unix time in milliseconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._queues: OrderedDict[Key, ClientAction] = OrderedDict()
        self._consumers: OrderedDict[Key, ClientAction] = OrderedDict()
        self._log = ActionLog()
        self._creations: deque[tuple[float, int]] = deque(
            maxlen=int(LONG_LIVED_AFTER_S / CREATION_SAMPLE_INTERVAL_S) + 1
        )
        """The time and the group of the first queue that was created in each recent interval."""
        self._changes: dict[str, RecentDict[tuple[str, str], ClientAction]] = defaultdict(RecentDict)
        """The last change that can cause refusals, by kind of resource, and by its virtual host and name."""

    @observer
    def on_change(self, proposal: commands.Proposal, result: Result) -> None:
        """Remember the deletions and the changes of access in a metadata command, whatever has submitted it."""

        def remember(act: ChangeAction, resource: ChangedResource, vhost: str, name: str) -> None:
            vhost, name, user = (
                escape_field(text, MAX_NAME_CHARS) for text in (vhost, name, proposal.performed_by)
            )
            self._changes[resource][vhost, name] = ClientAction(
                at=self._clock() / 1000,
                act=act,
                vhost=vhost,
                queue=name if resource == "queue" else "",
                user=user,
                peer="",
                resource=resource,
                target=name,
            )

        for event in result.events[:MAX_ENTRIES]:
            if isinstance(event, events.QueueDeleted) and event.info.exclusive is None:
                remember("deleted", "queue", event.info.vhost, event.info.name)
            elif isinstance(event, events.QueueCreated):
                self._sample_creation(event.info)
            elif isinstance(event, events.VHostDeleted):
                remember("deleted", "vhost", "", event.name)
            for item in getattr(event, "removed", ()):
                # A predeclared exchange exists whenever its virtual host does, so it explains no refusal.
                if isinstance(item, Exchange) and item.name not in PREDECLARED_EXCHANGES:
                    remember("deleted", "exchange", item.vhost, item.name)
        match proposal.command:
            case commands.SetUser(user):
                remember("changed", "user", "", user)
            case commands.DeleteUser(user):
                remember("deleted", "user", "", user)
            case commands.SetPermissions(user, vhost) | commands.SetTopicPermissions(user, vhost):
                remember("changed", "permissions", vhost, user)
            case commands.ClearPermissions(user, vhost):
                remember("deleted", "permissions", vhost, user)
            case commands.SetUserLimits(user):
                remember("changed", "user limits", "", user)
            case commands.SetVhostLimits(vhost):
                remember("changed", "vhost limits", vhost, "")

    def find_change(
        self, reason: str, user: str, vhost: str, resource: str, target: str
    ) -> ClientAction | None:
        """Return the latest change that can explain the ``Refusal`` with these fields."""
        deletion = (resource, vhost, target)
        vhost = target if resource == "vhost" else vhost
        account = ("user", "", user)
        permissions = ("permissions", vhost, user)
        keys = {
            "login": [account],
            "permission": [permissions],
            "revoked": [account, permissions, ("vhost", "", vhost)],
            "limit": [("user limits", "", user), ("vhost limits", vhost, "")],
        }.get(reason, [deletion] if reason in ("not_found", "canceled", "probe", "inequivalent") else [])
        changes = filter(None, (self._changes[key[0]].get(key[1:]) for key in keys))
        latest = max(changes, key=lambda row: row.at, default=None)
        return latest if latest and self._clock() / 1000 - latest.at < MAX_CHANGE_AGE_S else None

    def list_left_queues(self, user: str, vhost: str, host: str, name: str) -> list[tuple[str, str]]:
        """Return the queues that a client has just stopped consuming from. Without ``name``, match its host."""
        since = self._clock() / 1000 - RESTART_WINDOW_S
        return [
            (row.vhost, row.queue)
            for key, row in self._consumers.items()
            if row.at >= since
            and key[0] == "left"
            and key[2] == user
            and vhost in ("", row.vhost)
            and (row.name == name if name else key[3] == host)
        ]

    def since(self, at: float) -> list[ClientAction]:
        """Return the actions and the changes through the HTTP API at or after ``at`` (Unix time in seconds)."""
        # The console names a deployment as the cause of a problem by its new consumers, also above the quota.
        consumers = (row for row in self._consumers.values() if row.is_summarized and row.at >= at)
        return [*self._log.since(at), *consumers]

    def record_api_change(self, row: ClientAction, queue: QueueInfo | None = None) -> None:
        """Record a change with the current time. ``queue`` is the queue that it has deleted, if any."""
        self._append(replace(row, at=round(self._clock() / 1000, 3)), queue)

    def _append(self, row: ClientAction, queue: QueueInfo | None) -> bool:
        is_long_lived = False
        if queue is not None and row.act == "deleted" and (queue.durable or row.messages):
            is_long_lived = self._is_long_lived(queue, row.at)
        return self._log.append(row, is_long_lived=is_long_lived)

    def _sample_creation(self, queue: QueueInfo) -> None:
        now = self._clock() / 1000
        if not self._creations or not 0 <= now - self._creations[-1][0] < CREATION_SAMPLE_INTERVAL_S:
            self._creations.append((now, queue.group))

    def _is_long_lived(self, queue: QueueInfo, now: float) -> bool:
        """Compare groups, which are issued in ascending order. A queue older than this process is long-lived."""
        return all(queue.group < group for at, group in self._creations if now - at < LONG_LIVED_AFTER_S)

    def wrap_callback(
        self,
        connection: ClientConnection,
        method: m.Method,
        queue: QueueInfo | None,
        find_queue: Callable[[str], QueueInfo | None],
        done: ReplyCallback,
    ) -> ReplyCallback:
        """Wrap ``done`` to record a successful ``method``. ``queue`` is None if it does not exist yet."""
        if isinstance(method, m.QueueDeclare) and queue is None and not method.passive:

            def on_declared(reply: m.Method | AmqpError | None) -> None:
                name = reply.queue if isinstance(reply, m.QueueDeclareOk) else method.queue
                if not isinstance(reply, AmqpError) and (declared_queue := find_queue(name)) is not None:
                    self.record("declared", connection, declared_queue)
                done(reply)

            return on_declared
        if isinstance(method, m.ExchangeDelete | m.ExchangeUnbind | m.QueueUnbind):

            def on_removed(reply: m.Method | AmqpError | None) -> None:
                if not isinstance(reply, AmqpError):
                    self._record_removal(connection, method, find_queue)
                done(reply)

            return on_removed
        if queue is None or not isinstance(method, m.QueueDelete | m.QueuePurge):
            return done
        action: QueueAction = "deleted" if isinstance(method, m.QueueDelete) else "purged"

        def on_finished(reply: m.Method | AmqpError | None) -> None:
            if not isinstance(reply, AmqpError):
                message_count = (
                    reply.message_count if isinstance(reply, m.QueueDeleteOk | m.QueuePurgeOk) else None
                )
                self.record(action, connection, queue, message_count)
            done(reply)

        return on_finished

    @observer
    def _record_removal(
        self,
        connection: ClientConnection,
        method: m.ExchangeDelete | m.ExchangeUnbind | m.QueueUnbind,
        find_queue: Callable[[str], QueueInfo | None],
    ) -> None:
        if isinstance(method, m.ExchangeDelete):
            self._store("deleted", connection, method.exchange, resource="exchange", target=method.exchange)
        elif isinstance(method, m.ExchangeUnbind) or (
            (queue := find_queue(method.queue)) and not queue.is_temporary
        ):
            ends = (
                (method.exchange, method.queue)
                if isinstance(method, m.QueueUnbind)
                else (method.source, method.destination)
            )
            self._store("deleted", connection, ends, resource="binding", target=" → ".join(ends))

    @observer
    def record(
        self, action: QueueAction, connection: ClientConnection, queue: QueueInfo, messages: int | None = None
    ) -> None:
        if action == "consumes" and (worker := name_worker(queue.name)):
            # Celery does not name its connections. This name then appears in all lists, traces and alerts.
            connection.client_properties = {"connection_name": worker, **connection.client_properties}
        if not queue.is_temporary:
            self._store(action, connection, queue.group, queue, messages=messages)

    def _store(
        self,
        action: QueueAction,
        connection: ClientConnection,
        subject: Hashable,
        queue: QueueInfo | None = None,
        *,
        messages: int | None = None,
        resource: ChangedResource = "queue",
        target: str = "",
    ) -> None:
        if connection.vhost == CONSOLE_VHOST:
            return
        at = self._clock() / 1000
        peer = connection.peer.partition(" -> ")[0]
        entries = self._consumers if action in ("consumes", "left") else self._queues
        if messages:  # Each removal of messages is recorded, because an earlier entry does not count them.
            subject = subject, at
        key = action, (connection.vhost, subject), connection.user, peer.rpartition(":")[0]
        previous = entries.get(key)
        if previous is not None and 0 <= at - previous.at < DEDUPLICATION_WINDOW_S:
            return
        name = connection.client_properties.get("connection_name")
        row = ClientAction(
            at=round(at, 3),
            act=action,
            vhost=connection.vhost,
            queue=queue.name if queue else "",
            user=connection.user,
            peer=peer,
            name=name[:MAX_NAME_CHARS] if isinstance(name, str) else "",
            messages=messages,
            resource=resource,
            target=target,
        )
        is_listed = self._append(row, queue)
        entries[key] = row if is_listed else replace(row, is_summarized=True)
        entries.move_to_end(key)
        # The new entry ends the loop. An entry that is older than the log's rows has no reader.
        while len(entries) > MAX_ENTRIES or at - next(iter(entries.values())).at > RETENTION_S:
            entries.popitem(last=False)
