"""TLS with a test certificate authority: encrypted connections, client certificates, and SASL EXTERNAL."""

from __future__ import annotations

import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pika
import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.metadata.topology import Permission
from tests.cluster.clients import get
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1")
"""Generating an RSA key takes up to a second."""


class Authority:
    """A certificate authority. ``issue(subject)`` returns the paths of a new certificate and its key."""

    def __init__(self, folder: Path, *, has_key_usage: bool = True) -> None:
        self._folder = folder
        folder.mkdir()
        self.cert = folder / "ca.pem"
        self._key = folder / "ca.key"
        _openssl(
            "req",
            "-x509",
            *NEW_KEY,
            "-nodes",
            "-days",
            "2",
            # The tests' Python clients require this extension.
            *(("-addext", "keyUsage=critical,keyCertSign,cRLSign") if has_key_usage else ()),
            "-subj",
            "/CN=Test Authority",
            "-keyout",
            str(self._key),
            "-out",
            str(self.cert),
        )

    def issue(self, subject: str) -> tuple[Path, Path]:
        base_path = self._folder / subject.replace("/", "_")
        request, key, cert = (base_path.with_suffix(suffix) for suffix in (".csr", ".key", ".pem"))
        _openssl(
            "req",
            *NEW_KEY,
            "-nodes",
            "-subj",
            subject,
            "-addext",
            "subjectAltName=IP:127.0.0.1",
            "-keyout",
            str(key),
            "-out",
            str(request),
        )
        _openssl(
            "x509",
            "-req",
            "-in",
            str(request),
            "-CA",
            str(self.cert),
            "-CAkey",
            str(self._key),
            "-CAcreateserial",
            "-days",
            "2",
            "-copy_extensions",
            "copy",
            "-out",
            str(cert),
        )
        return cert, key


def _openssl(*arguments: str) -> None:
    subprocess.run(["openssl", *arguments], check=True, capture_output=True)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "ca")


@pytest.fixture(scope="module")
def tls_cluster(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cert, key = authority.issue("/CN=node")
    environment = {"MQ_TLS_CERT": str(cert), "MQ_TLS_KEY": str(key), "MQ_TLS_CA": str(authority.cert)}
    with Cluster(tmp_path_factory.mktemp("tls") / "home", env=environment) as cluster:
        yield cluster.start()


def connect(
    cluster: Cluster, node: int, authority: Authority, certificate: tuple[Path, Path] | None, external: bool
) -> pika.BlockingConnection:
    context = ssl.create_default_context(cafile=str(authority.cert))
    if certificate is not None:
        context.load_cert_chain(*certificate)
    credentials = (
        pika.credentials.ExternalCredentials() if external else pika.PlainCredentials("guest", "guest")
    )
    port = cluster.config.nodes[0].amqp - 1 - node
    return pika.BlockingConnection(
        pika.ConnectionParameters(
            "127.0.0.1", port, credentials=credentials, ssl_options=pika.SSLOptions(context, "127.0.0.1")
        )
    )


def test_every_node_accepts_tls(tls_cluster: Cluster, authority: Authority) -> None:
    body = b"x" * 1_000_000
    for node in range(3):
        connection = connect(tls_cluster, node, authority, None, external=False)
        channel = connection.channel()
        channel.queue_declare("q", durable=True)
        channel.confirm_delivery()
        channel.basic_publish("", "q", body)
        assert get(channel, "q")[2] == body
        connection.close()


def test_client_certificate_authenticates_its_user(tls_cluster: Cluster, authority: Authority) -> None:
    user = "CN=anna,O=Example"
    anna = authority.issue("/O=Example/CN=anna")
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        connect(tls_cluster, 1, authority, anna, external=True)
    tls_cluster.control.call("set_user", {"name": user})
    full_access = {"configure": ".*", "write": ".*", "read": ".*"}
    tls_cluster.control.call("set_permissions", {"user": user, "vhost": "/", **full_access})
    for node in range(3):
        connection = connect(tls_cluster, node, authority, anna, external=True)
        channel = connection.channel()
        channel.queue_declare("", exclusive=True)
        channel.basic_publish("", "none", b"", pika.BasicProperties(user_id=user))
        connection.process_data_events(0.05)
        assert channel.is_open
        connection.close()


def test_untrusted_or_missing_certificate_is_rejected(
    tls_cluster: Cluster, authority: Authority, tmp_path: Path
) -> None:
    untrusted = Authority(tmp_path / "other").issue("/CN=guest")
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        connect(tls_cluster, 0, authority, untrusted, external=True)
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        connect(tls_cluster, 0, authority, None, external=True)


def test_external_address_accepts_only_tls(
    authority: Authority, make_cluster: Callable[..., Cluster]
) -> None:
    cert, key = authority.issue("/CN=127.0.0.2")
    listen_address = "127.0.0.2"  # Still loopback, so that the test is not reachable from the network.
    cluster = make_cluster(
        nodes=1,
        env={"MQ_TLS_CERT": str(cert), "MQ_TLS_KEY": str(key), "MQ_AMQP_LISTEN": f"amqps://{listen_address}"},
    ).start()
    port = cluster.config.nodes[0].amqp
    socket.create_connection((listen_address, port - 1), WAIT_TIMEOUT_S).close()
    socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((listen_address, port), WAIT_TIMEOUT_S)


def test_certificates_are_reloaded_without_dropping_connections(
    authority: Authority, make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cert, key = authority.issue("/CN=127.0.0.1")
    client_ca = tmp_path / "clients.pem"
    client_ca.write_bytes(authority.cert.read_bytes())
    environment = {"MQ_TLS_CERT": str(cert), "MQ_TLS_KEY": str(key), "MQ_TLS_CA": str(client_ca)}
    cluster = make_cluster(nodes=1, env=environment).start()
    old_client = authority.issue("/CN=anna")
    established = connect(cluster, 0, authority, old_client, external=False)
    successor = Authority(tmp_path / "successor")
    new_cert, new_key = successor.issue("/CN=127.0.0.1")

    def write(path: Path, data: bytes, message: str) -> None:
        count = cluster.log_path("node1").read_text().count(message)
        path.with_suffix(".new").write_bytes(data)
        path.with_suffix(".new").replace(path)
        cluster.wait_for(lambda: cluster.log_path("node1").read_text().count(message) > count, message)

    for truncated_or_mismatched in (new_cert.read_bytes()[:300], new_cert.read_bytes()):
        write(cert, truncated_or_mismatched, "Keeping the previous TLS certificate")
        connect(cluster, 0, authority, old_client, external=False).close()
    write(key, new_key.read_bytes(), "Reloaded the TLS certificate")
    connect(cluster, 0, successor, old_client, external=False).close()

    write(client_ca, successor.cert.read_bytes(), "Reloaded the TLS certificate")
    connect(cluster, 0, successor, successor.issue("/CN=anna"), external=False).close()
    # This error can remain in OpenSSL's queue of its thread, and break ``established`` (CPython issue 148594).
    with ThreadPoolExecutor(1) as pool, pytest.raises((ssl.SSLError, pika.exceptions.AMQPConnectionError)):
        pool.submit(connect, cluster, 0, successor, old_client, external=False).result()
    assert established.channel().is_open
    established.close()


def test_links_verify_the_server_and_log_in_with_a_certificate(
    tls_cluster: Cluster, authority: Authority
) -> None:
    cert, key = authority.issue("/CN=link")
    tls_cluster.control.send(api.SetUser("CN=link"))
    tls_cluster.control.send(api.SetPermissions(Permission("", "", ""), "CN=link", "/"))
    uri = f"amqps://127.0.0.1:{tls_cluster.config.nodes[0].amqp - 1}"
    trust = f"cacertfile={authority.cert}"
    errors = {
        "": "certificate verify failed",
        "verify=verify_none": "",
        f"{trust}&auth_mechanism=amqplain": "",
        f"{trust}&server_name_indication=other": "mismatch",
        f"{trust}&auth_mechanism=external": "does not offer",
        f"{trust}&auth_mechanism=external&certfile={cert}&keyfile={key}": "",
        "cacertfile=/dev/zero": "does not name a file",
    }
    for query, error in errors.items():
        check = api.CheckLinkConnection(
            component="federation-upstream", name="a", value={"uri": f"{uri}?{query}"}
        )
        failures = tls_cluster.control.send(check)
        assert error in failures[0] if error else not failures, query
