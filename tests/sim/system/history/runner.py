"""Run one seed of the history workload."""

from __future__ import annotations

import asyncio
import logging
import random
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from zlib import crc32

from tests.sim.system.history import checker
from tests.sim.system.history.checker import Property, Violation
from tests.sim.system.history.nemesis import SCENARIOS, Nemesis
from tests.sim.system.history.records import Connection, Delivery, History, Outcome
from tests.sim.system.history.workload import FLOODED, LEDGER, PROBE, RecoveryError, Role, Workload
from tests.sim.system.loop import Loop
from tests.sim.system.network import Network
from tests.sim.system.world import Violation as WorldViolation
from tests.sim.system.world import World

FIVE_NODE_SHARE = 0.2
"""Five nodes cost more than twice as much CPU time as three. Two scenarios always use five."""
LATE_REQUEUE_S = 5.0
MAX_EVIDENCE_LINES = 25
ROLES_WITH_GRANTS = frozenset({Role.EXCLUSIVE, Role.SINGLE_ACTIVE, Role.TRANSIENT})


@dataclass(frozen=True)
class Options:
    nodes: int | None = None
    scenario: str | None = None
    only: str | None = None
    prints_history: bool = False


class TracebackCollector(logging.Handler):
    """Collects exceptions that nodes log. Errors without a traceback are expected under faults."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.tracebacks: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            self.tracebacks.append(self.format(record))


class Run:
    """One seed. The seed determines the scenario, the number of nodes and the client roles."""

    def __init__(
        self, loop: Loop, network: Network, rng: random.Random, home: Path, options: Options
    ) -> None:
        names = [name for name, s in SCENARIOS.items() if options.nodes != 3 or not s.needs_five_nodes]
        drawn = rng.choices(names, [SCENARIOS[name].weight for name in names])[0]
        self.scenario_name = options.scenario or drawn
        self._scenario = scenario = SCENARIOS[self.scenario_name]
        has_five_nodes = rng.random() < FIVE_NODE_SHARE or scenario.needs_five_nodes
        self._world = World(loop, network, rng, home, 0, options.nodes or (5 if has_five_nodes else 3))
        optional = [role for role in Role if role is not Role.PROBE and role not in scenario.required_roles]
        roles = [*scenario.required_roles, *rng.sample(optional, scenario.extra_roles)]
        self.history = History(self._world.names)
        self.workload = Workload(self._world, self.history, roles)
        self.workload.publish_interval_s = scenario.publish_interval_s
        self.workload.replica_counts = {LEDGER: 3, FLOODED: 3}
        if scenario.inject is Nemesis.unavailable_queue:
            self.workload.queues.append(FLOODED)
            self.workload.replica_counts[PROBE] = 5
        self._nemesis = Nemesis(self._world, self.history, self.workload)

    def execute(self) -> list[Violation]:
        collector = TracebackCollector()
        logging.getLogger("brokers").addHandler(collector)
        try:
            violations = self._world.loop.run(self._simulate())
        except (RecoveryError, WorldViolation) as error:
            violations = [Violation(Property.RECOVERY, str(error))]
        return violations + [Violation(Property.RECOVERY, text) for text in collector.tracebacks]

    async def _simulate(self) -> list[Violation]:
        world = self._world
        workload = self.workload
        for name in world.names:
            world.start(name)
        await world.until(world.is_ready, "all nodes serve clients")
        await workload.start()
        if Role.PROBE in workload.roles:
            self.history.probe_queue = PROBE
            self.history.probe_replicas = frozenset(self._nemesis.replicas(PROBE))
        await asyncio.sleep(world.rng.uniform(1, 1.6))
        await self._scenario.inject(self._nemesis)
        await self._nemesis.recover()
        has_grants = not ROLES_WITH_GRANTS.isdisjoint(workload.roles)
        await asyncio.sleep(checker.REVALIDATION_LIMIT_S + 0.3 if has_grants else 1.0)
        await workload.stop()
        await workload.drain()
        if checker.check(self.history):
            # A message is not lost if it only waits to be requeued.
            await asyncio.sleep(LATE_REQUEUE_S)
            await workload.drain()
        return checker.check(self.history)


def _format_events(events: Sequence[checker.Evidence]) -> list[str]:
    def start(event: checker.Evidence) -> float:
        if isinstance(event, Connection):
            return event.opened
        return event.time if isinstance(event, Delivery) else event.start

    return [f"    {event}" for event in sorted(dict.fromkeys(events), key=start)]


def _report(seed: int, run: Run, violations: Sequence[Violation], options: Options) -> Iterator[str]:
    history = run.history
    events = _format_events([*history.connections, *history.operations, *history.deliveries])
    outcomes = ", ".join(f"{sum(op.outcome is o for op in history.operations)} {o}" for o in Outcome)
    by_property: dict[Property, list[Violation]] = defaultdict(list)
    for violation in violations:
        by_property[violation.property].append(violation)
    yield (
        f"seed {seed}: {run.scenario_name}, {len(history.nodes)} nodes, roles {'+'.join(run.workload.roles)},"
        f" {outcomes}, digest {crc32(''.join(events).encode()):08x}:"
        f" {'VIOLATED ' + ' '.join(by_property) if violations else 'passed'}"
    )
    for name, (first, *others) in by_property.items():
        yield f"  {name}: {first.summary}" + (f" (and {len(others)} more)" if others else "")
        yield from _format_events(first.evidence[:MAX_EVIDENCE_LINES])
    if violations or options.prints_history:
        yield "  fault schedule:"
        yield from (f"    {faults}" for faults in history.schedule)
    if options.prints_history:
        yield "  history (start, end, node, connection, event):"
        yield from events


def run_seed(
    loop: Loop, network: Network, rng: random.Random, options: Options, seed: int, home: Path
) -> list[str]:
    """Run one seed, print its result, and return the violated properties."""
    run = Run(loop, network, rng, home, options)
    violations = [v for v in run.execute() if options.only in (None, v.property)]
    sys.stdout.write("".join(f"{line}\n" for line in _report(seed, run, violations, options)))
    return [violation.property for violation in violations]
