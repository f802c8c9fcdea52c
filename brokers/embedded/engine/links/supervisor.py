"""Runs each link on exactly one node (docs/design/protocols.md#shovels-and-federation).

A process claims a link with a compare-and-set in the metadata. The commit returns only after every other node has
applied it or has lost its topology lease, and a link publishes only under that lease.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from dataclasses import replace
from hashlib import sha256
from itertools import chain
from typing import Any, Final

from brokers.embedded.engine.control.link_rows import LinkRow
from brokers.embedded.engine.control.waits import SITE_HELD
from brokers.embedded.engine.core.links.definitions import parse_link
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.parameters import UPSTREAM_SET, Parameter
from brokers.embedded.engine.links.client import describe_error
from brokers.embedded.engine.links.federation import find_federation_links
from brokers.embedded.engine.links.host import CONNECT_TIMEOUT_MS, LinkHost
from brokers.embedded.engine.links.link import STOP_TIMEOUT_S, Link, LinkSpec
from brokers.embedded.engine.links.shovel import find_shovels
from brokers.embedded.engine.node.cluster.lost_nodes import LostNodes
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.amqp import AmqpListener
from brokers.embedded.engine.node.pacing import Pacer

CLAIM_DELAY_S: Final = 1.0
"""Before claiming a link, a node waits this long for each node that has a higher rank for that link."""
MAX_INACTIVE_S: Final = 2.0
"""A node without a lease disconnects its links after this time, so that their sources requeue the deliveries."""
MAX_CHANGES_PER_PASS: Final = 64
"""Maximum claims, stops and releases that one pass starts. Earlier ones that still run do not count."""
MAX_IDLE_LINKS: Final = 200
"""With more links in the cluster than this, a federated queue's link runs only while it has consumers."""

LinkKey = tuple[str, str]
"""A virtual host and a ``LinkSpec.key``."""

_log = logging.getLogger(__name__)


class LinkSupervisor(LinkHost):
    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        listener: AmqpListener,
        lost_nodes: LostNodes,
    ) -> None:
        super().__init__(cluster, messaging, listener)
        self._lost_nodes = lost_nodes
        self._links: dict[LinkKey, Link] = {}
        self._stopped: dict[LinkKey, Link] = {}
        """The links that wait for their restart. They must still clean up if they are deleted before it."""
        self._specs: dict[LinkKey, LinkSpec] = {}
        self._generation = -1
        self._specs_lock = asyncio.Lock()
        self._changes: dict[LinkKey, asyncio.Task[None]] = {}
        """The claims, stops and releases in progress."""
        self._vacant_since: dict[LinkKey, float] = {}
        self._active_at = 0.0

    async def find_specs(self) -> dict[LinkKey, LinkSpec]:
        async with self._specs_lock:
            if (generation := self.metadata.generation) != self._generation:
                specs = {}
                pacer = Pacer()
                for vhost in [vhost for vhost in self.metadata.state.vhosts.values() if vhost.parameters]:
                    # The metadata can change at each pause, so both functions iterate over copies.
                    for spec in chain(find_shovels(vhost), find_federation_links(vhost)):
                        if spec is not None:
                            specs[vhost.name, spec.key] = spec
                        await pacer.pace()
                self._specs = specs
                self._generation = generation
        return self._specs

    async def reconcile(self) -> None:
        """Claim, start, stop and release links as the metadata requires."""
        # Claims are listed first: one that is newer than the specs would look like that of a deleted link.
        vhosts = self.metadata.state.vhosts.values()
        claimed = [(vhost.name, link) for vhost in vhosts for link in vhost.link_holders]
        specs = await self.find_specs()
        pacer = Pacer()
        max_changes = len(self._changes) + MAX_CHANGES_PER_PASS
        for key in {*specs, *self._links, *self._stopped, *claimed}:
            can_change = key not in self._changes and len(self._changes) < max_changes
            if can_change and (change := self._find_change(key, self._specs.get(key))) is not None:
                self._changes[key] = asyncio.create_task(self._apply(key, change))
            await pacer.pace()

    def _find_change(self, key: LinkKey, spec: LinkSpec | None) -> Coroutine[Any, Any, None] | None:
        # A pause of the machine must not restart its links, which costs their messages a delivery attempt.
        state = self.metadata.state
        now = self._scheduler.running_time()
        me = self.local.me.id
        holder = self.find_holder(*key)
        link = self._links.get(key)
        vacant_since = self._vacant_since.pop(key, now)
        is_leader = spec is not None and self._leads_active_queue(spec)
        if spec is not None and spec.group is not None and not (is_leader or holder or link):
            return None
        live = [state.nodes[node] for node in self._directory.live_nodes() if node in state.nodes]
        eligible = sorted(self._directory.eligible_nodes() or self._directory.serving_nodes())
        if spec is not None and spec.group is not None:
            eligible = [me] if is_leader else []
        is_mine = holder == self.local.boot
        # A rehearsal is promoted with the real site's links, and would take their messages.
        is_primary = state.site.role == "primary" and not state.site.is_rehearsal
        can_run = me in eligible and not self.local.is_stopping and is_primary
        if self.is_active():
            self._active_at = now
        if link is not None:
            if is_mine and can_run and link.spec == spec and now - self._active_at < MAX_INACTIVE_S:
                link.update_status()
                return None
            # Only the deletion of a shovel takes a claim away without a successor.
            is_deleted = spec is None or holder is None
            if is_mine and can_run and not is_deleted:
                self._stopped[key] = link
            return self._links.pop(key).stop(is_deleted=is_deleted)
        if key in self._stopped and (spec is None or not is_mine):
            return self._stopped.pop(key).stop(is_deleted=spec is None and can_run)
        if not self.is_active() or self.local.is_stopping:
            return None
        # A silent holder keeps its deliveries, so a successor would forward later messages ahead of them.
        silent = [state.nodes[node] for node in self._lost_nodes.unreachable()]
        if not is_mine and any(node.boot == holder for node in live + silent):
            return None
        if spec is None or not can_run:
            release = commands.AssignLink(*key, holder, None if spec is None else 0)
            return self.commit(release) if holder is not None and (is_mine or spec is None) else None
        eligible.sort(key=lambda node: sha256(ascii((key, node)).encode()).digest())
        if is_mine or now - vacant_since >= eligible.index(me) * CLAIM_DELAY_S:
            return self._start(key, holder)
        self._vacant_since[key] = vacant_since
        return None

    def _leads_active_queue(self, spec: LinkSpec) -> bool:
        leader = self.find_leader(spec.group)
        return leader is not None and (
            len(self._specs) <= MAX_IDLE_LINKS or bool(leader.dispatcher.consumers)
        )

    async def _apply(self, key: LinkKey, change: Coroutine[Any, Any, None]) -> None:
        try:
            await change
        except Exception as error:
            _log.info("the placement of link %r will be retried: %r", key, describe_error(error))
        finally:
            del self._changes[key]

    async def _start(self, key: LinkKey, holder: int | None) -> None:
        # Even the holder commits: its earlier claim may have timed out before all nodes knew of it.
        await self.commit(commands.AssignLink(*key, holder, self.local.boot))
        if (spec := (await self.find_specs()).get(key)) is not None and not self.local.is_stopping:
            self._links[key] = link = spec.link_type(self, spec)
            if (previous := self._stopped.pop(key, None)) is not None:
                link.safe_prefetch = previous.safe_prefetch
            link.start()

    async def stop(self) -> None:
        """Stop the links of a node that is shutting down. Other nodes claim them when it has disconnected."""
        while self._links:
            key, link = self._links.popitem()
            self._changes[key] = asyncio.create_task(self._apply(key, link.stop(is_deleted=False)))
        if self._changes:
            await asyncio.wait(self._changes.values(), timeout=STOP_TIMEOUT_S)

    async def list_running(self) -> list[tuple[str, LinkRow]]:
        """Return the key and the status of each link that this node runs with its current definition."""
        specs = await self.find_specs()
        return [
            (key[1], link.row)
            for key, link in self._links.items()
            if link.spec == specs.get(key) and self.find_holder(*key) == self.local.boot
        ]

    def describe_absent(self, spec: LinkSpec) -> LinkRow:
        """Return the status of a link that no node has reported."""
        if spec.parameter.is_paused:
            return replace(spec.row, state="paused")
        is_on_demand = spec.group is not None and len(self._specs) > MAX_IDLE_LINKS
        if is_on_demand and not self.find_holder(spec.row.vhost, spec.key):
            return replace(spec.row, state="paused", error="the link connects when its queue has a consumer")
        if self._guard.is_hold_reported:
            return replace(spec.row, error=SITE_HELD)
        return replace(spec.row, state="starting") if self.is_active() else spec.row

    async def check_connections(self, parameter: Parameter) -> list[str]:
        async def check(uri: AmqpUri) -> str | None:
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_MS / 1000):
                    client = await self.connect(uri, parameter, "Connection test")
                    await client.close()
            except Exception as error:
                return f"{uri}: {describe_error(error)}"
            return None

        uris = (
            []
            if parameter.component == UPSTREAM_SET
            else parse_link(parameter.component, parameter.value).uris
        )
        return [error for error in await asyncio.gather(*map(check, uris)) if error]
