"""The cipher suites and certificate checks of all TLS contexts."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.system.tls import CIPHERS, create_client_context
from tests.cluster.test_tls import Authority

HANDSHAKE = """
import socket, ssl, sys
from concurrent.futures import ThreadPoolExecutor
ca, certificate, key, host = sys.argv[1:]
{create_context}
server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
server.load_cert_chain(certificate, key)
near, far = socket.socketpair()
ThreadPoolExecutor(1).submit(server.wrap_socket, far, server_side=True)
try:
    context.wrap_socket(near, server_hostname=host).close()
    print("accepted")
except ssl.SSLCertVerificationError as error:
    print(error.verify_message)
"""
OWN_CONTEXT = "from brokers.system.tls import create_client_context; context = create_client_context(ca)"
URLLIB3_CONTEXT = (
    "import django, urllib3; django.setup(); "
    "context = urllib3.util.create_urllib3_context(); context.load_verify_locations(ca)"
)


def test_all_suites_have_forward_secrecy_and_authenticated_encryption() -> None:
    suites = create_client_context().get_ciphers()
    assert {(suite["kea"], suite["aead"]) for suite in suites} <= {
        (exchange, True) for exchange in ("kx-any", "kx-ecdhe")
    }
    assert f"ssl_ciphers {CIPHERS};" in (PROJECT_ROOT / "deploy/nginx.conf").read_text()


def test_no_context_has_the_defaults_of_python() -> None:
    unrestricted = re.compile(r"(?<!restrict_context\()ssl\.(SSLContext|create_default_context)\(")
    sources = (
        path
        for name in ("brokers", "monitoring", "mqconsole")
        for path in (PROJECT_ROOT / name).rglob("*.py")
    )
    # The connections between machines require TLS 1.3.
    assert [path.name for path in sources if unrestricted.search(path.read_text())] == ["machine_keys.py"]


@pytest.mark.parametrize("create_context", [OWN_CONTEXT, URLLIB3_CONTEXT], ids=["own", "urllib3"])
def test_a_ca_without_key_usage_verifies_only_its_own_servers(create_context: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "plain", has_key_usage=False)
    certificate, key = authority.issue("/CN=server")

    def connect(ca: Path, host: str) -> str:
        # A new process, because Django's setup has changed the contexts of this one.
        script = HANDSHAKE.format(create_context=create_context)
        command = [sys.executable, "-c", script, str(ca), str(certificate), str(key), host]
        return subprocess.check_output(command, cwd=PROJECT_ROOT, text=True).strip()

    assert connect(authority.cert, "127.0.0.1") == "accepted"
    assert "mismatch" in connect(authority.cert, "127.0.0.2")
    assert connect(Authority(tmp_path / "other").cert, "127.0.0.1") != "accepted"
