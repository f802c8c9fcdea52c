"""The limit on the length of a client's certificate chain, on the event loop that the listeners use."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from brokers.embedded.engine.node.listeners.tls import VERSIONS, TlsSettings


def write_chains(folder: Path, count: int) -> list[Path]:
    """Write PEM files with a key and its chain. The first is a root CA, and each one signs the next."""
    keys = [ec.generate_private_key(ec.SECP256R1()) for _ in range(count)]
    names = [x509.Name.from_rfc4514_string(f"CN={level}") for level in range(count)]
    paths = [folder / f"{level}.pem" for level in range(count)]
    chain = b""
    now = datetime.now(UTC)
    day = timedelta(days=1)
    for level, key in enumerate(keys):
        issuer = max(0, level - 1)
        builder = x509.CertificateBuilder(
            names[issuer], names[level], key.public_key(), level + 1, now - day, now + day
        )
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        chain = builder.sign(keys[issuer], SHA256()).public_bytes(Encoding.PEM) + chain
        paths[level].write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + chain)
    return paths


def count_admissions(port: int, chain: Path | None) -> int:
    """Connect twice, the second time with the first TLS session."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if chain is not None:
        context.load_cert_chain(chain)
    session = None
    count = 0
    for _ in range(2):
        with (
            suppress(ssl.SSLError, ConnectionError),
            socket.create_connection(("127.0.0.1", port), 30) as plain,
            context.wrap_socket(plain, session=session) as client,
        ):
            count += len(client.recv(1))
            session = client.session
    return count


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize(("depth", "expected"), [(None, [2, 2, 2, 2]), (0, [2, 2, 0, 0]), (1, [2, 2, 2, 0])])
def test_a_longer_chain_is_refused(
    tmp_path: Path, version: str, depth: int | None, expected: list[int]
) -> None:
    root, *chains = write_chains(tmp_path, 4)
    settings = TlsSettings(root, root, root, ssl.CERT_OPTIONAL, "", 0, (VERSIONS[version],), depth=depth)

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"!")
        writer.close()

    async def connect_all() -> list[int]:
        async with await asyncio.start_server(greet, "127.0.0.1", 0, ssl=settings.context()) as server:
            port = server.sockets[0].getsockname()[1]
            return [await asyncio.to_thread(count_admissions, port, chain) for chain in (None, *chains)]

    assert uvloop.run(connect_all()) == expected
