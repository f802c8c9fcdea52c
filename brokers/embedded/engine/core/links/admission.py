"""Validates and authorizes a new value of a runtime parameter."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.table import encode_table
from brokers.embedded.engine.core.formats import FormatTooOld
from brokers.embedded.engine.core.links.definitions import (
    KEEP_ROUTE,
    KEEP_ROUTE_FORMAT,
    parse_shovel,
    parse_upstream,
    parse_upstream_set,
)
from brokers.embedded.engine.core.links.uri import (
    PASSWORD_MASK,
    TLS_FILE_OPTIONS,
    AmqpUri,
    describe_ambiguity,
    map_uris,
    mask_passwords,
    select_uris,
)
from brokers.embedded.engine.core.messages.table_values import arguments_from_json
from brokers.embedded.engine.core.metadata.parameters import (
    COMPONENTS,
    FEDERATION_POLICY_KEYS,
    NO_OWNER,
    SHOVEL,
    UPSTREAM,
    UPSTREAM_SET,
    Parameter,
    Parameters,
    default_vhost,
)
from brokers.embedded.engine.core.metadata.site import LOCAL_VHOSTS
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.table_limits import check_table_size
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.engine.core.queue.arguments import QUEUE_ARGUMENTS, check_consumer_arguments

MAX_VALUE_BYTES: Final = 32 * 1024


class Author(NamedTuple):
    """The broker user who sets a parameter, and the virtual hosts that the user may open."""

    user: str
    vhosts: Collection[str]
    is_administrator: bool = False
    is_internal: bool = True


def admit_parameter(
    state: MetadataState,
    vhost: str,
    component: str,
    name: str,
    value: Any,
    author: Author | None = None,
    *,
    allows_masks: bool = False,
) -> Parameter:
    """Return the parameter to store, with its owner and unmasked passwords. ``author`` None is an operator.

    With ``allows_masks``, masked passwords are stored as they are, because a backup may lack the real ones.
    So are ambiguous URIs, which the backup of an earlier release may have.

    Raises:
        AmqpError: 406 if the value is invalid, or would give the author additional access.
    """
    stored = state.vhosts[vhost].parameters.get((component, name)) if vhost in state.vhosts else None
    owner = _choose_owner(author, stored)
    is_trusted = author is None or author.is_administrator
    try:
        if not 0 < len(name.encode()) <= 255:
            raise ValueError("the name must have 1 to 255 bytes")
        check_table_size({"value": value}, "a parameter", max_bytes=MAX_VALUE_BYTES)
        uris = _parse(component, value)
        if component == SHOVEL and KEEP_ROUTE in value:
            if state.format < KEEP_ROUTE_FORMAT:
                raise FormatTooOld(f"'{KEEP_ROUTE}'", KEEP_ROUTE_FORMAT, state.format)
            if not is_trusted and parse_shovel(value).direct_queue:
                raise ValueError(f"only an administrator can use '{KEEP_ROUTE}' without a 'dest-exchange'")
        for upstream, _ in parse_upstream_set(value) if component == UPSTREAM_SET else ():
            check_upstream_use(state.vhost(vhost).parameters, {UPSTREAM: upstream}, author)
        local_vhosts = [uri.vhost or default_vhost(component, vhost) for uri in uris if uri.is_local]
        for target in (vhost, *local_vhosts):
            is_internal = target in LOCAL_VHOSTS or target.startswith(CONSOLE_VHOST)
            if is_internal or (author and target in local_vhosts and target not in author.vhosts):
                raise ValueError(f"access to vhost '{target}' refused")
        if owner == NO_OWNER and (local_vhosts or component != SHOVEL):
            raise ValueError("a link to this cluster must be defined by an internal user or an administrator")
        if not is_trusted and any(TLS_FILE_OPTIONS & uri.options.keys() for uri in uris):
            raise ValueError("only an administrator can name certificate and key files in a URI")
        # Another user could otherwise read any queue that the stored credentials can.
        can_reuse = is_trusted or bool(author and stored and _owns_credentials(author, stored))
        known = stored.value if stored and can_reuse else {}
        if not allows_masks:
            value = map_uris(value, lambda key, uri: _unmask(key, uri, known.get(key, [])))
            if ambiguity := describe_ambiguity(value, known):
                raise ValueError(ambiguity)
        if stored and "binding" in state.vhost(vhost).link_checkpoints.get(f"{component}:{name}", ()):
            _check_source_change(stored.value, value)
    except (ValueError, FormatTooOld) as error:
        raise errors.precondition_failed(f"invalid {component:.50} {name!r:.300}: {error}") from None
    is_sealed = stored is None or stored.is_sealed or select_uris(value) != select_uris(stored.value)
    return Parameter(vhost, component, name, value, owner, is_sealed=author is None and is_sealed)


def assign_imported_owner(state: MetadataState, parameter: Parameter, owner: str | None) -> Parameter:
    """Give an admitted parameter the ``owner`` in its file. The owner of a replaced link has no claim to it."""
    stored = state.vhost(parameter.vhost).parameters.get((parameter.component, parameter.name))
    if not owner and stored is not None and stored.value == parameter.value:
        return parameter
    return replace(parameter, owner=owner or None, is_sealed=parameter.is_sealed or owner != parameter.owner)


def _owns_credentials(author: Author, parameter: Parameter) -> bool:
    return author.is_internal and parameter.owner == author.user and not parameter.is_sealed


def _check_source_change(before: object, after: object) -> None:
    if parse_shovel(before).src_queue is None and parse_shovel(after).src_queue is not None:
        raise ValueError(
            "the queue for its 'src-exchange' would stay bound, and keep its messages; "
            "create another shovel, and delete this one when it has no backlog"
        )


def check_upstream_use(parameters: Parameters, policy: Mapping[str, object], author: Author | None) -> None:
    """Raise ``AmqpError`` 406 if the definition ``policy`` could use the upstream of another user.

    Its author could then read any exchange or queue that the upstream's credentials can.
    """
    if author is None or author.is_administrator or policy.keys().isdisjoint(FEDERATION_POLICY_KEYS):
        return
    for (component, name), parameter in parameters.items():
        is_own = _owns_credentials(author, parameter)
        if component == UPSTREAM and policy.get(UPSTREAM, name) == name and not is_own:
            raise errors.precondition_failed(
                f"upstream '{name}' belongs to another user; name your own upstream, or ask an administrator"
            )


def _choose_owner(author: Author | None, stored: Parameter | None) -> str | None:
    if author is None:  # An operator's edit must not lift the limits of a user's link.
        return stored.owner if stored and stored.owner != NO_OWNER else None
    if author.is_internal:
        return author.user
    # External permissions end with the login. An administrator could create an internal user with any.
    return None if author.is_administrator else NO_OWNER


def _parse(component: str, value: object) -> list[AmqpUri]:
    """Validate a shovel or an upstream, and return its URIs."""
    if component == UPSTREAM:
        return parse_upstream(value).uris
    if component == UPSTREAM_SET:
        return []
    if component != SHOVEL:
        raise ValueError(f"the component must be one of {', '.join(COMPONENTS)}")
    shovel = parse_shovel(value)
    for table in (shovel.src_queue_args, shovel.dest_queue_args, shovel.src_consumer_args):
        encode_table(arguments_from_json(table))
    for key, argument in (*shovel.src_queue_args.items(), *shovel.dest_queue_args.items()):
        if key in QUEUE_ARGUMENTS and (problem := QUEUE_ARGUMENTS[key](argument)):
            raise ValueError(f"queue argument '{key}': {problem}")
    check_consumer_arguments("the shovel's source", arguments_from_json(shovel.src_consumer_args))
    return shovel.uris


def _unmask(key: str, uri: str, stored: str | list[str]) -> str:
    if PASSWORD_MASK not in uri:
        return uri
    # The whole URI must match: another host or weaker TLS options could reveal the password.
    for candidate in [stored] if isinstance(stored, str) else stored:
        if mask_passwords(candidate) == uri:
            return candidate
    raise ValueError(
        f"enter the password in '{key}' again; a stored one is kept only for an unchanged URI, "
        "and only for an administrator or the owner who entered it"
    )
