"""Two sites, the faults that they suffer, and the steps with which an operator changes their roles."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import product
from math import inf
from pathlib import Path

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.site import ROLLBACK_VHOST
from tests.sim.system.loop import SYNC_DURATION_S, Loop
from tests.sim.system.network import Network
from tests.sim.system.sites.ledger import Ledger, Property, SiteViolation, require
from tests.sim.system.sites.site import Contents, SiteWorld
from tests.sim.system.sites.workload import CONSUMED, KEPT, Workload
from tests.sim.system.world import PORT

MONITOR_INTERVAL_S = 0.09
WAIT_TIMEOUT_S = 45.0
ROUNDING_S = 0.001
"""The status rounds the recovery point to milliseconds."""

_log = logging.getLogger(__name__)


def stored_ids(contents: Contents) -> set[int]:
    return {message for messages in contents.values() for message in messages.values()}


class Pair:
    """``primary`` and ``standby`` swap when the operator has changed the roles."""

    def __init__(
        self, loop: Loop, network: Network, rng: random.Random, home: Path, node_counts: tuple[int, int]
    ) -> None:
        self.loop = loop
        self.network = network
        self.rng = rng
        self.sites = self.primary, self.standby = (
            SiteWorld(loop, network, rng, home / "A", node_counts[0], PORT),
            SiteWorld(loop, network, rng, home / "B", node_counts[1], PORT + 100),
        )
        for site in self.sites:
            site.wait_timeout_s = WAIT_TIMEOUT_S
        self.ledger = Ledger()
        self.workload = Workload(self.sites, self.ledger)
        self.max_lag_s: float | None = None
        self.steps: list[str] = []
        self.recovery_point_checks = 0
        self._cuts: dict[str, set[tuple[str, str]]] = {}

    def note(self, step: str) -> None:
        self.steps.append(f"{self.loop.now:8.3f} {step}")
        _log.info("%s", step)

    async def until(self, condition: Callable[[], bool], description: str) -> None:
        await self.primary.until(condition, description)

    async def wait(self, low_s: float, high_s: float) -> None:
        await asyncio.sleep(self.rng.uniform(low_s, high_s))

    async def boot(self) -> None:
        """Start both clusters, and the clients of the first."""
        for site in self.sites:
            site.power_on()
        await self.until(lambda: all(site.is_ready() for site in self.sites), "all nodes are ready")
        await self.workload.declare(self.primary)

    # -- faults ---------------------------------------------------------------------------------------

    def _set_cuts(self, cause: str, links: set[tuple[str, str]]) -> None:
        self._cuts[cause] = links
        self.network.set_one_way_cuts(set().union(*self._cuts.values()))

    def cut(self, cause: str = "scenario") -> None:
        """Drop the packets between the sites, in one or both directions. The connections stay open."""
        first, second = ([p.name for p in site.processes.values()] for site in self.sites)
        forward = set(product(first, second))
        backward = set(product(second, first))
        links = (
            self.rng.choice([forward, backward, forward | backward])
            if cause == "fault"
            else forward | backward
        )
        self.note(f"the link is cut ({cause})")
        self._set_cuts(cause, links)

    def heal(self, cause: str = "scenario") -> None:
        self.note(f"the network heals ({cause})")
        self._set_cuts(cause, set())

    def skip_time(self, seconds: float) -> None:
        """Advance all clocks, as if the running machines were suspended. No client may be running."""
        self.note(f"{seconds:g} s pass")
        self.loop.now += seconds

    async def crash(self, site: SiteWorld, name: str) -> None:
        """Kill a node or cut its power, and restart it."""
        if name in site.nodes:
            stop = self.rng.choice([site.kill, site.cut_power])
            self.note(f"{stop.__name__} {site}{name}")
            stop(name)
            await asyncio.sleep(self.rng.choice([0.0, 0.5, 3]))
            site.restart(name)

    async def _inject_fault(self) -> None:
        rng = self.rng
        site = rng.choice(self.sites)
        name = rng.choice(site.names)
        if site.coordinator is not None and rng.random() < 0.4:
            name = site.coordinator.local.me.name
        process = site.processes[name]
        duration_s = rng.choice([0.2, 1, 4])
        fault = rng.choice(["crash", "crash", "pause", "isolate", "slow disk", "cut", "reset"])
        if fault == "crash":
            await self.crash(site, name)
            return
        self.note(f"{fault} {process.name} for {duration_s} s")
        if fault == "pause":
            process.stopped = True
        elif fault == "isolate":
            others = [p.name for s in self.sites for p in s.processes.values() if p is not process]
            self._set_cuts("fault", {*product([process.name], others), *product(others, [process.name])})
        elif fault == "slow disk":
            process.sync_duration_s = duration_s / 10
        elif fault == "cut":
            self.cut("fault")
        else:
            self.network.reset_site_connections()
        await asyncio.sleep(duration_s)
        self.loop.resume(process)
        process.sync_duration_s = SYNC_DURATION_S
        self._set_cuts("fault", set())

    @asynccontextmanager
    async def faults(self) -> AsyncIterator[None]:
        """Inject random faults, one at a time, while the block runs."""
        is_running = True

        async def inject() -> None:
            while is_running:
                await self._inject_fault()
                await asyncio.sleep(self.rng.choice([0.1, 1, 3]))

        task = asyncio.create_task(inject())
        yield
        is_running = False
        await task

    # -- the operator ---------------------------------------------------------------------------------

    async def follow(self) -> None:
        self.note(f"{self.standby} follows {self.primary}, with a lag limit of {self.max_lag_s}")
        invitation = await self.primary.send(api.StandbyInvite(self.max_lag_s))
        await self.standby.send(api.StandbyFollow(invitation.invitation))
        await self.until(
            lambda: all(node.metadata.state.site.key for node in self.standby.nodes.values()),
            "all nodes follow",
        )
        self.workload.knows_second_site = True

    async def await_sync(self) -> None:
        """Wait until the standby has everything that was confirmed before this call."""
        started_at = self.loop.now
        deadline = self.primary.deadline()
        max_copied = 0
        while True:
            status = await self.standby.status()
            # With the smallest chunks on the slowest link, a base snapshot copies only 27 KB per second.
            if (copied := sum(queue.copied_messages for queue in status.progress.behind)) > max_copied:
                deadline = self.primary.deadline()
                max_copied = copied
            age_s = status.full_recovery_point_s
            if status.promotable and age_s is not None and age_s < self.loop.now - started_at:
                return
            require(self.loop.now < deadline, Property.PROGRESS, f"the standby does not catch up: {status}")
            await asyncio.sleep(0.2)

    async def switch_over(self, operators: int = 1) -> None:
        """Start a switchover on either site, again if it is refused or canceled, until the roles are reversed."""
        old = self.primary
        new = self.standby
        deadline = self.primary.deadline()
        await self.until(lambda: old.has_role("primary"), f"{old} is the primary")
        assert old.record is not None
        epoch = old.record.epoch
        refusals = [""]
        self.note(f"switchover from {old} in epoch {epoch}")

        async def operate() -> None:
            while not new.has_role("primary", epoch + 1):
                require(self.loop.now < deadline, Property.PROGRESS, f"no switchover: {refusals[-1]}")
                try:
                    await self.rng.choice(self.sites).try_send(api.StandbySwitchover(epoch))
                except ControlError as error:
                    refusals.append(error.text)
                await self.wait(0.2, 1)

        await asyncio.gather(*(operate() for _ in range(operators)))
        await self.until(lambda: old.has_role("standby", epoch + 1), f"{old} becomes the standby")
        self.primary = new
        self.standby = old
        self.note(f"{new} is the primary")

    async def promote(self) -> None:
        """Promote the standby, with force if it is incomplete, and record what its status has guaranteed."""
        site = self.standby
        asked_at = self.loop.now
        status = await site.status()
        age_s = status.full_recovery_point_s
        epoch = status.epoch + 1
        self.ledger.recovery_times[epoch] = -inf if age_s is None else asked_at - age_s - ROUNDING_S
        if status.promotion_wait_s is None:
            self.ledger.unfenced_epochs.add(epoch)
        self.note(f"promote {site} to epoch {epoch}: recovery point {age_s}, wait {status.promotion_wait_s}")
        await site.send(api.StandbyPromote(status.epoch, force=age_s is None))
        await self.until(lambda: site.has_role("primary", epoch), f"{site} becomes the primary")
        self.primary, self.standby = site, self.primary
        self.note(f"{site} is the primary")

    async def rejoin(self) -> None:
        """Save the stranded messages of the former primary, and make it the standby."""
        site = self.standby
        await self.until(lambda: site.has_role("fenced"), f"{site} is fenced")
        stranded = await site.send(api.StandbyStranded())
        contents = await site.await_contents()
        for queue in stranded:
            saved = [
                m for position, m in contents[queue.vhost, queue.name].items() if position >= queue.first
            ]
            require(len(saved) == queue.messages, Property.STATUS, f"{queue} has {len(saved)} such messages")
            for message in saved:
                self.ledger.messages[message].is_stranded = True
        count = sum(queue.messages for queue in stranded)
        self.note(f"{site} rejoins with {count} stranded messages")
        await site.send(api.StandbyRejoin(count))

    # -- checks ---------------------------------------------------------------------------------------

    async def monitor(self) -> None:
        """Check each standby as if it were promoted now, and note the messages that a switchover leaves."""
        while True:
            await asyncio.sleep(MONITOR_INTERVAL_S)
            for site, other in (self.sites, self.sites[::-1]):
                record = site.record
                if record is not None and record.role == "demoted" and (contents := site.contents()):
                    left = {(name, m) for (_, name), messages in contents.items() for m in messages.values()}
                    self.ledger.unsettled[record.epoch] = left
                elif record is not None and record.role == "primary":
                    self.ledger.unsettled.pop(record.epoch, None)  # The switchover was canceled.
                elif record is not None and record.role == "standby":
                    await self._check_recovery_point(site, self.rng.choice([site, site, other]), record.epoch)

    async def _check_recovery_point(self, standby: SiteWorld, reporter: SiteWorld, epoch: int) -> None:
        node = reporter.coordinator
        asked_at = self.loop.now
        if node is None or reporter.processes[node.local.me.name].stopped:
            return
        with suppress(ControlError):  # The node is starting.
            status = await reporter.try_send(api.StandbyStatus(), node.local.me.name)
            contents = standby.contents()
            # A standby that has missed a promotion can only speak of its own epoch.
            is_current = status.epoch == epoch >= max(self.ledger.recovery_times, default=0)
            if contents is not None and status.recovery_point_s is not None and is_current:
                self.recovery_point_checks += 1
                time = asked_at - status.recovery_point_s - ROUNDING_S
                progress = status.progress
                exceptions = [queue.name for queue in progress.behind if progress.behind_lag_s]
                self.ledger.check_recovery_point(stored_ids(contents), time, exceptions)
                if exceptions and reporter is standby:
                    self.ledger.check_recovery_point(stored_ids(contents), time - progress.behind_lag_s)

    async def compare(self) -> None:
        """Stop the clients, and wait until both sites have the same definitions and queue states."""
        await self.workload.stop()
        deadline = self.primary.deadline()
        while True:
            await asyncio.sleep(0.3)
            ours = self.primary.logical_state()
            theirs = self.standby.logical_state()
            if ours is not None and ours == theirs:
                return
            if self.loop.now > deadline:
                ours = ours or {}
                theirs = theirs or {}
                different = [key for key in sorted(ours | theirs) if ours.get(key) != theirs.get(key)]
                details = [
                    f"{key}: {ours.get(key)!s:.200} != {theirs.get(key)!s:.200}" for key in different[:4]
                ]
                raise SiteViolation(Property.CONVERGENCE, f"{details}; {await self.standby.status()}")

    async def drain(self) -> None:
        """Consume all messages that can be delivered, and check that each confirmed message is accounted for."""
        site = self.primary
        await site.send(api.ResumeQueue(name="paused"))
        self.workload.start_consumers([*CONSUMED, "paused"])

        def is_drained() -> bool:
            leaders = site.leaders()
            return leaders is not None and not any(
                replica.state.messages
                for (v, name), (_, replica) in leaders.items()
                if v == "/" and name not in KEPT
            )

        await self.until(is_drained, f"the queues of {site} are consumed")
        await self.workload.stop()
        stored = stored_ids(await site.await_contents())
        retained = {
            key: m for key, m in (await self.standby.await_contents()).items() if key[0] == ROLLBACK_VHOST
        }
        self.ledger.check_durability(stored | stored_ids(retained))
