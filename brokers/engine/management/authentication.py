"""Authenticates users of the management API and the console with the rules and the throttle of AMQP logins."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import dataclass
from ipaddress import ip_address
from typing import TYPE_CHECKING

from brokers.engine.control.params import Params, as_bad_params, number, text
from brokers.engine.control.protocol import access_refused, unavailable
from brokers.engine.node.cluster.rpc import Api
from brokers.engine.node.listeners import addresses
from brokers.environment import env

if TYPE_CHECKING:
    from brokers.engine.core.amqp.errors import AmqpError
    from brokers.engine.core.lease import TopologyLease
    from brokers.engine.core.metadata.state_machine import Metadata
    from brokers.engine.node.listeners.logins import Logins
    from brokers.engine.node.local_node import LocalNode


@dataclass(frozen=True, slots=True)
class _HttpClient:
    peer: str
    loopback: bool
    mechanism: str = "PLAIN"


class AuthenticationApi(Api):
    def __init__(self, metadata: Metadata, local: LocalNode, logins: Logins, lease: TopologyLease) -> None:
        super().__init__(metadata)
        self._local = local
        self._logins = logins
        self._lease = lease

    async def do_authenticate(self, params: Params) -> object:
        """Log in a user, and return the result of ``describe_login``. Raises ControlError ``access-refused``."""
        self._require_ready()
        name, host = text(params, "user"), text(params, "host")
        with as_bad_params():
            is_loopback = ip_address(host.partition("%")[0]).is_loopback
        client = _HttpClient(f"{host}:{number(params, 'port')}", is_loopback)
        outcome: asyncio.Future[AmqpError | None] = asyncio.get_running_loop().create_future()
        self._logins.check_user(
            client,
            name,
            text(params, "password"),
            lambda error: None if outcome.done() else outcome.set_result(error),
        )
        if await outcome is not None or (login := self._describe(name)) is None:
            raise access_refused("the login was refused; see the node's log")
        return login

    async def do_describe_login(self, params: Params) -> object:
        """Return the ``tags``, permitted ``vhosts`` and ``fingerprint`` of a user, or None if it does not exist.

        The fingerprint changes with the password, and when the user is limited to loopback.
        """
        self._require_ready()
        if not self._lease.is_valid():
            # An outdated answer would keep a deleted user signed in, or revoke the API tokens of a new one.
            raise unavailable(f"{self._local.me.name} has no majority, so its users may be outdated")
        return self._describe(text(params, "user"))

    async def do_allows_remote_guest(self, params: Params) -> object:
        """Return whether other machines can log in to this node as guest with the default password."""
        self._require_ready()
        amqp = map(ip_address, addresses.from_environment(self._local.config.host).tls)
        is_reachable = any(not address.is_loopback for address in (*amqp, *env.MQ_MANAGEMENT_LISTEN))
        if not is_reachable or self._logins.is_loopback_only("guest"):
            return False
        return await self._logins.has_default_guest_password()

    def _describe(self, name: str) -> dict[str, object] | None:
        if (user := self._state.users.get(name)) is None:
            return None
        credentials = f"{user.password_hash}:{self._logins.is_loopback_only(name)}"
        return {
            "tags": user.tags,
            "vhosts": list(self._state.permissions.get(name, {})),
            "fingerprint": hashlib.sha256(credentials.encode()).hexdigest(),
        }

    def _require_ready(self) -> None:
        if not self._local.ready.is_set():
            # Its copy of the users may be outdated or empty, and a refusal would count as a failed login.
            raise unavailable(f"{self._local.me.name} is starting and has not joined the cluster yet")
