"""``mqconsole adopt`` migrates a live RabbitMQ, rolls back and migrates again, and loses no confirmed message.

The command runs in its own process, which the test kills at each step.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import celery.exceptions
import pika
import pytest
from celery import Celery
from django.core.management import CommandError, call_command
from pika.adapters.blocking_connection import BlockingChannel

from brokers import adapters
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, PREFETCH, LinkKey
from brokers.embedded.supervisor.child import terminate_with_parent
from brokers.features.migration.usage import is_stand_in
from mqconsole.paths import SOURCE_ROOT
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.timeouts import until

BACKLOG: Final = 1200
CONSOLE: Final = """
import django, sys
from mqconsole import cli
cli.prepare_environment()
django.setup()
from brokers.features.migration import links
from brokers.features.moves import direction, shovels
shovels.IDLE_PERIOD_S = links.UNKNOWN_BACKLOG_PERIOD_S = direction.POLLER_TIMEOUT_S = 4.0
direction.UNUSED_PERIOD_S = float("inf")
django.core.management.execute_from_command_line(sys.argv)
"""
"""Runs a management command with shorter waits. An unused backlog stays, however slow the machine is."""


def connect(port: int, vhost: str = "/") -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, vhost))


class Application(threading.Thread):
    """Calls ``setup`` on each connection and then ``work`` repeatedly. Setting ``port`` switches the broker."""

    def __init__(
        self,
        port: int,
        work: Callable[[BlockingChannel], object] = id,
        setup: Callable[[BlockingChannel], object] = id,
        vhost: str = "/",
    ) -> None:
        super().__init__(daemon=True)
        self.port = port
        self._work = work
        self._setup = setup
        self._vhost = vhost
        self.start()

    def run(self) -> None:
        while port := self.port:
            with suppress(pika.exceptions.AMQPError), connect(port, self._vhost) as connection:
                channel = connection.channel()
                channel.confirm_delivery()
                self._setup(channel)
                while port == self.port:
                    self._work(channel)
                    connection.sleep(0.05)
            threading.Event().wait(0.1)

    def stop(self) -> None:
        self.port = 0
        self.join()


class Site:
    """Both brokers, the console's command, and the applications with their ledger."""

    def __init__(self, rabbit: RabbitCluster, nodes: EmbeddedNodes, folder: Path, stack: ExitStack) -> None:
        self.nodes = nodes
        self._folder = folder
        self._stack = stack
        self._url = rabbit.urls[0]
        self.old_port = rabbit.ports[0]
        self.new_port = nodes.config.nodes[0].amqp
        options = {"urls": rabbit.urls, "user": "guest", "password": "guest"}
        self.old = adapters.connect(adapters.RABBITMQ, options)
        self.new = EmbeddedCluster(Path(nodes.config.home))
        self.confirmed: set[bytes] = set()
        self.received: Counter[bytes] = Counter()
        self.events: set[tuple[str, int]] = set()
        """The routing keys that the subscriber has received, with its port at that time."""
        self._log = folder / "adopt.log"
        self._ledger = folder / "ledger"
        self._attempts = 0
        self._ledger.touch()
        self._log.touch()

    def _start(self, *arguments: str, log: str = "adopt.log", **variables: str) -> subprocess.Popen[bytes]:
        variables |= {"MQ_HOME": str(self.nodes.config.home), "MQ_OUTGOING_ALLOWED": "127.0.0.0/8"}
        variables = {"MQ_ADOPT_PASSWORD": "guest", "DJANGO_SETTINGS_MODULE": "mqconsole.settings"} | variables
        with (self._folder / log).open("ab") as output:
            process = subprocess.Popen(
                [sys.executable, "-u", *arguments],
                env={name: value for name, value in os.environ.items() if name != "DATABASE_URL"} | variables,
                cwd=SOURCE_ROOT,
                stdout=output,
                stderr=output,
                preexec_fn=terminate_with_parent(),
            )
        self._stack.callback(kill, process)
        return process

    def adopt(self, *options: str, until_output: str = "", may_fail: bool = False) -> subprocess.Popen[bytes]:
        """Start the command, and wait for a text in its output, or else for its success."""
        start = self._log.stat().st_size
        process = self._start("-c", CONSOLE, "adopt", self._url, "--yes", *options)

        def has_arrived() -> bool:
            status = process.poll()
            output = self._log.read_bytes()[start:].decode()
            assert not status or (may_fail and until_output in output), output
            return until_output in output if until_output else status == 0

        def has_progressed(size: int) -> bool:
            return self._log.stat().st_size > size or has_arrived()

        try:
            # The command waits for TTLs and idle periods in turn, so the timeout applies to each of its steps.
            while not has_arrived():
                until(
                    partial(has_progressed, self._log.stat().st_size),
                    f"adopt {options} makes progress toward {until_output or 'its end'}",
                )
        finally:
            print(self._log.read_bytes()[start:].decode())
        return process

    def start_worker(self, port: int) -> subprocess.Popen[bytes]:
        options = ("--pool=solo", "--without-mingle", "--hostname=worker@test")
        return self._start(
            "-m",
            "celery",
            "--app=tests.peers.celery_app",
            "worker",
            *options,
            log="worker.log",
            CELERY_BROKER_URL=f"amqp://127.0.0.1:{port}",
            DJANGO_SETTINGS_MODULE="",
            LEDGER=str(self._ledger),
        )

    def call_celery(self, port: int) -> None:
        """Send tasks until a result returns through the client's temporary queue."""
        app = Celery(broker=f"amqp://127.0.0.1:{port}", backend="rpc://", set_as_current=False)
        # A pooled connection would stay open, and count as a client.
        with app.connection_for_write(transport_options={"confirm_publish": True}) as connection:
            results: list[Any] = []

            def has_result() -> bool:
                self._attempts += 1
                results.append(app.send_task("record", [self._attempts], connection=connection))
                self.confirmed.add(b"%d" % self._attempts)
                with suppress(
                    celery.exceptions.TimeoutError
                ):  # The first replies precede the stand-in of the reply queue.
                    return bool(results[-1].get(timeout=2))
                return False

            until(has_result, "a task returns its result")
            results.clear()
            app.backend.result_consumer.stop()  # type: ignore[attr-defined]  # only in the RPC backend

    def publisher(self, name: str, exchange: str, key: str, vhost: str = "/") -> Application:
        numbers = iter(range(10**9))

        def publish(channel: BlockingChannel) -> None:
            body = f"{name}-{next(numbers)}".encode()
            channel.basic_publish(exchange, key, body, pika.BasicProperties(delivery_mode=2), mandatory=True)
            self.confirmed.add(body)

        return self._keep(Application(self.old_port, publish, vhost=vhost))

    def consumer(self, queue: str) -> Application:
        def receive(channel: BlockingChannel, method: Any, _properties: Any, body: bytes) -> None:
            self.received[body] += 1
            channel.basic_ack(method.delivery_tag)

        return self._keep(
            Application(self.old_port, setup=lambda channel: channel.basic_consume(queue, receive))
        )

    def poller(self, queue: str) -> Application:
        def poll(channel: BlockingChannel) -> None:
            while (delivery := channel.basic_get(queue))[0]:
                self.received[delivery[2]] += 1
                channel.basic_ack(delivery[0].delivery_tag)

        return self._keep(Application(self.old_port, poll))

    def subscriber(self) -> Application:
        def subscribe(channel: BlockingChannel) -> None:
            port = application.port
            queue = channel.queue_declare("", exclusive=True).method.queue
            channel.queue_bind(queue, "shop", "order.*")
            channel.basic_consume(
                queue, lambda _channel, method, *_rest: self.events.add((method.routing_key, port)), True
            )

        application = self._keep(Application(self.old_port, setup=subscribe))
        return application

    def _keep(self, application: Application) -> Application:
        self._stack.callback(application.stop)
        return application

    def expect_delivery(self, description: str, subscriber_port: int) -> None:
        """Wait until new messages have been confirmed, and every consumer has received its share."""
        count = len(self.confirmed)
        until(lambda: len(self.confirmed) > count + 100, f"publishers run: {description}")
        self.events.clear()
        expected = set(self.confirmed)
        with suppress(AssertionError, TimeoutError):
            until(lambda: not self.find_missing(expected), description)
        assert not self.find_missing(expected), (description, self._log.read_text()[-2000:])
        until(
            lambda: ("order.new", subscriber_port) in self.events, f"the subscriber receives: {description}"
        )

    def find_missing(self, expected: set[bytes]) -> list[bytes]:
        return sorted(expected.difference(list(self.received), self._ledger.read_bytes().split()))[:10]

    @staticmethod
    def take(port: int, queue: str, **arguments: Any) -> list[tuple[str, bytes]]:
        """Return the exchange and the body of each message in ``queue``, and leave them there."""
        with connect(port) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=2 * BACKLOG)
            deliveries = channel.consume(queue, inactivity_timeout=1, arguments=arguments)
            return [(method.exchange, body) for method, _, body in iter(deliveries.__next__, (None,) * 3)]

    def list_leftovers(self) -> list[str]:
        names = list(self.new.shovels().started("/"))
        for cluster in (self.old, self.new):
            names += [user.name for user in cluster.administration().users()]
            names += [row.name for row in cluster.topology().exchanges().rows if not row.auto_delete]
            queues = cluster.snapshot().queues
            names += [MOVE_PREFIX + item.name for item in queues if is_stand_in(item) and not item.consumers]
        return [name for name in names if name.startswith(MOVE_PREFIX)]


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


@contextmanager
def open_site(rabbit: RabbitCluster, tmp_path: Path, migrated: Path) -> Iterator[Site]:
    """Start an embedded cluster, and replace all of ``rabbit``'s content, because a migration covers all of it."""
    with ExitStack() as stack:
        rabbit.reset()
        stack.callback(rabbit.reset)
        nodes = stack.enter_context(EmbeddedNodes(tmp_path / "home", 1)).start()
        shutil.copy(migrated, Path(nodes.config.home) / "console.sqlite3")
        site = Site(rabbit, nodes, tmp_path, stack)
        with connect(site.old_port) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.exchange_declare("shop", "topic", durable=True)
            for name, arguments in {
                "orders": {"x-queue-type": "quorum", "x-delivery-limit": 5, "x-dead-letter-exchange": ""},
                "retry": {
                    "x-message-ttl": 2000,
                    "x-dead-letter-exchange": "",
                    "x-dead-letter-routing-key": "orders",
                },
                "parked": {"x-max-length": BACKLOG},
                "audit": {"x-queue-type": "stream"},
                "polled": {},
                "inbox": {},
            }.items():
                channel.queue_declare(name, durable=True, arguments=arguments)
            for name, key in (("orders", "order.*"), ("parked", "old"), ("audit", "old")):
                channel.queue_bind(name, "shop", key)
            channel = connection.channel()
            for number in range(BACKLOG):
                channel.basic_publish("shop", "old", b"%d" % number, pika.BasicProperties(delivery_mode=2))
        own = {"src-uri": "amqp://", "src-queue": "inbox", "dest-uri": "amqp://", "dest-queue": "orders"}
        site.old.shovels().put(LinkKey("shovel", "/", "own"), own)
        yield site


@pytest.fixture
def site(rabbit: RabbitCluster, tmp_path: Path, migrated: Path, settings: Any) -> Iterator[Site]:
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    with open_site(rabbit, tmp_path, migrated) as site:
        yield site


def switch(port: int, *applications: Application) -> None:
    for application in applications:
        application.port = port


def start_publishers(site: Site) -> list[Application]:
    routes = {"order": ("shop", "order.new"), **{name: ("", name) for name in ("retry", "polled", "inbox")}}
    return [site.publisher(name, *route) for name, route in routes.items()]


def assert_conserved(site: Site, port: int, kills: int) -> None:
    until(lambda: not site.find_missing(site.confirmed), "every confirmed message is received")
    assert site.received.total() - len(site.received) <= kills * PREFETCH
    assert [body for _exchange, body in site.take(port, "parked")] == [b"%d" % n for n in range(BACKLOG)]
    assert site.list_leftovers() == []


def test_a_backlog_and_live_clients_are_migrated(site: Site) -> None:
    publisher = site.publisher("order", "shop", "order.new")
    consumer = site.consumer("orders")
    command = site.adopt(until_output="still connected")
    assert site.confirmed
    switch(site.new_port, publisher, consumer)
    until(lambda: command.poll() is not None, "the migration ends")
    assert command.returncode == 0
    count = len(site.confirmed)
    until(lambda: len(site.confirmed) > count, "the embedded cluster confirms messages")
    publisher.stop()
    assert_conserved(site, site.new_port, kills=0)
    assert len(site.take(site.new_port, "audit", **{"x-stream-offset": "first"})) == BACKLOG


@pytest.mark.slow
def test_publishers_switch_first(site: Site) -> None:
    old = site.old_port
    new = site.new_port

    def point_partner_to(port: int) -> None:
        source = {"src-uri": "amqp:///partner", "src-queue": "out", "reconnect-delay": 1}
        destination = {"dest-uri": f"amqp://guest:guest@127.0.0.1:{port}", "dest-exchange": "shop"}
        value = source | destination | {"dest-exchange-key": "order.partner"}
        site.old.shovels().put(LinkKey("shovel", "partner", "partner"), value)

    site.old.administration().set_vhost("partner")
    site.old.administration().set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost="partner"))
    site.old.topology().declare_queue("partner", "out", arguments={"x-queue-type": "classic"})
    point_partner_to(old)
    partner = site.publisher("partner", "", "out", "partner")
    publishers = start_publishers(site)
    consumers = [site.consumer("orders"), site.poller("polled"), site.subscriber()]
    worker = site.start_worker(old)
    site.call_celery(old)

    kill(site.adopt("--vhost=/", until_output="Next step: Prepare"))
    kill(site.adopt("--vhost=/", until_output="imported the definitions"))
    command = site.adopt("--vhost=/", until_output="still connected")
    switch(new, *publishers)
    site.expect_delivery("messages flow back to RabbitMQ", old)
    site.call_celery(new)
    kill(command)
    site.expect_delivery("messages flow without the console", old)
    command = site.adopt("--vhost=/", until_output="still connected")
    site.nodes.kill("node1")
    site.nodes.start_node("node1")
    site.expect_delivery("messages flow after a node was killed", old)

    switch(new, *consumers)
    kill(worker)
    site.start_worker(new)
    site.call_celery(old)
    site.expect_delivery("messages flow to the embedded cluster", new)
    assert site.old.count_ready(("/", "parked")).value == BACKLOG, "the partner's shovel is a client"
    kill(command)
    point_partner_to(new)
    kill(site.adopt("--vhost=/", until_output="own: "))
    site.adopt("--vhost=/")
    for application in (partner, *publishers):
        application.stop()
    assert_conserved(site, new, kills=1)
    assert {exchange for exchange, _body in site.take(new, "parked")} == {"shop"}
    assert len(site.take(new, "audit", **{"x-stream-offset": "first"})) == BACKLOG
    site.old.administration().delete_vhost("partner")
    site.adopt("--finish", "--accept-risk=loss")  # The stream could have compressed batches.


def test_the_finish_notices_a_late_message_in_a_stream(
    db: None, empty_rabbit: RabbitCluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is killed here, so the command runs in this process, which is much cheaper."""
    monkeypatch.setattr("brokers.framework.operations.worker.enqueue", lambda pk: None)
    monkeypatch.setattr("brokers.features.moves.shovels.IDLE_PERIOD_S", 1.0)
    settings.MQ_HOME = tmp_path / "home"
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    adopt = partial(call_command, "adopt", empty_rabbit.urls[0].replace("//", "//guest:guest@"), "--yes")

    def append(port: int, body: bytes) -> None:
        with connect(port) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("audit", durable=True, arguments={"x-queue-type": "stream"})
            channel.basic_publish("", "audit", body)

    with EmbeddedNodes(settings.MQ_HOME, 1) as nodes:
        old_port = empty_rabbit.ports[0]
        new_port = nodes.start().config.nodes[0].amqp
        append(old_port, b"early")
        adopt()
        append(old_port, b"late")
        append(new_port, b"new")  # The counts stay equal.
        with pytest.raises(CommandError, match="stream audit may have messages"):
            adopt("--finish")
        adopt("--vhost=/")
        with pytest.raises(CommandError, match=r"^Compressed batches"):
            adopt("--finish")
        adopt("--finish", "--accept-risk=loss")
        messages = Site.take(new_port, "audit", **{"x-stream-offset": "first"})
    assert [body for _exchange, body in messages] == [b"early", b"new", b"late"]


@pytest.mark.slow
def test_consumers_switch_first_and_a_rollback_takes_over(site: Site) -> None:
    old = site.old_port
    new = site.new_port
    publishers = start_publishers(site)
    consumers = [site.consumer("orders"), site.subscriber()]
    site.poller("polled")
    command = site.adopt(until_output="still connected")
    switch(new, *consumers)
    site.expect_delivery("messages flow to the embedded cluster", new)
    late_subscriber = site.subscriber()
    until(
        lambda: any(is_stand_in(queue) and queue.consumers for queue in site.new.snapshot().queues),
        "the embedded cluster has a stand-in, which the rollback must not take for an application's queue",
    )
    kill(command)

    command = site.adopt("--roll-back", until_output="still connected")
    late_subscriber.stop()
    switch(old, *consumers)
    kill(command)
    site.adopt("--roll-back")
    site.expect_delivery("RabbitMQ serves everything", old)
    for application in publishers:
        application.stop()
    assert_conserved(site, old, kills=0)


@pytest.mark.slow
def test_a_completed_migration_is_rolled_back(site: Site) -> None:
    old = site.old_port
    new = site.new_port
    publishers = start_publishers(site)
    consumers = [site.consumer("orders"), site.poller("polled")]
    command = site.adopt(until_output="still connected")
    switch(new, *publishers, *consumers)
    until(lambda: command.poll() is not None, "the migration ends")
    assert command.returncode == 0
    assert site.take(new, "parked") == [("shop", b"%d" % number) for number in range(BACKLOG)]
    with connect(new) as connection:
        channel = connection.channel()
        channel.queue_declare("late", durable=True)
        channel.queue_bind("late", "shop", "late")
        channel.basic_publish("shop", "late", b"late")

    switch(old, *publishers, *consumers)
    kill(site.adopt("--roll-back", until_output="own: "))
    site.adopt("--roll-back")
    for application in publishers:
        application.stop()
    assert_conserved(site, old, kills=0)
    assert [body for _exchange, body in site.take(old, "late")] == [b"late"]
    assert len(site.take(new, "audit", **{"x-stream-offset": "first"})) == BACKLOG
    assert site.old.shovels().connected("/") == {"own"}
