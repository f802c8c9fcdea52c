"""The console's authorization rule.

Operations and views declare the resources that they read from, write to and administer (``Access``). ``authorize``
checks such a declaration against the roles of a ``Principal``. Pages, live updates, the API, commands, dry runs,
stored results and downloads all go through it. See docs/design/operations.md#authorization.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, NamedTuple

from django.core.exceptions import PermissionDenied
from django.utils.translation import gettext, gettext_lazy

from brokers.domain.effects import Authority
from brokers.framework.permissions.permission_scope import WHOLE_CLUSTER, Scope
from brokers.text.patterns.wildcards import EVERYTHING, matcher

VIEW: Final = "brokers.view_cluster"
"""The permission to see queues, topology and metrics, but no message contents."""
VIEW_OPERATIONS: Final = "brokers.view_operation"
"""The permission to see operations, with their authors and reasons."""
VIEW_EVENTS: Final = "brokers.view_event"
VIEW_ALERTS: Final = "monitoring.view_alert"
RECORD_PERMISSIONS: Final = (
    VIEW_OPERATIONS,
    VIEW_EVENTS,
    VIEW_ALERTS,
    "monitoring.view_alertchange",
    "monitoring.view_rule",
    "monitoring.view_silence",
    "monitoring.view_maintenancewindow",
)
"""The permissions to see the console's records of a cluster, which ``ScopedQuerySet`` checks."""
READ: Final = "brokers.read_messages"
"""The permission to see message bodies, properties and headers, or to copy them to another place."""
UNMASK: Final = "brokers.unmask_messages"
"""The permission to see the values that masking rules hide. It counts only for entire virtual hosts."""
EXPORT: Final = "brokers.export_messages"
"""The permission to export messages to a file, and to download such files."""
OPERATE: Final = "brokers.operate_cluster"
"""The permission to change queues, messages, topology and nodes."""
MANAGE: Final = "accounts.change_user"
"""The permission to manage users, credentials and the console's settings. It cannot be limited to some queues."""
UNDECLARED_ACCESS_MESSAGE: Final = gettext_lazy(
    "This action declares no permissions, so it is denied. Report this as a bug."
)


@dataclass(frozen=True, slots=True)
class Resource:
    """The object of a permission check: one queue, or a cluster with everything in it."""

    queue: tuple[str, str] | None = None
    """The virtual host and name of the queue, or None for the entire cluster."""
    cluster: str | None = None
    """The slug of another cluster, or None for the cluster that the request addresses."""
    is_placeholder: bool = False


CLUSTER: Final = Resource()
ALL_CLUSTERS: Final = Resource(cluster=EVERYTHING)
"""Every cluster, including future ones. Only a role and a token without a cluster limit cover it."""
SELECTED_QUEUES: Final = Resource(is_placeholder=True)
"""A placeholder for the queues that a request names, which ``Requirement.resolve`` fills in.

If it is left unresolved, permission for any queue satisfies it. That suits lists that show only the user's
queues.
"""


class Requirement(NamedTuple):
    """A permission that a user must have on a queue or a cluster."""

    permission: str
    resource: Resource

    def resolve(self, queues: Sequence[tuple[str, str]]) -> Iterator[Requirement]:
        """Yield this requirement with ``SELECTED_QUEUES`` replaced by ``queues``, or by the cluster if empty."""
        if not self.resource.is_placeholder:
            yield self
        elif not queues:
            yield Requirement(self.permission, CLUSTER)
        else:
            yield from (Requirement(self.permission, Resource(queue)) for queue in queues)


@dataclass(frozen=True, slots=True)
class Access:
    """The resources that an operation uses. Iterating yields one ``Requirement`` per resource."""

    reads: tuple[Resource, ...] = ()
    """The queues or clusters whose message contents the operation shows, searches or copies elsewhere."""
    writes: tuple[Resource, ...] = ()
    """The queues or clusters that the operation changes or sends messages to."""
    administers: tuple[Resource, ...] = ()
    """The queues or clusters whose users, credentials or retention the operation changes."""
    exports: tuple[Resource, ...] = ()
    """The queues whose messages the operation writes to a file that users can download."""

    def __iter__(self) -> Iterator[Requirement]:
        for permission, resources in (
            (MANAGE, self.administers),
            (OPERATE, self.writes),
            (READ, self.reads),
            (EXPORT, self.exports),
        ):
            yield from (Requirement(permission, resource) for resource in resources)


class AccessDenied(PermissionDenied):
    """A principal lacks a permission. The message is shown to the user, so it must not name hidden resources."""


@dataclass(frozen=True)
class Principal:
    """A user for the duration of one request, possibly restricted by an API token."""

    user: Any
    clusters: frozenset[str] | None = None
    """The slugs of the only clusters that the token is valid for, or None if there is no such restriction."""
    withheld: frozenset[str] = frozenset()
    """Permissions that the token's scope excludes even if the user has them."""
    token_id: int | None = None
    step_up: Callable[[Authority], None] | None = field(default=None, compare=False)
    """Raises unless the request has proven an authority. Without it, only harmless operations are allowed."""

    def scope(self, permission: str, cluster: str) -> Scope:
        """Return the queues of the cluster with the slug ``cluster`` for which ``permission`` is granted.

        The scopes of all roles that grant the permission add up. With ``ALL_CLUSTERS.cluster`` as the slug, only
        roles that have no cluster limit count.
        """
        user = self.user
        if not user.is_active or permission in self.withheld or not user.has_perm(permission):
            return Scope()
        if self.clusters is not None and cluster not in self.clusters:
            return Scope()
        if user.is_superuser or permission in user.get_user_permissions():
            return WHOLE_CLUSTER
        return Scope(
            frozenset(
                (vhosts, queues)
                for clusters, vhosts, queues in self._role_limits.get(permission, ())
                if (clusters.strip() == EVERYTHING if cluster == EVERYTHING else matcher(clusters)(cluster))
            )
        )

    @cached_property
    def _role_limits(self) -> dict[str, set[tuple[str, str, str]]]:
        """Map each permission to the (clusters, vhosts, queues) patterns of the roles that grant it."""
        # Cached on the user, as Django caches permissions, because a request creates several principals.
        limits: dict[str, set[tuple[str, str, str]]] | None = getattr(self.user, "_role_limits", None)
        if limits is None:
            limits = self.user._role_limits = {}
            rows = self.user.groups.values_list(
                "permissions__content_type__app_label",
                "permissions__codename",
                "limit__clusters",
                "limit__vhosts",
                "limit__queues",
            )
            for app, name, *patterns in rows:
                clusters, vhosts, queues = (
                    EVERYTHING if pattern is None else pattern for pattern in patterns
                )
                limits.setdefault(f"{app}.{name}", set()).add((clusters, vhosts, queues))
        return limits


def authorize(principal: Principal | None, cluster: str, requirements: Iterable[Requirement]) -> None:
    """Raise ``AccessDenied`` unless ``principal`` meets every requirement.

    ``cluster`` is the slug of the cluster that the request addresses. ``principal`` is None for the console itself
    and for commands, which run with access to the database. Empty ``requirements`` are denied to every caller, so
    that a forgotten declaration cannot open anything.
    """
    required = list(requirements)
    if not required:
        raise AccessDenied(UNDECLARED_ACCESS_MESSAGE)
    if principal is None:
        return
    scopes: dict[tuple[str, str], Scope] = {}
    for permission, resource in required:
        key = (permission, resource.cluster or cluster)
        if key not in scopes:
            scopes[key] = principal.scope(*key)
        if not covers(scopes[key], resource):
            raise AccessDenied(_denial_message(permission, resource))


def covers(scope: Scope, resource: Resource) -> bool:
    """Return whether ``scope`` includes ``resource``. Both must belong to the same cluster."""
    if resource.is_placeholder:
        return bool(scope.patterns)
    return scope.is_whole_cluster if resource.queue is None else scope.includes(*resource.queue)


def _denial_message(permission: str, resource: Resource) -> str:
    if permission == MANAGE:
        return gettext(
            "This requires the administrator role and, over the API, a token with the admin scope."
        )
    if resource == ALL_CLUSTERS:
        text = gettext("This requires the permission %s for all clusters. Ask an administrator for it.")
    elif resource.cluster is not None:
        text = gettext("This requires the permission %s for another cluster. Ask an administrator for it.")
    elif resource == CLUSTER:
        text = gettext("This requires the permission %s for the entire cluster. Ask an administrator for it.")
    else:
        text = gettext(
            "This requires the permission %s for every queue involved. Ask an administrator for it."
        )
    return text % permission.partition(".")[2]
