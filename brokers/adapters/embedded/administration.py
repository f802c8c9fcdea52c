"""Manages the embedded cluster's virtual hosts, users, permissions and policies, through the control API."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from brokers.adapters.control.calls import ControlCalls
from brokers.adapters.interfaces.administration import (
    Administration,
    PermissionRow,
    TopicPermissionRow,
    User,
    VHost,
)
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.errors import NotFound
from brokers.embedded.engine.control import api
from brokers.text.translatable import gettext as _


class EmbeddedAdministration(ControlCalls, Administration):
    def vhosts(self) -> tuple[VHost, ...]:
        # Nodes represent "unlimited" as -1.
        return tuple(
            replace(vhost, limits={name: limit for name, limit in vhost.limits.items() if limit >= 0})
            for vhost in sorted(self._call(api.ListVhosts()), key=lambda vhost: vhost.name)
        )

    def set_vhost(
        self,
        name: str,
        description: str | None = None,
        tags: Sequence[str] | None = None,
        default_queue_type: str | None = None,
    ) -> bool:
        existing = next((vhost for vhost in self.vhosts() if vhost.name == name), VHost(name))
        description = existing.description if description is None else description
        tags = existing.tags if tags is None else tags
        return self._call(api.SetVhost(name, description, tags, default_queue_type)).created

    def set_tracing(self, vhost: str, enabled: bool) -> None:
        self._call(api.SetTracing(enabled, vhost=vhost))

    def delete_vhost(self, name: str) -> None:
        self._call(api.DeleteVhost(name))

    def stored_limits(self, vhost: str) -> Mapping[str, int]:
        return next((row.limits for row in self._call(api.ListVhosts()) if row.name == vhost), {})

    def set_limits(self, vhost: str, limits: Mapping[str, int | None]) -> None:
        self._call(api.SetVhostLimits(_node_limits(limits), vhost=vhost))

    def users(self) -> tuple[User, ...]:
        return tuple(sorted(self._call(api.ListUsers()), key=lambda user: user.name))

    def set_user(self, name: str, *, password: str | None = None, tags: Sequence[str] | None = None) -> bool:
        return self._call(api.SetUser(name, password, tags=tags)).created

    def password_hash(self, user: str) -> str:
        for row in self._call(api.ListDefinitions(["users"]))["users"]:
            if row["name"] == user:
                return str(row["password_hash"])
        raise NotFound(_("user %r does not exist") % user)

    def set_user_limits(self, user: str, limits: Mapping[str, int | None]) -> None:
        self._call(api.SetUserLimits(user, _node_limits(limits)))

    def clear_password(self, name: str) -> None:
        # Check first, because set_user would create a missing user.
        if all(user.name != name for user in self.users()):
            raise NotFound(_("user %r does not exist") % name)
        self._call(api.SetUser(name, password_hash=""))

    def delete_user(self, name: str) -> None:
        self._call(api.DeleteUser(name))

    def permissions(self, *, user: str = "", vhost: str = "") -> tuple[PermissionRow, ...]:
        return tuple(self._call(api.ListPermissions(user or None, vhost or None)))

    def set_permission(self, permission: PermissionRow) -> None:
        self._call(api.SetPermissions(permission, permission.user, permission.vhost))

    def clear_permission(self, user: str, vhost: str) -> None:
        _check_existed(self._call(api.DeletePermissions(user, vhost)))

    def topic_permissions(self, *, user: str = "", vhost: str = "") -> tuple[TopicPermissionRow, ...]:
        return tuple(self._call(api.ListTopicPermissions(user or None, vhost or None)))

    def set_topic_permission(self, permission: TopicPermissionRow) -> None:
        self._call(
            api.SetTopicPermissions(permission, permission.user, permission.vhost, permission.exchange)
        )

    def clear_topic_permission(self, user: str, vhost: str, exchange: str) -> None:
        _check_existed(self._call(api.DeleteTopicPermissions(user, vhost, exchange)))

    def set_policy(self, policy: PolicyRow) -> None:
        command = api.SetOperatorPolicy if policy.operator else api.SetPolicy
        self._call(command(policy, policy.vhost))

    def delete_policy(self, vhost: str, name: str, *, operator: bool = False) -> None:
        command = api.DeleteOperatorPolicy if operator else api.DeletePolicy
        self._call(command(name, vhost=vhost))


def _check_existed(result: api.Existed) -> None:
    if not result.existed:
        raise NotFound(_("the object does not exist in this cluster"))


def _node_limits(limits: Mapping[str, int | None]) -> dict[str, int]:
    return {name: -1 if limit is None else limit for name, limit in limits.items()}
