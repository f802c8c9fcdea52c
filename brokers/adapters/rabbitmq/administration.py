"""Manages RabbitMQ's virtual hosts and users through the management API, as an administrator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from brokers.adapters.compat.rows import Row, as_table
from brokers.adapters.interfaces.administration import (
    Administration,
    PermissionRow,
    TopicPermissionRow,
    User,
    VHost,
)
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.rabbitmq.management import Management, expect_rabbitmq_response
from brokers.domain.errors import NotFound


class RabbitMQAdministration(Administration):
    """Manages RabbitMQ's virtual hosts, users, permissions and policies through the management API.

    Some methods need several requests, because a PUT replaces a resource and lists have no counts.
    """

    def __init__(self, management: Management) -> None:
        self._api = management

    # -- Virtual hosts --

    @expect_rabbitmq_response()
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
                _parse_tags(row.get("tags")),
                _parse_limits(limits.get(row["name"])),
                queues[row["name"]],
                connections[row["name"]],
                bool(row.get("tracing")),
                _default_queue_type(row),
                bool(_metadata(row).get("protected_from_deletion")),
            )
            for row in sorted(self._api.get("vhosts"), key=_name)
        )

    @expect_rabbitmq_response()
    def set_vhost(
        self,
        name: str,
        description: str | None = None,
        tags: Sequence[str] | None = None,
        default_queue_type: str | None = None,
    ) -> bool:
        changes = {
            "description": description,
            "tags": None if tags is None else _encode_tags(tags),
            "default_queue_type": default_queue_type,
        }
        changes = {field: value for field, value in changes.items() if value is not None}
        try:
            before = self._vhost_body(name)
        except NotFound:
            return self._api.put("vhosts", name, body=changes)
        return {**before, **changes} != before and self._api.put("vhosts", name, body={**before, **changes})

    def set_tracing(self, vhost: str, enabled: bool) -> None:
        self._api.put("vhosts", vhost, body={**self._vhost_body(vhost), "tracing": enabled})

    @expect_rabbitmq_response()
    def _vhost_body(self, name: str) -> dict[str, Any]:
        """Return the body of a PUT that leaves a virtual host unchanged.

        RabbitMQ resets the description, the tags and the default queue type if a PUT omits them. Metadata that
        the console does not know is sent back too, in case a later release treats it in the same way.
        """
        row = self._api.get("vhosts", name)
        body = {
            **_metadata(row),
            "description": row.get("description") or "",
            "tags": _encode_tags(_parse_tags(row.get("tags"))),
            "default_queue_type": _default_queue_type(row),
        }
        if not body["default_queue_type"]:
            del body["default_queue_type"]
        return body

    def delete_vhost(self, name: str) -> None:
        self._api.delete("vhosts", name)

    @expect_rabbitmq_response()
    def stored_limits(self, vhost: str) -> Mapping[str, int]:
        rows = self._api.get("vhost-limits", vhost)
        return dict(rows[0]["value"] or {}) if rows else {}

    def set_limits(self, vhost: str, limits: Mapping[str, int | None]) -> None:
        self._put_limits("vhost-limits", vhost, limits)

    def _put_limits(self, resource: str, owner: str, limits: Mapping[str, int | None]) -> None:
        for name, limit in limits.items():
            if limit is None:
                self._api.delete(resource, owner, name)
            else:
                self._api.put(resource, owner, name, body={"value": limit})

    # -- Users --

    @expect_rabbitmq_response()
    def users(self) -> tuple[User, ...]:
        connections = Counter(row.get("user") for row in self._connections())
        return tuple(
            User(
                row["name"],
                _parse_tags(row["tags"]),
                bool(row["password_hash"]),
                connections[row["name"]],
                _parse_limits(row.get("limits")),
            )
            for row in sorted(self._api.get("users"), key=_name)
        )

    @expect_rabbitmq_response()
    def set_user(self, name: str, *, password: str | None = None, tags: Sequence[str] | None = None) -> bool:
        try:
            body = self._user_body(name)
        except NotFound:
            body = {"tags": "", "password_hash": ""}
        if tags is not None:
            body["tags"] = _encode_tags(tags)
        if password is not None:
            body = {"tags": body["tags"], "password": password}
        return self._api.put("users", name, body=body)

    def _user_body(self, name: str) -> dict[str, Any]:
        """Return the body of a PUT that leaves a user unchanged. RabbitMQ resets omitted fields."""
        row = self._api.get("users", name)
        password = {field: row[field] for field in ("password_hash", "hashing_algorithm") if field in row}
        return {"tags": _encode_tags(_parse_tags(row.get("tags"))), "password_hash": "", **password}

    @expect_rabbitmq_response()
    def password_hash(self, user: str) -> str:
        return str(self._api.get("users", user)["password_hash"])

    def set_user_limits(self, user: str, limits: Mapping[str, int | None]) -> None:
        self._put_limits("user-limits", user, limits)

    @expect_rabbitmq_response()
    def clear_password(self, name: str) -> None:
        self._api.put("users", name, body={**self._user_body(name), "password_hash": ""})
        for row in self._connections():
            if row.get("user") == name:
                self._close_connection(row["name"])

    def delete_user(self, name: str) -> None:
        self._api.delete("users", name)

    def _close_connection(self, connection: str) -> None:
        try:
            self._api.delete("connections", connection)
        except NotFound:
            return  # The connection has already closed.

    def _connections(self) -> list[Row]:
        rows: list[Row] = self._api.get("connections", columns="name,user,vhost")
        return rows

    # -- Permissions and policies --

    @expect_rabbitmq_response()
    def permissions(self, *, user: str = "", vhost: str = "") -> tuple[PermissionRow, ...]:
        return tuple(
            PermissionRow(row["configure"], row["write"], row["read"], user=row["user"], vhost=row["vhost"])
            for row in self._permission_rows("permissions", user, vhost)
        )

    @expect_rabbitmq_response()
    def topic_permissions(self, *, user: str = "", vhost: str = "") -> tuple[TopicPermissionRow, ...]:
        return tuple(
            TopicPermissionRow(
                row["write"], row["read"], user=row["user"], vhost=row["vhost"], exchange=row["exchange"]
            )
            for row in self._permission_rows("topic-permissions", user, vhost)
        )

    def _permission_rows(self, path: str, user: str, vhost: str) -> list[Row]:
        return [
            row for row in self._api.get(path) if user in ("", row["user"]) and vhost in ("", row["vhost"])
        ]

    def set_permission(self, permission: PermissionRow) -> None:
        body = {"configure": permission.configure, "write": permission.write, "read": permission.read}
        self._api.put("permissions", permission.vhost, permission.user, body=body)

    def clear_permission(self, user: str, vhost: str) -> None:
        self._api.delete("permissions", vhost, user)

    def set_topic_permission(self, permission: TopicPermissionRow) -> None:
        body = {"exchange": permission.exchange, "write": permission.write, "read": permission.read}
        self._api.put("topic-permissions", permission.vhost, permission.user, body=body)

    def clear_topic_permission(self, user: str, vhost: str, exchange: str) -> None:
        self._api.delete("topic-permissions", vhost, user, exchange)

    def set_policy(self, policy: PolicyRow) -> None:
        body = {
            "pattern": policy.pattern,
            "apply-to": policy.apply_to,
            "priority": policy.priority,
            "definition": dict(policy.definition),
        }
        self._api.put(_policies_path(policy.operator), policy.vhost, policy.name, body=body)

    def delete_policy(self, vhost: str, name: str, *, operator: bool = False) -> None:
        self._api.delete(_policies_path(operator), vhost, name)


def _policies_path(operator: bool) -> str:
    return "operator-policies" if operator else "policies"


def _parse_limits(value: Any) -> dict[str, int]:
    # A negative value means no limit, and an empty table may come as a list.
    return {name: limit for name, limit in dict(value or {}).items() if limit >= 0}


def _metadata(vhost: Row) -> dict[str, Any]:
    return as_table(vhost.get("metadata"))


def _default_queue_type(vhost: Row) -> str:
    queue_type = _metadata(vhost).get("default_queue_type") or vhost.get("default_queue_type")
    # Some releases report the Erlang atom "undefined" for a virtual host without a default.
    return "" if queue_type in (None, "undefined") else str(queue_type)


def _encode_tags(tags: Sequence[str]) -> str | list[str]:
    """Encode tags as a comma-separated string, which every release accepts, unless that would split a tag."""
    return list(tags) if any("," in tag for tag in tags) else ",".join(tags)


def _parse_tags(value: object) -> tuple[str, ...]:
    """Parse tags, which older releases report as a comma-separated string."""
    if isinstance(value, str):
        return tuple(filter(None, value.split(",")))
    return tuple(map(str, value)) if isinstance(value, list) else ()


def _name(row: Row) -> str:
    return str(row["name"])
