"""``Administration`` of RabbitMQ clusters, through their management API. Its user has to be an administrator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from brokers.adapters.administration import Administration, Permission, TopicPermission, User, VHost
from brokers.adapters.base import NotFound
from brokers.adapters.rabbitmq.management import Management, understood
from brokers.adapters.rabbitmq.model import Row
from brokers.adapters.topology import Policy

_PATTERNS: Final = ("configure", "write", "read")


class RabbitMQAdministration(Administration):
    """See ``Management``."""

    def __init__(self, management: Management) -> None:
        self._api = management

    # -- virtual hosts --------------------------------------------------------------------------------

    @understood()
    def vhosts(self) -> tuple[VHost, ...]:
        limits = {row["vhost"]: row["value"] for row in self._api.get("vhost-limits")}
        queues = Counter(
            row["vhost"] for row in self._api.get("queues", disable_stats="true", columns="vhost")
        )
        connections = Counter(row.get("vhost") for row in self._connections())
        return tuple(
            VHost(
                row["name"],
                row.get("description") or "",
                _tags(row.get("tags")),
                _limits(limits.get(row["name"])),
                queues[row["name"]],
                connections[row["name"]],
                bool(row.get("tracing")),
            )
            for row in sorted(self._api.get("vhosts"), key=_name)
        )

    def set_vhost(self, name: str, description: str = "", tags: Sequence[str] = ()) -> bool:
        return self._api.put("vhosts", name, body={"description": description, "tags": ",".join(tags)})

    def set_tracing(self, vhost: str, on: bool) -> None:
        # What is left out of a virtual host RabbitMQ takes away from it.
        before = self._api.get("vhosts", vhost)
        body = {"description": before.get("description") or "", "tags": ",".join(_tags(before.get("tags")))}
        self._api.put("vhosts", vhost, body={**body, "tracing": on})

    def delete_vhost(self, name: str) -> None:
        self._api.delete("vhosts", name)

    def set_limits(self, vhost: str, limits: Mapping[str, int | None]) -> None:
        self._put_limits("vhost-limits", vhost, limits)

    @understood()
    def stored_limits(self, vhost: str) -> Mapping[str, int]:
        return next((dict(row["value"] or {}) for row in self._api.get("vhost-limits", vhost)), {})

    def _put_limits(self, resource: str, owner: str, limits: Mapping[str, int | None]) -> None:
        for name, limit in limits.items():
            if limit is None:
                self._api.delete(resource, owner, name)
            else:
                self._api.put(resource, owner, name, body={"value": limit})

    # -- users ----------------------------------------------------------------------------------------

    @understood()
    def users(self) -> tuple[User, ...]:
        connections = Counter(row.get("user") for row in self._connections())
        return tuple(
            User(
                row["name"],
                _tags(row["tags"]),
                bool(row["password_hash"]),
                connections[row["name"]],
                _limits(row.get("limits")),
            )
            for row in sorted(self._api.get("users"), key=_name)
        )

    @understood()
    def set_user(self, name: str, *, password: str | None = None, tags: Sequence[str] | None = None) -> bool:
        # What is left out of a user RabbitMQ takes away from it.
        try:
            before: Row = self._api.get("users", name)
        except NotFound:
            before = {}
        body: dict[str, Any] = {"tags": ",".join(_tags(before.get("tags")) if tags is None else tags)}
        if password is not None:
            body["password"] = password
        else:
            body["password_hash"] = before.get("password_hash", "")
            if "hashing_algorithm" in before:
                body["hashing_algorithm"] = before["hashing_algorithm"]
        return self._api.put("users", name, body=body)

    def set_user_limits(self, user: str, limits: Mapping[str, int | None]) -> None:
        self._put_limits("user-limits", user, limits)

    @understood()
    def clear_password(self, name: str) -> None:
        before = self._api.get("users", name)
        self._api.put("users", name, body={"tags": ",".join(_tags(before["tags"])), "password_hash": ""})
        for row in self._connections():
            if row.get("user") == name:
                self._close(row["name"])

    def _close(self, connection: str) -> None:
        try:
            self._api.delete("connections", connection)
        except NotFound:
            return  # it has ended by itself

    def delete_user(self, name: str) -> None:
        self._api.delete("users", name)

    def _connections(self) -> list[Row]:
        found: list[Row] = self._api.get("connections", columns="name,user,vhost")
        return found

    # -- what users may do ----------------------------------------------------------------------------

    @understood()
    def permissions(self, *, user: str = "", vhost: str = "") -> tuple[Permission, ...]:
        rows = _of(self._api.get("permissions"), user, vhost)
        return tuple(
            Permission(row["user"], row["vhost"], *(row[name] for name in _PATTERNS)) for row in rows
        )

    def set_permission(self, permission: Permission) -> None:
        body = {name: getattr(permission, name) for name in _PATTERNS}
        self._api.put("permissions", permission.vhost, permission.user, body=body)

    def clear_permission(self, user: str, vhost: str) -> None:
        self._api.delete("permissions", vhost, user)

    @understood()
    def topic_permissions(self, *, user: str = "", vhost: str = "") -> tuple[TopicPermission, ...]:
        rows = _of(self._api.get("topic-permissions"), user, vhost)
        return tuple(
            TopicPermission(row["user"], row["vhost"], row["exchange"], row["write"], row["read"])
            for row in rows
        )

    def set_topic_permission(self, permission: TopicPermission) -> None:
        body = {"exchange": permission.exchange, "write": permission.write, "read": permission.read}
        self._api.put("topic-permissions", permission.vhost, permission.user, body=body)

    def clear_topic_permission(self, user: str, vhost: str, exchange: str) -> None:
        self._api.delete("topic-permissions", vhost, user, exchange)

    # -- policies -------------------------------------------------------------------------------------

    def set_policy(self, policy: Policy) -> None:
        body = {
            "pattern": policy.pattern,
            "apply-to": policy.apply_to,
            "priority": policy.priority,
            "definition": dict(policy.definition),
        }
        self._api.put(_policies(policy.operator), policy.vhost, policy.name, body=body)

    def delete_policy(self, vhost: str, name: str, *, operator: bool = False) -> None:
        self._api.delete(_policies(operator), vhost, name)


def _policies(operator: bool) -> str:
    return "operator-policies" if operator else "policies"


def _of(rows: Sequence[Row], user: str, vhost: str) -> list[Row]:
    return [row for row in rows if user in ("", row["user"]) and vhost in ("", row["vhost"])]


def _limits(value: Any) -> dict[str, int]:
    # A negative value means no limit, and an empty table may come as a list.
    return {name: limit for name, limit in dict(value or {}).items() if limit >= 0}


def _tags(value: object) -> tuple[str, ...]:
    """Tags, which older versions write as a text with commas."""
    if isinstance(value, str):
        return tuple(filter(None, value.split(",")))
    return tuple(map(str, value)) if isinstance(value, list) else ()


def _name(row: Row) -> str:
    return str(row["name"])
