"""Pages that list virtual hosts, broker users and their permissions."""

from __future__ import annotations

from typing import Any

from brokers.domain.types import sum_stored_bytes
from brokers.framework.live.state import State
from brokers.framework.ui.settings_base import BrokerSettingsPage


class VHostsPage(BrokerSettingsPage):
    template = "access/vhosts.html"
    partials = ("access/_vhosts.html",)

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster("vhosts", lambda: self.cluster.adapter().administration().vhosts())
        vhosts = result.value or ()
        nodes = state.nodes.copy().values()
        return {
            **result.as_context(),
            "has_queue_types": any(vhost.default_queue_type for vhost in vhosts),
            "stored_bytes": {vhost.name: sum_stored_bytes(nodes, vhost.name) for vhost in vhosts},
        }


class BrokerUsersPage(BrokerSettingsPage):
    """The broker's users and the virtual hosts that each can access."""

    template = "access/users.html"
    partials = ("access/_users.html",)

    def context(self, state: State) -> dict[str, Any]:
        return self.query_cluster("users", self._rows).as_context()

    def _rows(self) -> list[dict[str, Any]]:
        administration = self.cluster.adapter().administration()
        vhosts_by_user: dict[str, list[str]] = {}
        for permission in administration.permissions():
            vhosts_by_user.setdefault(permission.user, []).append(permission.vhost)
        return [
            {"user": user, "vhosts": sorted(vhosts_by_user.get(user.name, ()))}
            for user in administration.users()
        ]


class BrokerUserPage(BrokerSettingsPage):
    """One broker user's permissions and topic permissions."""

    template = "access/user.html"
    partials = ("access/_user.html",)

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster(("user", self.names["user"]), self._user)
        return {**result.as_context(), "name": self.names["user"], "missing": result.is_missing}

    def _user(self) -> dict[str, Any] | None:
        administration = self.cluster.adapter().administration()
        name = self.names["user"]
        user = next((user for user in administration.users() if user.name == name), None)
        if user is None:
            return None
        return {
            "user": user,
            "permissions": sorted(administration.permissions(user=name), key=lambda row: row.vhost),
            "topics": sorted(
                administration.topic_permissions(user=name), key=lambda row: (row.vhost, row.exchange)
            ),
        }
