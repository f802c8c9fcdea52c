"""A node without I/O for MQTT front ends."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.constants import ConnectionSettings
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.core.client import CompletionCallback
from brokers.embedded.engine.core.metadata import commands, snapshot
from brokers.embedded.engine.core.metadata import mqtt_changes as changes
from brokers.embedded.engine.core.mqtt import packets, topics
from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd
from brokers.embedded.engine.core.mqtt.pending import PendingSubscribe
from brokers.embedded.engine.core.mqtt.port import MqttSettings
from brokers.embedded.engine.core.routing.topic import TopicTrie
from tests.unit.engine.amqp.recording import RecordingBroker, route
from tests.unit.engine.metadata.support import MetadataReplica

QUEUE = topics.REPLICATED_QUEUES[0]


class AnyUserBroker(RecordingBroker):
    def authenticate(
        self, connection: Connection, user: str, password: str, done: CompletionCallback
    ) -> None:
        super().authenticate(connection, password, password, done)  # Every user has guest's password.

    def resolve_once(self, *arguments: object) -> RecordingBroker:
        self.calls.append(("unique_keys", arguments[-1]))
        return self


class FakeSessionService:
    """A ``SessionService`` on real metadata. Its replies wait in ``broker.waiting``."""

    def __init__(self) -> None:
        self.cluster = MetadataReplica()
        self.broker = AnyUserBroker()
        self.metadata = self.cluster.metadata
        self.broker.hold = True
        self.settings = MqttSettings("amq.topic", "/", False, ("guest", "guest"), False, 8, 100, 2)
        self.broker.exchanges.add("amq.topic")
        self.transient_queue = QUEUE
        self.on_superseded: dict[tuple[str, str], tuple[str, Callable[[], None]]] = {}
        self.pending_subscribes: dict[str, TopicTrie[PendingSubscribe]] = {}
        self._errors: list[Exception] = []
        self._numbers = count(10_000_000)

    def now(self) -> int:
        return 1000

    def get_connection_id(self, connection: Connection) -> str:
        return f"boot-{next(self._numbers)}"

    def get_end_time(self, connection_id: str) -> int:
        return self.now()

    def submit(self, change: changes.SessionChange, done: CompletionCallback) -> None:
        result = self.cluster.commit(commands.ChangeMqttSessions([change], self.now()))
        assert result.error is None
        failures: Any = result.value
        self.broker.waiting.append(lambda: done(AmqpError(*failures[0][1:]) if failures else None))

    def declare_queue(self, vhost: str, name: str, done: CompletionCallback) -> None:
        self.cluster.client().ok(m.QueueDeclare(name, durable=True))
        self.broker.waiting.append(lambda: done(None))

    def await_wills(self, vhost: str, client_id: str, done: CompletionCallback) -> None:
        done(None)

    def copy_retained(
        self, client: MqttFrontEnd, subscriptions: object, done: CompletionCallback, after: str = ""
    ) -> None:
        done(None)

    def connect(self) -> TranslatedConnection:
        connection = TranslatedConnection(
            lambda connection: MqttFrontEnd(self, connection),
            self.broker,
            ConnectionSettings(token=lambda: str(next(self._numbers))),
            peer="127.0.0.1:5",
            loopback=True,
            tls=False,
            now=0.0,
        )
        connection.report_error = self._errors.append
        return connection

    def run_until_idle(self) -> None:
        """Send all replies. Raise the first internal error of any connection."""
        while self.broker.waiting or self.broker.slice.deferred_count:
            while self.broker.waiting:
                self.broker.release_reply()
            self.broker.slice.run_deferred()
        if self._errors:
            raise self._errors[0]

    def serve(self, chunks: Sequence[bytes], header: bytes, is_acked: bool) -> bytes:
        """Run a connection to its end, and return its output. Each consumer gets two messages with ``header``."""
        broker = self.broker
        connection = self.connect()
        broker.calls.clear()
        for chunk in chunks:
            connection.receive(chunk, 0.0)
            self.run_until_idle()
            while broker.consumers:
                if (consumer := broker.consumers.pop()) and not connection.is_released:
                    consumer.deliver([(position, False, route("", "a"), header, b"x") for position in (0, 1)])
            for tag in [call[2] for call in broker.calls_of("publish") if call[2]]:
                (connection.channel.on_acked if is_acked else connection.channel.on_nacked)(tag, tag)
            broker.calls.clear()
            assert connection.user or broker.memory.used <= packets.MAX_CONTROL_PACKET_BYTES + 5
        connection.on_socket_closed()
        self.run_until_idle()
        assert broker.memory.used == 0
        assert self.on_superseded == {}
        assert self.pending_subscribes == {}
        return b"".join(connection.take_output())

    def check_snapshot(self) -> None:
        state = self.metadata.state
        loaded = snapshot.load(snapshot.dump(state))
        assert snapshot.dump(loaded) == snapshot.dump(state)
        before, after = (item.vhosts["/"].mqtt for item in (state, loaded))
        assert {**vars(after), "tries": None} == {**vars(before), "tries": None}
        assert [*map(after.find, before.get_client_ids())] == [*map(before.find, before.get_client_ids())]
