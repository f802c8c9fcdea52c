"""The control commands that the embedded adapter sends for users, permissions and policies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

import pytest

from brokers.adapters.embedded.administration import EmbeddedAdministration
from brokers.adapters.interfaces.administration import Administration, PermissionRow, TopicPermissionRow
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.errors import (
    ClusterError,
    NotFound,
    OutcomeUnknown,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.embedded.engine.control import api

VHOST: Final = ".."
"""A name that a URL cannot address."""
USER: Final = "a/b%2F"
PERMISSION: Final = PermissionRow("c", "w", "r", user=USER, vhost=VHOST)
TOPIC_PERMISSION: Final = TopicPermissionRow("w", "r", user=USER, vhost=VHOST, exchange="")
POLICY_PARAMS: Final[dict[str, Any]] = {
    "vhost": VHOST,
    "name": "p",
    "pattern": "^q",
    "apply_to": "queues",
    "priority": 2,
    "definition": {"max-length": 5},
}
CHANGES: Final[dict[str, tuple[Callable[[Administration], None], dict[str, Any]]]] = {
    "delete_vhost": (lambda admin: admin.delete_vhost(VHOST), {"name": VHOST}),
    "delete_user": (lambda admin: admin.delete_user("bulk-delete"), {"name": "bulk-delete"}),
    "set_permissions": (lambda admin: admin.set_permission(PERMISSION), asdict(PERMISSION)),
    "delete_permissions": (lambda admin: admin.clear_permission(USER, VHOST), {"user": USER, "vhost": VHOST}),
    "set_topic_permissions": (
        lambda admin: admin.set_topic_permission(TOPIC_PERMISSION),
        asdict(TOPIC_PERMISSION),
    ),
    "delete_topic_permissions": (
        lambda admin: admin.clear_topic_permission(USER, VHOST, ""),
        {"user": USER, "vhost": VHOST, "exchange": ""},
    ),
    "set_policy": (lambda admin: admin.set_policy(PolicyRow(**POLICY_PARAMS)), POLICY_PARAMS),
    "set_operator_policy": (
        lambda admin: admin.set_policy(PolicyRow(**POLICY_PARAMS, operator=True)),
        POLICY_PARAMS,
    ),
    "delete_policy": (lambda admin: admin.delete_policy(VHOST, "p"), {"vhost": VHOST, "name": "p"}),
    "delete_operator_policy": (
        lambda admin: admin.delete_policy(VHOST, "p", operator=True),
        {"vhost": VHOST, "name": "p"},
    ),
}
"""Each change, and the parameters of its control call, by control method."""


@pytest.mark.parametrize("method", CHANGES)
def test_change_is_one_control_call(method: str) -> None:
    calls = []

    def node(command: api.Command[Any], node: str | None = None) -> Any:
        calls.append((command.method, command.to_params()))
        return command.parse_result({"created": True, "existed": True})

    change, params = CHANGES[method]
    change(EmbeddedAdministration(node))
    assert calls == [(method, params)]


@pytest.mark.parametrize("method", CHANGES)
@pytest.mark.parametrize("error_class", [NotFound, OutcomeUnknown, RequestRejected, TemporarilyUnavailable])
def test_change_raises_the_error_of_the_node(method: str, error_class: type[ClusterError]) -> None:
    error = error_class("the node's translatable text")

    def fail(*arguments: object, node: str | None = None) -> Any:
        raise error

    with pytest.raises(ClusterError) as raised:
        CHANGES[method][0](EmbeddedAdministration(fail))
    assert raised.value is error


def answering(**results: object) -> Any:
    return lambda command: command.parse_result(results[command.method])


def test_clearing_a_missing_permission_raises_not_found() -> None:
    with pytest.raises(NotFound):
        EmbeddedAdministration(answering(delete_permissions={"existed": False})).clear_permission(USER, VHOST)


def test_reads_return_the_rows_of_the_node() -> None:
    results = {
        "list_permissions": [asdict(PERMISSION)],
        "list_topic_permissions": [asdict(TOPIC_PERMISSION)],
        "list_vhosts": [{"name": VHOST, "limits": {"max-queues": -1}}],
    }
    administration = EmbeddedAdministration(answering(**results))
    assert administration.permissions(user=USER) == (PERMISSION,)
    assert administration.topic_permissions(vhost=VHOST) == (TOPIC_PERMISSION,)
    assert administration.stored_limits(VHOST) == {"max-queues": -1}
    assert administration.stored_limits("missing") == {}
