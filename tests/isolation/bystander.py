"""The small tenant, whose clients must keep working during every attack."""

from __future__ import annotations

import threading
import time
from contextlib import closing
from itertools import count
from typing import Final

from tests.cluster.clients import channel_on, connect
from tests.cluster.harness import Cluster
from tests.cluster.mqtt import Device
from tests.isolation.wire import PASSWORD

BYSTANDER: Final = "bystander"
"""The name of the virtual host and of its user."""
ROUND_INTERVAL_S: Final = 0.05


class Bystander(threading.Thread):
    """Publishes with confirms and consumes, in AMQP and in MQTT, until ``stop``."""

    def __init__(self, cluster: Cluster, mqtt_port: int) -> None:
        super().__init__(daemon=True)
        self._cluster = cluster
        self._mqtt_port = mqtt_port
        self._is_stopped = threading.Event()
        self.is_probe_pending = False
        """Set this to request a round that also opens a connection and declares a queue. That round clears it."""
        self.failure = ""
        self._round_started_at = time.monotonic()
        self._longest_round_s = 0.0

    @property
    def longest_wait_s(self) -> float:
        """The longest wall time of a round, including the current one."""
        return max(self._longest_round_s, time.monotonic() - self._round_started_at)

    def stop(self) -> None:
        self._is_stopped.set()

    def run(self) -> None:
        try:
            self._run_rounds()
        except Exception as error:
            self.failure = self.failure or f"the bystander failed with {error!r:.150}"

    def _on_blocked(self, *_: object) -> None:
        self.failure = self.failure or "the bystander was blocked"

    def _run_rounds(self) -> None:
        login = self._cluster, self._cluster.names[0], (BYSTANDER, PASSWORD), BYSTANDER
        device = Device(BYSTANDER)
        device.client.username_pw_set(f"{BYSTANDER}:{BYSTANDER}", PASSWORD)
        with connect(*login) as connection, closing(device.connect(self._mqtt_port)):
            connection.add_on_connection_blocked_callback(self._on_blocked)
            device.subscribe("orders")
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("orders", durable=True)
            deliveries = channel.consume("orders")
            for number in count():
                self._round_started_at = time.monotonic()
                is_probe = self.is_probe_pending
                body = b"%d" % number
                channel.basic_publish("", "orders", body, mandatory=True)
                delivery, _, received = next(deliveries)
                channel.basic_ack(delivery.delivery_tag)
                assert device.publish("orders", body) == 0, "the MQTT message was rejected"
                assert [received, *device.payloads(1)] == [body, body], "another message was delivered"
                if is_probe:
                    with channel_on(*login) as new_channel:
                        new_channel.queue_declare("probe", durable=True)
                        new_channel.queue_delete("probe")
                    self.is_probe_pending = False
                self._longest_round_s = self.longest_wait_s
                connection.process_data_events(0)
                if self._is_stopped.wait(ROUND_INTERVAL_S):
                    return
