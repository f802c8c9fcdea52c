"""The MQTT clients of a run. The AMQP queue ``LEDGER`` also gets their data messages, ticks and wills."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE, get_replicated_queue, is_session_queue
from tests.sim.system.history.client import RecordingClient
from tests.sim.system.history.records import History
from tests.sim.system.history.workload import (
    LEDGER,
    TIMEOUTS_S,
    RecoveryError,
    Role,
    Workload,
)
from tests.sim.system.mqtt.client import Client, Profile, Socket
from tests.sim.system.mqtt.records import DATA, JOBS, LONG_EXPIRY_S, STATE, TICKS, WILLS, MqttHistory
from tests.sim.system.world import World

MQTT_PORT = 1900
MAX_DELAY_S = 2
"""The longest will delay, and the longest session expiry interval of a visitor."""
RECOVERY_TIMEOUT_S = 15.0
KINDS = (DATA, STATE, WILLS, JOBS)


class MqttWorkload(Workload):
    """Devices reconnect under the same client ID until the end. Visitors connect once."""

    def __init__(self, world: World, history: History) -> None:
        super().__init__(world, history, [Role.LEDGER])
        self.mqtt = MqttHistory()
        self._mqtt_clients: list[Client] = []
        self._devices: list[Client] = []
        self._drop_probability = self._rng.choice([0, 0.01, 0.04])
        self._mean_connection_s = self._rng.choice([1, 4])

    async def start(self) -> None:
        await self._retry(self._set_up, "declare the topology")
        # The first device keeps its session, so that the shared subscription never ends.
        for number, expiry_s in enumerate([LONG_EXPIRY_S] * 3 + [0]):
            kinds = self._rng.sample(KINDS, self._rng.randint(0, 3)) if number else KINDS
            device = self._create_client(f"device{number}", expiry_s, tuple(kinds))
            self._devices.append(device)
            self._spawn(self._run_device(device, reset_probability=0.15 if number == 2 else 0.0))
        self._spawn(self._publish_steadily())
        self._spawn(self._send_visitors())
        # The faults also aim at the leaders of these queues.
        self.queues += [RETAINED_QUEUE, *(get_replicated_queue(f"device{number}") for number in range(3))]

    async def _set_up(self, client: RecordingClient) -> None:
        await super()._set_up(client)
        for kind in (DATA, TICKS, WILLS):
            await client.call(m.QueueBind(LEDGER, "amq.topic", f"{kind}.*"))

    def send_extra_requests(self, node: str, *, count: int, within_s: float) -> None:
        # A fault follows after 3 to 8 ms, and the QoS 2 exchanges for one message take about 10 ms.
        for _ in range(2 * count):
            self._world.loop.call_later(self._rng.uniform(0, within_s + 0.003), self._publish_burst)

    async def stop(self) -> None:
        """Let the clients finish their exchanges, and wait for the wills and for the messages in flight."""
        self._is_running = False
        await self._await(
            lambda: [f"{item.profile.client_id} waits" for item in self._devices if item.is_waiting]
        )
        await asyncio.sleep(MAX_DELAY_S + 0.5)
        reader = self._create_client("reader", 0, (STATE,))
        await self._connect(reader, is_clean_start=True, timeout_s=RECOVERY_TIMEOUT_S)
        self._devices.append(reader)
        await self._await(lambda: ["the reader of the retained messages waits"] if reader.is_waiting else [])
        await self.await_silence()
        for client in self._mqtt_clients:
            if client.session is not None and client.is_connected:
                client.session.is_drained = True

    async def await_silence(self) -> None:
        """Return when no client has sent or received a packet for a while."""
        await asyncio.sleep(0.3)
        await self._await(
            lambda: ["packets still flow"] if self.mqtt.trace[-1][0] > self._world.loop.now - 0.3 else []
        )

    async def end_sessions(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()
            task.cancel()
        for client in self._mqtt_clients:
            client.disconnect()
        await asyncio.sleep(0.6)
        for device in self._devices:
            if device.profile.expiry_s:
                device.profile = replace(device.profile, expiry_s=0, kinds=())
                await self._connect(device, is_clean_start=True, timeout_s=RECOVERY_TIMEOUT_S)
                device.disconnect()

    async def find_leftovers(self) -> list[str]:
        """Return what remains of the ended sessions, after giving the nodes time to remove it."""
        with suppress(RecoveryError):
            await self._await(lambda: list(self._describe_leftovers()))
        return list(self._describe_leftovers())

    def _describe_leftovers(self) -> Iterator[str]:
        for name, node in self._world.nodes.items():
            vhost = node.service.metadata.state.vhosts["/"]
            state = {
                key: value for key, value in vars(vhost.mqtt).items() if key not in ("tries", "subscribed_at")
            }
            state |= {"connections": node.mqtt.on_superseded, "SUBSCRIBE": node.mqtt.pending_subscribes}
            state["bindings"] = [
                item for item in vhost.bindings_from("amq.topic") if item.destination != LEDGER
            ]
            for queue, info in vhost.queues.items():
                if is_session_queue(queue) and (replica := node.queues.replicas.get(info.group)) is not None:
                    state[f"messages in {queue}"] = replica.state.next_position - replica.state.settled.floor
            yield from (f"{name} has {key}: {value}" for key, value in state.items() if value)

    async def _await(self, find_problems: Callable[[], list[str]]) -> None:
        deadline = self._world.loop.now + RECOVERY_TIMEOUT_S
        while problems := find_problems():
            if self._world.loop.now > deadline:
                raise RecoveryError(f"{problems[0]} in a healthy cluster")
            await asyncio.sleep(0.1)

    def _create_client(self, client_id: str, expiry_s: int, kinds: tuple[str, ...]) -> Client:
        rng = self._rng
        is_v5 = rng.random() < 0.6 or 0 < expiry_s < LONG_EXPIRY_S
        qos = rng.choice([1, 2, 2, 2])
        receive_maximum = rng.choice([2, 100, 100])
        profile = Profile(client_id, is_v5, expiry_s, kinds, qos, receive_maximum, rng.random() < 0.5)
        self._mqtt_clients.append(Client(profile, self.mqtt, rng))
        return self._mqtt_clients[-1]

    async def _connect(self, client: Client, *, is_clean_start: bool, timeout_s: float) -> Socket | None:
        """Connect to any node. Return the connection if it was accepted."""
        index = self._rng.randrange(len(self._world.names))
        will_delay_s = self._rng.choice([None, 0, 0, 1, MAX_DELAY_S]) if self._is_running else None
        try:
            socket = await client.connect(
                self._world.names[index], MQTT_PORT + index, is_clean_start, will_delay_s
            )
        except ConnectionRefusedError:
            return None
        timer = self._world.loop.call_later(timeout_s, socket.close, "client timeout")
        await socket.answered.wait()
        timer.cancel()
        return socket if client.is_connected else None

    async def _run_device(self, device: Client, reset_probability: float) -> None:
        rng = self._rng
        loop = self._world.loop
        is_persistent = device.profile.expiry_s > 0
        needs_reset = False
        while True:
            timeout_s = rng.choice([0.3, 0.3, 1.0, *TIMEOUTS_S])
            # A node may still execute a CONNECT that the client has given up, which would end the next session.
            socket = await self._connect(
                device,
                is_clean_start=needs_reset or not is_persistent,
                timeout_s=max(TIMEOUTS_S) if needs_reset else timeout_s,
            )
            if socket is None:
                await asyncio.sleep(rng.uniform(0.05, 0.4))
                continue
            leave_at = loop.now + rng.expovariate(1 / self._mean_connection_s)
            while device.is_connected:
                device.drop_probability = self._drop_probability if self._is_running else 0
                is_stuck = device.is_waiting and loop.now > device.progress_at + timeout_s
                if self._is_running and (is_stuck or loop.now > leave_at):
                    self._publish_burst()
                    await asyncio.sleep(rng.uniform(0, 0.005))
                    rng.choice([device.disconnect, socket.close, lambda: None, lambda: None])()
                    break
                with suppress(TimeoutError):
                    await asyncio.wait_for(socket.closed.wait(), 0.1)
            needs_reset = device.profile.is_v5 and self._is_running and rng.random() < reset_probability
            if not device.is_connected:
                await asyncio.sleep(rng.choice([0, 0, 0.1, 0.7, 1.5]))

    async def _send_visitors(self) -> None:
        while self._is_running:
            self._spawn(self._visit(f"visitor{next(self._serials)}"))
            await asyncio.sleep(self._rng.uniform(0.2, 3))

    async def _visit(self, client_id: str) -> None:
        rng = self._rng
        visitor = self._create_client(
            client_id, rng.choice([0, 0, 1, MAX_DELAY_S]), tuple(rng.sample(KINDS, 2))
        )
        if socket := await self._connect(visitor, is_clean_start=True, timeout_s=rng.choice(TIMEOUTS_S)):
            await asyncio.sleep(rng.choice([0.002, rng.uniform(0, 2), rng.uniform(0, 10)]))
            if self._is_running:
                rng.choice([visitor.disconnect, socket.close])()

    async def _publish_steadily(self) -> None:
        while self._is_running:
            self._publish_burst()
            await asyncio.sleep(self._rng.uniform(0.1, 0.7) * self.publish_interval_s)

    def _publish_burst(self) -> None:
        rng = self._rng
        connected = [client for client in self._mqtt_clients if client.is_connected]
        for client in rng.sample(connected, min(2, len(connected))) if self._is_running else ():
            for _ in range(rng.randint(1, 3)):
                kind = rng.choice([DATA, DATA, DATA, STATE, STATE, JOBS, TICKS, TICKS])
                client.publish(kind, rng.choice({DATA: [1, 2, 2, 0], TICKS: [2]}.get(kind, [1, 2])))
