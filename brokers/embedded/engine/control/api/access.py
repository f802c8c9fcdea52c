"""Users, permissions, virtual hosts and policies."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final, Self, TypedDict

from msgspec import Meta, Struct

from brokers.embedded.engine.control.api.base import (
    Command,
    Created,
    EntityCommand,
    Event,
    Integer,
    Table,
    VhostCommand,
    declare,
)
from brokers.embedded.engine.control.definition_rows import (
    PermissionRow,
    PolicyRow,
    TopicPermissionRow,
    User,
    VHost,
)
from brokers.embedded.engine.control.protocol import Params, bad_params, validate
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.topology import Permission, TopicPermission

MAX_NAME_CHARACTERS: Final = 1024
"""The limit for names of users and policies. It leaves room for the distinguished name of a certificate."""
_Name = Annotated[str, Meta(max_length=MAX_NAME_CHARACTERS)]


class PolicyBounds(TypedDict, total=False):
    name: _Name
    priority: Integer


class Existed(Struct, frozen=True):
    existed: bool


class Login(Struct, frozen=True):
    """A broker user. The fingerprint changes with the password, and when the user is limited to loopback."""

    tags: Sequence[str]
    vhosts: Sequence[str]
    fingerprint: str
    is_current: bool
    backend: str


@declare("authenticate", "read", timeout_s=15, works_in_minority=True)
class Authenticate(Command[Login]):
    """Log in a client with the rules and the throttle of AMQP logins, or fail with ``access-refused``.

    Without a majority, fail with ``unavailable``, unless the caller ``allows_outdated`` users.
    An HTTP backend is asked only about ``vhosts``, or about all virtual hosts if that is null.
    """

    user: str
    password: str
    host: str
    port: Integer
    allows_outdated: bool = False
    vhosts: Sequence[str] | None = ()


@declare("describe_login", "read", works_in_minority=True)
class DescribeLogin(Command[Login | None]):
    """Return a user, or null if it does not exist. Without a majority, fail at once with ``unavailable``.

    An HTTP ``backend`` is not asked, so the tags and virtual hosts that it grants are missing.
    """

    user: str
    backend: str = "internal"


@declare("allows_remote_guest", "read", "called node", works_in_minority=True)
class AllowsRemoteGuest(Command[bool]):
    """Return whether other machines can log in as guest with the default password."""


@declare("list_users", "read")
class ListUsers(Command[list[User]]):
    """List the users."""


@declare("set_user", "write", event=Event("changed", "user"))
class SetUser(Command[Created]):
    """Create or change a user. Omitted fields stay unchanged. A new password closes the user's connections."""

    name: _Name
    password: str | None = None
    password_hash: str | None = None
    tags: Sequence[str] | None = None
    limits: Table | None = None


@declare("set_user_limits", "write", event=Event("changed", "user limits", ("user",)))
class SetUserLimits(Command[None]):
    """Set ``max-connections`` or ``max-channels``. A negative limit means no limit."""

    user: str
    limits: Table


@declare("delete_user", "write", event=Event("deleted", "user"))
class DeleteUser(Command[None]):
    """Delete a user and close the user's connections."""

    name: str


class PermissionsQuery[Result](Command[Result]):
    user: str | None = None
    vhost: str | None = None


class PermissionsChange[Result](EntityCommand[Result]):
    @classmethod
    def from_params(cls, params: Params) -> Self:
        # The entity's defaults would silently revoke the access whose pattern was omitted.
        if missing := [name for name in ("vhost", *cls.entity_type.__match_args__) if name not in params]:
            raise bad_params(f"invalid parameters: missing required field `{missing[0]}`")
        return super().from_params(params)


@declare("list_permissions", "read")
class ListPermissions(PermissionsQuery[list[PermissionRow]]):
    """List permissions."""


@declare("set_permissions", "write", event=Event("changed", "permissions", ("user",)))
class SetPermissions(PermissionsChange[Created]):
    """Set a user's permissions in a virtual host."""

    entity_type = Permission
    permission: Permission
    user: str
    vhost: str


@declare("delete_permissions", "write", event=Event("deleted", "permissions", ("user",)))
class DeletePermissions(Command[Existed]):
    """Revoke a user's access to a virtual host."""

    user: str
    vhost: str


@declare("list_topic_permissions", "read")
class ListTopicPermissions(PermissionsQuery[list[TopicPermissionRow]]):
    """List topic permissions."""


@declare("set_topic_permissions", "write", event=Event("changed", "topic permissions", ("user",)))
class SetTopicPermissions(PermissionsChange[Created]):
    """Set a user's permissions on an exchange. ``created`` refers to those on any exchange of the virtual host."""

    entity_type = TopicPermission
    permission: TopicPermission
    user: str
    vhost: str
    exchange: str


@declare("delete_topic_permissions", "write", event=Event("deleted", "topic permissions", ("user",)))
class DeleteTopicPermissions(Command[Existed]):
    """Remove a user's permissions on one exchange or on all. ``existed`` refers to those on any exchange."""

    user: str
    vhost: str
    exchange: str | None = None


@declare("list_vhosts", "read")
class ListVhosts(Command[list[VHost]]):
    """List the virtual hosts."""


@declare("check_vhost", "read", needs_topology_lease=True)
class CheckVhost(VhostCommand[None]):
    """Succeed if the virtual host exists."""


@declare("set_vhost", "write", event=Event("changed", "vhost"))
class SetVhost(Command[Created]):
    """Create or change a virtual host.

    An omitted ``default_queue_type`` stays unchanged. An empty one selects the node's default.
    """

    name: str
    description: str | None = None
    tags: Sequence[str] = ()
    default_queue_type: str | None = None


@declare("delete_vhost", "write", event=Event("deleted", "vhost"))
class DeleteVhost(Command[None]):
    """Delete a virtual host and close its connections."""

    name: str


@declare("set_vhost_limits", "write", event=Event("changed", "vhost limits", ()))
class SetVhostLimits(VhostCommand[None]):
    """Set ``max-connections``, ``max-queues`` or ``max-bytes``. Negative means no limit, and null removes it."""

    limits: Table


@declare("set_deletion_protection", "write", event=Event("changed", "deletion protection", ()))
class SetDeletionProtection(VhostCommand[None]):
    """Make ``delete_vhost`` fail with ``conflict``, or allow it again."""

    on: bool = True


@declare("set_tracing", "write", event=Event("changed", "tracing", ()))
class SetTracing(VhostCommand[None]):
    """Turn the firehose tracer (``amq.rabbitmq.trace``) on or off."""

    on: bool = True


@declare("set_global_parameter", "write", event=Event("changed", "global parameter"))
class SetGlobalParameter(Command[Created]):
    """Set a parameter to any JSON value. ``cluster_name`` replaces the configured name of the cluster."""

    name: str
    value: Any = None


@declare("delete_global_parameter", "write", event=Event("deleted", "global parameter"))
class DeleteGlobalParameter(Command[None]):
    """Delete a global parameter."""

    name: str


@declare("policies", "read")
class ListPolicies(Command[list[PolicyRow]]):
    """List the policies and operator policies of one virtual host, or of all."""

    vhost: str = ""
    counts: bool = True
    """Count the queues and exchanges of each policy, which visits all of them."""


@declare("set_policy", "write", event=Event("changed", "policy"))
class SetPolicy(EntityCommand[Created]):
    """Create or replace a policy."""

    entity_type = Policy
    policy: Policy
    vhost: str = "/"

    @classmethod
    def from_params(cls, params: Params) -> Self:
        validate(params, PolicyBounds)
        return super().from_params(params)


@declare("set_operator_policy", "write", event=Event("changed", "operator policy"))
class SetOperatorPolicy(SetPolicy):
    """Create or replace an operator policy."""


@declare("delete_policy", "write", event=Event("deleted", "policy"))
class DeletePolicy(VhostCommand[None]):
    """Delete a policy."""

    name: str


@declare("delete_operator_policy", "write", event=Event("deleted", "operator policy"))
class DeleteOperatorPolicy(DeletePolicy):
    """Delete an operator policy."""
