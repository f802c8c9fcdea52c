"""TLS settings for the AMQPS listener, and the mapping of client certificates to user names.

A client with a verified certificate can log in with the SASL mechanism EXTERNAL. See docs/guides/tls.md.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

from brokers.embedded.engine.config import ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.core.recent import RecentDict
from brokers.system.environment import Environment
from brokers.system.tls import restrict_context

RELOAD_INTERVAL_S = 2.0

_VERIFY_MODES = {"none": ssl.CERT_NONE, "optional": ssl.CERT_OPTIONAL, "required": ssl.CERT_REQUIRED}
VERSIONS = {"tlsv1.2": ssl.TLSVersion.TLSv1_2, "tlsv1.3": ssl.TLSVersion.TLSv1_3}
_ATTRIBUTE_NAMES = {
    "commonName": "CN",
    "countryName": "C",
    "domainComponent": "DC",
    "emailAddress": "EMAILADDRESS",
    "generationQualifier": "GENERATIONQUALIFIER",
    "givenName": "GIVENNAME",
    "initials": "INITIALS",
    "localityName": "L",
    "organizationName": "O",
    "organizationalUnitName": "OU",
    "pseudonym": "PSEUDONYM",
    "serialNumber": "SERIALNUMBER",
    "stateOrProvinceName": "ST",
    "surname": "SN",
    "title": "T",
    "userId": "UID",
}
"""The short names of attribute types (RFC 4514, section 3, and RabbitMQ's rabbit_cert_info)."""

Subject = Sequence[Sequence[tuple[str, str]]]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class TlsSettings:
    """The TLS settings from the environment. ``port`` is this node's AMQPS port."""

    cert: Path
    key: Path
    ca: Path | None
    verify: ssl.VerifyMode
    login_from: str
    port: int
    versions: tuple[ssl.TLSVersion, ...] = tuple(VERSIONS.values())
    ciphers: tuple[str, ...] = ()
    """OpenSSL's names of the cipher suites for TLS 1.2, or empty for ``brokers.system.tls.CIPHERS``."""
    key_password: str = field(default="", repr=False)
    prefix: str = "MQ_"
    """The start of the variables' names, for error messages."""
    depth: int | None = None
    """The max number of intermediate CAs in a client's certificate chain."""

    def context(self) -> ssl.SSLContext:
        """Return a server context for TLS 1.2 or later. Raise ``ConfigError`` if a file cannot be used."""
        context = restrict_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        context.minimum_version = min(self.versions)
        context.maximum_version = max(self.versions)
        context.options |= ssl.OP_NO_RENEGOTIATION
        try:
            if self.ciphers:
                context.set_ciphers(":".join(self.ciphers))
        except ssl.SSLError as error:
            raise ConfigError(
                f"none of the cipher suites {','.join(self.ciphers)} is available; use OpenSSL's names in "
                f"{self.prefix}TLS_CIPHERS"
            ) from error
        try:
            # Without a password, OpenSSL would prompt for that of an encrypted key.
            context.load_cert_chain(self.cert, self.key, password=self.key_password)
            if self.ca is not None:
                context.load_verify_locations(self.ca)
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(
                f"the TLS files cannot be used: {error}; check {self.prefix}TLS_CERT ({self.cert}), "
                f"{self.prefix}TLS_KEY ({self.key}) and {self.prefix}TLS_CA ({self.ca})"
            ) from error
        context.verify_mode = self.verify
        if self.depth is not None and self.verify != ssl.CERT_NONE:
            _limit_depth(context, self.depth)
        return context

    def user_of(self, certificate: Mapping[str, object] | None) -> str:
        """Return the user name in a verified certificate from ``getpeercert``, or "" if there is none."""
        subject = certificate.get("subject") if certificate else None
        if not isinstance(subject, tuple):
            return ""
        return common_name(subject) if self.login_from == "common_name" else distinguished_name(subject)


def _limit_depth(context: ssl.SSLContext, depth: int) -> None:
    """Fail the handshake of a client with over ``depth`` intermediate CAs. Python cannot set OpenSSL's limit."""
    # A resumed session has no chain, so there are no tickets. TLS 1.2 can still resume one by its ID, which
    # requires a recently accepted certificate.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    accepted = RecentDict[bytes, None]()

    class DepthLimitedObject(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            if (certificate := self.getpeercert(binary_form=True)) is None:
                return
            fingerprint = sha256(certificate).digest()
            if self.session_reused:
                if fingerprint not in accepted:
                    raise ssl.SSLCertVerificationError("the TLS session cannot be resumed; connect again")
            elif (count := len(self.get_verified_chain()) - 2) > depth:
                raise ssl.SSLCertVerificationError(
                    f"CERTIFICATE_VERIFY_FAILED: the chain's depth is {count}, and the limit is {depth}"
                )
            accepted[fingerprint] = None

    context.sslobject_class = DepthLimitedObject


class TlsCertificates:
    """The certificate and client CA for new connections. Raises ``ConfigError`` if the files cannot be used."""

    def __init__(self, settings: TlsSettings) -> None:
        self.settings = settings
        self._contents = self._read()
        self._context, self.valid_until = self._load()

    def context(self) -> ssl.SSLContext:
        return self._context

    async def reload(self) -> None:
        """Load the files if they have changed. If they cannot be used, log an error and keep the old ones.

        A new context has new session keys, so a client of a removed CA cannot resume its TLS session.
        """
        contents = await asyncio.to_thread(self._read)
        if contents == self._contents:
            return
        self._contents = contents
        try:
            self._context, self.valid_until = await asyncio.to_thread(self._load)
        except ConfigError as error:
            _log.error("Keeping the previous TLS certificate, because %s", error)
        else:
            _log.info("Reloaded the TLS certificate from %s", self.settings.cert)

    def _read(self) -> list[bytes | str]:
        """Return each file's contents or error. Timestamps would miss a replaced symlink or a fixed permission."""
        contents: list[bytes | str] = []
        for path in filter(None, (self.settings.cert, self.settings.key, self.settings.ca)):
            try:
                contents.append(path.read_bytes())
            except OSError as error:
                contents.append(str(error))
        return contents

    def _load(self) -> tuple[ssl.SSLContext, float]:
        context = self.settings.context()
        try:
            return context, valid_until(self.settings.cert)
        except (OSError, ValueError) as error:
            variable = f"{self.settings.prefix}TLS_CERT"
            raise ConfigError(f"{variable} ({self.settings.cert}) cannot be read: {error}") from error


def from_environment(
    config: ClusterConfig, me: NodeConfig, environment: Mapping[str, str] = os.environ
) -> TlsSettings | None:
    """Return the TLS settings, or None if TLS is off. Raise ``ConfigError`` if they are incomplete.

    By default, the TLS ports count down from the port below the first node's AMQP port (5671, 5670, 5669 for
    5672, 5673, 5674), because the ports above it are in use. If ``MQ_AMQPS_PORT`` is any other port than that
    first default, node i of the machine listens on ``MQ_AMQPS_PORT`` + i.
    """
    env = Environment(environment)
    if not (env.MQ_TLS_CERT or env.MQ_TLS_KEY or env.MQ_TLS_CA or env.MQ_TLS_VERIFY):
        return None
    if not env.MQ_TLS_CERT or not env.MQ_TLS_KEY:
        raise ConfigError("TLS requires both MQ_TLS_CERT and MQ_TLS_KEY, each the path of a PEM file")
    return TlsSettings(
        Path(env.MQ_TLS_CERT),
        Path(env.MQ_TLS_KEY),
        Path(env.MQ_TLS_CA) if env.MQ_TLS_CA else None,
        verify_mode(env.MQ_TLS_VERIFY, env.MQ_TLS_CA, "MQ_TLS_CA"),
        env.MQ_TLS_LOGIN_FROM,
        _port(config, me, env.MQ_AMQPS_PORT),
        tuple(VERSIONS[name] for name in env.MQ_TLS_VERSIONS),
        env.MQ_TLS_CIPHERS,
        env.MQ_TLS_KEY_PASSWORD,
        depth=env.MQ_TLS_DEPTH,
    )


def verify_mode(verify: str, ca: str, ca_variable: str) -> ssl.VerifyMode:
    """Return the mode named ``verify``, by default "optional" with a CA. Raise ``ConfigError`` if it lacks one."""
    if verify not in ("", "none") and not ca:
        raise ConfigError(f"client certificates are {verify}, but no CA is set; set {ca_variable}")
    return _VERIFY_MODES[verify or ("optional" if ca else "none")]


def _port(config: ClusterConfig, me: NodeConfig, base: int | None) -> int:
    local_nodes = [node for node in config.nodes if node.host == me.host]
    index = [node.id for node in local_nodes].index(me.id)
    default = local_nodes[0].amqp - 1
    port = base + index if base and base != default else default - index
    used_ports = {port for node in local_nodes for port in (node.amqp, node.peer, node.management)}
    if not 1 <= port <= 65535 or port in used_ports:
        raise ConfigError(
            f"the TLS port of {me.name} would be {port}, which is in use or invalid; change MQ_AMQPS_PORT, "
            "or MQ_AMQP_PORT (the console needs the plain port even if applications must use TLS)"
        )
    return port


def common_name(subject: Subject) -> str:
    """Return the common names of a subject, joined with commas."""
    return ",".join(value for part in subject for kind, value in part if kind == "commonName")


def distinguished_name(subject: Subject) -> str:
    """Format a subject as in RFC 4514, section 2, for example ``CN=anna,O=Example``."""
    parts = [
        "+".join(f"{_ATTRIBUTE_NAMES.get(kind, kind)}={_escape(value)}" for kind, value in part)
        for part in subject
    ]
    return ",".join(reversed(parts))


def _escape(value: str) -> str:
    escaped = "".join(f"\\{char}" if char in ',+"\\<>;' else char for char in value)
    if escaped.startswith(("#", " ")):
        escaped = f"\\{escaped}"
    if len(value) > 1 and escaped.endswith(" "):
        escaped = f"{escaped[:-1]}\\ "
    return escaped


def valid_until(cert: Path) -> float:
    """Return a certificate's expiry as Unix time. Raise ``OSError`` or ``ValueError`` if unreadable."""
    # Imported on demand, so that nodes without TLS save the start time and memory.
    from cryptography.x509 import load_pem_x509_certificate

    return load_pem_x509_certificate(cert.read_bytes()).not_valid_after_utc.timestamp()
