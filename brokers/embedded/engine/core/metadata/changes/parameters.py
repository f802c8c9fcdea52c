"""Metadata commands for runtime parameters."""

from __future__ import annotations

from dataclasses import replace

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.links.definitions import find_local_vhosts
from brokers.embedded.engine.core.messages.table_values import is_same_json
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.events import Applied, Event, ParametersChanged
from brokers.embedded.engine.core.metadata.parameters import (
    NO_OWNER,
    SHOVEL,
    Parameter,
    has_same_source,
    stream_copy_key,
)
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.topology import Permission
from brokers.embedded.engine.core.metadata.topology_size import check_growth, measure_parameter

MAX_PARAMETERS = 2000
"""Maximum runtime parameters per cluster. Every node examines all of them to find its links."""
MAX_STREAM_COPIES = 100
"""Maximum streams whose progress a queue retains. The one that was saved longest ago is forgotten."""
CONDITIONAL_IMPORT_FORMAT = 18
"""From this cluster format on, an import cannot replace the checkpoint of an existing shovel."""


def set_parameter(state: MetadataState, command: commands.SetParameter) -> Applied:
    """Create or replace a parameter. Rejected if the vhost is missing (530), or a limit is reached (406)."""
    requested = command.parameter
    vhost = state.vhost(requested.vhost)
    key = (requested.component, requested.name)
    owner = requested.owner
    if owner is not None and owner not in state.users:
        owner = NO_OWNER
    before = vhost.parameters.get(key)
    count = sum(len(other.parameters) for other in state.vhosts.values())
    if before is None and count >= MAX_PARAMETERS and state.site.role != "standby":
        raise errors.precondition_failed(f"the cluster has {MAX_PARAMETERS} parameters; delete one first")
    after = replace(before or Parameter(vhost.name, *key, None), value=requested.value, owner=owner)
    is_edited = before is None or before.owner != owner or not is_same_json(before.value, after.value)
    after = replace(after, is_sealed=requested.is_sealed)
    if command.is_paused is not None:
        after = replace(after, is_paused=command.is_paused)
    check_growth(state, vhost, measure_parameter(after) - measure_parameter(before), "set the parameter")
    if before is None and after.is_paused and after.component == SHOVEL and state.site.role != "standby":
        vhost.link_checkpoints[f"{SHOVEL}:{after.name}"] = {"is_restored": True}  # Unknown progress.
    is_changed = is_edited or after != before
    return {"created": before is None}, _store(state, after, restarts=is_edited) if is_changed else []


def delete_parameter(state: MetadataState, command: commands.DeleteParameter) -> Applied:
    parameter = _find(state, command, command.revision)
    state.vhosts[parameter.vhost].remove_parameter(parameter)
    # A new shovel with the same name must not inherit the progress.
    state.vhosts[parameter.vhost].forget_link(f"{parameter.component}:{parameter.name}")
    return None, [ParametersChanged(parameter.vhost)]


def pause_link(state: MetadataState, command: commands.PauseLink) -> Applied:
    before = _find(state, command)
    is_paused = command.is_paused
    return None, [] if before.is_paused == is_paused else _store(state, replace(before, is_paused=is_paused))


def restart_link(state: MetadataState, command: commands.RestartLink) -> Applied:
    return None, _store(state, _find(state, command), restarts=True)


def assign_link(state: MetadataState, command: commands.AssignLink) -> Applied:
    vhost = state.vhost(command.vhost)
    link = command.link
    if vhost.link_holders.get(link) != command.previous:
        raise errors.precondition_failed("the link was claimed by another node, or deleted")
    if (holder := command.holder) is None:
        vhost.forget_link(link)
    else:
        vhost.link_holders[link] = holder
    return None, []


def set_link_checkpoint(state: MetadataState, command: commands.SetLinkCheckpoint) -> Applied:
    """Store a link's progress. It usually has no event, which would clear the route caches of all clients."""
    vhost = state.vhost(command.vhost)
    link = command.link
    if command.holder not in (None, vhost.link_holders.get(link)):
        raise errors.precondition_failed("the link was claimed by another node, or deleted")
    is_import = (
        command.holder is None and "is_imported" in command.checkpoint and state.site.role != "standby"
    )
    is_defined = (SHOVEL, link.removeprefix(f"{SHOVEL}:")) in vhost.parameters
    if is_import and is_defined and state.format >= CONDITIONAL_IMPORT_FORMAT:
        return None, []  # A concurrent request has created the shovel, which may have progress already.
    # A standby needs the name of a shovel's own queue at once. After a promotion, it would declare another one.
    is_named = "queue" in command.checkpoint and "queue" not in vhost.link_checkpoints.get(link, {})
    if checkpoint := dict(command.checkpoint):
        vhost.link_checkpoints[link] = checkpoint
    else:
        vhost.link_checkpoints.pop(link, None)
    state.checkpoint_count += 1
    return None, [ParametersChanged(vhost.name)] if is_named and link.startswith(f"{SHOVEL}:") else []


def set_stream_copy(state: MetadataState, command: commands.SetStreamCopy) -> Applied:
    """Replace the progress of one stream into a queue. Rejected if it was deleted (404) or recreated (406)."""
    if state.queue(command.vhost, command.queue).group != command.group:
        raise errors.precondition_failed("the destination was recreated, so the stream is copied again")
    key = stream_copy_key(command.queue)
    checkpoint = dict(command.checkpoint)
    saved = state.vhost(command.vhost).link_checkpoints.get(key, {}).get("copies", ())
    copies = [*(copy for copy in saved if not has_same_source(copy, checkpoint)), checkpoint]
    replacement = commands.SetLinkCheckpoint(command.vhost, key, {"copies": copies[-MAX_STREAM_COPIES:]})
    return set_link_checkpoint(state, replacement)


def disown_parameters(state: MetadataState, user: str) -> list[Event]:
    """Detach the parameters of a deleted user, so that a new user with the same name does not inherit them.

    Call this while the user still exists. An administrator's link passes to the operator if that lifts no limit.
    """
    owned = [parameter for parameter in state.parameters() if parameter.owner == user]
    for parameter in owned:
        heir = None if _is_unrestricted(state, user, parameter) else NO_OWNER
        _store(state, replace(parameter, owner=heir), restarts=True)
    return [ParametersChanged(vhost) for vhost in dict.fromkeys(parameter.vhost for parameter in owned)]


def _is_unrestricted(state: MetadataState, user: str, parameter: Parameter) -> bool:
    permissions = state.permissions.get(user, {})
    topics = state.topic_permissions.get(user, {})
    try:
        vhosts = find_local_vhosts(parameter)
    except ValueError:
        return False  # Applying a command must not fail, even for a value that another release has admitted.
    return "administrator" in state.users[user].tags and all(
        permissions.get(vhost) == Permission(".*", ".*", ".*") and not topics.get(vhost) for vhost in vhosts
    )


def _find(state: MetadataState, command: commands.ParameterCommand, revision: int | None = None) -> Parameter:
    vhost = command.vhost
    component = command.component
    name = command.name
    parameter = state.vhost(vhost).parameters.get((component, name))
    if parameter is None or revision not in (None, parameter.revision):
        raise errors.not_found(f"no {component} '{name}' in vhost '{vhost}'")
    return parameter


def _store(state: MetadataState, parameter: Parameter, *, restarts: bool = False) -> list[Event]:
    if restarts:
        state.last_revision += 1
        parameter = replace(parameter, revision=state.last_revision)
    state.vhosts[parameter.vhost].add_parameter(parameter)
    return [ParametersChanged(parameter.vhost)]
