"""Authenticates users of the management API and the console with the rules and the throttle of AMQP logins."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from msgspec import structs

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError, access_refused, as_bad_params, unavailable
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata.accounts import Account
from brokers.embedded.engine.management.base import ManagementApi
from brokers.system.environment import env

MAX_CONCURRENT_VHOST_CHECKS: Final = 8
VHOST_CHECKS_TIMEOUT_S: Final = 10.0


@dataclass(slots=True)
class _HttpClient:
    peer: str
    loopback: bool
    mechanism: str = "PLAIN"
    account: Account | None = None


class AuthenticationApi(ManagementApi):
    async def do_authenticate(self, command: api.Authenticate) -> api.Login:
        self._require_ready()
        if not command.allows_outdated:
            await self._await_current_users()
        name = command.user
        host = command.host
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
        refusal = await outcome
        account = client.account
        login = self._describe(name, account.backend, account.tags) if account else self._describe(name)
        if refusal is not None or login is None:
            raise access_refused("the login was refused; see the node's log")
        if account is not None and account.remote is not None and account.tags:
            vhosts = list(self._state.vhosts) if command.vhosts is None else command.vhosts
            login = structs.replace(login, vhosts=await self._accessible_vhosts(account, vhosts))
        if not command.allows_outdated:  # The throttle can delay the outcome for longer than a lease lasts.
            await self.check_login(
                api.RequiredLogin(name, login.fingerprint, login.tags, login.vhosts, login.backend)
            )
        return login

    async def _accessible_vhosts(self, account: Account, vhosts: Sequence[str]) -> list[str]:
        remaining = iter(vhosts)
        accessible = []

        async def check_remaining() -> None:
            for vhost in remaining:
                with suppress(AmqpError):  # A refusal leaves the virtual host out.
                    await self._check_open(account, vhost)
                    accessible.append(vhost)

        try:
            async with asyncio.timeout(VHOST_CHECKS_TIMEOUT_S):
                await asyncio.gather(*(check_remaining() for _ in range(MAX_CONCURRENT_VHOST_CHECKS)))
        except TimeoutError as error:
            raise unavailable(
                "the HTTP backend did not check the virtual hosts in time; retry later"
            ) from error
        return accessible

    async def check_login(self, required: api.RequiredLogin) -> None:
        """Raise ControlError ``access-refused`` if the login was revoked, or ``unavailable`` if that is unknown."""
        await self._await_current_users()
        login = self._describe(required.user, required.backend, required.tags, required.vhosts)
        if (
            login is None
            or login.fingerprint != required.fingerprint
            or not set(required.tags).issubset(login.tags)
            or any(vhost in self._state.vhosts for vhost in set(required.vhosts).difference(login.vhosts))
        ):
            raise access_refused("the user's password, tags or permissions were revoked during the request")

    async def _await_current_users(self) -> None:
        try:
            await self._await_majority(api.Authenticate)
        except ControlError as error:
            raise unavailable(
                f"{self._local.me.name} cannot reach a majority, so its users may be outdated; try another node"
            ) from error

    async def do_describe_login(self, command: api.DescribeLogin) -> api.Login | None:
        self._require_ready()
        if not self._lease.is_valid():
            # An outdated answer would keep a deleted user signed in, or revoke the API tokens of a new one.
            raise unavailable(f"{self._local.me.name} has no majority, so its users may be outdated")
        return self._describe(command.user, command.backend)

    async def do_allows_remote_guest(self, command: api.AllowsRemoteGuest) -> bool:
        self._require_ready()
        check = self._broker.logins.check_remote_guest(self._local.config.host)
        return check is not None and await asyncio.shield(check)

    def _describe(
        self, name: str, backend: str = "internal", tags: Sequence[str] = (), vhosts: Sequence[str] = ()
    ) -> api.Login | None:
        """Return the current login. ``tags`` and ``vhosts`` apply where the HTTP backend has decided them."""
        if backend not in (env.MQ_AUTH_BACKENDS or ("internal",)):
            return None
        identity = backend
        if "internal" in backend:
            if (user := self._state.users.get(name)) is None:
                return None
            if backend == "internal":
                identity = user.password_hash
                tags = user.tags
            else:
                identity = f"{backend}:{user.password_hash}:{user.tags}"
        credentials = f"{identity}:{self._broker.logins.is_loopback_only(name)}"
        return api.Login(
            backend=backend,
            tags=tags,
            vhosts=list(self._state.permissions.get(name, {})) if backend.endswith("internal") else vhosts,
            fingerprint=hashlib.sha256(credentials.encode()).hexdigest(),
            is_current=self._lease.is_current(),
        )

    def _require_ready(self) -> None:
        if not self._local.ready.is_set():
            # This node's copy of the users may be outdated or empty, and a refusal would count as a failed login.
            raise unavailable(f"{self._local.me.name} is starting and has not joined the cluster yet")
