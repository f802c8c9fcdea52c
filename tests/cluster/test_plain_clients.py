"""Unmodified RabbitMQ tutorial clients work against the cluster."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.harness import Cluster
from tests.cluster.java import CLASS_PATH, compile_java, require_java
from tests.timeouts import WAIT_TIMEOUT_S

PIKA_PROGRAM = """
import pika

connection = pika.BlockingConnection(pika.ConnectionParameters('localhost'))
channel = connection.channel()
channel.queue_declare(queue='hello')
channel.basic_publish(exchange='', routing_key='hello', body='Hello World!')
print(" [x] Sent 'Hello World!'")
connection.close()
"""

PIKA_RECEIVER = """
import pika

connection = pika.BlockingConnection(pika.ConnectionParameters('localhost'))
channel = connection.channel()
channel.queue_declare(queue='hello')

def callback(ch, method, properties, body):
    print(f" [x] Received {body}")
    ch.stop_consuming()

channel.basic_consume(queue='hello', on_message_callback=callback, auto_ack=True)
channel.start_consuming()
connection.close()
"""

JAVA_PROGRAM = """
import com.rabbitmq.client.*;
import java.util.concurrent.*;

public class Tutorial {
    public static void main(String[] argv) throws Exception {
        ConnectionFactory factory = new ConnectionFactory();
        factory.setHost("localhost");
        try (Connection connection = factory.newConnection();
             Channel channel = connection.createChannel()) {
            channel.queueDeclare("hello", true, false, false, null);
            channel.basicPublish("", "hello", null, "Hello World!".getBytes("UTF-8"));
            System.out.println(" [x] Sent 'Hello World!'");
        }
        try (Connection connection = factory.newConnection()) {
            Channel channel = connection.createChannel();
            channel.queueDeclare("hello", true, false, false, null);
            BlockingQueue<String> got = new LinkedBlockingQueue<>();
            channel.basicConsume("hello", true, new DefaultConsumer(channel) {
                public void handleDelivery(
                        String tag, Envelope envelope, AMQP.BasicProperties properties, byte[] body) {
                    got.add(new String(body));
                }
            });
            System.out.println(" [x] Received '" + got.poll(20, TimeUnit.SECONDS) + "'");
        }
    }
}
"""


DEFAULT_PORT = 5672


@pytest.fixture
def port(make_cluster: Callable[..., Cluster]) -> int:
    """Start a node and return its AMQP port: 5672 if that and the related node ports are free."""
    required_ports = [DEFAULT_PORT + offset for offset in (0, 10_000, 20_000)]
    base = DEFAULT_PORT if all(map(is_free, required_ports)) else None
    return make_cluster(1, base=base).start().config.nodes[0].amqp


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def run(*command: object) -> str:
    """Run a client, assert that it succeeds, and return its output."""
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def test_python_tutorial_client(port: int) -> None:
    def python(program: str) -> str:
        host_arguments = f"'localhost', {port}" if port != DEFAULT_PORT else "'localhost'"
        return run(sys.executable, "-c", program.replace("'localhost'", host_arguments))

    assert python(PIKA_PROGRAM) == "[x] Sent 'Hello World!'"
    assert python(PIKA_RECEIVER) == "[x] Received b'Hello World!'"


def test_java_tutorial_client(port: int, tmp_path: Path) -> None:
    require_java()
    factory_setup = f'factory.setHost("localhost"); factory.setHandshakeTimeout({1000 * WAIT_TIMEOUT_S:.0f});'
    if port != DEFAULT_PORT:
        factory_setup += f" factory.setPort({port});"
    source = tmp_path / "Tutorial.java"
    source.write_text(JAVA_PROGRAM.replace('factory.setHost("localhost");', factory_setup))
    compile_java(source, tmp_path)
    output = run(shutil.which("java"), "-cp", os.pathsep.join([str(tmp_path), CLASS_PATH]), "Tutorial")
    assert output == "[x] Sent 'Hello World!'\n [x] Received 'Hello World!'"
