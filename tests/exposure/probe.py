"""Runs a broker, and tries every open port and login from a non-loopback address. See ``record``."""

from __future__ import annotations

import base64
import itertools
import json
import os
import socket
import ssl
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.exposure.configurations import PASSWORDS
from tests.timeouts import WAIT_TIMEOUT_S, until

ADDRESS: Final = "192.0.2.1"
CLUSTER_PORTS: Final = {4369, 25672}
PROTOCOLS: Final = {
    **{5671: "amqp", 5672: "amqp", 1883: "mqtt", 8883: "mqtt", 61613: "stomp", 61614: "stomp"},
    **{15670: "web-mqtt", 15675: "web-mqtt", 15676: "web-mqtt", 15673: "web-stomp", 15674: "web-stomp"},
    **{15691: "metrics", 15692: "metrics"},
}
"""Any other port is probed as the management API."""
_CLIENT_ADDRESSES: Final = itertools.cycle(range(2, 255))
"""Each attempt has its own address, so that the throttling of failed logins hides no successful one."""


def _connect(port: int, tls: Path | None = None, has_certificate: bool = True) -> socket.socket:
    client = socket.create_connection(
        (ADDRESS, port), WAIT_TIMEOUT_S, (f"192.0.2.{next(_CLIENT_ADDRESSES)}", 0)
    )
    if tls is None:
        return client
    context = ssl.create_default_context(cafile=tls / "ca.pem")
    if has_certificate:
        context.load_cert_chain(tls / "_CN=app.pem", tls / "_CN=app.key")
    return context.wrap_socket(client, server_hostname="127.0.0.1")


def _sized(length_format: str, data: bytes) -> bytes:
    return struct.pack(f">{length_format}", len(data)) + data


def _log_in(client: socket.socket, protocol: str, user: str) -> bool:
    """Return whether the login succeeds. The user ``anonymous`` sends no credentials, which is EXTERNAL in AMQP."""
    password = PASSWORDS.get(user)
    reader = client.makefile("rb")
    if protocol == "amqp":
        client.sendall(b"AMQP\0\0\x09\x01")
        reader.read(int.from_bytes(reader.read(7)[3:]) + 1)
        mechanism, response = (b"PLAIN", f"\0{user}\0{password}".encode()) if password else (b"EXTERNAL", b"")
        start_ok = (
            struct.pack(">HHI", 10, 11, 0) + _sized("B", mechanism) + _sized("I", response) + b"\5en_US"
        )
        client.sendall(b"\1\0\0" + _sized("I", start_ok) + b"\xce")
        return reader.read(11)[7:] == struct.pack(">HH", 10, 30)
    if protocol in ("metrics", "api/whoami"):
        token = base64.b64encode(f"{user}:{password}".encode()).decode()
        header = f"Authorization: Basic {token}\r\n" if password else ""
        client.sendall(f"GET /{protocol} HTTP/1.1\r\nHost: {ADDRESS}\r\n{header}\r\n".encode())
        return b" 200 " in reader.readline()
    if protocol.endswith("mqtt"):
        fields, flags = (("", user, password), b"\xc2") if password else (("",), b"\2")
        body = b"\0\4MQTT\4" + flags + b"\0\0" + b"".join(_sized("H", text.encode()) for text in fields)
        request = b"\x10" + _sized("B", body)
        success = b"\x20\2\0\0"
        subprotocol = "mqtt"
    else:
        header = f"login:{user}\npasscode:{password}\n" if password else ""
        request = f"CONNECT\n{header}\n\0".encode()
        success = b"CONN"
        subprotocol = "v10.stomp"
    if protocol.startswith("web-"):
        client.sendall(
            f"GET /ws HTTP/1.1\r\nHost: {ADDRESS}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n"
            f"Sec-WebSocket-Protocol: {subprotocol}\r\n\r\n".encode()
        )
        while reader.readline().strip():
            continue
        client.sendall(bytes([0x82, 0x80 | len(request), 0, 0, 0, 0]) + request)
        if reader.read(2)[1:] == b"\x7e":
            reader.read(2)
    else:
        client.sendall(request)
    return reader.read(4) == success


def _probe(port: int, certificates: Path) -> tuple[str, str] | None:
    tls: Path | None = certificates
    try:
        _connect(port, tls).close()
    except ConnectionRefusedError:
        return None
    except OSError:
        tls = None

    def is_accepted(login: str) -> bool:
        try:
            with _connect(port, tls, login.endswith("+cert")) as client:
                return _log_in(client, PROTOCOLS.get(port, "api/whoami"), login.removesuffix("+cert"))
        except ConnectionError, ssl.SSLError:
            return False

    logins = [
        user + suffix for user in ("anonymous", *PASSWORDS) for suffix in (("", "+cert") if tls else ("",))
    ]
    with ThreadPoolExecutor(len(logins)) as pool:  # A refusal is delayed by seconds.
        accepted = itertools.compress(logins, pool.map(is_accepted, logins))
        return f"{port}/{'tls' if tls else 'plain'}", " ".join(accepted)


def main(folder: Path, mount: str, ready: str, *command: str) -> None:
    assert os.getpid() == 1, "the broker must end with the PID namespace"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "address", "add", f"{ADDRESS}/24", "dev", "lo"], check=True)
    if mount:
        subprocess.run(["mount", "--bind", mount, mount], check=True)
    log = folder / "output"
    with log.open("wb") as output:
        server = subprocess.Popen(command, stdout=output, stderr=output)
    until(lambda: ready in log.read_text() or server.poll() is not None, "the broker starts")
    assert server.poll() is None, log.read_text()[:3000]
    sockets = subprocess.check_output(["ss", "-Hltn"], text=True).splitlines()
    ports = sorted({int(line.split()[3].rpartition(":")[2]) for line in sockets} - CLUSTER_PORTS)
    with ThreadPoolExecutor(len(PROTOCOLS)) as pool:
        print(json.dumps(dict(filter(None, pool.map(lambda port: _probe(port, folder / "tls"), ports)))))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
