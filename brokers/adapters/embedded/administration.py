"""Manages the embedded cluster's virtual hosts and users, through its nodes' control API."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from brokers.adapters.compat.administration import SharedAdministration
from brokers.adapters.embedded.calls import Call
from brokers.adapters.embedded.management import InProcessManagement
from brokers.adapters.errors import NotFound
from brokers.adapters.interfaces.administration import User, VHost
from brokers.embedded.engine.control import api
from brokers.text.translatable import gettext as _


class EmbeddedAdministration(SharedAdministration):
    """Manages the embedded cluster's virtual hosts, users, permissions and policies.

    It uses the control API where the management API would need several commits, or list every queue and client.
    """

    def __init__(self, call: Call) -> None:
        super().__init__(InProcessManagement(call))
        self._call = call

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
        return self._call(api.SetVhost(name, description, tags, default_queue_type))["created"]

    def set_tracing(self, vhost: str, enabled: bool) -> None:
        self._call(api.SetTracing(enabled, vhost=vhost))

    def set_limits(self, vhost: str, limits: Mapping[str, int | None]) -> None:
        self._call(api.SetVhostLimits(_node_limits(limits), vhost=vhost))

    def users(self) -> tuple[User, ...]:
        return tuple(sorted(self._call(api.ListUsers()), key=lambda user: user.name))

    def set_user(self, name: str, *, password: str | None = None, tags: Sequence[str] | None = None) -> bool:
        return self._call(api.SetUser(name, password, tags=tags))["created"]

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


def _node_limits(limits: Mapping[str, int | None]) -> dict[str, int]:
    return {name: -1 if limit is None else limit for name, limit in limits.items()}
