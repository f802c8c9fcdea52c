"""Protects the console's reserved virtual host from the control API.

A message in its task queue makes a console worker run a task, so operators must not reach it either. Every control
call passes ``check_call``. A new method is therefore refused for this virtual host unless it is added to
``PLACEMENT_METHODS``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from brokers.engine.control.params import Params
from brokers.engine.control.protocol import bad_params
from brokers.engine.core.metadata.state import MetadataState
from brokers.engine.core.metadata.topology import CONSOLE_VHOST

PLACEMENT_METHODS: Final = frozenset(
    {
        *("queue", "digest", "transfer_leadership", "add_replica", "remove_replica"),
        *("state_at", "fence_replica", "renew_replica", "confirm_removal"),
        *("verify_log", "survivors", "accept_loss", "force_single_voter"),
        *("entry_copies", "salvage_queue", "salvage_plan", "salvage_replica"),
    }
)
"""Methods that inspect, move or repair replicas. They cannot add messages or change definitions."""
_VHOST_METHODS: Final = frozenset({"set_vhost", "delete_vhost"})
"""Methods whose ``name`` parameter is a virtual host."""


def check_call(state: MetadataState, method: str, params: Params) -> None:
    """Raise ControlError ``bad-params`` if the call addresses the reserved virtual host."""
    if method not in PLACEMENT_METHODS and CONSOLE_VHOST in _addressed_vhosts(state, method, params):
        raise bad_params(f"vhost {CONSOLE_VHOST!r} is reserved for the console; use another virtual host")


def _addressed_vhosts(state: MetadataState, method: str, params: Params) -> Iterator[object]:
    yield from (value for key, value in params.items() if key.endswith("vhost"))
    if method in _VHOST_METHODS:
        yield params.get("name")
    if isinstance(queues := params.get("queues"), list):
        yield from (key[0] for key in queues if isinstance(key, list | tuple) and key)
    if isinstance(group := params.get("group"), int) and group in state.by_group:
        yield state.by_group[group].vhost
