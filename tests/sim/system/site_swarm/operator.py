"""Runs standby commands and destroys disks, and tells the checker which risks it has accepted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from itertools import product

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from tests.sim.system.clients import Client, ConnectionClosed
from tests.sim.system.faults import Period
from tests.sim.system.site_swarm.checker import SiteChecker, list_copies
from tests.sim.system.site_swarm.workload import SiteWorkload
from tests.sim.system.sites.ledger import Property, require
from tests.sim.system.sites.pair import Pair
from tests.sim.system.sites.scenarios import ROLLBACK_ERROR
from tests.sim.system.sites.site import Contents, SiteWorld

COMMANDS = {
    "switchover": "primary",
    "promote": "standby",
    "force-promote": "standby",
    "max-lag": "primary",
    "continue-alone": "primary",
    "detach": "primary",
    "replace-standby": "primary",
    "invite": "primary",
    "rejoin": "fenced",
}
"""The role of the site on which an operator usually runs each command."""
WEIGHTS = {"rejoin": 3.0} | dict.fromkeys(
    ("continue-alone", "detach", "replace-standby", "force-promote"), 0.3
)
"""The commands that end the guarantees or the pair are rare."""
NO_PRIMARY_TIMEOUT_S = 5.0


class Operator:
    def __init__(
        self, pair: Pair, features: Collection[str], checker: SiteChecker, workload: SiteWorkload
    ) -> None:
        self._pair = pair
        self._rng = pair.rng
        self._loop = pair.loop
        self._checker = checker
        self._workload = workload
        self._commands = [name for name in COMMANDS if name in features or name in ("invite", "rejoin")]
        self._limits = [2.0, 2.0, 4.0] if "lag-limit" in features else [None]
        self.machines = asyncio.Lock()
        """Held by a fault, and while a site is replaced."""

    def _get_other(self, site: SiteWorld) -> SiteWorld:
        return self._pair.sites[site is self._pair.sites[0]]

    async def run_any_command(self) -> None:
        choices = [*product(self._commands, self._pair.sites)]
        weights = [
            (1 if site.has_role(COMMANDS[name]) else 0.03) * WEIGHTS.get(name, 1) for name, site in choices
        ]
        await self.run(*self._rng.choices(choices, weights)[0])

    async def run(self, name: str, site: SiteWorld) -> None:
        period = Period(f"{name} on {site}", self._loop.now)
        self._checker.faults.append(period)
        try:
            result = await getattr(self, f"_{name.replace('-', '_')}")(site)
        except ControlError as error:
            result = f"refused: {error.text}"
        period.end = self._loop.now
        self._pair.note(f"{period}: {result or 'done'}")

    def _fork(self) -> None:
        self._checker.is_forked = True
        self._pair.primary.errors.expected.add(ROLLBACK_ERROR)

    def _accept_two_active_sites(self, epoch: int) -> None:
        self._checker.unfenced_epoch = max(self._checker.unfenced_epoch, epoch)

    # -- commands -------------------------------------------------------------------------------------

    async def _invite(self, site: SiteWorld) -> None:
        invitation = await site.try_send(api.StandbyInvite(self._rng.choice(self._limits)))
        await self._get_other(site).try_send(api.StandbyFollow(invitation.invitation))

    async def _replace_standby(self, site: SiteWorld) -> None:
        async with self.machines:
            if site.has_role("primary", self._workload.get_first_epoch(site)):
                async with self._destroy(other := self._get_other(site)):
                    other.erase_disks()
                with suppress(ControlError):  # No site can rely on the lag limit any more.
                    await site.try_send(api.StandbyContinueAlone())
        await self._invite(site)

    async def _detach(self, site: SiteWorld) -> None:
        await site.try_send(api.StandbyDetach())

    async def _max_lag(self, site: SiteWorld) -> str:
        await site.try_send(api.StandbySetMaxLag(limit_s := self._rng.choice([None, 2.0, 2.5, 3.0, 6.0])))
        return str(limit_s)

    async def _continue_alone(self, site: SiteWorld) -> None:
        self._accept_two_active_sites((await site.try_send(api.StandbyStatus())).epoch)
        await site.try_send(api.StandbyContinueAlone())

    async def _switchover(self, site: SiteWorld) -> None:
        await site.try_send(api.StandbySwitchover((await site.try_send(api.StandbyStatus())).epoch))

    async def _promote(self, site: SiteWorld, *, force: bool = False) -> str:
        status = await site.try_send(api.StandbyStatus())
        if status.role != "primary" and (force or status.promotable):
            self._fork()
            if not status.promotable and self._workload.declared_terms is None:
                self._workload.declared_terms = set()
            if status.promotion_wait_s is None:  # The plan warns of two active sites.
                self._accept_two_active_sites(status.epoch + 1 if status.role == "demoted" else status.epoch)
        await site.try_send(
            api.StandbyPromote(status.epoch, force, needs_lease=status.promotion_wait_s is not None)
        )
        return f"it was {status.role} in epoch {status.epoch}, and waits {status.promotion_wait_s} s"

    async def _force_promote(self, site: SiteWorld) -> str:
        return await self._promote(site, force=True)

    async def _rejoin(self, site: SiteWorld) -> str:
        queues = await site.try_send(api.StandbyStranded())
        contents = site.contents()
        if contents is None or not site.has_role("fenced"):
            return "the stranded messages cannot be saved"
        saved = [
            (queue, message)
            for queue in queues
            for position, message in contents.get((queue.vhost, queue.name), {}).items()
            if position >= queue.first
        ]
        self._checker.stranded |= {(queue.name, message) for queue, message in saved}
        await site.try_send(api.StandbyRejoin(len(saved)))
        with suppress(ConnectionClosed):  # The backup would still have the messages.
            client = await self._workload.connect_to(self._get_other(site), Client)
            for queue, message in saved:
                if queue.kind == "queue" and message >= 0:
                    client.publish(queue.name, self._checker.messages[message].body)
        return f"{len(saved)} messages were stranded"

    # -- disks ----------------------------------------------------------------------------------------

    async def read_sites(self) -> dict[SiteWorld, Contents]:
        """Return the contents of both sites at one point in time."""
        sites = self._pair.sites
        await self._pair.until(
            lambda: all(s.leaders() is not None for s in sites), "all queues have a leader"
        )
        return {site: site.contents() or {} for site in sites}

    @asynccontextmanager
    async def _destroy(self, site: SiteWorld, version: int | None = None) -> AsyncIterator[None]:
        """Power off a site while the block replaces its disks. ``version`` is that of the new disks' ``Site``."""
        checker = self._checker
        contents = await self.read_sites()
        other = self._get_other(site)
        checker.check_durability(list_copies(*contents.values()))
        checker.discarded.update(checker.find_missing(checker.messages, list_copies(contents[other])))
        checker.destroyed_at = self._loop.now
        assert site.record is not None
        assert other.record is not None
        if site.record.role != "standby":
            checker.erased |= list_copies(contents[site]) - list_copies(contents[other])
        if version is not None or site.record.role != "standby":
            self._fork()
            if version != site.record.version:  # The site forgets its role, or a lease.
                self._accept_two_active_sites(max(site.record.epoch, other.record.epoch) + 1)
        site.power_off()
        yield
        if self._workload.declared_terms is not None:
            self._workload.declared_terms.clear()
        site.power_on()
        await site.until(site.is_ready, f"{site} is back")

    async def roll_back(self, site: SiteWorld) -> None:
        """Take an image of a site's disks, and restore it a few seconds later."""
        await self.read_sites()
        assert site.record is not None
        version = site.record.version
        site.power_off()
        site.save_disks()
        site.power_on()
        await self._pair.wait(1, 4)
        async with self._destroy(site, version):
            self._pair.note(f"{site} is rolled back")
            site.restore_disks()
            if self._rng.random() < 0.6:
                self._pair.cut()
        await self._pair.wait(0, 3)
        self._pair.heal()

    # -- after the faults -----------------------------------------------------------------------------

    async def restore_pair(self) -> None:
        """Follow the guide until one site is the primary, and the other its standby."""
        pair = self._pair
        deadline = self._pair.primary.deadline()
        started_at = self._loop.now
        while True:
            await self.read_sites()
            records = {site: record for site in pair.sites if (record := site.record) is not None}
            first, second = sorted(
                records, key=lambda s: (records[s].epoch, s.has_role("primary"), s is pair.sites[0])
            )[::-1]
            ours = records[first]
            theirs = records[second]
            require(
                self._loop.now < deadline, Property.PROGRESS, f"no pair: {first} {ours}, {second} {theirs}"
            )
            is_paired = ours.key and ours.key == theirs.key
            may_force = self._loop.now > started_at + NO_PRIMARY_TIMEOUT_S
            if is_paired and (ours.role, ours.epoch, theirs.role) == ("primary", theirs.epoch, "standby"):
                pair.primary = first
                pair.standby = second
                return
            if ours.role == "primary" and not is_paired:
                await self.run("replace-standby", first)
            elif ours.role == "primary" and theirs.role == "fenced":
                await self.run("rejoin", second)
            elif ours.role != "primary" and may_force and (self._checker.is_forked or not is_paired):
                await self.run("force-promote", first)  # Otherwise a switchover must end on its own.
            await asyncio.sleep(0.5)
