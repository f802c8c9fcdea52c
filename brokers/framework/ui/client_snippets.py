"""Client code samples that publish a first message, in the most common languages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Snippet:
    """A code sample in one language. ``install`` tells how to install its client library."""

    name: str
    title: str
    install: str
    code: str


_LOOPBACK_HOSTS: Final = ("127.0.0.1", "localhost", "[::1]")
_PYTHON: Final = """\
import pika

connection = pika.BlockingConnection(pika.URLParameters("{url}"))
channel = connection.channel()
channel.queue_declare(queue="hello", durable=True)
channel.basic_publish(exchange="", routing_key="hello", body=b"Hello World!")
connection.close()"""

_JAVA: Final = """\
import com.rabbitmq.client.*;

var factory = new ConnectionFactory();
factory.setUri("{url}");
try (var connection = factory.newConnection(); var channel = connection.createChannel()) {{
    channel.queueDeclare("hello", true, false, false, null);
    channel.basicPublish("", "hello", null, "Hello World!".getBytes());
}}"""

_NODE: Final = """\
import amqp from "amqplib";

const connection = await amqp.connect("{url}");
const channel = await connection.createConfirmChannel();
await channel.assertQueue("hello", {{ durable: true }});
channel.sendToQueue("hello", Buffer.from("Hello World!"));
await channel.waitForConfirms();
await connection.close();"""

_SHELL: Final = """\
amqp-declare-queue --url="{url}" --durable --queue=hello
amqp-publish --url="{url}" --routing-key=hello --body="Hello World!\""""


def publish_snippets(address: str) -> list[Snippet]:
    """Return samples that publish a message to the node at ``address`` (host:port).

    The guest user can connect only over loopback, so other hosts get placeholder credentials.
    """
    address = address or "127.0.0.1:5672"
    host, _, port = address.rpartition(":")
    credentials = "guest:guest" if host in _LOOPBACK_HOSTS else "USER:PASSWORD"
    url = f"{'amqps' if port == '5671' else 'amqp'}://{credentials}@{address}/%2F"
    return [
        Snippet("python", "Python", "pip install pika", _PYTHON.format(url=url)),
        Snippet("java", "Java", "com.rabbitmq:amqp-client", _JAVA.format(url=url)),
        Snippet("node", "Node.js", "npm install amqplib", _NODE.format(url=url)),
        Snippet("shell", "Shell", "apt install amqp-tools", _SHELL.format(url=url)),
    ]
