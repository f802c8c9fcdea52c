"""The applications that use a cluster during its upgrade. They may lose their connections, and nothing else."""

from __future__ import annotations

import struct
import threading
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import count, cycle
from queue import Empty
from typing import Any, Final

from brokers.embedded.engine.config import DEFAULT_AMQP_PORT
from brokers.embedded.engine.control import api
from tests.bench.rawclient import RawClient
from tests.cluster.mqtt import Device, connected
from tests.cluster.traffic import Traffic
from tests.cluster.upgrade_sites import MQTT_PORT, Host, PairedSites, send, wait_for
from tests.timeouts import WAIT_TIMEOUT_S, until

PAUSE_S: Final = 0.25
"""The pause of a publisher after each confirm."""
TOPIC: Final = "readings"
CONNECTION_FORCED: Final = 320
_CONNECTION_CLOSE: Final = struct.pack(">HH", 10, 50)
_CHANNEL_CLOSE: Final = struct.pack(">HH", 20, 40)


class StrictClient(RawClient):
    """A client of a machine's node that adds to ``errors`` what an application could not fix by reconnecting."""

    def __init__(self, machine: Host, errors: list[str]) -> None:
        self._errors = errors
        with machine.inside():
            super().__init__(DEFAULT_AMQP_PORT)

    def frames(self) -> list[tuple[int, bytes]]:
        if self._pending_frames:  # They were checked when they arrived.
            return super().frames()
        frames = super().frames()
        for method in (payload for kind, payload in frames if kind == 1):
            is_forced = method.startswith(_CONNECTION_CLOSE + CONNECTION_FORCED.to_bytes(2))
            if method.startswith((_CONNECTION_CLOSE, _CHANNEL_CLOSE)) and not is_forced:
                self._errors.append(repr(method))
        return frames


class Clients:
    """Publishers on every machine, a consumer, a shovel, and MQTT sessions that stay offline until the end.

    The queue ``orders`` is consumed continuously. The queue ``ledger`` and the shovel's target ``forwarded`` retain
    their messages, so that the standby and the archive must have all of them.
    """

    def __init__(self, machines: Sequence[Host]) -> None:
        self._machines = machines
        self._errors: list[str] = []
        self._orders, self._ledger, self._outgoing = self._traffic = [
            Traffic(queue, lambda index: StrictClient(machines[index], self._errors))
            for queue in ("orders", "ledger", "outgoing")
        ]
        self._confirmed_readings: list[bytes] = []
        self._is_stopping = threading.Event()
        self._sensor = threading.Thread(target=self._publish_readings, daemon=True)

    def start(self) -> None:
        first = self._machines[0]
        client = StrictClient(first, self._errors)
        with closing(client.socket):
            for queue in ("orders", "ledger", "outgoing", "forwarded"):
                client.declare(queue)
        shovel = {
            "src-uri": "amqp://",
            "src-queue": "outgoing",
            "dest-uri": "amqp://",
            "dest-queue": "forwarded",
        }
        send(first, api.SetParameter(component="shovel", name="forwarder", value=shovel))
        for session in ("primary", "standby"):
            with first.inside(), connected(MQTT_PORT, session, TOPIC):
                pass
        for index, traffic in enumerate(self._traffic):
            traffic.window = 3
            traffic.publish([(index + offset) % 3 for offset in range(3)], pause=PAUSE_S)
        self._orders.consume([2, 1, 0])
        self._sensor.start()

    def _publish_readings(self) -> None:
        numbers = count()
        for machine in cycle(self._machines[::-1]):
            if self._is_stopping.wait(PAUSE_S):
                return
            with suppress(OSError), machine.inside(), closing(Device("sensor")) as device:
                # ``Device.connect`` would wait for a CONNACK that a stopping node never sends.
                device.client.connect("127.0.0.1", MQTT_PORT)
                device.client.loop_start()
                while device.disconnects.empty() and not self._is_stopping.wait(PAUSE_S):
                    self._publish_reading(device, b"%d" % next(numbers))

    def _publish_reading(self, device: Device, payload: bytes) -> None:
        device.client.publish(TOPIC, payload, qos=1)
        until(lambda: device.acks.qsize() or device.disconnects.qsize(), "the reading is acknowledged")
        if not device.acks.empty():
            if (reason := device.acks.get()).value:
                self._errors.append(f"PUBACK: {reason}")
            self._confirmed_readings.append(payload)

    def wait_for_progress(self) -> None:
        """Wait until every publisher has received another confirm, and the consumer another message."""
        records = [traffic.history.acked for traffic in self._traffic]
        for record in (*records, self._orders.history.deliveries, self._confirmed_readings):
            until(
                partial(lambda record, size: len(record) > size, record, len(record)), "the clients proceed"
            )

    def stop(self) -> None:
        self._is_stopping.set()
        for traffic in self._traffic:
            traffic.stop_publishing()
        self._orders.finish()
        if self._sensor.is_alive():
            self._sensor.join(WAIT_TIMEOUT_S)

    def check_history(self) -> None:
        """Check the deliveries from ``orders``, and that the clients have only had to reconnect."""
        self._orders.history.check()
        assert not self._errors
        for traffic in self._traffic:
            assert not traffic.history.problems
            assert not traffic.history.nacked, f"publishes to {traffic.queue} were rejected"
        assert any(traffic.history.reconnects for traffic in self._traffic), "no publisher has lost its node"

    def list_confirmed(self) -> dict[str, set[bytes]]:
        """Return the confirmed bodies that each retaining queue must have once the shovel has caught up."""
        return {
            queue: {struct.pack(">IQ", *key) for key in traffic.history.acked.copy()}
            for queue, traffic in (("ledger", self._ledger), ("forwarded", self._outgoing))
        }

    def wait_until_forwarded(self) -> None:
        wait_for(
            lambda: send(self._machines[0], api.GetQueue(name="outgoing")).messages == 0,
            "the shovel has emptied its source",
        )

    def check_guarantees(self, sites: PairedSites[Any]) -> None:
        """Stop the clients, and look for their confirmed messages on both sites and in the archive."""
        self.wait_for_progress()
        self.stop()
        self.check_history()
        self.wait_until_forwarded()
        archived = sites.recover(sites.wait_until_archived())
        for queue, confirmed in self.list_confirmed().items():
            assert_received(confirmed, archived[queue], f"{queue} in the archive")
        self.check_site(sites.first, "primary")
        sites.switch_over()
        self.check_site(sites.standby, "standby")

    def check_site(self, machine: Host, session: str) -> None:
        """Check that a site has every confirmed message. This consumes only the MQTT ``session``."""
        for queue, confirmed in self.list_confirmed().items():
            client = StrictClient(machine, self._errors)
            with closing(client.socket):
                client.consume(queue, prefetch=0)
                assert_received(confirmed, iter(client.receive, None), f"{queue} on {machine.address}")
        with machine.inside(), connected(MQTT_PORT, session) as device:
            assert device.has_session
            payloads = (bytes(device.receive().payload) for _ in count())
            assert_received(set(self._confirmed_readings), payloads, f"the MQTT session on {machine.address}")


def assert_received(confirmed: set[bytes], bodies: Iterable[bytes], subject: str) -> None:
    """Read ``bodies`` until all ``confirmed`` ones have arrived. Fail if they end or time out before that."""
    assert confirmed, f"nothing was confirmed for {subject}"
    missing = set(confirmed)
    with suppress(TimeoutError, Empty):
        for body in bodies:
            missing.discard(body)
            if not missing:
                return
    raise AssertionError(f"{subject} lacks {len(missing)} of {len(confirmed)} confirmed messages")
