"""Control API methods for users, permissions, virtual hosts, policies and topology.

Parameters and results are documented in ``control/__init__.py``. Names and validation follow RabbitMQ's
management API. The methods act on behalf of operators, so the permissions of broker users do not apply, except
to a topology change that names an ``actor``.
"""

from __future__ import annotations

import secrets
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from brokers.engine.control import definition_rows as rows
from brokers.engine.control.params import (
    Params,
    arguments,
    as_bad_params,
    flag,
    names,
    number,
    optional_text,
    table,
    text,
)
from brokers.engine.control.protocol import bad_params
from brokers.engine.control.rows import Row, row_of
from brokers.engine.core.amqp import methods as m
from brokers.engine.core.metadata import commands
from brokers.engine.core.metadata.authorization import CONSOLE_USER
from brokers.engine.core.metadata.passwords import SALT_BYTES, hash_password, verify_password
from brokers.engine.core.metadata.policies import Policy
from brokers.engine.management.definitions import permission_rows, topic_permission_rows
from brokers.engine.node.cluster.rpc import Api, Committer, check_exists

if TYPE_CHECKING:
    from brokers.engine.core.metadata.state_machine import Metadata
    from brokers.engine.node.listeners.broker import NodeBroker

MAX_NAME_CHARACTERS = 1024
"""The limit for names of users and policies. It leaves room for the distinguished name of a certificate."""


class DefinitionsApi(Api, ABC):
    """The methods that validate and change definitions. A subclass decides how a change takes effect."""

    @abstractmethod
    async def _commit(self, command: commands.Command) -> Row:
        """Apply ``command`` and return its result value. Raise ControlError if it is rejected."""

    @abstractmethod
    async def _execute(self, params: Params, method: m.Method) -> m.Method | None:
        """Execute an AMQP method as a client would, with the permissions of any ``actor``, and return the reply."""

    # -- users and permissions ------------------------------------------------------------------------

    async def do_set_user(self, params: Params) -> object:
        name = _bounded_name(params, "user")
        if not name or "\0" in name or name == CONSOLE_USER:
            raise bad_params(f"{name!r} is not a valid user name")
        password_hash = optional_text(params, "password_hash")
        password = optional_text(params, "password")
        if password is not None:
            if not password:
                raise bad_params(
                    "the password must not be empty; omit it to create a user without a password"
                )
            password_hash = self._hash_password(name, password)
        tags = names(params, "tags") if params.get("tags") is not None else None
        limits = table(params, "limits") if params.get("limits") else None
        with as_bad_params():
            command = commands.set_user(name, password_hash, tags, limits)
        return await self._commit(command)

    def _hash_password(self, name: str, password: str) -> str:
        # A new hash closes the user's connections, and provisioning tools set the same password on every run.
        user = self._state.users.get(name)
        if user and verify_password(password, user.password_hash):
            return user.password_hash
        return hash_password(password, secrets.token_bytes(SALT_BYTES))

    async def do_set_user_limits(self, params: Params) -> object:
        return await self._commit(commands.set_user_limits(text(params, "user"), table(params, "limits")))

    async def do_delete_user(self, params: Params) -> object:
        return await self._commit(commands.delete_user(text(params, "name")))

    async def do_list_permissions(self, params: Params) -> object:
        return _filter_permissions(permission_rows(self._state), params)

    async def do_set_permissions(self, params: Params) -> object:
        patterns = [text(params, key) for key in ("configure", "write", "read")]
        user, vhost = text(params, "user"), text(params, "vhost")
        is_new = vhost not in self._state.permissions.get(user, {})
        await self._commit(commands.set_permissions(user, vhost, *patterns))
        return {"created": is_new}

    async def do_delete_permissions(self, params: Params) -> object:
        user, vhost = text(params, "user"), text(params, "vhost")
        existed = vhost in self._state.permissions.get(user, {})
        # Commit in any case: this node may not have applied the grant yet.
        await self._commit(commands.clear_permissions(user, vhost))
        return {"existed": existed}

    async def do_list_topic_permissions(self, params: Params) -> object:
        return _filter_permissions(topic_permission_rows(self._state), params)

    async def do_set_topic_permissions(self, params: Params) -> object:
        user, vhost, *fields = (text(params, key) for key in ("user", "vhost", "exchange", "write", "read"))
        is_new = vhost not in self._state.topic_permissions.get(user, {})
        await self._commit(commands.set_topic_permissions(user, vhost, *fields))
        return {"created": is_new}

    async def do_delete_topic_permissions(self, params: Params) -> object:
        user, vhost = text(params, "user"), text(params, "vhost")
        exchange = optional_text(params, "exchange")
        existed = vhost in self._state.topic_permissions.get(user, {})
        await self._commit(commands.clear_topic_permissions(user, vhost, exchange))
        return {"existed": existed}

    # -- vhosts ---------------------------------------------------------------------------------------

    async def do_set_vhost(self, params: Params) -> object:
        name, description = text(params, "name"), optional_text(params, "description") or ""
        queue_type = optional_text(params, "default_queue_type")
        if queue_type == "undefined":  # Some RabbitMQ releases export this for a vhost that has no default.
            queue_type = ""
        with as_bad_params():
            command = commands.set_vhost(name, description, names(params, "tags", ()), queue_type)
        return await self._commit(command)

    async def do_set_tracing(self, params: Params) -> object:
        vhost, on = self._vhost(params), flag(params, "on", True)
        return await self._commit(commands.set_tracing(vhost.name, on))

    async def do_set_deletion_protection(self, params: Params) -> object:
        vhost, on = self._vhost(params), flag(params, "on", True)
        return await self._commit(commands.set_deletion_protection(vhost.name, on))

    async def do_delete_vhost(self, params: Params) -> object:
        return await self._commit(commands.delete_vhost(self._vhost(params, "name").name))

    async def do_set_vhost_limits(self, params: Params) -> object:
        vhost = self._vhost(params)
        merged = {**vhost.limits, **table(params, "limits")}
        limits = {name: value for name, value in merged.items() if value is not None}
        return await self._commit(commands.set_vhost_limits(vhost.name, limits))  # type: ignore[arg-type]  # validated later

    # -- global parameters ----------------------------------------------------------------------------

    async def do_set_global_parameter(self, params: Params) -> object:
        with as_bad_params():
            command = commands.set_global_parameter(text(params, "name"), params.get("value"))
        return await self._commit(command)

    async def do_delete_global_parameter(self, params: Params) -> object:
        return await self._commit(commands.delete_global_parameter(text(params, "name")))

    # -- policies -------------------------------------------------------------------------------------

    async def do_set_policy(self, params: Params) -> object:
        return await self._put_policy(params, operator=False)

    async def do_set_operator_policy(self, params: Params) -> object:
        return await self._put_policy(params, operator=True)

    async def _put_policy(self, params: Params, operator: bool) -> object:
        policy = Policy(
            _bounded_name(params, "policy"),
            text(params, "pattern"),
            text(params, "apply_to", "all"),
            number(params, "priority", 0),
            arguments(params, "definition"),
        )
        vhost = self._vhost(params)
        is_new = policy.name not in (vhost.operator_policies if operator else vhost.policies)
        await self._commit(commands.set_policy(vhost.name, policy, operator))
        return {"created": is_new}

    async def do_delete_policy(self, params: Params) -> object:
        name = text(params, "name")
        return await self._commit(commands.delete_policy(self._vhost(params).name, name))

    async def do_delete_operator_policy(self, params: Params) -> object:
        name = text(params, "name")
        return await self._commit(commands.delete_policy(self._vhost(params).name, name, True))

    # -- topology -------------------------------------------------------------------------------------

    async def do_declare_queue(self, params: Params) -> object:
        method = m.QueueDeclare(
            queue=text(params, "name", ""),
            durable=flag(params, "durable", True),
            auto_delete=flag(params, "auto_delete", False),
            arguments=arguments(params, "arguments", {}),
        )
        reply = await self._execute(params, _check_encodable(method))
        return {"name": reply.queue} if isinstance(reply, m.QueueDeclareOk) else {}

    async def do_delete_queue(self, params: Params) -> object:
        name = text(params, "name")
        check_exists(self._vhost(params), queue=name)
        unused, empty = flag(params, "if_unused", False), flag(params, "if_empty", False)
        reply = await self._execute(params, m.QueueDelete(queue=name, if_unused=unused, if_empty=empty))
        return {"messages": reply.message_count if isinstance(reply, m.QueueDeleteOk) else 0}

    async def do_purge_queue(self, params: Params) -> object:
        reply = await self._execute(params, m.QueuePurge(queue=text(params, "name")))
        return {"messages": reply.message_count if isinstance(reply, m.QueuePurgeOk) else 0}

    async def do_declare_exchange(self, params: Params) -> object:
        method = m.ExchangeDeclare(
            exchange=text(params, "name"),
            type=text(params, "type", "direct"),
            durable=flag(params, "durable", True),
            auto_delete=flag(params, "auto_delete", False),
            internal=flag(params, "internal", False),
            arguments=arguments(params, "arguments", {}),
        )
        await self._execute(params, _check_encodable(method))
        return {}

    async def do_delete_exchange(self, params: Params) -> object:
        if_unused = flag(params, "if_unused", False)
        await self._execute(params, m.ExchangeDelete(exchange=text(params, "name"), if_unused=if_unused))
        return {}

    async def do_bind(self, params: Params) -> object:
        await self._execute(params, _check_encodable(_binding_method(params, m.QueueBind, m.ExchangeBind)))
        return {}

    async def do_unbind(self, params: Params) -> object:
        await self._execute(params, _binding_method(params, m.QueueUnbind, m.ExchangeUnbind))
        return {}


class AdminApi(DefinitionsApi):
    """Administrative methods.

    ``connections("vhosts")`` and ``connections("users")`` count connections cluster-wide.
    """

    def __init__(
        self,
        metadata: Metadata,
        committer: Committer,
        broker: NodeBroker,
        connections: Callable[[str], Counter[str]],
    ) -> None:
        super().__init__(metadata)
        self._broker = broker
        self._committer = committer
        self._connections = connections

    async def do_list_users(self, params: Params) -> object:
        connections = self._connections("users")
        return [
            row_of(
                rows.User,
                name=user.name,
                tags=user.tags,
                has_password=bool(user.password_hash),
                connections=connections[user.name],
                limits=self._state.user_limits.get(user.name, {}),
            )
            for user in self._state.users.values()
        ]

    async def do_list_vhosts(self, params: Params) -> object:
        connections = self._connections("vhosts")
        return [
            row_of(
                rows.VHost,
                name=vhost.name,
                description=vhost.description,
                tags=vhost.tags,
                limits=vhost.limits,
                tracing=vhost.tracing,
                default_queue_type=vhost.default_queue_type or self._broker.default_queue_type,
                queues=len(vhost.queues),
                is_protected=vhost.is_protected,
                connections=connections[vhost.name],
            )
            for vhost in self._state.application_vhosts()
        ]

    async def do_check_vhost(self, params: Params) -> object:
        """Succeed if a majority has confirmed this node's topology, and it contains the virtual host."""
        await self._committer.await_result(self._broker.await_lease)
        self._vhost(params)
        return {}

    async def _commit(self, command: commands.Command) -> Row:
        return await self._committer.commit(command)

    async def _execute(self, params: Params, method: m.Method) -> m.Method | None:
        vhost = self._vhost(params).name
        actor = table(params, "actor") if "actor" in params else None
        user = None if actor is None or flag(actor, "is_tool", False) else text(actor, "user")
        if user is not None:
            self._metadata.check_open(user, vhost)
        reply: m.Method | None = await self._committer.await_result(
            lambda done: self._broker.administer(vhost, method, done, principal=user)
        )
        return reply


def _bounded_name(params: Params, kind: str) -> str:
    name = text(params, "name")
    if len(name) > MAX_NAME_CHARACTERS:
        raise bad_params(
            f"the {kind} name {name[:40]!r}... has {len(name)} characters; use at most {MAX_NAME_CHARACTERS}"
        )
    return name


def _check_encodable(method: m.Method) -> m.Method:
    """Return the AMQP method unchanged. Raise ControlError if it cannot be encoded, as with an overlong name."""
    with as_bad_params():
        m.encode(method)
    return method


def _filter_permissions(permissions: list[Row], params: Params) -> list[Row]:
    return [
        row for row in permissions if all(params.get(key) in (None, row[key]) for key in ("user", "vhost"))
    ]


def _binding_method(
    params: Params,
    queue: type[m.QueueBind] | type[m.QueueUnbind],
    exchange: type[m.ExchangeBind] | type[m.ExchangeUnbind],
) -> m.Method:
    source, destination = text(params, "source"), text(params, "destination")
    key = text(params, "routing_key", "")
    binding_arguments = arguments(params, "arguments", {})
    if text(params, "kind", "queue") == "queue":
        return queue(queue=destination, exchange=source, routing_key=key, arguments=binding_arguments)
    return exchange(destination=destination, source=source, routing_key=key, arguments=binding_arguments)
