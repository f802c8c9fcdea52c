"""Authenticates users of the management API and the console with the rules and the throttle of AMQP logins."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import dataclass
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError, access_refused, as_bad_params, unavailable
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.listeners import addresses
from brokers.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.errors import AmqpError

LEASE_TIMEOUT_S: Final = 3.0
"""How long a login waits for a majority, so that a short pause of a node fails no request."""


@dataclass(frozen=True, slots=True)
class _HttpClient:
    peer: str
    loopback: bool
    mechanism: str = "PLAIN"


class AuthenticationApi(ManagementApi):
    async def do_authenticate(self, command: api.Authenticate) -> api.Login:
        self._require_ready()
        if not command.allows_outdated:
            await self._await_current_users()
        name, host = command.user, command.host
        with as_bad_params():
            is_loopback = ip_address(host.partition("%")[0]).is_loopback
        client = _HttpClient(f"{host}:{command.port}", is_loopback)
        outcome: asyncio.Future[AmqpError | None] = asyncio.get_running_loop().create_future()
        self._broker.logins.check_user(
            client,
            name,
            command.password,
            lambda error: None if outcome.done() else outcome.set_result(error),
        )
        if await outcome is not None or (login := self._describe(name)) is None:
            raise access_refused("the login was refused; see the node's log")
        if not command.allows_outdated:  # The throttle can delay the outcome for longer than a lease lasts.
            await self.check_login(
                api.RequiredLogin(name, login["fingerprint"], login["tags"], login["vhosts"])
            )
        return login

    async def check_login(self, required: api.RequiredLogin) -> None:
        """Raise ControlError ``access-refused`` if the login was revoked, or ``unavailable`` if that is unknown."""
        await self._await_current_users()
        login = self._describe(required.user)
        if (
            login is None
            or login["fingerprint"] != required.fingerprint
            or not set(required.tags).issubset(login["tags"])
            or any(vhost in self._state.vhosts for vhost in set(required.vhosts).difference(login["vhosts"]))
        ):
            raise access_refused("the user's password, tags or permissions were revoked during the request")

    async def _await_current_users(self) -> None:
        if self._lease.is_current():
            return
        try:
            async with asyncio.timeout(LEASE_TIMEOUT_S):
                await self._committer.await_current_metadata()
        except (ControlError, TimeoutError) as error:
            raise unavailable(
                f"{self._local.me.name} cannot reach a majority, so its users may be outdated; try another node"
            ) from error

    async def do_describe_login(self, command: api.DescribeLogin) -> api.Login | None:
        self._require_ready()
        if not self._lease.is_valid():
            # An outdated answer would keep a deleted user signed in, or revoke the API tokens of a new one.
            raise unavailable(f"{self._local.me.name} has no majority, so its users may be outdated")
        return self._describe(command.user)

    async def do_allows_remote_guest(self, command: api.AllowsRemoteGuest) -> bool:
        self._require_ready()
        amqp = map(ip_address, addresses.from_environment(self._local.config.host).tls)
        is_reachable = any(not address.is_loopback for address in (*amqp, *env.MQ_MANAGEMENT_LISTEN))
        if not is_reachable or self._broker.logins.is_loopback_only("guest"):
            return False
        return await self._broker.logins.has_default_guest_password()

    def _describe(self, name: str) -> api.Login | None:
        if (user := self._state.users.get(name)) is None:
            return None
        credentials = f"{user.password_hash}:{self._broker.logins.is_loopback_only(name)}"
        return {
            "tags": user.tags,
            "vhosts": list(self._state.permissions.get(name, {})),
            "fingerprint": hashlib.sha256(credentials.encode()).hexdigest(),
            "is_current": self._lease.is_current(),
        }

    def _require_ready(self) -> None:
        if not self._local.ready.is_set():
            # Its copy of the users may be outdated or empty, and a refusal would count as a failed login.
            raise unavailable(f"{self._local.me.name} is starting and has not joined the cluster yet")
