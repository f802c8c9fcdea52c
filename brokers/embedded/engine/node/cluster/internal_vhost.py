"""Protects the console's reserved virtual host from the control API.

A message in its task queue makes a console worker run a task, so operators must not reach it either. Every control
call passes ``check_call``. A new command is therefore refused for this virtual host unless it is declared with
``allows_console_vhost``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import Params, bad_params
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST

_VHOST_METHODS: Final = frozenset({"set_vhost", "delete_vhost"})
"""Methods whose ``name`` parameter is a virtual host."""


def check_call(state: MetadataState, method: str, params: Params) -> None:
    """Raise ControlError ``bad-params`` if the call addresses the reserved virtual host."""
    is_allowed = method in api.COMMANDS and api.COMMANDS[method].allows_console_vhost
    if not is_allowed and CONSOLE_VHOST in _addressed_vhosts(state, method, params):
        raise bad_params(f"vhost {CONSOLE_VHOST!r} is reserved for the console; use another virtual host")


def _addressed_vhosts(state: MetadataState, method: str, params: Params) -> Iterator[object]:
    yield from (value for key, value in params.items() if key.endswith("vhost"))
    if method in _VHOST_METHODS:
        yield params.get("name")
    if isinstance(queues := params.get("queues"), list):
        yield from (key[0] for key in queues if isinstance(key, list | tuple) and key)
    if isinstance(group := params.get("group"), int) and group in state.by_group:
        yield state.by_group[group].vhost
