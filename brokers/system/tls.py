"""The protocol versions, cipher suites and certificate checks of all TLS contexts that allow TLS 1.2.

Python's defaults depend on the build. Debian's accept RSA key exchange, which has no forward secrecy, and SHA-1.

Since Python 3.13, ``VERIFY_X509_STRICT`` rejects a CA without the key usage extension, such as the result of
``openssl req -x509``. Release 1.0.0 accepted such a CA, as curl does. The chain, the validity period and the
host name are verified without that flag.
"""

from __future__ import annotations

import ssl
from typing import Final

CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""The suites for TLS 1.2, in OpenSSL's notation. All suites of TLS 1.3 are acceptable."""


def restrict_context(context: ssl.SSLContext) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(CIPHERS)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def create_client_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies servers with ``ca_file``, or by default with the system's CAs."""
    return restrict_context(ssl.create_default_context(cafile=ca_file))


def disable_strict_flag_in_libraries() -> None:
    """Ignore ``VERIFY_X509_STRICT`` in every context of this process.

    The libraries for single sign-on, chat services, Redis, S3 and tracing create their own contexts, and have no
    common setting for them.
    """
    inherited = vars(ssl.SSLContext.__mro__[1])["verify_flags"]

    def set_flags(context: ssl.SSLContext, flags: int) -> None:
        inherited.__set__(context, flags & ~ssl.VERIFY_X509_STRICT)

    ssl.SSLContext.verify_flags = vars(ssl.SSLContext)["verify_flags"].setter(set_flags)
