"""MQTT and STOMP over TCP, TLS and WebSocket with real clients, and their connections in the listings."""

from __future__ import annotations

import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from queue import Queue
from typing import Final

import pytest
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion
from websockets.sync.client import connect
from websockets.typing import Origin, Subprotocol

from brokers.embedded.engine.control import api
from brokers.embedded.engine.node.listeners.protocol_ports import LISTENER_TYPES
from tests.cluster.ctl.runner import Ctl
from tests.cluster.harness import Cluster, free_port
from tests.cluster.test_tls import Authority
from tests.prerequisites import require_program
from tests.timeouts import WAIT_TIMEOUT_S

CONNECT: Final = "CONNECT\naccept-version:1.2\nhost:/\nlogin:guest\npasscode:guest\n\n\0"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "ca")


@pytest.fixture(scope="module")
def ports() -> dict[str, int]:
    return {kind.name: free_port() for kind in LISTENER_TYPES}


@pytest.fixture(scope="module")
def node(
    authority: Authority, ports: dict[str, int], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    cert, key = authority.issue("/CN=node")
    environment = {
        **{kind.variable: str(ports[kind.name]) for kind in LISTENER_TYPES},
        "MQ_TLS_CERT": str(cert),
        "MQ_TLS_KEY": str(key),
        "MQ_TLS_CA": str(authority.cert),
        "MQ_TLS_LOGIN_FROM": "common_name",
        "MQ_MQTT_CERT_LOGIN": "yes",
        "MQ_AUTH_MECHANISMS": "PLAIN",
        "MQ_PROXIED_PROTOCOLS": "stomp",
    }
    with Cluster(tmp_path_factory.mktemp("protocols") / "home", 1, environment) as cluster:
        yield cluster.start()


@contextmanager
def subscribed(client: Client, port: int, topic: str) -> Iterator[Queue[bytes]]:
    """Connect and subscribe, and yield the received payloads."""
    received = Queue[bytes]()
    acks = Queue[object]()
    client.on_subscribe = lambda *arguments: acks.put(arguments)
    client.on_message = lambda _client, _data, message: received.put(bytes(message.payload))
    client.connect("127.0.0.1", port)
    client.subscribe(topic, qos=1)  # Before the CONNACK, which MQTT allows.
    client.loop_start()
    try:
        acks.get(timeout=WAIT_TIMEOUT_S)
        yield received
    finally:
        client.disconnect()
        client.loop_stop()


def listed(node: Cluster, name: str) -> tuple[str, str, bool]:
    """Return the protocol, the user and the use of TLS of the connection with this name."""
    [row] = [row for row in node.control.send(api.ListConnections()).rows if row.name == name]
    return row.protocol, row.user, row.tls


@pytest.mark.parametrize("listener", ["mqtt", "mqtt/ssl", "http/web-mqtt", "https/web-mqtt"])
def test_paho(node: Cluster, ports: dict[str, int], authority: Authority, listener: str) -> None:
    is_websocket = "web" in listener
    is_tls = listener in ("mqtt/ssl", "https/web-mqtt")
    name = listener.replace("/", "-")
    user = "device" if is_tls else "guest"
    client = Client(CallbackAPIVersion.VERSION2, name, transport="websockets" if is_websocket else "tcp")
    client.ws_set_options("/ws")
    if is_tls:
        node.control.call("set_user", {"name": user, "password": "unused"})
        full_access = {"configure": ".*", "write": ".*", "read": ".*"}
        node.control.call("set_permissions", {"user": user, "vhost": "/", **full_access})
        cert, key = authority.issue("/CN=device")
        client.tls_set(str(authority.cert), str(cert), str(key))
    else:
        client.username_pw_set("guest", "guest")
    with subscribed(client, ports[listener], name) as received:
        payloads = [b"", bytes(range(256)) * 2048]
        for payload in payloads:
            client.publish(name, payload, qos=1)
        assert [received.get(timeout=WAIT_TIMEOUT_S) for _ in payloads] == payloads
        assert listed(node, name) == ("Web MQTT 3.1.1" if is_websocket else "MQTT 3.1.1", user, is_tls)
        assert "MQTT',{3,1,1}}" in Ctl(node.config.home).run("list_connections protocol").stdout


@pytest.mark.parametrize("version", ["mqttv311", "mqttv5"])
def test_mosquitto(node: Cluster, ports: dict[str, int], authority: Authority, version: str) -> None:
    require_program("mosquitto_sub", "mosquitto-clients")
    common = ["-h", "127.0.0.1", "-u", "guest", "-P", "guest", "-V", version, "-q", "1"]
    publish = ["mosquitto_pub", *common, "-p", str(ports["mqtt/ssl"]), "--cafile", str(authority.cert)]
    subprocess.run([*publish, "-t", f"{version}/a", "-m", "21", "-r"], check=True, timeout=WAIT_TIMEOUT_S)
    subscribe = ["mosquitto_sub", *common, "-p", str(ports["mqtt"]), "-t", f"{version}/#", "-C", "1", "-v"]
    assert subprocess.check_output(subscribe, text=True, timeout=WAIT_TIMEOUT_S) == f"{version}/a 21\n"


def test_stomp_over_secure_websocket(node: Cluster, ports: dict[str, int], authority: Authority) -> None:
    def log_in(origin: str) -> str | bytes:
        url = f"wss://127.0.0.1:{ports['https/web-stomp']}/ws"
        context = ssl.create_default_context(cafile=authority.cert)
        offered = [Subprotocol("v12.stomp")]
        with connect(url, ssl=context, origin=Origin(origin), subprotocols=offered, proxy=None) as client:
            client.send(CONNECT)
            return client.recv(WAIT_TIMEOUT_S).split()[0]

    assert [log_in("http://localhost:3000"), log_in("https://evil.example")] == ["CONNECTED", "ERROR"]


@pytest.mark.parametrize(("source", "reply"), [("127.0.0.9", b"CONNECTED\n"), ("192.0.2.1", b"ERROR\n")])
def test_stomp_over_tls_behind_a_proxy(
    node: Cluster, ports: dict[str, int], authority: Authority, source: str, reply: bytes
) -> None:
    context = ssl.create_default_context(cafile=authority.cert)
    with socket.create_connection(("127.0.0.1", ports["stomp/ssl"]), WAIT_TIMEOUT_S) as plain:
        plain.sendall(f"PROXY TCP4 {source} 127.0.0.1 5 6\r\n".encode())
        with (
            context.wrap_socket(plain, server_hostname="127.0.0.1") as client,
            client.makefile("rb") as lines,
        ):
            client.sendall(CONNECT.encode())
            assert lines.readline() == reply


def test_tools_list_the_ports(node: Cluster, ports: dict[str, int]) -> None:
    ctl = Ctl(node.config.home)
    status = ctl.run("status").stdout
    assert all(f"port: {port}, protocol: {name}," in status for name, port in ports.items())
    assert " * rabbitmq_web_stomp" in status
    ctl("check_protocol_listener web-mqtt")
