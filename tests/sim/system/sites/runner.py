"""Run one seed of the sites workload."""

from __future__ import annotations

import asyncio
import logging
import random
import traceback
import uuid
from dataclasses import dataclass
from math import inf
from pathlib import Path

from tests.sim.system.loop import Loop
from tests.sim.system.machine import patch_attributes
from tests.sim.system.network import Network
from tests.sim.system.sites.ledger import Property, SiteViolation, require
from tests.sim.system.sites.pair import Pair
from tests.sim.system.sites.scenarios import NEEDS_THREE_NODES, SCENARIOS
from tests.sim.system.world import ErrorCollector, Violation

ONLY_BY_NAME = ("owed-dead-letters",)
"""Drawing these scenarios too would change what the recorded regression seeds run."""
THREE_NODE_SHARE = 0.35
"""A site with three nodes costs about four times as much CPU time."""


@dataclass(frozen=True)
class Options:
    nodes: int | None = None
    scenario: str | None = None
    round_trip_ms: float | None = None
    prints_history: bool = False


async def _simulate(pair: Pair, scenario: str) -> None:
    errors = pair.primary.errors = pair.standby.errors = ErrorCollector()
    logging.getLogger("brokers").addHandler(errors)
    await pair.boot()
    monitor = asyncio.create_task(pair.monitor())
    monitor.add_done_callback(lambda task: task.result())
    await SCENARIOS[scenario](pair)
    await pair.await_sync()
    await pair.wait(0.5, 1.5)
    await pair.compare()
    await pair.drain()
    await pair.compare()
    require(not errors.messages, Property.ERRORS, "\n".join(errors.messages[:3]))
    require(pair.recovery_point_checks, Property.STATUS, "the recovery point was never checked")


def run_seed(
    loop: Loop, network: Network, rng: random.Random, options: Options, seed: int, home: Path
) -> list[str]:
    """Run one seed, print its result, and return the violated properties."""
    patch_attributes(uuid, {"uuid4": lambda: uuid.UUID(int=rng.getrandbits(128))})  # The cluster IDs.
    # Everything is drawn even if an option overrides it, so that the option reproduces the run.
    drawn = rng.choice([*(name for name in SCENARIOS if name not in ONLY_BY_NAME), "mixed", "mixed", "mixed"])
    scenario = options.scenario or drawn
    counts = [3 if rng.random() < THREE_NODE_SHARE else 1 for _ in range(2)]
    nodes = 3 if scenario in NEEDS_THREE_NODES else options.nodes or counts[0], options.nodes or counts[1]
    round_trip_ms = rng.choice([1, 10, 50, 50, 150])
    network.site_round_trip_s = (options.round_trip_ms or round_trip_ms) / 1000
    pair = Pair(loop, network, rng, home, nodes)
    pair.max_lag_s = rng.choice([None, None, 2.0, 4.0])
    offset_s = rng.choice([-3600, 3600] if scenario == "skewed-clocks" else [-3600, 0, 0, 2, 3600])
    for process in pair.standby.processes.values():
        process.clock_offset_s = offset_s
    violated = []
    outcome = "passed"
    try:
        loop.run(_simulate(pair, scenario))
    except Exception as error:
        default = Property.PROGRESS if isinstance(error, Violation) else Property.ERRORS
        violated = [str(error.property if isinstance(error, SiteViolation) else default)]
        details = (
            error
            if isinstance(error, Violation) and " failed: " not in str(error)
            else traceback.format_exc()
        )
        outcome = "\n  ".join([f"VIOLATED {violated[0]}: {details}", *pair.primary.errors.messages[:1]])
    messages = pair.ledger.messages
    print(
        f"seed {seed}: {scenario}, {nodes[0]}+{nodes[1]} nodes, {network.site_round_trip_s * 1000:g} ms,"
        f" clock {offset_s:+} s, {loop.now:.3f} s, {sum(m.confirmed_at < inf for m in messages)} confirmed,"
        f" {sum(m.is_stranded for m in messages)} stranded: {outcome}"
    )
    if violated or options.prints_history:
        print(*(f"    {step}" for step in pair.steps), sep="\n")
    return violated
