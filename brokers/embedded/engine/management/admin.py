"""Control API methods for users, permissions, virtual hosts, policies and topology.

Names and validation follow RabbitMQ's management API. The methods act on behalf of operators, so the permissions of
broker users do not apply, except to a topology change that names an ``actor``.
"""

from __future__ import annotations

import secrets
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control import definition_rows as rows
from brokers.embedded.engine.control.message_codec import parse_table
from brokers.embedded.engine.control.protocol import as_bad_params, bad_params
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.links.admission import assign_imported_owner, check_upstream_use
from brokers.embedded.engine.core.links.uri import mask_value
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.parameters import SHOVEL, UPSTREAM_SET, Parameter
from brokers.embedded.engine.core.metadata.passwords import SALT_BYTES, hash_password, verify_password
from brokers.embedded.engine.core.metadata.topology import Binding, ResourceKind
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.definitions import permission_rows, topic_permission_rows
from brokers.embedded.engine.management.parameters import admit, find_author
from brokers.embedded.engine.node.cluster.rpc import Api, check_exists
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents


class DefinitionsApi(Api, ABC):
    """The methods that validate and change definitions. A subclass decides how a change takes effect."""

    @abstractmethod
    async def _commit(self, command: commands.Command) -> dict[str, Any]:
        """Apply ``command`` and return its result value. Raise ControlError if it is rejected."""

    @abstractmethod
    async def _execute(self, command: api.Command[Any], vhost: str, method: m.Method) -> m.Method | None:
        """Execute an AMQP method as a client would, with the permissions of any ``actor``, and return the reply."""

    # -- users and permissions ------------------------------------------------------------------------

    async def do_set_user(self, command: api.SetUser) -> api.Created:
        name = command.name
        password = command.password
        password_hash = command.password_hash
        if not name or "\0" in name or name == CONSOLE_USER:
            raise bad_params(f"{name!r} is not a valid user name")
        if password is not None:
            if not password:
                raise bad_params(
                    "the password must not be empty; omit it to create a user without a password"
                )
            password_hash = self._hash_password(name, password)
        return await self._create(commands.SetUser(name, password_hash, command.tags, command.limits or None))

    async def _create(self, change: commands.Command) -> api.Created:
        return api.Created(created=bool((await self._commit(change)).get("created")))

    def _hash_password(self, name: str, password: str) -> str:
        # A new hash closes the user's connections, and provisioning tools set the same password on every run.
        user = self._state.users.get(name)
        if user and verify_password(password, user.password_hash):
            return user.password_hash
        return hash_password(password, secrets.token_bytes(SALT_BYTES))

    async def do_set_user_limits(self, command: api.SetUserLimits) -> None:
        await self._commit(commands.SetUserLimits(command.user, command.limits))

    async def do_delete_user(self, command: api.DeleteUser) -> None:
        await self._commit(commands.DeleteUser(command.name))

    async def do_list_permissions(self, command: api.ListPermissions) -> list[rows.PermissionRow]:
        permissions = (rows.PermissionRow(**row) for row in permission_rows(self._state))
        return [permission for permission in permissions if _matches(permission, command)]

    async def do_set_permissions(self, command: api.SetPermissions) -> api.Created:
        user = command.user
        vhost = command.vhost
        granted = command.permission
        is_new = vhost not in self._state.permissions.get(user, {})
        await self._commit(commands.SetPermissions(user, vhost, granted))
        return api.Created(created=is_new)

    async def do_delete_permissions(self, command: api.DeletePermissions) -> api.Existed:
        user = command.user
        vhost = command.vhost
        existed = vhost in self._state.permissions.get(user, {})
        # Commit in any case: this node may not have applied the grant yet.
        await self._commit(commands.ClearPermissions(user, vhost))
        return api.Existed(existed=existed)

    async def do_list_topic_permissions(
        self, command: api.ListTopicPermissions
    ) -> list[rows.TopicPermissionRow]:
        permissions = (rows.TopicPermissionRow(**row) for row in topic_permission_rows(self._state))
        return [permission for permission in permissions if _matches(permission, command)]

    async def do_set_topic_permissions(self, command: api.SetTopicPermissions) -> api.Created:
        user = command.user
        vhost = command.vhost
        granted = command.permission
        is_new = vhost not in self._state.topic_permissions.get(user, {})
        await self._commit(commands.SetTopicPermissions(user, vhost, command.exchange, granted))
        return api.Created(created=is_new)

    async def do_delete_topic_permissions(self, command: api.DeleteTopicPermissions) -> api.Existed:
        user = command.user
        vhost = command.vhost
        existed = vhost in self._state.topic_permissions.get(user, {})
        await self._commit(commands.ClearTopicPermissions(user, vhost, command.exchange))
        return api.Existed(existed=existed)

    # -- vhosts ---------------------------------------------------------------------------------------

    async def do_set_vhost(self, command: api.SetVhost) -> api.Created:
        # Some RabbitMQ releases export "undefined" for a vhost that has no default.
        queue_type = "" if command.default_queue_type == "undefined" else command.default_queue_type
        return await self._create(
            commands.SetVhost(command.name, command.description or "", command.tags, queue_type)
        )

    async def do_set_tracing(self, command: api.SetTracing) -> None:
        await self._commit(commands.SetTracing(self._vhost(command.vhost).name, command.on))

    async def do_set_deletion_protection(self, command: api.SetDeletionProtection) -> None:
        await self._commit(commands.SetDeletionProtection(self._vhost(command.vhost).name, command.on))

    async def do_delete_vhost(self, command: api.DeleteVhost) -> None:
        await self._commit(commands.DeleteVhost(self._vhost(command.name).name))

    async def do_set_vhost_limits(self, command: api.SetVhostLimits) -> None:
        vhost = self._vhost(command.vhost)
        merged = {**vhost.limits, **command.limits}
        limits = {name: value for name, value in merged.items() if value is not None}
        await self._commit(commands.SetVhostLimits(vhost.name, limits))

    # -- global parameters ----------------------------------------------------------------------------

    async def do_set_global_parameter(self, command: api.SetGlobalParameter) -> api.Created:
        return await self._create(commands.SetGlobalParameter(command.name, command.value))

    async def do_delete_global_parameter(self, command: api.DeleteGlobalParameter) -> None:
        await self._commit(commands.DeleteGlobalParameter(command.name))

    # -- runtime parameters ---------------------------------------------------------------------------

    async def do_list_parameters(self, command: api.ListParameters) -> list[Parameter]:
        return [
            replace(item, value=mask_value(item.value))
            for item in self._state.parameters()
            if command.vhost in (None, item.vhost)
        ]

    async def do_set_parameter(self, command: api.SetParameter) -> api.Created:
        self._vhost(command.vhost)
        return await self._create(commands.SetParameter(admit(self._state, command)))

    async def do_import_parameter(self, command: api.ImportParameter) -> None:
        self._vhost(command.vhost)
        parameter = assign_imported_owner(self._state, admit(self._state, command), command.owner)
        is_paused = None if command.component == UPSTREAM_SET else command.is_restore or command.paused
        is_new = (SHOVEL, command.name) not in self._state.vhost(command.vhost).parameters
        if command.component == SHOVEL and is_new and not is_paused:
            # The broker that this one replaces may still run the shovel, which its first connection checks.
            key = f"{SHOVEL}:{command.name}"
            await self._commit(commands.SetLinkCheckpoint(command.vhost, key, {"is_imported": True}))
        await self._commit(commands.SetParameter(parameter, is_paused))

    async def do_delete_parameter(self, command: api.DeleteParameter) -> None:
        await self._commit(commands.DeleteParameter(command.vhost, command.component, command.name))

    async def do_pause_link(self, command: api.PauseLink) -> None:
        if command.component == UPSTREAM_SET:
            raise bad_params(f"upstream set {command.name!r} cannot be paused; pause its upstreams")
        await self._commit(commands.PauseLink(command.vhost, command.component, command.name, command.on))

    async def do_restart_link(self, command: api.RestartLink) -> None:
        await self._commit(commands.RestartLink(command.vhost, command.component, command.name))

    # -- policies -------------------------------------------------------------------------------------

    async def do_set_policy(self, command: api.SetPolicy) -> api.Created:
        return await self._put_policy(command, operator=False)

    async def do_set_operator_policy(self, command: api.SetOperatorPolicy) -> api.Created:
        return await self._put_policy(command, operator=True)

    async def _put_policy(self, command: api.SetPolicy, operator: bool) -> api.Created:
        definition = parse_table(command.policy.definition, "definition")
        policy = replace(command.policy, definition=definition)
        vhost = self._vhost(command.vhost)
        check_upstream_use(vhost.parameters, definition, find_author(self._state, command))
        is_new = policy.name not in (vhost.operator_policies if operator else vhost.policies)
        await self._commit(commands.SetPolicy(vhost.name, policy, operator))
        return api.Created(created=is_new)

    async def do_delete_policy(self, command: api.DeletePolicy) -> None:
        await self._commit(commands.DeletePolicy(self._vhost(command.vhost).name, command.name))

    async def do_delete_operator_policy(self, command: api.DeleteOperatorPolicy) -> None:
        await self._commit(commands.DeletePolicy(self._vhost(command.vhost).name, command.name, True))

    # -- topology -------------------------------------------------------------------------------------

    async def do_declare_queue(self, command: api.DeclareQueue) -> api.Declared:
        arguments = parse_table(command.arguments, "arguments")
        method = m.QueueDeclare(
            command.name, durable=command.durable, auto_delete=command.auto_delete, arguments=arguments
        )
        reply = await self._execute(command, command.vhost, _check_encodable(method))
        return api.Declared(name=reply.queue if isinstance(reply, m.QueueDeclareOk) else command.name)

    async def do_delete_queue(self, command: api.DeleteQueue) -> api.Removed:
        check_exists(self._vhost(command.vhost), queue=command.name)
        method = m.QueueDelete(command.name, if_unused=command.if_unused, if_empty=command.if_empty)
        reply = await self._execute(command, command.vhost, method)
        return api.Removed(messages=reply.message_count if isinstance(reply, m.QueueDeleteOk) else 0)

    async def do_purge_queue(self, command: api.PurgeQueue) -> api.Removed:
        reply = await self._execute(command, command.vhost, m.QueuePurge(queue=command.name))
        return api.Removed(messages=reply.message_count if isinstance(reply, m.QueuePurgeOk) else 0)

    async def do_declare_exchange(self, command: api.DeclareExchange) -> None:
        exchange = command.exchange
        method = m.ExchangeDeclare(
            exchange=exchange.name,
            type=exchange.type,
            durable=exchange.durable,
            auto_delete=exchange.auto_delete,
            internal=exchange.internal,
            arguments=parse_table(exchange.arguments, "arguments"),
        )
        await self._execute(command, exchange.vhost, _check_encodable(method))

    async def do_delete_exchange(self, command: api.DeleteExchange) -> None:
        await self._execute(
            command, command.vhost, m.ExchangeDelete(exchange=command.name, if_unused=command.if_unused)
        )

    async def do_bind(self, command: api.Bind) -> None:
        method = _binding_method(command.binding, m.QueueBind, m.ExchangeBind)
        await self._execute(command, command.binding.vhost, _check_encodable(method))

    async def do_unbind(self, command: api.Unbind) -> None:
        binding = command.binding
        if binding.is_federated:
            raise bad_params(
                f"the binding to {binding.destination!r} belongs to a federation link, which would miss "
                "messages; remove the binding on the downstream, or delete that exchange if the link is gone"
            )
        method = _binding_method(binding, m.QueueUnbind, m.ExchangeUnbind)
        await self._execute(command, binding.vhost, method)


class AdminApi(ManagementApi, DefinitionsApi):
    """Control API methods that manage users, permissions, virtual hosts, policies and topology.

    ``connections("vhosts")`` and ``connections("users")`` count connections cluster-wide.
    """

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        connections: Callable[[str], Counter[str]],
    ) -> None:
        super().__init__(cluster, messaging)
        self._connections = connections

    async def do_list_users(self, command: api.ListUsers) -> list[rows.User]:
        connections = self._connections("users")
        return [
            rows.User(
                name=user.name,
                tags=user.tags,
                has_password=bool(user.password_hash),
                connections=connections[user.name],
                limits=self._state.user_limits.get(user.name, {}),
            )
            for user in self._state.users.values()
        ]

    async def do_list_vhosts(self, command: api.ListVhosts) -> list[rows.VHost]:
        connections = self._connections("vhosts")
        return [
            rows.VHost(
                name=vhost.name,
                description=vhost.description,
                tags=vhost.tags,
                limits=vhost.limits,
                tracing=vhost.tracing,
                default_queue_type=vhost.default_queue_type or self._broker.topology.default_queue_type,
                queues=len(vhost.queues),
                is_protected=vhost.is_protected,
                connections=connections[vhost.name],
            )
            for vhost in self._state.application_vhosts()
        ]

    async def do_check_vhost(self, command: api.CheckVhost) -> None:
        self._vhost(command.vhost)

    async def _commit(self, command: commands.Command) -> dict[str, Any]:
        return await self._committer.commit(command)

    async def _execute(self, command: api.Command[Any], vhost: str, method: m.Method) -> m.Method | None:
        vhost = self._vhost(vhost).name
        actor = command.actor
        user = None if actor is None or actor.is_tool else self._principal(actor, command.required_login)
        if user is not None:
            await self._check_open(user, vhost)
        is_forced = user is None and isinstance(command, api.DeleteQueue) and command.force
        reply: m.Method | None = await self._committer.await_result(
            lambda done: self._broker.topology.administer(vhost, method, done, user, is_forced=is_forced)
        )
        return reply


def _check_encodable(method: m.Method) -> m.Method:
    """Return the AMQP method unchanged. Raise ControlError if it cannot be encoded, as with an overlong name."""
    with as_bad_params():
        m.encode(method)
    return method


def _matches(
    permission: rows.PermissionRow | rows.TopicPermissionRow, query: api.PermissionsQuery[Any]
) -> bool:
    return query.user in (None, permission.user) and query.vhost in (None, permission.vhost)


def _binding_method(
    binding: Binding,
    queue: type[m.QueueBind] | type[m.QueueUnbind],
    exchange: type[m.ExchangeBind] | type[m.ExchangeUnbind],
) -> m.Method:
    source = binding.source
    destination = binding.destination
    key = binding.routing_key
    binding_arguments = parse_table(binding.arguments, "arguments")
    if binding.kind is ResourceKind.QUEUE:
        return queue(queue=destination, exchange=source, routing_key=key, arguments=binding_arguments)
    return exchange(destination=destination, source=source, routing_key=key, arguments=binding_arguments)
