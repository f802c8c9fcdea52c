"""Shovels and federation."""

from __future__ import annotations

from typing import Any, Final

from brokers.embedded.engine.control.api.base import (
    LISTING_TIMEOUT_S,
    Command,
    Created,
    Event,
    VhostCommand,
    declare,
)
from brokers.embedded.engine.control.link_rows import LinkRow
from brokers.embedded.engine.core.metadata.parameters import Parameter

_PARAMETER_NAME: Final = ("component", "name")


class ParameterCommand[Result](VhostCommand[Result], kw_only=True):
    component: str
    name: str


class ParameterValueCommand[Result](ParameterCommand[Result], kw_only=True):
    value: Any


@declare("list_parameters", "read")
class ListParameters(Command[list[Parameter]]):
    """List the runtime parameters, with masked passwords."""

    vhost: str | None = None


@declare(
    "set_parameter",
    "write",
    event=Event("changed", "parameter", _PARAMETER_NAME),
    needs_topology_lease=True,
)
class SetParameter(ParameterValueCommand[Created]):
    """Set a ``shovel``, ``federation-upstream`` or ``federation-upstream-set``.

    The user of ``required_login`` becomes its owner. A masked URI that is unchanged keeps its passwords.
    """


@declare("import_parameter", "write", needs_topology_lease=True)
class ImportParameter(ParameterValueCommand[None]):
    """Set an exported parameter. A restored link starts paused, because the original may still be running."""

    owner: str | None = None
    paused: bool | None = None
    is_restore: bool = False


@declare("delete_parameter", "write", event=Event("deleted", "parameter", _PARAMETER_NAME))
class DeleteParameter(ParameterCommand[None]):
    """Delete a runtime parameter, which stops its links."""


@declare("pause_link", "write")
class PauseLink(ParameterCommand[None]):
    """Pause or resume a shovel, or all links of an upstream."""

    on: bool = True


@declare("restart_link", "write")
class RestartLink(ParameterCommand[None]):
    """Restart a shovel, or all links of an upstream."""


@declare("list_links", "read", timeout_s=LISTING_TIMEOUT_S, works_in_minority=True)
class ListLinks(Command[list[LinkRow]]):
    """List the shovels and federation links of the cluster, including those that run on no node."""

    vhost: str | None = None


@declare("list_links_node", "read", "called node", works_in_minority=True)
class ListLinksHere(Command[list[tuple[str, LinkRow]]]):
    """List the links that this node runs, with their keys."""


@declare("check_link_connection", "read", timeout_s=20)
class CheckLinkConnection(ParameterValueCommand[list[str]]):
    """Connect to each URI of a value for ``set_parameter``, without storing it, and return the errors."""
