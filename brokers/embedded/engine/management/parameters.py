"""Connects the control commands for runtime parameters with the rules in ``core.links.admission``."""

from __future__ import annotations

from typing import Any

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.links.admission import Author, admit_parameter
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.metadata.state import MetadataState


def find_author(state: MetadataState, command: api.Command[Any]) -> Author | None:
    """Return the broker user who sent ``command``, or None for an operator."""
    if (login := command.required_login) is None:
        return None
    is_internal = login.backend.endswith("internal")
    is_administrator = "administrator" in login.tags
    vhosts = state.permissions.get(login.user, {}).keys() if is_internal else state.vhosts.keys()
    return Author(login.user, vhosts, is_administrator, is_internal)


def admit(state: MetadataState, command: api.ParameterValueCommand[Any]) -> Parameter:
    """Return the parameter that ``command`` describes. Raises like ``admit_parameter``."""
    key = (command.vhost, command.component, command.name)
    author = find_author(state, command)
    allows_masks = isinstance(command, api.ImportParameter) and command.is_restore
    return admit_parameter(state, *key, command.value, author, allows_masks=allows_masks)
