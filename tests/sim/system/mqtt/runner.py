"""Run one seed of the MQTT workload."""

from __future__ import annotations

import asyncio
import logging
import os
import random
from math import inf
from pathlib import Path

from tests.sim.system.history import nemesis
from tests.sim.system.history.nemesis import Nemesis, Scenario
from tests.sim.system.history.records import History
from tests.sim.system.history.runner import FIVE_NODE_SHARE, LATE_REQUEUE_S, Options, TracebackCollector
from tests.sim.system.history.workload import FLOODED, LEDGER, RecoveryError
from tests.sim.system.loop import Loop
from tests.sim.system.mqtt.checker import Checker, Property, Violation
from tests.sim.system.mqtt.workload import MQTT_PORT, MqttWorkload
from tests.sim.system.network import Network
from tests.sim.system.world import Violation as WorldViolation
from tests.sim.system.world import World

SCENARIOS = {
    **nemesis.SCENARIOS,
    "crashes": Scenario(Nemesis.crashes, 25, publish_interval_s=1.0),
    "no-faults": Scenario(lambda nemesis: asyncio.sleep(5), 12, publish_interval_s=0.5),
}


async def _simulate(
    world: World, history: History, workload: MqttWorkload, scenario: Scenario
) -> list[Violation]:
    faults = Nemesis(world, history, workload)
    for name in world.names:
        world.start(name)
    await world.until(world.is_ready, "all nodes serve clients")
    await workload.start()
    await asyncio.sleep(world.rng.uniform(0.3, 2))
    await scenario.inject(faults)
    await faults.recover()
    await asyncio.sleep(1)
    await workload.stop()
    if any(violation.property is Property.DURABILITY for violation in _check_sessions(history, workload)):
        await asyncio.sleep(LATE_REQUEUE_S)  # A message is not lost if it only waits to be requeued.
        await workload.await_silence()
    await workload.end_sessions()
    leftovers = await workload.find_leftovers()
    await workload.drain()
    ledger = [item.message for item in history.deliveries if item.request.queue == LEDGER]
    violations = list(Checker(workload.mqtt, ledger, history.schedule).check())
    return violations + [Violation(Property.LEFTOVERS, text) for text in leftovers]


def _check_sessions(history: History, workload: MqttWorkload) -> list[Violation]:
    """Check the history before the AMQP queue is read, as if that had all acknowledged messages."""
    ledger = [message.id for message in workload.mqtt.messages if message.acked < inf]
    return list(Checker(workload.mqtt, ledger, history.schedule).check())


def run_seed(
    loop: Loop, network: Network, rng: random.Random, options: Options, seed: int, home: Path
) -> list[str]:
    """Run one seed, print its result, and return the violated properties."""
    names = [name for name, item in SCENARIOS.items() if options.nodes != 3 or not item.needs_five_nodes]
    drawn = rng.choices(names, [SCENARIOS[name].weight for name in names])[0]
    scenario = SCENARIOS[name := options.scenario or drawn]
    has_five_nodes = rng.random() < FIVE_NODE_SHARE or scenario.needs_five_nodes
    os.environ["MQ_MQTT_PORT"] = str(MQTT_PORT)
    os.environ["MQ_MQTT_PREFETCH"] = str(rng.choice([2, 8, 128]))
    world = World(loop, network, rng, home, 0, options.nodes or (5 if has_five_nodes else 3))
    history = History(world.names)
    workload = MqttWorkload(world, history)
    workload.publish_interval_s = scenario.publish_interval_s
    workload.replica_counts = {LEDGER: 3, FLOODED: 3}
    if scenario.inject is Nemesis.unavailable_queue:
        workload.queues += [FLOODED]
    collector = TracebackCollector()
    logging.getLogger("brokers").addHandler(collector)
    try:
        violations = loop.run(_simulate(world, history, workload, scenario))
    except (RecoveryError, WorldViolation) as error:
        violations = [Violation(Property.RECOVERY, str(error))]
    violations += [Violation(Property.RECOVERY, text) for text in collector.tracebacks]
    violations = [violation for violation in violations if options.only in (None, violation.property)]

    mqtt = workload.mqtt
    firsts = dict(reversed(violations))
    outcome = f"VIOLATED {' '.join(sorted(firsts))}" if firsts else "passed"
    lines = [
        f"seed {seed}: {name}, {len(world.names)} nodes, {len(mqtt.connections)} connections,"
        f" {len(mqtt.messages)} messages, {sum(len(session.arrivals) for session in mqtt.sessions)} deliveries,"
        f" network checksum {network.checksum:08x}: {outcome}",
        *(f"  {violated}: {summary}" for violated, summary in sorted(firsts.items())),
    ]
    if violations or options.prints_history:
        lines += ["  fault schedule:", *(f"    {faults}" for faults in history.schedule)]
    if options.prints_history:
        lines += ["  packets (time, client ID, connection, node):"]
        lines += [f"    {time:8.4f} {client_id} {text}" for time, client_id, text in mqtt.trace]
    print("\n".join(lines))
    return list(firsts)
