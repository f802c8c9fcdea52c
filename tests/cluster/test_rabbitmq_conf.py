"""Nodes that are configured with rabbitmq.conf."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Callable
from pathlib import Path

import pika
import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import FRAME, method_frame
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from tests.cluster.harness import Cluster, free_port
from tests.cluster.test_tls import Authority
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.test_proxy_protocol import v2_header

pytestmark = pytest.mark.slow

MakeCluster = Callable[..., Cluster]


def configure(cluster: Cluster, text: str) -> Cluster:
    (cluster.config.home / "rabbitmq.conf").write_text(text)
    return cluster


def log_in(
    port: int,
    user: str = "guest",
    password: str = "guest",  # noqa: S107  The default user.
    *,
    header: bytes = b"",
    tls: ssl.SSLContext | None = None,
) -> m.Method:
    """Return the answer to a login: ``connection.tune`` or ``connection.close``."""
    client = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
    client.sendall(header[:3])
    # With TCP_CORK, the end of the header arrives together with the TLS handshake or the AMQP header.
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, bool(header))
    client.sendall(header[3:])
    if tls is not None:
        client = tls.wrap_socket(client, server_hostname="127.0.0.1")
    properties: dict[str, object] = {"capabilities": {"authentication_failure_close": True}}
    start_ok = m.ConnectionStartOk(properties, "PLAIN", f"\0{user}\0{password}".encode())
    with client, client.makefile("rb") as stream:
        for request in (PROTOCOL_HEADER, method_frame(0, start_ok)):
            client.sendall(request)
            if not (frame_header := stream.read(FRAME.size)):
                raise ConnectionResetError("the node closed the connection")
            payload = stream.read(FRAME.unpack(frame_header)[2] + 1)[:-1]
    return m.decode_method(payload)


def names(cluster: Cluster, method: str) -> list[str]:
    return sorted(row["name"] for row in cluster.control.call(method))


def test_the_default_user_is_created_only_with_the_cluster(make_cluster: MakeCluster) -> None:
    environment = {"RABBITMQ_DEFAULT_USER": "anna", "RABBITMQ_DEFAULT_PASS": "secret"}
    cluster = configure(
        make_cluster(1, environment),
        "default_vhost = shop\ndefault_user_tags.monitoring = true\ndefault_permissions.read = ^a\n"
        "heartbeat = 7\nframe_max = 8192\nchannel_max = 9\nmax_message_size = 100\ncluster_name = eu\n"
        "disk_free_limit.absolute = 50MB\nunknown_key = 1",
    ).start()
    port = cluster.config.nodes[0].amqp
    assert log_in(port, "anna", "secret") == m.ConnectionTune(9, 8192, 7)
    assert cluster.log_path("node1").read_text().count("unknown_key") == 1
    assert cluster.snapshot()["cluster"]["name"] == "eu"
    assert cluster.snapshot()["nodes"][0]["disk_limit"] == 50_000_000
    with pika.BlockingConnection(
        pika.URLParameters(f"amqp://anna:secret@127.0.0.1:{port}/shop")
    ) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="max size 100"):
            channel.basic_publish("", "q", b"x" * 101)

    configure(cluster, "default_vhost = other").restart("node1")
    assert names(cluster, "list_vhosts") == ["shop"]
    cluster.control.call("declare_queue", {"vhost": "shop", "name": "audit"})
    binding = {"source": "amq.rabbitmq.event", "destination": "audit", "routing_key": "connection.created"}
    cluster.control.call("bind", {"vhost": "shop", "kind": "queue", **binding})
    with pika.BlockingConnection(
        pika.URLParameters(f"amqp://anna:secret@127.0.0.1:{port}/shop")
    ) as connection:
        _, event, _ = next(connection.channel().consume("audit", inactivity_timeout=WAIT_TIMEOUT_S))
        assert event.headers["user"] == "anna"
    assert [(u["name"], u["tags"]) for u in cluster.control.call("list_users")] == [("anna", ["monitoring"])]
    assert cluster.control.call("list_permissions") == [
        {"user": "anna", "vhost": "shop", "configure": ".*", "write": ".*", "read": "^a"}
    ]


def test_definitions_are_imported_before_clients_are_accepted(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    (directory := tmp_path / "definitions").mkdir()
    user = {"name": "anna", "password": "secret", "tags": "", "limits": {"max-connections": 5}}
    shovel = {"vhost": "shop", "component": "shovel", "name": "s", "value": {}}
    queue = {"vhost": "shop", "name": "orders", "durable": True}
    (directory / "1.json").write_text(json.dumps({"vhosts": [{"name": "shop"}], "users": [user]}))
    (directory / "2.json").write_text(json.dumps({"queues": [queue], "parameters": [shovel]}))
    cluster = configure(
        make_cluster(3), f"load_definitions = {directory}\ndefinitions.skip_if_unchanged = true"
    ).start()
    assert names(cluster, "list_users") == ["anna"]
    assert cluster.leader("orders", "shop")
    logs = [cluster.log_path(name).read_text() for name in cluster.names]
    assert sum(log.count("imported the definitions") for log in logs) == 2  # Each file once.
    assert all(log.rindex("the definitions") < log.index("serves AMQP") for log in logs)

    cluster.control.call("delete_user", {"name": "anna"})
    cluster.restart("node1")
    assert names(cluster, "list_users") == []
    configure(cluster, f"load_definitions = {directory}").restart("node1")
    assert names(cluster, "list_users") == ["anna"]


def test_definitions_that_rabbitmq_accepts_do_not_stop_startup(make_cluster: MakeCluster) -> None:
    link = "federation: a -> b"
    federated = {"federation-upstream-set": "all"}
    limits = {"max-length": 5, "target-group-size": 3}
    sections: dict[str, list[dict[str, object]]] = {
        "users": [{"name": "anna", "password_hash": "admin123", "tags": ""}],
        "policies": [
            {"name": "federated", "pattern": "a", "definition": federated},
            {"name": "mixed", "pattern": "b", "definition": {**federated, **limits}},
        ],
        "exchanges": [{"name": link, "type": "x-federation-upstream", "arguments": {"x-max-hops": 1}}],
        "queues": [{"name": "q", "durable": True, "arguments": {"x-queue-type": "undefined"}}],
        "bindings": [{"source": "amq.direct", "destination": link, "destination_type": "exchange"}],
    }
    cluster = configure(make_cluster(1), "load_definitions = definitions.json")
    document = {section: [{"vhost": "/", **item} for item in items] for section, items in sections.items()}
    (cluster.config.home / "definitions.json").write_text(json.dumps(document))
    imported = cluster.start().control.call("list_definitions", {"sections": list(sections)})
    assert [(user["name"], user["password_hash"]) for user in imported["users"]] == [("anna", "")]
    assert [policy["definition"] for policy in imported["policies"]] == [federated, {**federated, **limits}]
    assert [queue["name"] for queue in imported["queues"]] == ["q"]
    log = cluster.log_path("node1").read_text()
    assert "'anna' has the wrong length" in log
    assert [binding["destination"] for binding in imported["bindings"]] == [link]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("load_definitions = bad.json", "queues[0]"), ("auth_backends.1 = ldap", "auth_backends.1")],
)
def test_a_node_does_not_start_with_errors(make_cluster: MakeCluster, text: str, expected: str) -> None:
    cluster = configure(make_cluster(1), text)
    (cluster.config.home / "bad.json").write_text('{"queues": [{"vhost": "missing", "name": "q"}]}')
    cluster.start_node("node1")
    cluster.wait_for(lambda: not cluster.running(), "the node to exit")
    log = cluster.log_path("node1").read_text()
    assert expected in log
    assert "serves AMQP" not in log
    assert "Traceback" not in log


def test_the_proxied_address_decides_the_loopback_rule(make_cluster: MakeCluster) -> None:
    cluster = configure(make_cluster(1), "proxy_protocol = true").start()
    port = cluster.config.nodes[0].amqp
    remote = b"PROXY TCP4 192.0.2.1 192.0.2.9 1 2\r\n"
    assert isinstance(log_in(port), m.ConnectionTune)
    assert isinstance(log_in(port, header=v2_header("127.0.0.1")), m.ConnectionTune)
    assert isinstance(log_in(port, header=remote), m.ConnectionClose)
    assert "from 192.0.2.1:1 -> 192.0.2.9:2 refused: loopback only" in cluster.log_path("node1").read_text()
    with pytest.raises(ConnectionError):
        log_in(port, header=b"PROXY nonsense\r\n")

    configure(cluster, "proxy_protocol = true\nloopback_users = none").restart("node1")
    assert isinstance(log_in(port, header=remote), m.ConnectionTune)
    console_login = log_in(port, CONSOLE_USER, cluster.config.console_password(), header=remote)
    assert isinstance(console_login, m.ConnectionClose)


def test_tls_only_behind_a_proxy(make_cluster: MakeCluster, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    tls_port = free_port()
    cert, key = authority.issue("/CN=127.0.0.1")
    text = (
        f"listeners.tcp = none\nlisteners.ssl.default = 127.0.0.1:{tls_port}\nproxy_protocol = true\n"
        f"ssl_options.certfile = {cert}\nssl_options.keyfile = {key}\nssl_options.versions.1 = tlsv1.3\n"
        "loopback_users.guest = false\n"
    )
    cluster = configure(make_cluster(1), text).start()
    port = cluster.config.nodes[0].amqp
    header = v2_header("192.0.2.1")
    context = ssl.create_default_context(cafile=authority.cert)
    assert isinstance(log_in(tls_port, header=header, tls=context), m.ConnectionTune)
    assert isinstance(log_in(port), m.ConnectionClose)
    assert isinstance(log_in(port, CONSOLE_USER, "wrong"), m.ConnectionClose)
    old_context = ssl.create_default_context(cafile=authority.cert)
    old_context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        log_in(tls_port, header=header, tls=old_context)

    configure(cluster, f"{text}auth_mechanisms.1 = EXTERNAL").restart("node1")
    assert isinstance(log_in(tls_port, header=header, tls=context), m.ConnectionClose)
    assert isinstance(log_in(port, CONSOLE_USER, cluster.config.console_password()), m.ConnectionTune)
