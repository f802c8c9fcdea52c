"""Run one seed of the swarm workload on two sites."""

from __future__ import annotations

import asyncio
import logging
import random
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from types import SimpleNamespace

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.site import ROLLBACK_VHOST
from brokers.embedded.engine.links import host
from brokers.embedded.engine.node.cluster import replication
from tests.sim.system.faults import FAULTS, FaultInjector
from tests.sim.system.loop import Loop
from tests.sim.system.machine import patch_attributes
from tests.sim.system.network import Network
from tests.sim.system.site_swarm.checker import SiteChecker, Term, list_copies
from tests.sim.system.site_swarm.operator import COMMANDS, Operator
from tests.sim.system.site_swarm.workload import SiteWorkload
from tests.sim.system.sites.ledger import Property, SiteViolation, require
from tests.sim.system.sites.pair import ROUNDING_S, Pair, stored_ids
from tests.sim.system.sites.site import SiteWorld
from tests.sim.system.swarm.topology import SCHEDULING_FEATURES, Topology
from tests.sim.system.world import PORT, Violation

SITE_FAULTS = ("site-outage", "rollback")
SITE_FEATURES = (*[*COMMANDS][:-2], *SITE_FAULTS, "link-cut", "lag-limit", "queue-churn")
OMITTED_FEATURES = {
    "disk-damage",
    "move",
    "drain-on-full-disks",
    "many-queues",
    "due-header",
    *SCHEDULING_FEATURES,
}
THREE_NODE_SHARE = 0.1
FAULT_TIME_FACTOR = 4
"""Changes of the roles need this multiple of the swarm's time with faults."""
WAIT_TIMEOUT_S = 45.0
SEGMENT_BYTES = 256 << 10


class SiteRun:
    def __init__(
        self,
        loop: Loop,
        network: Network,
        rng: random.Random,
        home: Path,
        features: set[str],
        nodes: int | None,
    ) -> None:
        patch_attributes(host, {"socket": SimpleNamespace(socketpair=network.create_pair)})
        # The snapshots of both sites' many small changes would fill small segments all the time.
        settings = replace(replication.LOG_SETTINGS, segment_bytes=SEGMENT_BYTES, open_segments=64)
        patch_attributes(replication, {"LOG_SETTINGS": settings})
        counts = [3 if rng.random() < THREE_NODE_SHARE else 1 for _ in range(2)]
        network.site_round_trip_s = rng.choice([0.001, 0.01, 0.05, 0.15])
        self._pair = pair = Pair(loop, network, rng, home, (nodes or counts[0], nodes or counts[1]))
        self._features = features = features - OMITTED_FEATURES
        self._topology = Topology(features, rng)
        self._checker = SiteChecker(loop)
        self._workload = SiteWorkload(pair, features, self._topology, self._checker)
        self._operator = Operator(pair, features, self._checker, self._workload)
        self._reader = SiteWorld(loop, network, rng, home / "C", 1, PORT + 200)
        """A third cluster, whose shovel copies the stream."""
        self._reader.identify = pair.primary.identify
        self._reader.environment = {"MQ_MQTT_PORT": "0", "MQ_STOMP_PORT": "0"}
        offset_s = 0 if "set-clock" in features else rng.choice([-3600, 0, 0, 2, 3600])
        for process in pair.standby.processes.values():
            process.clock_offset_s = offset_s
        for site in (*pair.sites, self._reader):
            site.errors = pair.primary.errors
            site.wait_timeout_s = WAIT_TIMEOUT_S

    def execute(self, seed: int, seconds: float, *, prints_history: bool) -> list[str]:
        """Run the seed, print its result, and return the violated properties."""
        pair = self._pair
        checker = self._checker
        findings = {}
        logging.getLogger("brokers").addHandler(pair.primary.errors)
        try:
            pair.loop.run(self._simulate(seconds * FAULT_TIME_FACTOR))
        except SiteViolation as error:
            findings[str(error.property)] = str(error)
        except Exception as error:
            is_timeout = isinstance(error, Violation) and not error.__cause__
            findings["progress" if is_timeout else "errors"] = traceback.format_exc(limit=-4)
        findings |= dict(checker.check(self._topology.queues))
        if pair.primary.errors.messages:
            findings["errors"] = pair.primary.errors.messages[0]
        print(
            f"seed {seed}: {'+'.join(str(len(site.names)) for site in pair.sites)} nodes, {pair.loop.now:.3f} s,"
            f" {sum(m.confirmed < inf for m in checker.messages)} confirmed,"
            f" {len({*checker.terms.values()})} terms, {len(checker.stranded)} stranded,"
            f" {pair.recovery_point_checks} recovery points, network checksum {pair.network.checksum:08x}:"
            f" {'VIOLATED ' + ' '.join(sorted(findings)) if findings else 'passed'}"
        )
        if findings or prints_history:
            queues = [f"{queue.name}: {queue.arguments}" for queue in self._topology.queues]
            lines = *findings.values(), " ".join(sorted(self._features)), *queues, *pair.steps
            print(*(f"  {line}" for line in lines), sep="\n")
        return list(findings)

    async def _simulate(self, seconds: float) -> None:
        pair = self._pair
        workload = self._workload
        operator = self._operator
        for site in pair.sites:
            site.power_on()
        await pair.until(lambda: all(site.is_ready() for site in pair.sites), "all nodes are ready")
        await workload.declare()
        await workload.start(partial(asyncio.sleep, 1))
        workload.start_probes()
        if "streams" in self._features:
            await self._start_reader()
        await pair.wait(0, 1)
        await operator.run("invite", pair.primary)
        with suppress(TimeoutError):  # With small thresholds, the clients can outrun the first sync.
            async with asyncio.timeout(pair.rng.choice([0, 4, 4, 4, 4])):
                await pair.await_sync()
                await pair.wait(0, 1.5)
        monitor = asyncio.create_task(self._repeat(self._check_sites, 0.3, inf))
        monitor.add_done_callback(asyncio.Task.result)
        end = pair.loop.now + seconds
        steps = [(operator.run_any_command, 2), (operator.run_any_command, 2), (self._inject_fault, 3)]
        if "link-cut" in self._features:
            steps.append((partial(self._cut_link, end), 4))
        await asyncio.gather(*(self._repeat(*step, end) for step in steps))
        pair.network.heal()
        await self._finish()

    async def _repeat(self, step: Callable[[], Awaitable[None]], max_pause_s: float, end: float) -> None:
        while True:
            await self._pair.wait(0, max_pause_s)
            if self._pair.loop.now > end:
                return
            await step()

    async def _start_reader(self) -> None:
        uris = [f"amqp://127.0.0.1:{node.amqp}" for site in self._pair.sites for node in site.config.nodes]
        value = {"src-uri": uris, "src-queue": "stream", "src-predeclared": True, "reconnect-delay": 1}
        value |= {
            "src-consumer-args": {"x-stream-offset": "first"},
            "dest-uri": "amqp://",
            "dest-queue": "copy",
        }
        self._reader.power_on()
        await self._reader.send(api.SetParameter(component="shovel", name="reader", value=value))

    async def _cut_link(self, end: float) -> None:
        if self._pair.rng.random() < 0.3:
            self._pair.network.reset_site_connections()
        self._pair.cut("fault")
        await asyncio.sleep(min(self._pair.rng.uniform(0.5, 8), end + 2 - self._pair.loop.now))
        self._pair.heal("fault")

    async def _inject_fault(self) -> None:
        pair = self._pair
        site = self._pair.rng.choice(self._pair.sites)
        injector = FaultInjector(site, [queue.name for queue in self._topology.ordinary], self._features)
        injector.history = self._checker.faults

        async def lose_site(_: str) -> None:
            site.power_off()
            await pair.wait(1, 6)
            site.power_on()

        injector.external = {"site-outage": lose_site, "rollback": lambda _: self._operator.roll_back(site)}
        if faults := [
            f for f in (*FAULTS, *SITE_FAULTS) if f in injector.features | {*SITE_FAULTS} & self._features
        ]:
            async with self._operator.machines:
                pair.note(f"{(fault := pair.rng.choice(faults))} on {site}")
                await injector.inject(fault)
                await pair.until(site.is_ready, f"{site} is back")

    async def _check_sites(self) -> None:
        pair = self._pair
        checker = self._checker
        asked_at = self._pair.loop.now
        checker.check_one_active_site()
        standby, other = sorted(pair.sites, key=lambda site: not site.has_role("standby"))
        with suppress(ControlError, TimeoutError):
            async with asyncio.timeout(1):
                status = await pair.rng.choice([standby, standby, other]).try_send(api.StandbyStatus())
            record = standby.record
            contents = standby.contents()
            progress = status.progress
            is_following = record is not None and (record.role, record.epoch) == ("standby", status.epoch)
            if is_following and status.recovery_point_s is not None and contents is not None:
                pair.recovery_point_checks += 1
                time = asked_at - status.recovery_point_s - ROUNDING_S
                term = Term(other.site, status.epoch, other.config.cluster_id)
                checker.check_recovery_point(list_copies(contents), time - progress.behind_lag_s, term, ())
                if progress.behind_lag_s:
                    exceptions = [queue.name for queue in progress.behind]
                    checker.check_recovery_point(list_copies(contents), time, term, exceptions)

    async def _finish(self) -> None:
        """Restore the pair, and check that the clients drain the queues and that the sites become equal."""
        pair = self._pair
        workload = self._workload
        workload.is_running = workload.is_stuck = False
        await self._operator.restore_pair()
        await pair.await_sync()
        await self._operator.restore_pair()  # A switchover may still have been starting.
        await asyncio.gather(*workload.producers)
        for queue in self._topology.ordinary:
            await pair.primary.send(api.ResumeQueue(name=queue.name))
        names = {queue.name for queue in self._topology.ordinary}

        def count_messages() -> float:
            leaders = pair.primary.leaders()
            return inf if leaders is None else sum(leaders["/", name][1].state.messages for name in names)

        def has_shrunk() -> bool:
            return count_messages() < backlog

        # One consumer of a queue with message groups can need more than one timeout for a burst.
        backlog = inf
        while backlog := min(backlog, count_messages()):
            await pair.until(has_shrunk, "the queues are consumed")
        workload.is_consuming = False
        await asyncio.gather(*workload.consumers)
        await pair.compare()
        contents = await self._operator.read_sites()
        retained = {
            key: messages for key, messages in contents[pair.standby].items() if key[0] == ROLLBACK_VHOST
        }
        self._checker.check_durability(list_copies(contents[pair.primary], retained))
        self._checker.check_one_active_site()
        if "streams" in self._features:
            await self._check_reader({*contents[pair.primary]["/", "stream"].values()})

    async def _check_reader(self, stream: set[int]) -> None:
        deadline = self._reader.deadline()
        # A message with a TTL expires in the shovel's destination.
        expected = {message for message in stream if self._checker.messages[message].ttl_ms == inf}
        while skipped := expected - stored_ids(await self._reader.await_contents()):
            is_in_time = self._pair.loop.now < deadline
            require(is_in_time, Property.STREAM, f"the shovel has skipped {sorted(skipped)}")
            await asyncio.sleep(0.5)
