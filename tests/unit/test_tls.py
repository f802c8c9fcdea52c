"""The cipher suites of all TLS contexts."""

from __future__ import annotations

import re

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.system.tls import CIPHERS, create_client_context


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
