"""Machine identities for mutual TLS: each machine has its own key and pins the certificates of all others.

There is no certificate authority; the cluster metadata lists the trusted certificates. No CA key has to be
stored or can be stolen, and nothing expires. A machine whose nodes were removed is no longer trusted,
whatever is on its disk.
"""

from __future__ import annotations

import ssl
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Final
from uuid import uuid4

from brokers.system.files import write_atomically

KEY_FILE: Final = "machine.key"
CERTIFICATE_FILE: Final = "machine.pem"
"""A copy of the certificate in ``KEY_FILE``. It is written last, and marks the identity as complete."""


class TlsContexts:
    """The TLS contexts for connections between machines. Certificates are base64-encoded DER.

    ``client`` connects only to servers whose certificate is ``trusted``. ``server`` also accepts clients
    without a certificate, because a joining machine has no trusted one yet. Servers must therefore check
    ``peer_certificate``.
    """

    def __init__(self, folder: Path, trusted: Collection[str]) -> None:
        self.trusted = frozenset(trusted)
        self.own_certificate = certificate(folder)
        self.server = self._context(ssl.PROTOCOL_TLS_SERVER, folder)
        self.server.verify_mode = ssl.CERT_OPTIONAL
        self.client = self._context(ssl.PROTOCOL_TLS_CLIENT, folder)

    def _context(self, protocol: int, folder: Path) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # Certificates are pinned, so names are irrelevant.
        context.load_cert_chain(folder / KEY_FILE)
        self._trust(context, self.trusted)
        return context

    @staticmethod
    def _trust(context: ssl.SSLContext, trusted: Collection[str]) -> None:
        context.load_verify_locations(cadata=b"".join(map(b64decode, trusted)))

    def set_trusted(self, trusted: Collection[str]) -> None:
        """Replace the set of trusted certificates."""
        added = frozenset(trusted) - self.trusted
        if added:
            self._trust(self.server, added)
            self._trust(self.client, added)
        self.trusted = frozenset(trusted)

    def update(self, source: TlsContexts) -> None:
        """Switch to the key and the TLS contexts of ``source``.

        New contexts are needed because an ``SSLContext`` cannot distrust a certificate.
        """
        self.trusted = source.trusted
        self.own_certificate = source.own_certificate
        self.server = source.server
        self.client = source.client


@lru_cache(maxsize=1)
def unverified_client() -> ssl.SSLContext:
    """Return a context that accepts any certificate, for a handshake in which the server proves a secret."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@lru_cache(maxsize=1)
def pinning_client(trusted: tuple[str, ...]) -> ssl.SSLContext:
    """Return a context for a client without a certificate, which connects only to the ``trusted`` servers."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.load_verify_locations(cadata=b"".join(map(b64decode, trusted)))
    return context


def accepted_certificates(certificate: str, rotating: Iterable[Collection[str]]) -> set[str]:
    """Return ``certificate`` and, during a rotation, the other certificates of the same machine.

    ``rotating`` has the certificates of each machine. They are matched by key, because the host may have changed.
    """
    return {certificate}.union(*(machine for machine in rotating if certificate in machine))


def peer_certificate(connection: ssl.SSLObject | ssl.SSLSocket | None) -> str:
    """Return the certificate that the peer presented, or an empty string."""
    der = connection.getpeercert(binary_form=True) if connection is not None else None
    return b64encode(der).decode() if der else ""


def is_certificate(text: str) -> bool:
    """Return whether ``text`` is a valid certificate. An invalid one would break TLS with every machine."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=b64decode(text))
    except ValueError, ssl.SSLError:
        return False
    return True


def certificate(folder: Path) -> str:
    """Return this machine's certificate, generating it and its key on first use."""
    if not (folder / CERTIFICATE_FILE).exists():
        install(folder, generate())
    return certificate_in((folder / KEY_FILE).read_text(encoding="ascii"))


def certificate_in(pem: str) -> str:
    """Return the certificate at the end of ``pem`` as base64 of DER."""
    return b64encode(ssl.PEM_cert_to_DER_cert(pem[pem.index(ssl.PEM_HEADER) :])).decode()


def install(folder: Path, pem: str) -> None:
    """Store a key and certificate from ``generate`` as this machine's TLS identity.

    One file holds both, so they always match.
    """
    write_atomically(folder / KEY_FILE, pem.encode(), mode=0o600)
    write_atomically(folder / CERTIFICATE_FILE, pem[pem.index(ssl.PEM_HEADER) :].encode(), mode=0o600)


def generate() -> str:
    """Return a new key followed by its self-signed certificate, in PEM format."""
    # Imported lazily: it costs time and memory, and only machine setup needs it.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    # The name must be unique, because OpenSSL looks up certificates by name and uses the first match.
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"mqconsole {uuid4().hex}")])
    signed_certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        # No expiry: trust depends on cluster membership, not on a machine's clock.
        .not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .sign(key, hashes.SHA256())
    )
    key_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return (key_pem + signed_certificate.public_bytes(serialization.Encoding.PEM)).decode()
