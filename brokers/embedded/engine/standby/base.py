"""The base class of the components that talk to the other site."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from brokers.embedded.engine.control.protocol import no_quorum
from brokers.embedded.engine.core.metadata import commands, site_pair
from brokers.embedded.engine.core.metadata.site import Site
from brokers.embedded.engine.core.metadata.site_pair import SiteReport
from brokers.embedded.engine.hosts import host_and_port
from brokers.embedded.engine.management.confirmed_reads import ConfirmedReadsApi

BARRIER_TIMEOUT_S: Final = 5.0


class SiteComponent(ConfirmedReadsApi):
    _reported_version = 0

    @property
    def _site(self) -> Site:
        return self._state.site

    def _require_lease(self) -> None:
        """Fail at once without current metadata, so that the other site tries another node."""
        if not self._lease.is_valid():
            raise no_quorum(f"{self._local.me.name} cannot reach a majority of its site")

    async def _change_site(self, site: Site, changes: dict[str, object]) -> None:
        """Commit ``changes``. Raise ControlError ``conflict`` if the record has changed since ``site``."""
        if changes:
            await self._committer.commit(commands.change_site(site.version, changes))

    def _addresses(self, configured: Iterable[str]) -> tuple[str, ...]:
        return tuple(configured) or tuple(
            host_and_port(node.host, node.peer) for node in self._local.config.nodes
        )

    async def _report(self) -> SiteReport:
        """Return a report for the other site. It has a role or limit only once all serving nodes obey it."""
        site = self._site
        state = self._state
        if site.version != self._reported_version:
            barrier = asyncio.Event()
            self._lease.await_barrier(barrier.set)
            try:
                async with asyncio.timeout(BARRIER_TIMEOUT_S):
                    await barrier.wait()
            except TimeoutError:
                raise no_quorum(f"{self._local.me.name} cannot confirm the role of all nodes") from None
            self._reported_version = site.version
        return site_pair.describe(
            site,
            state.cluster,
            state.cluster_name(self._local.cluster_name),
            self._peers.format,
            self._clock.now(),
            self._addresses(site.own_addresses),
            self._peers.supported_format(state.nodes),
        )
