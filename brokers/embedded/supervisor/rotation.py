"""``mqconsole cluster rotate``: drives the steps of ``engine.management.rotation`` on all nodes."""

from __future__ import annotations

import secrets
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.config import LOOPBACK, SECRET_BYTES, ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import CONNECT_TIMEOUT_S, ControlClient, endpoints_of
from brokers.embedded.engine.control.protocol import NO_QUORUM, ControlError
from brokers.embedded.engine.core.amqp import methods
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import FRAME, method_frame
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.credentials import Credential, fingerprint
from brokers.embedded.supervisor.forced_recovery import new_report

STEP_TIMEOUT_S: Final = 30.0
RECONNECT_TIMEOUT_S: Final = 10.0
"""The time for a node to regain its majority after reconnecting to its peers, or to close revoked connections."""
POLL_INTERVAL_S: Final = 0.1
CREDENTIALS: Final = tuple(map(str, Credential))

_LABELS: Final = {
    Credential.SECRET: "cluster secret",
    Credential.CERTIFICATES: "machine certificates",
    Credential.CONSOLE_PASSWORD: "console's broker password",
}


class RotationFailed(Exception):
    """A credential rotation failed. The message gives the reason and the next step."""


def rotate(home: Path, credential: Credential, report: Callable[[str], None]) -> None:
    """Replace a credential and verify that the old one is rejected. Raises RotationFailed or ConfigError."""
    config = ClusterConfig.load(home)
    config.require_local_nodes()
    if credential is Credential.CERTIFICATES and config.host == LOOPBACK:
        report("Nothing to rotate: this cluster runs on loopback only and has no machine certificates.")
        return
    if credential is Credential.SECRET:
        # Until its first rotation, the password is derived from the secret. It may have leaked with it, too.
        Rotator(home, Credential.CONSOLE_PASSWORD, report).run()
    Rotator(home, credential, report).run()


class Rotator:
    """Replaces one credential (cluster secret, certificates or console password) on all nodes, step by step."""

    def __init__(self, home: Path, credential: Credential, report: Callable[[str], None]) -> None:
        self._config = ClusterConfig.load(home)
        self._credential = credential
        self._label = _LABELS[credential]
        self._report = report
        self._id = secrets.token_hex(8)
        self._nodes = sorted(node.name for node in self._config.nodes)
        self._old_secret = self._config.secret()
        self._old_password = self._config.console_password()
        self._old_tls = self._config.tls_contexts()

    def run(self) -> None:
        try:
            self._step(api.RotationStatus(*self._rotation))
        except RotationFailed as failure:
            raise RotationFailed(
                f"The {self._label} was not rotated: {failure}. Every node must be running and reachable. Start "
                "the node, or remove it from the cluster if it is lost, and run this command again."
            ) from failure
        try:
            self._record_state("started")
            self._verify(self._replace())
            self._record_state("finished")
        except RotationFailed as failure:
            raise RotationFailed(
                f"The rotation of the {self._label} did not finish: {failure}. The cluster keeps working, but "
                "may still accept the old value. Run this command again when all nodes are running."
            ) from failure
        self._report(
            f"Rotated the {self._label} on {', '.join(self._nodes)}. Verified: the old value is rejected, "
            "and no connection uses it."
        )

    def _replace(self) -> list[str]:
        """Distribute and activate the new credential and retire the old one.

        Return the fingerprints of the new values.
        """
        certificates: dict[str, str] = {}
        if self._credential is Credential.CERTIFICATES:
            for name, response in self._step(api.RotationBegin(*self._rotation)).items():
                certificates[self._config.node(name).host] = response["certificate"]
            self._step(api.RotationTrust(*self._rotation, certificates))
            values = [certificate.encode() for certificate in certificates.values()]
        else:
            value = secrets.token_hex(SECRET_BYTES)
            self._step(api.RotationBegin(*self._rotation, value))
            values = [bytes.fromhex(value) if self._credential is Credential.SECRET else value.encode()]
        self._step(api.RotationActivate(*self._rotation))
        if self._credential is not Credential.CONSOLE_PASSWORD:
            self._step(api.RotationReconnect(*self._rotation, certificates))
        self._step(api.RotationRetire(*self._rotation))
        return sorted(map(fingerprint, values))

    def _verify(self, fingerprints: list[str]) -> None:
        config = ClusterConfig.load(self._config.home)
        if self._credential is Credential.CONSOLE_PASSWORD:
            # The console can log in on loopback only, so other machines are checked by their status below.
            for node in config.local_nodes:
                can_log_in = partial(_can_log_in, node.amqp)
                if can_log_in(self._old_password) or not can_log_in(config.console_password()):
                    raise RotationFailed(f"{node.name} accepts the old password, or rejects the new one")
        else:
            old_client = self._client_with_old_credential(config)
            for name in self._nodes:
                if _responds(old_client, name):
                    raise RotationFailed(f"{name} still accepts the old value")
        # This also shows that the attempts above did not fail because a node was down.
        deadline = time.monotonic() + RECONNECT_TIMEOUT_S
        expected = api.AcceptedValues(accepted=fingerprints, revoked_connections=0)
        check = api.RotationStatus(*self._rotation)
        while behind := [name for name, status in self._step(check).items() if status != expected]:
            if time.monotonic() > deadline:
                raise RotationFailed(f"another value is still accepted or in use on {', '.join(behind)}")
            time.sleep(POLL_INTERVAL_S)

    def _client_with_old_credential(self, config: ClusterConfig) -> ControlClient:
        """Return a control client that uses the old value of the rotated credential, and no other old value."""
        is_secret = self._credential is Credential.SECRET
        tls: machine_keys.TlsContexts | None = config.tls_contexts() if is_secret else self._old_tls
        if tls is not None:
            tls.set_trusted({node.certificate for node in config.nodes})
        secret = self._old_secret if is_secret else config.secret()
        return ControlClient(endpoints_of(config), secret, None if tls is None else tls.client)

    def _record_state(self, state: str) -> None:
        report = new_report(self._config, credential=str(self._credential), state=state)
        self._step(api.RotationNote(*self._rotation, report))

    @property
    def _rotation(self) -> tuple[Credential, str, list[str]]:
        """The first arguments of every rotation command: the credential, the rotation ID and the node names."""
        return self._credential, self._id, self._nodes

    def _step[Result](self, step: api.RotationStep[Result]) -> dict[str, Result]:
        """Run a rotation step on all nodes. The fixed order lets the first node reject a concurrent rotation."""
        return {name: self._call(name, step) for name in self._nodes}

    def _call[Result](self, name: str, step: api.RotationStep[Result]) -> Result:
        deadline = time.monotonic() + RECONNECT_TIMEOUT_S
        while True:
            # The steps change the credentials of this client, too.
            control = ControlClient.from_config(ClusterConfig.load(self._config.home))
            try:
                return control.send(step, node=name, timeout=STEP_TIMEOUT_S)
            except ControlError as error:
                if error.code != NO_QUORUM or time.monotonic() > deadline:
                    raise RotationFailed(error.text) from error
            time.sleep(POLL_INTERVAL_S)


def _responds(control: ControlClient, node: str) -> bool:
    try:
        control.send(api.Ping(), node=node)
    except ControlError:
        return False
    return True


def _can_log_in(port: int, password: str) -> bool:
    properties: dict[str, object] = {"capabilities": {"authentication_failure_close": True}}
    start_ok = methods.ConnectionStartOk(properties, "PLAIN", f"\0{CONSOLE_USER}\0{password}".encode())
    try:
        with (
            socket.create_connection((LOOPBACK, port), CONNECT_TIMEOUT_S) as client,
            client.makefile("rb") as stream,
        ):
            client.settimeout(STEP_TIMEOUT_S)
            for request in (PROTOCOL_HEADER, method_frame(0, start_ok)):
                client.sendall(request)
                header = stream.read(FRAME.size)
                if len(header) < FRAME.size:
                    raise ConnectionResetError("the node closed the connection")
                payload = stream.read(FRAME.unpack(header)[2] + 1)[:-1]
    except OSError as error:
        raise RotationFailed(f"the test login on port {port} failed: {error}") from error
    return isinstance(methods.decode_method(payload), methods.ConnectionTune)
