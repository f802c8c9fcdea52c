"""The metadata command for MQTT sessions. One command carries the changes of many clients."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from msgspec.structs import replace

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.budget import RemovalBudget
from brokers.embedded.engine.core.metadata.events import (
    Applied,
    DefinitionsChanged,
    Event,
    MqttSessionsChanged,
    QueueDeleted,
)
from brokers.embedded.engine.core.metadata.mqtt import (
    Session,
    Subscription,
    get_bound_session,
    get_client_id,
    is_persistent,
)
from brokers.embedded.engine.core.metadata.mqtt_changes import (
    Connect,
    Delete,
    Disconnect,
    Expire,
    ForgetWill,
    SaveExchanges,
    SaveRetainedFilters,
    SessionChange,
    Subscribe,
)
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.topology import Binding, Definition
from brokers.embedded.engine.core.metadata.topology_size import check_growth
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.mqtt.topics import unqualify_client_id

MAX_SUBSCRIPTIONS: Final = 10_000
"""Maximum subscriptions of one MQTT session."""
GUARANTEED_QOS2_MESSAGES: Final = 20
"""A session may have this many QoS 2 messages that await PUBREL even if the topology is full."""
GUARANTEED_WILL_BYTES: Final = 2048
"""A client that resumes its session may have a will of this size even if the topology is full."""


def change_mqtt_sessions(state: MetadataState, command: commands.ChangeMqttSessions) -> Applied:
    """Apply the changes in order. The result lists the index, code and text of each rejected one."""
    if not state.site.is_writable:
        raise errors.precondition_failed(state.site.refusal())
    editors: dict[str, SessionEditor] = {}
    failures = []
    vhost_count = len({change.vhost for change in command.changes})
    for index, change in enumerate(command.changes):
        try:
            if change.vhost not in editors:
                editors[change.vhost] = SessionEditor(
                    state, state.vhost(change.vhost), RemovalBudget(state.budget_bytes, vhost_count)
                )
            editors[change.vhost].apply(change, command.now_ms)
        except AmqpError as error:
            failures.append([index, error.code, error.text])
    return failures, [event for editor in editors.values() for event in editor.get_events()]


class SessionEditor:
    """Changes the sessions of one virtual host, and collects the events."""

    def __init__(self, state: MetadataState, vhost: VHost, budget: RemovalBudget) -> None:
        self._state = state
        self._vhost = vhost
        self._mqtt = vhost.mqtt
        self._budget = budget
        self._client_ids: list[str] = []
        self._added: list[Definition] = []
        self._removed: list[Definition] = []
        self._ended_recipients: list[str] = []

    def get_events(self) -> list[Event]:
        events: list[Event] = []
        if self._added or self._removed:
            events.append(DefinitionsChanged(self._added, self._removed))
        if self._client_ids or self._ended_recipients:
            events.append(MqttSessionsChanged(self._vhost.name, self._client_ids, self._ended_recipients))
        return events

    def apply(self, change: SessionChange, now_ms: int) -> None:
        """Apply one change. Raise ``AmqpError`` if it is rejected.

        A rejected change has no effect, except that ``Connect`` may have begun to end the previous session.
        """
        client_id = change.client_id
        mqtt = self._mqtt
        session = mqtt.find(client_id)
        if isinstance(change, ForgetWill):
            wills = mqtt.due_wills.get(client_id, ())
            mqtt.store_due_wills(client_id, tuple(will for will in wills if will.id != change.connection))
        elif session is not None and session.connection != change.connection:
            raise errors.resource_locked(f"another connection has used the client ID '{client_id}'")
        elif isinstance(change, Connect):
            self._connect(change, session, now_ms)
        elif session is None or (session.is_ended and isinstance(change, Subscribe | SaveExchanges)):
            raise errors.not_found(f"the MQTT session of client '{client_id}' has ended")
        elif isinstance(change, Subscribe):
            self._subscribe(session, change)
            if change.wants_retained:
                mqtt.subscribed_at = max(now_ms, mqtt.subscribed_at + 1)
                mqtt.store(client_id, replace(session, subscribed_at=mqtt.subscribed_at))
            return
        elif isinstance(change, SaveExchanges):
            added_bytes = change.exchanges.size - session.exchanges.size
            is_essential = len(change.exchanges.received) <= GUARANTEED_QOS2_MESSAGES
            check_growth(
                self._state, self._vhost, added_bytes, "record the QoS 2 messages", session.user, is_essential
            )
            mqtt.store(client_id, replace(session, exchanges=change.exchanges))
            return
        elif isinstance(change, SaveRetainedFilters):
            mqtt.store(
                client_id, replace(session, retained_filters=change.checksums, retained_after=change.after)
            )
            return
        elif isinstance(change, Delete):
            self.end(client_id)
        elif isinstance(change, Disconnect | Expire):
            self._expire(client_id, _advance(session, change, now_ms), now_ms)
        self._client_ids.append(client_id)

    def _connect(self, change: Connect, previous: Session | None, now_ms: int) -> None:
        client_id = change.client_id
        session = replace(change.session, is_connected=True, changed_at=now_ms)
        if self._mqtt.resolve_client_id(session.user, unqualify_client_id(client_id)) != client_id:
            raise errors.resource_locked(f"the owner of the client ID '{client_id}' has changed")
        added_bytes = session.size - (previous.size - previous.exchanges.size if previous else 0)
        is_essential = previous is not None and added_bytes <= GUARANTEED_WILL_BYTES
        if previous is not None and previous.will is not None and client_id in self._mqtt.due_wills:
            # Wills pile up during an alarm.
            added_bytes = added_bytes + previous.will.size
            is_essential = False
        check_growth(
            self._state, self._vhost, added_bytes, "store the MQTT session", session.user, is_essential
        )
        if previous is not None and (previous.changed_at or not is_persistent(previous.id)):
            # A takeover ends the previous connection like any other loss (section 3.1.4).
            disconnect = Disconnect(change.vhost, client_id, previous.connection, ended_at=change.ended_at)
            self._expire(client_id, _advance(previous, disconnect, now_ms), now_ms)
        if change.is_clean_start:
            self.end(client_id)
        if (previous := self._mqtt.find(client_id)) is not None:
            if previous.is_ended:
                raise errors.resource_locked(f"the previous session of client '{client_id}' is being removed")
            session = replace(
                previous,
                connection=session.connection,
                is_connected=True,
                user=session.user,
                expiry_s=session.expiry_s,
                changed_at=now_ms,
                salt=previous.salt or session.salt,
                will=session.will,
            )
        self._mqtt.store(client_id, session)

    def _expire(self, client_id: str, session: Session, now_ms: int) -> None:
        """Store a session, and apply its will delay and expiry."""
        if session.will_due_at is not None and session.will_due_at <= now_ms:
            self._release_will(client_id, session)
            session = replace(session, will=None)
        self._mqtt.store(client_id, session)
        if session.expires_at is not None and session.expires_at <= now_ms:
            self.end(client_id)

    def _release_will(self, client_id: str, session: Session) -> None:
        if session.will is not None:
            self._mqtt.store_due_wills(client_id, (*self._mqtt.due_wills.get(client_id, ()), session.will))

    def end(self, client_id: str) -> None:
        """End a client's session, whose will is then due, and remove as many subscriptions as the budget allows.

        The record stays until the last one is gone. ``Expire`` and ``Connect`` continue the removal.
        """
        if (session := self._mqtt.find(client_id)) is None:
            return
        self._release_will(client_id, session)
        self._client_ids.append(client_id)
        subscriptions = self._mqtt.subscriptions.get(client_id, ())
        bindings = self._budget.take(item.to_binding(self._vhost.name) for item in subscriptions)
        self._unbind(list(islice(subscriptions, len(bindings))))
        if client_id in self._mqtt.subscriptions:
            changed_at = session.changed_at or 1  # With 0, the session would be adopted.
            ended = replace(session, is_connected=False, changed_at=changed_at, will=None, is_ended=True)
            self._mqtt.store(client_id, ended)
        else:
            self._mqtt.store(client_id, None)
            self._ended_recipients.append(session.id)

    def _subscribe(self, session: Session, change: Subscribe) -> None:
        vhost = self._vhost
        current = self._mqtt.get_subscriptions(session.id)
        added = {item.topic_filter: item for item in change.added}
        bindings = [
            item.to_binding(vhost.name) for item in added.values() if item != current.get(item.topic_filter)
        ]
        for binding in bindings:
            self._state.exchange(vhost.name, binding.source)
            self._state.queue(vhost.name, binding.destination)
        if len(current | added) > MAX_SUBSCRIPTIONS:
            raise errors.precondition_failed(f"a session is limited to {MAX_SUBSCRIPTIONS} subscriptions")
        added_bytes = sum(map(vhost.measure_addition, bindings))
        check_growth(self._state, vhost, added_bytes, "add the subscription", session.user)
        self._added += [binding for binding in bindings if vhost.bind(binding)]
        filters = dict.fromkeys((*added, *change.removed_filters))
        self._unbind(
            current[name] for name in filters if name in current and current[name] != added.get(name)
        )

    def _unbind(self, subscriptions: Iterable[Subscription]) -> None:
        for subscription in subscriptions:
            self._removed += self._vhost.unbind(subscription.to_binding(self._vhost.name).key)
            if subscription.recipient != subscription.session_id:
                self._ended_recipients.append(subscription.recipient)


def _advance(session: Session, change: Disconnect | Expire, now_ms: int) -> Session:
    """Return the updated session after its client has disconnected, or after it was rebuilt from its bindings."""
    if not session.changed_at:
        expiry_s = change.adopted_expiry_s if isinstance(change, Expire) and is_persistent(session.id) else 0
        return replace(session, changed_at=now_ms, expiry_s=expiry_s)
    if isinstance(change, Expire) or not session.is_connected:
        return session
    will = session.will if change.has_will else None
    return replace(
        session,
        is_connected=False,
        changed_at=now_ms,
        will=will and replace(will, ended_at=max(session.changed_at, change.ended_at or now_ms)),
        expiry_s=session.expiry_s if change.expiry_s is None else change.expiry_s,
    )


def end_unbound_sessions(state: MetadataState, events: list[Event], budget: RemovalBudget) -> list[Event]:
    """End the sessions that have lost a subscription with its queue, so that their clients subscribe again."""
    return [
        added
        for event in events
        if isinstance(event, QueueDeleted) and event.removed
        for added in end_sessions(state, state.vhosts.get(event.info.vhost), event.removed, budget)
    ]


def end_sessions(
    state: MetadataState, vhost: VHost | None, removed: Iterable[Definition], budget: RemovalBudget
) -> list[Event]:
    """End the sessions whose subscriptions are among ``removed``."""
    if vhost is None or not state.site.is_writable:
        return []
    editor = SessionEditor(state, vhost, budget)
    for session_id in dict.fromkeys(get_bound_session(item) for item in removed if isinstance(item, Binding)):
        if session_id:
            editor.end(get_client_id(session_id))
    return editor.get_events()
