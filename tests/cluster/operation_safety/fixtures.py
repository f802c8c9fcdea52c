"""Creates the objects and messages that an example names."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

import pika
from pika.exceptions import AMQPError

from brokers.archiver.writer import Archiver, ArchiveSettings
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.domain.console_queues import FAILED_TASK_QUEUE_PREFIX, TASK_OUTCOME_STREAM
from brokers.features.backups.archive.runner import refresh
from brokers.features.celery_tasks.topology import declare_streams
from brokers.features.messages.operations.export import export_directory
from tests.cluster.mqtt import Device
from tests.cluster.operation_safety.examples import MESSAGES_PER_QUEUE
from tests.cluster.operation_safety.inventory import MARKER
from tests.timeouts import until

if TYPE_CHECKING:
    from tests.cluster.operation_safety.site import Site

FULL: Final = {"x-max-length": MESSAGES_PER_QUEUE, "x-overflow": "drop-head"}
QUEUES: Final[dict[str, dict[str, Any]]] = {
    "orders": {},
    "invoices": {},
    "late": {},
    "full": FULL,
    "overflowing": FULL | {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "full"},
    "expiring": {"x-message-ttl": 1},
    "stream": {"x-queue-type": "stream"},
}
POLICIES: Final = {"generous": 99, "limit": MESSAGES_PER_QUEUE, "strict": 1}
"""The max length that each policy sets, which is also its priority."""
LATE_FIXTURES: Final = ("late", "limit", "strict")
"""A node with stale metadata does not know these."""
CONSOLE_FIXTURES: Final = ("backup", "unregistered", "upload", "archive", "remote", "remote_full")
"""These are outside the cluster, and survive the loss of its data."""
FULL_ACCESS: Final = {"configure": ".*", "write": ".*", "read": ".*"}
PASSWORD: Final = "a password for tests"


def new_body() -> str:
    return f"{MARKER}{uuid4().hex}"


class VirtualHost:
    """A virtual host. Each fixture is a key of ``QUEUES`` or ``POLICIES``, or has a method ``_create_<name>``."""

    def __init__(self, site: Site, name: str, fixtures: str) -> None:
        self._site = site
        self.name = name
        self.fixtures = fixtures.split()
        self.variables = {"vhost": name, "connection": "closed"}
        self._queues = [fixture for fixture in self.fixtures if fixture in QUEUES.keys() - LATE_FIXTURES]
        self._client: pika.BlockingConnection | None = None

    def declare(self, without: tuple[str, ...] = ()) -> None:
        self._call("set_vhost", name=self.name)
        self._call("set_permissions", user="guest", **FULL_ACCESS)
        for fixture in self.fixtures:
            if fixture not in (*LATE_FIXTURES, *without):
                self.create(fixture)

    def declare_late(self) -> None:
        for fixture in self.fixtures:
            if fixture in LATE_FIXTURES:
                self.create(fixture)

    def create(self, fixture: str) -> None:
        if fixture in QUEUES:
            self._declare_queue(fixture, QUEUES[fixture])
        elif length := POLICIES.get(fixture):
            definition = {"max-length": length}
            self._call("set_policy", name=fixture, pattern="^orders", priority=length, definition=definition)
        else:
            getattr(self, f"_create_{fixture}")()

    def disconnect(self) -> None:
        if self._client is not None:
            with suppress(AMQPError):  # The operation may have closed it.
                self._client.close()

    def _call(self, method: str, **params: Any) -> Any:
        return self._site.call(method, vhost=self.name, **params)

    def _declare_queue(self, name: str, arguments: dict[str, Any]) -> None:
        self._call("declare_queue", name=name, arguments=arguments)
        if name != "expiring":
            self._fill(name)

    def _fill(self, routing_key: str, **params: Any) -> None:
        for _ in range(MESSAGES_PER_QUEUE):
            self._call("publish", routing_key=routing_key, payload=new_body(), **params)

    def _create_consumed(self) -> None:
        self._declare_queue("consumed", {})
        self._call(
            "get_messages", name="consumed", count=MESSAGES_PER_QUEUE, outcome="ack", actor={"user": "guest"}
        )

    def _create_failed_task(self) -> None:
        (queue,) = self._queues
        self._declare_queue(FAILED_TASK_QUEUE_PREFIX + queue, {})
        headers = {"task": "charge", "id": "1", "x-task-failure": {"state": "failed", "queue": queue}}
        self._fill(FAILED_TASK_QUEUE_PREFIX + queue, properties={"headers": headers})

    def _create_task_streams(self) -> None:
        declare_streams(self._site.row.adapter(), self.name)
        self._fill(TASK_OUTCOME_STREAM)

    def _create_paused(self) -> None:
        for queue in self._queues:
            self._call("pause_queue", name=queue)

    def _create_exchange(self, name: str = "events", **params: Any) -> None:
        self._call("declare_exchange", **{"name": name, "type": "direct", "durable": True, **params})
        for queue in self._queues:
            self._call("bind", source=name, destination=queue, routing_key=queue)

    def _create_auto_delete(self) -> None:
        self._create_exchange("temporary", auto_delete=True)

    def _create_delayed(self) -> None:
        self._create_exchange("delayed", type="x-delayed-message", arguments={"x-delayed-type": "fanout"})
        self._fill("", exchange="delayed", properties={"headers": {"x-delay": 3_600_000}})

    def _create_scheduled(self) -> None:
        self._call("declare_queue", name="scheduled", arguments={"x-due-header": "eta"})
        self._fill("scheduled", properties={"headers": {"eta": "2100-01-01T00:00:00"}})

    def _create_user(self) -> None:
        self._call("set_user", name=self.name, password=PASSWORD, tags=[])
        self._call("set_permissions", user=self.name, **FULL_ACCESS)
        self._call("set_topic_permissions", user=self.name, exchange="amq.topic", write=".*", read=".*")

    def _create_client(self) -> None:
        self.disconnect()
        port = self._site.cluster.node("node3").amqp
        login = pika.PlainCredentials(self.name, PASSWORD)
        self._client = pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", port, self.name, login, heartbeat=0)
        )
        self._client.channel().queue_declare("exclusive", exclusive=True)
        self._fill("exclusive")
        [connection] = self._call("list_connections")["rows"]
        self.variables["connection"] = connection["id"]

    def _connect_device(self, client_id: str, *, is_persistent: bool = False) -> closing[Device]:
        device = Device(client_id, is_persistent=is_persistent)
        device.client.username_pw_set(f"{self.name}:guest", "guest")
        return closing(device.connect(self._site.cluster.mqtt_port("node2")))

    def _create_session(self) -> None:
        with self._connect_device("lamp", is_persistent=True) as device:
            device.subscribe("commands")
        self._fill("commands", exchange="amq.topic", properties={"delivery_mode": 2})

    def _create_retained(self) -> None:
        with self._connect_device("sensor") as device:
            for topic in ("hall", "attic"):
                device.publish(topic, new_body().encode(), retain=True)

    def _declare_shovel(self, name: str, source: str, destination: str) -> None:
        uri = f"amqp:///{self.name}"
        value = {"src-uri": uri, "src-queue": source, "dest-uri": uri, "dest-queue": destination}
        self._call("import_parameter", component="shovel", name=name, value=value, paused=name == "paused")

    def _create_idle_shovel(self) -> None:
        self._declare_shovel("idle", "expiring", "orders")

    def _create_paused_shovel(self) -> None:
        self._declare_shovel("paused", "orders", "full")

    def _call_remote(self, method: str, **params: Any) -> None:
        self._site.remote.control.call(method, {"vhost": self.name, **params})

    def _create_remote(self) -> None:
        self._call_remote("set_vhost", name=self.name)
        self._call_remote("set_permissions", user="guest", **FULL_ACCESS)

    def _create_remote_full(self) -> None:
        self._call_remote("set_policy", name="strict", pattern=".*", definition={"max-length": 1})

    def _create_backup(self) -> None:
        with self._site.locks["backup"]:
            self.variables["backup"] = self._site.operate("backup", queues=[[self.name, "orders"]]).result[
                "name"
            ]

    def _create_unregistered(self) -> None:
        self._create_backup()
        self.variables["unregistered"] = name = self.variables.pop("backup")
        self._site.row.backups.filter(name=name).delete()

    def _create_newer(self) -> None:
        self._call("purge_queue", name="orders")
        self._fill("orders")

    def _create_upload(self) -> None:
        export = self._site.operate("export", vhost=self.name, name="orders")
        [path] = export_directory().glob(f"{export.pk}[.-]*")
        with self._site.locks["import-messages"]:  # The console checks one upload at a time.
            response = self._site.post(f"queues/{self.name}/orders/uploads", path.read_bytes(), "operate")
        self.variables["upload"] = response.json()["upload"]

    def _create_archive(self) -> None:
        """Archive the cluster until the archive has recorded the deletion of a queue."""
        self._declare_queue("deleted", {})
        self._site.operate("set-archive", enabled=True)
        row = self._site.row
        archiver = Archiver(row.adapter(), row.archives.get().name, row.name, Keys.load(), ArchiveStore(None))
        archiver.resume()
        settings = ArchiveSettings(snapshot_interval_s=3600, retention_s=3600)
        until(lambda: archiver.write_round(settings).complete, "the archive is complete")
        self._call("delete_queue", name="deleted")
        until(lambda: archiver.write_round(settings).last_deletion, "the archive has the deletion")
        refresh(row)
