"""A client without credentials cannot lock users out, starve other clients or write to the log."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack, suppress
from select import POLLRDHUP, poll

from brokers.embedded.engine.core.amqp import methods
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, method_frame
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

ATTACKER_ADDRESS = "127.0.0.66"


def dial(stack: ExitStack, port: int, source: str = ATTACKER_ADDRESS) -> socket.socket:
    return stack.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S, (source, 0)))


def greet(stack: ExitStack, port: int, source: str = ATTACKER_ADDRESS) -> socket.socket:
    client = dial(stack, port, source)
    client.sendall(PROTOCOL_HEADER)
    assert client.recv(4096)
    return client


def send_password(client: socket.socket, password: str) -> None:
    properties: dict[str, object] = {"capabilities": {"authentication_failure_close": True}}
    start_ok = methods.ConnectionStartOk(properties, "PLAIN", f"\0guest\0{password}".encode())
    client.sendall(method_frame(0, start_ok))


def is_accepted(client: socket.socket) -> bool:
    return client.recv(4096)[7:11] == struct.pack(">HH", 10, 30)


def is_closed(client: socket.socket) -> bool:
    poller = poll()
    poller.register(client, POLLRDHUP)
    return bool(poller.poll(0))


def test_guessing_blocks_only_the_guesser(make_cluster: Callable[..., Cluster]) -> None:
    port = make_cluster(nodes=1).start().node("node1").amqp
    with ExitStack() as stack:
        send_password(first := greet(stack, port, "127.0.0.1"), "guest")
        assert is_accepted(first)
        guesses = [greet(stack, port) for _ in range(100)]
        # epoll lists the socket that was last readable first, until a poll finds it idle. Without another
        # round trip, the node could read the last guess before the others.
        greet(stack, port, "127.0.0.3")
        for client in guesses:
            send_password(client, "guest" if client is guesses[-1] else "wrong")
        assert not is_accepted(guesses[-1])
        send_password(client := greet(stack, port, "127.0.0.2"), "guest")
        assert is_accepted(client)


def test_idle_connections_do_not_starve_other_addresses(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(nodes=1, env={"MQ_MAX_CONNECTIONS": "20"}).start()
    node = cluster.node("node1")
    with ExitStack() as stack:
        slow = greet(stack, node.amqp, "127.0.0.2")
        for _ in range(40):
            greet(stack, node.amqp)
        for client in (slow, greet(stack, node.amqp, "127.0.0.3")):
            send_password(client, "guest")
            assert is_accepted(client)
        other = dial(stack, node.peer, "127.0.0.2")
        flood = []
        for _ in range(300):
            flood.append(dial(stack, node.peer))
            assert flood[-1].recv(4096)
        assert is_closed(flood[0])
        assert not is_closed(other)
        assert cluster.control.call("ping")


def test_input_before_authentication_is_bounded_and_not_logged(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(nodes=1).start()
    port = cluster.node("node1").amqp
    with ExitStack() as stack, suppress(ConnectionError):
        client = greet(stack, port)
        client.sendall(HEARTBEAT * 20_000)
        cluster.wait_for(lambda: is_closed(client), "the flood is disconnected")
    for _ in range(300):
        with ExitStack() as stack:
            client = greet(stack, port)
            client.sendall(method_frame(0, methods.ConnectionClose(200, "\nFORGED \x1b[31m", 0, 0)))
            client.recv(4096)
    log = cluster.log_path("node1").read_text()
    assert "bytes before authentication" in log
    assert 0 < log.count("closed by client: 200") < 300
    assert "FORGED" not in log
