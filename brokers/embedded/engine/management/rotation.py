"""A node's steps in the rotation of a credential. ``brokers.embedded.supervisor.rotation`` drives them.

Every node completes a step before any node begins the next:

1. begin (for certificates also trust): accept the new value in addition to the old ones.
2. activate: use the new value.
3. reconnect: replace the peer connections, each before the old one is closed.
4. retire: reject the old values, and close the connections that authenticated with them.

So all nodes accept each other wherever the sequence stops. A new rotation adds to the accepted values and takes
over the ID, which makes it safe to rerun an interrupted rotation or to start two at once. The values are stored in
each machine's files and never in the replicated log, from which they could not be erased.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.config import ROTATIONS, SECRET_BYTES, ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import bad_params, conflict, no_quorum
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.credentials import Credential, Rotation, fingerprint
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.cluster.rpc import parse_report_time
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.system.files import locked, remove_durably, write_atomically

if TYPE_CHECKING:
    from brokers.embedded.engine.control.server import ControlServer
    from brokers.embedded.engine.management.attachments import AttachmentsApi
    from brokers.embedded.engine.node.cluster.machines import Machines
    from brokers.embedded.engine.node.local_node import Credentials

CATCH_UP_TIMEOUT_S: Final = 10.0
RECONNECT_TIMEOUT_S: Final = 5.0
"""The grace period of connections with an old credential."""
POLL_INTERVAL_S: Final = 0.05

_SECRET_PATTERN: Final = re.compile(f"[0-9a-f]{{{2 * SECRET_BYTES}}}")

_log = logging.getLogger(__name__)


class RotationApi(ManagementApi):
    """Control API methods for the steps of a credential rotation."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        credentials: Credentials,
        machines: Machines,
        control: ControlServer,
        attachments: AttachmentsApi,
    ) -> None:
        super().__init__(cluster, messaging)
        self._credentials = credentials
        self._machines = machines
        self._control = control
        self._attachments = attachments
        self._folder = self._local.config.folder
        self._reloading = asyncio.Lock()

    async def do_rotation_status(self, command: api.RotationStatus) -> api.AcceptedValues:
        credential = self._check(command)
        if credential is Credential.CONSOLE_PASSWORD:
            values = list(self._credentials.console_passwords)
            revoked = len(self._broker.logins.revoked_connections())
        else:
            certificates = (
                []
                if self._credentials.tls is None
                else [known.encode() for known in self._credentials.tls.trusted]
            )
            values = list(self._credentials.secrets) if credential is Credential.SECRET else certificates
            revoked = len(self._peers.revoked_connections()) + len(self._control.revoked_connections())
        return api.AcceptedValues(accepted=sorted(set(map(fingerprint, values))), revoked_connections=revoked)

    async def do_rotation_begin(self, command: api.RotationBegin) -> dict[str, str]:
        credential = self._check(command)
        rotation_id = command.id
        is_key = credential is Credential.CERTIFICATES
        value = "" if is_key else command.value
        if not is_key and not _SECRET_PATTERN.fullmatch(value):
            raise bad_params(f"'value' must be {SECRET_BYTES} bytes in hexadecimal")

        def begin(config: ClusterConfig) -> None:
            previous = config.rotation(credential)
            if previous is not None and previous.id == rotation_id:
                return  # Another node on this machine has done it.
            if is_key:
                new = machine_keys.generate()
                added = [f"{node.host} {node.certificate}" for node in config.nodes]
            else:
                is_secret = credential is Credential.SECRET
                new = value
                added = [config.secret().hex() if is_secret else config.console_password(), value]
            accepted = {*added, *(previous.accepted if previous else ())}
            Rotation(rotation_id, new, sorted(accepted)).save(self._folder, credential)

        await self._change(begin)
        if not is_key:
            return {}
        rotation = await asyncio.to_thread(self._rotation, self._local.config, command)
        return {"certificate": machine_keys.certificate_in(rotation.new)}

    async def do_rotation_trust(self, command: api.RotationTrust) -> None:
        credential = self._check(command)
        certificates = command.certificates
        if credential is not Credential.CERTIFICATES or not all(
            map(machine_keys.is_certificate, certificates.values())
        ):
            raise bad_params("'certificates' must hold a certificate for each host")

        def trust(config: ClusterConfig) -> None:
            rotation = self._rotation(config, command)
            accepted = {*rotation.accepted, *(f"{host} {value}" for host, value in certificates.items())}
            replace(rotation, accepted=sorted(accepted)).save(self._folder, credential)

        await self._change(trust)
        await self._attachments.wait_until_refreshed()

    async def do_rotation_activate(self, command: api.RotationActivate) -> None:
        credential = self._check(command)

        def activate(config: ClusterConfig) -> None:
            new = self._rotation(config, command).new
            if credential is Credential.CERTIFICATES:
                machine_keys.install(self._folder, new)
                config.with_certificate(machine_keys.certificate_in(new)).save()
            else:
                write_atomically(self._folder / credential, f"{new}\n".encode(), mode=0o600)

        await self._change(activate)
        if credential is Credential.CERTIFICATES and self._credentials.tls is not None:
            self._local.me = replace(self._local.me, certificate=self._credentials.tls.own_certificate)
            addresses = self._local.me.addresses_with_zone(self._state.nodes[self._local.me.id].zone)
            await self._committer.commit(commands.AddNode(self._local.me.name, addresses, self._local.me.id))
        else:
            await self._attachments.wait_until_refreshed()

    async def do_rotation_reconnect(self, command: api.RotationReconnect) -> None:
        credential = self._check(command)
        if credential is Credential.CERTIFICATES:
            certificates = command.certificates

            def has_caught_up() -> bool:
                return all(
                    other.certificate == certificates.get(other.host) for other in self._local.config.nodes
                )

            # A lagging node would write the old certificates back to cluster.json after they are retired.
            if not await _wait_until(has_caught_up, CATCH_UP_TIMEOUT_S):
                raise no_quorum(
                    f"{self._local.me.name} has not received the new certificates from the cluster"
                )
        self._peers.redial()
        calls = self._control.calls_in_progress()
        if not await _wait_until(
            lambda: (
                not self._peers.is_redialing and sum(not call.done() for call in calls) <= 1
            ),  # The one remaining call is this one.
            RECONNECT_TIMEOUT_S,
        ):
            _log.warning(
                "Credential rotation: some connections still use the old %s and will be closed", credential
            )

    async def do_rotation_retire(self, command: api.RotationRetire) -> None:
        credential = self._check(command)

        def retire(config: ClusterConfig) -> None:
            if config.rotation(credential) is not None:  # Else another node on this machine has done it.
                self._rotation(config, command)
                remove_durably(Rotation.path(self._folder, credential))

        await self._change(retire)
        if credential is not Credential.CONSOLE_PASSWORD:
            # The holder of an old credential could have created one, and would receive the new secret with it.
            self._machines.revoke_invitations()
        for peer in self._peers.revoked_connections():
            peer.close()
        await self._control.close_revoked_connections()
        for connection in self._broker.logins.revoked_connections():
            connection.close_soon("the console's password was rotated")
        # The standby's invitation is replicated, so one node revokes it. That can fail, so it comes last.
        site = self._metadata.state.site
        is_first = self._local.me.id == min(self._metadata.state.nodes)
        if site.invitation_key and is_first and credential is not Credential.CONSOLE_PASSWORD:
            await self._committer.commit(commands.change_site(site.version, {"invitation_key": ""}))
        _log.info("Credential rotation: the old %s can no longer be used", credential)

    async def do_rotation_note(self, command: api.RotationNote) -> None:
        report = dict(command.report)
        await asyncio.to_thread(self._local.config.save_report, ROTATIONS, parse_report_time(report), report)

    def _check(self, command: api.RotationStep[Any]) -> Credential:
        """Return the credential to rotate. Raise ControlError without a majority, or if a node is omitted."""
        if not self._local.ready.is_set() or not self._lease.is_valid():
            raise no_quorum(f"{self._local.me.name} is starting or cannot reach a majority")
        members = sorted(info.name for info in self._state.nodes.values())
        if list(command.nodes) != members:
            raise conflict(
                f"cannot rotate credentials while a node is joining or leaving: {self._local.me.name} "
                f"knows the members {', '.join(members)}"
            )
        return command.credential

    @staticmethod
    def _rotation(config: ClusterConfig, command: api.RotationStep[Any]) -> Rotation:
        rotation = config.rotation(command.credential)
        if rotation is None or rotation.id != command.id:
            raise conflict("another rotation of this credential has started")
        return rotation

    async def _change(self, change: Callable[[ClusterConfig], None]) -> None:
        """Apply ``change`` to this machine's credential files and reload them, even if the caller disconnects."""
        await asyncio.shield(self._update_config_and_reload(change))

    async def _update_config_and_reload(self, change: Callable[[ClusterConfig], None]) -> None:

        def write() -> Callable[[], None]:
            with locked(self._folder / "members.lock"):
                change(ClusterConfig.load(self._local.config.home))
                config = ClusterConfig.load(self._local.config.home)
                secrets = config.secrets()
                passwords = config.console_passwords()
                tls = config.tls_contexts()
                rotating = config.rotating_certificates()

            def apply() -> None:
                self._credentials.secrets.update(secrets)
                self._credentials.console_passwords.update(passwords)
                if self._credentials.tls is not None and tls is not None:
                    self._credentials.tls.update(tls)
                    self._peers.trust(rotating)

            return apply

        async with self._reloading:
            try:
                (await asyncio.to_thread(write))()
            except (ConfigError, OSError) as error:
                raise conflict(f"{self._local.me.name} cannot update its credentials: {error}") from error


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(POLL_INTERVAL_S)
    return True
