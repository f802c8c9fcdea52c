"""Virtual hosts, users and permissions of the fake cluster."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from brokers.adapters.interfaces.administration import (
    Administration,
    PermissionRow,
    TopicPermissionRow,
    User,
    VHost,
)
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.errors import NotFound

if TYPE_CHECKING:
    from tests.console.fakes.cluster import FakeCluster


class FakeAdministration(Administration):
    """Starts with the virtual host ``/`` and the administrator ``guest``."""

    def __init__(self, cluster: FakeCluster, check_available: Callable[[], None]) -> None:
        self.all_vhosts = {"/": VHost("/")}
        self.all_users = {"guest": User("guest", ("administrator",))}
        self.passwords: dict[str, str] = {"guest": "guest"}
        self.all_permissions = {("guest", "/"): PermissionRow(".*", ".*", ".*", user="guest", vhost="/")}
        self.all_topic_permissions: dict[tuple[str, str, str], TopicPermissionRow] = {}
        self._hashes: dict[str, str] = {}
        self._cluster = cluster
        self._check_available = check_available

    def vhosts(self) -> tuple[VHost, ...]:
        self._check_available()
        return tuple(self.all_vhosts[name] for name in sorted(self.all_vhosts))

    def stored_limits(self, vhost: str) -> Mapping[str, int]:
        return next((row.limits for row in self.vhosts() if row.name == vhost), {})

    def set_vhost(
        self,
        name: str,
        description: str | None = None,
        tags: Sequence[str] | None = None,
        default_queue_type: str | None = None,
    ) -> bool:
        self._check_available()
        is_new = name not in self.all_vhosts
        before = self.all_vhosts.get(name, VHost(name))
        self.all_vhosts[name] = replace(
            before,
            description=before.description if description is None else description,
            tags=before.tags if tags is None else tuple(tags),
            default_queue_type=default_queue_type or before.default_queue_type,
        )
        return is_new

    def delete_vhost(self, name: str) -> None:
        self._vhost(name)
        del self.all_vhosts[name]

    def set_tracing(self, vhost: str, enabled: bool) -> None:
        self.all_vhosts[vhost] = replace(self._vhost(vhost), tracing=enabled)

    def set_limits(self, vhost: str, limits: Mapping[str, int | None]) -> None:
        before = self._vhost(vhost)
        merged = {**before.limits, **limits}
        self.all_vhosts[vhost] = replace(before, limits={k: v for k, v in merged.items() if v is not None})

    def _vhost(self, name: str) -> VHost:
        self._check_available()
        if name not in self.all_vhosts:
            raise NotFound(f"there is no vhost {name!r}")
        return self.all_vhosts[name]

    def users(self) -> tuple[User, ...]:
        self._check_available()
        return tuple(self.all_users[name] for name in sorted(self.all_users))

    def set_user(self, name: str, *, password: str | None = None, tags: Sequence[str] | None = None) -> bool:
        self._check_available()
        is_new = name not in self.all_users
        before = self.all_users.get(name, User(name, has_password=False))
        if password is not None:
            self.passwords[name] = password
            self._hashes[name] = secrets.token_hex()
        self.all_users[name] = replace(
            before,
            tags=before.tags if tags is None else tuple(tags),
            has_password=before.has_password or password is not None,
        )
        return is_new

    def password_hash(self, user: str) -> str:
        return self._hashes.get(user, "")

    def set_user_limits(self, user: str, limits: Mapping[str, int | None]) -> None:
        self._check_available()
        before = self.all_users[user]
        merged = {**before.limits, **limits}
        self.all_users[user] = replace(before, limits={k: v for k, v in merged.items() if v is not None})

    def clear_password(self, name: str) -> None:
        self._check_available()
        if name not in self.all_users:
            raise NotFound(f"there is no user {name!r}")
        self.passwords.pop(name, None)
        self.all_users[name] = replace(self.all_users[name], has_password=False)
        clients = self._cluster.clients()
        clients.all_connections = [row for row in clients.all_connections if row.user != name]

    def delete_user(self, name: str) -> None:
        self._check_available()
        if name not in self.all_users:
            raise NotFound(f"there is no user {name!r}")
        del self.all_users[name]
        self.all_permissions = {key: row for key, row in self.all_permissions.items() if key[0] != name}

    def permissions(self, *, user: str = "", vhost: str = "") -> tuple[PermissionRow, ...]:
        self._check_available()
        rows = self.all_permissions.values()
        return tuple(row for row in rows if user in ("", row.user) and vhost in ("", row.vhost))

    def set_permission(self, permission: PermissionRow) -> None:
        self._vhost(permission.vhost)
        self.all_permissions[permission.user, permission.vhost] = permission

    def clear_permission(self, user: str, vhost: str) -> None:
        self._check_available()
        self.all_permissions.pop((user, vhost), None)

    def topic_permissions(self, *, user: str = "", vhost: str = "") -> tuple[TopicPermissionRow, ...]:
        self._check_available()
        rows = self.all_topic_permissions.values()
        return tuple(row for row in rows if user in ("", row.user) and vhost in ("", row.vhost))

    def set_topic_permission(self, permission: TopicPermissionRow) -> None:
        self._vhost(permission.vhost)
        self.all_topic_permissions[permission.user, permission.vhost, permission.exchange] = permission

    def clear_topic_permission(self, user: str, vhost: str, exchange: str) -> None:
        self._check_available()
        self.all_topic_permissions.pop((user, vhost, exchange), None)

    def set_policy(self, policy: PolicyRow) -> None:
        self._vhost(policy.vhost)
        self._remove_policy(policy.vhost, policy.name, policy.operator)
        self._cluster.topology().all_policies.append(policy)

    def delete_policy(self, vhost: str, name: str, *, operator: bool = False) -> None:
        self._vhost(vhost)
        if not self._remove_policy(vhost, name, operator):
            raise NotFound(f"there is no policy {name!r} in vhost {vhost!r}")

    def _remove_policy(self, vhost: str, name: str, operator: bool) -> bool:
        policies = self._cluster.topology().all_policies
        matches = [p for p in policies if (p.vhost, p.name, p.operator) == (vhost, name, operator)]
        for policy in matches:
            policies.remove(policy)
        return bool(matches)
