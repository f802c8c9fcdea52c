"""Metadata commands for the role of a site, and for the definitions and queues that a standby replicates."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.formats import get_fields
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.budget import UNFINISHED
from brokers.embedded.engine.core.metadata.changes.access import create_vhost
from brokers.embedded.engine.core.metadata.changes.topology import place_replicas
from brokers.embedded.engine.core.metadata.events import (
    Applied,
    DefinitionsChanged,
    Event,
    Reason,
    SiteChanged,
)
from brokers.embedded.engine.core.metadata.parameters import SHOVEL
from brokers.embedded.engine.core.metadata.site import (
    LOCAL_VHOSTS,
    PROGRESS_FIELDS,
    ROLLBACK_VHOST,
    Site,
    is_replicated,
    is_staging,
)
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.routing.delayed import DELAYED_EXCHANGE_TYPE

Change = Callable[[MetadataState, Any], Applied]

MAX_NAME_BYTES = 255
PROMOTED_SHOVELS_FORMAT = 18
"""An older replica would not mark the shovels in a forced promotion."""


def change_site(state: MetadataState, command: commands.ChangeSite) -> Applied:
    """Change fields of the site's record. Rejected (406) if its role or pair has changed since ``version``."""
    # A field of a later format can only have its default here, and older replicas do not know its name.
    names = {field.name for field in get_fields(Site) if field.since_format <= state.format}
    before = state.site
    changes = {name: getattr(command.values, name) for name in command.fields if name in names}
    _check_version(state, command.version)
    if command.if_empty and any(map(is_replicated, state.queues())):
        raise errors.precondition_failed(
            "the cluster has durable queues; only an empty cluster can be a standby"
        )
    if changes.keys() <= PROGRESS_FIELDS:
        state.site = before.with_changes(changes)
        return None, []
    after = before.with_changes({**changes, "version": before.version + 1})
    if after.is_writable and (before.role == "promoting" or 0 < before.epoch < after.epoch):
        after = replace(after, first_own_group=state.next_group)
    roles = before.role, after.role
    if before.role == "fenced":  # The old history has ended, and the stranded messages are saved.
        after = replace(after, history_mark=0)
    elif roles == ("demoted", "standby") or (roles == ("standby", "primary") and after.switchover):
        # Both sites mark a switchover, because the former primary has messages that no mark covers yet.
        after = replace(after, history_mark=before.history_mark + 1)
    state.site = after
    events: list[Event] = [SiteChanged(before, after)]
    if after.is_writable and not before.is_writable:
        events += state.remove_queues(filter(is_staging, _sorted_queues(state)))
        for queue in _sorted_queues(state):
            if queue.type == DELAY_QUEUE and not _has_delayed_exchange(state, queue):
                events += _remove_queue(state, queue, before.is_primary_rolled_back)
        if after.is_alone and state.format >= PROMOTED_SHOVELS_FORMAT:
            _mark_shovels_as_restored(state)
    elif before.is_writable and not after.is_writable:
        transient = (q for q in _sorted_queues(state) if q.home is not None and q.vhost not in LOCAL_VHOSTS)
        events += state.remove_queues(transient, Reason.NODE_GONE)
    if after.role == "standby":
        for vhost in state.vhosts.values():
            vhost.mqtt.forget_sessions()
    return None, events


def _mark_shovels_as_restored(state: MetadataState) -> None:
    """Keep a shovel whose progress was not replicated yet from starting at the end of its stream."""
    for parameter in state.parameters():
        if parameter.component == SHOVEL:
            checkpoints = state.vhosts[parameter.vhost].link_checkpoints
            key = f"{SHOVEL}:{parameter.name}"
            checkpoints[key] = checkpoints.get(key, {}) | {"is_restored": True}


def _sorted_queues(state: MetadataState) -> list[QueueInfo]:
    """Return the queues in an order that does not depend on whether the state was restored from a snapshot."""
    return [state.by_group[group] for group in sorted(state.by_group)]


def _check_version(state: MetadataState, version: int) -> None:
    if version != state.site.version:
        raise errors.precondition_failed(
            f"the site has changed in the meantime, and is now {state.site.role} in epoch {state.site.epoch}; "
            "check its status and try again"
        )


def replicate(changes: Mapping[type, Change], state: MetadataState, command: commands.Replicate) -> Applied:
    """Apply ``commands`` on a standby in one step. The result has the index and the error of each rejected one.

    A command with a budget must be the only one, because the whole step is repeated until it has finished.
    """
    _check_version(state, command.version)
    if state.site.role != "standby":
        raise ValueError(f"only a standby replicates a list of commands, but the site is {state.site.role}")
    events: list[Event] = []
    failures = []
    budget_bytes = state.budget_bytes
    for index, inner in enumerate(command.commands):
        has_budget = isinstance(inner, commands.DeleteExchange) and inner.is_replaced
        state.budget_bytes = budget_bytes if has_budget else None
        try:
            value, inner_events = changes[type(inner)](state, inner)
        except (AmqpError, ValueError) as error:
            failures.append([index, error.text if isinstance(error, AmqpError) else str(error)])
        except Exception as error:  # The events of the other commands must not be lost.
            failures.append([index, f"internal error: {type(error).__name__}"])
        else:
            events += inner_events
            if value == UNFINISHED:
                return UNFINISHED, events
    return {"failures": failures}, events


def add_queue(state: MetadataState, command: commands.AddQueue) -> Applied:
    """Create a queue unless it exists. The limits of its vhost do not apply: the primary has admitted it."""
    queue = replace(command.queue, replicas=place_replicas(state, command.placement))
    events = _ensure_local_vhost(state, queue.vhost)
    if queue.name not in state.vhost(queue.vhost).queues:
        events += state.create_queue(queue)
    return None, events


def _ensure_local_vhost(state: MetadataState, name: str) -> list[Event]:
    return create_vhost(state, name) if name in LOCAL_VHOSTS and name not in state.vhosts else []


def retire_queue(state: MetadataState, command: commands.RetireQueue) -> Applied:
    """Remove the queue ``group``, and give its name and bindings to the staging queue ``successor``, if any.

    With ``is_rolled_back``, the queue is moved to ``ROLLBACK_VHOST`` instead of being deleted.
    """
    queue = state.by_group.get(command.group)
    successor = state.by_group.get(command.successor)
    if queue is None or (successor is None and command.successor):
        raise ValueError("a queue was deleted in the meantime")
    events = _remove_queue(state, queue, command.is_rolled_back, has_successor=successor is not None)
    if successor is not None:
        events += state.rename_queue(
            successor, replace(successor, vhost=queue.vhost, name=queue.name, type=command.type)
        )
    elif queue.type == DELAY_QUEUE and _has_delayed_exchange(state, queue):
        events.append(DefinitionsChanged(removed=state.vhosts[queue.vhost].remove_exchange(queue.name)))
    return None, events


def _remove_queue(
    state: MetadataState, queue: QueueInfo, is_rolled_back: bool, *, has_successor: bool = False
) -> list[Event]:
    if not is_rolled_back:
        return state.remove_queue(queue, Reason.DELETED, has_successor=has_successor)
    name = f"{queue.group}.{queue.name}".encode("utf-8", "surrogateescape")[:MAX_NAME_BYTES]
    retained = replace(
        queue, vhost=ROLLBACK_VHOST, name=name.decode(errors="ignore"), type="classic", arguments={}
    )
    return _ensure_local_vhost(state, ROLLBACK_VHOST) + state.rename_queue(
        queue, retained, has_successor=has_successor
    )


def _has_delayed_exchange(state: MetadataState, delay_queue: QueueInfo) -> bool:
    exchange = state.vhosts[delay_queue.vhost].exchanges.get(delay_queue.name)
    return exchange is not None and exchange.type == DELAYED_EXCHANGE_TYPE
