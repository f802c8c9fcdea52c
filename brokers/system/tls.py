"""The protocol versions and cipher suites of all TLS contexts that allow TLS 1.2.

Python's defaults depend on the build. Debian's accept RSA key exchange, which has no forward secrecy, and SHA-1.
"""

from __future__ import annotations

import ssl
from typing import Final

CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The suites for TLS 1.2, in OpenSSL's notation. All suites of TLS 1.3 are acceptable."""


def restrict_context(context: ssl.SSLContext) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(CIPHERS)
    return context


def create_client_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies servers with ``ca_file``, or by default with the system's CAs."""
    return restrict_context(ssl.create_default_context(cafile=ca_file))
