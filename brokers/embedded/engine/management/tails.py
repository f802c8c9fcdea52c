"""Live tails: samples of the messages that this node passes to a queue or through an exchange.

Every node samples the messages that enter the cluster through it, so a tail does not depend on a queue's leader.
Nothing is replicated: each read creates the tail where it is missing, and renews its lease.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.message_codec import parse_search
from brokers.embedded.engine.control.message_rows import TailBatch
from brokers.embedded.engine.control.protocol import conflict
from brokers.embedded.engine.control.tail_rows import LEASE_S, build_batch, merge_batches
from brokers.embedded.engine.core.messages.sampling import Sampler, TimeAllowance
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.cluster.rpc import check_exists
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

if TYPE_CHECKING:
    from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy

MAX_TAILS: Final = 16
CPU_SHARE: Final = 0.1
"""The share of one core that all tails of a node together may use for searching and encoding."""


@dataclass(slots=True)
class _Tail:
    vhost: str
    kind: str
    name: str
    sampler: Sampler
    allowance: TimeAllowance
    expiry: asyncio.TimerHandle | None = None
    proxy: QueueProxy | None = None


class TailsApi(ManagementApi):
    """Starts, reads and ends live tails."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._tails: dict[str, _Tail] = {}

    async def do_tail(self, command: api.ReadTail) -> TailBatch:
        self._start_or_renew(command)  # A request that this node rejects must not start a tail on the others.
        results, _ = await self._calls.call_all(api.ReadTailHere.from_row(command))
        silent = sorted(node.name for node in self._state.nodes.values() if node.id not in results)
        return merge_batches(list(results.values()), silent)

    async def do_tail_node(self, command: api.ReadTailHere) -> TailBatch:
        tail = self._start_or_renew(command)
        seen, candidates = tail.sampler.take()
        allowed_s = tail.allowance.refill(asyncio.get_running_loop().time(), CPU_SHARE / len(self._tails))
        if not candidates or allowed_s <= 0:
            return TailBatch(seen=seen)
        batch, used_s = await asyncio.to_thread(build_batch, seen, candidates, tail.sampler.search, allowed_s)
        tail.allowance.spend(used_s)
        return batch

    async def do_tail_stop(self, command: api.StopTail) -> None:
        await self._calls.call_all(api.StopTailHere(command.id))

    async def do_tail_stop_node(self, command: api.StopTailHere) -> None:
        self._stop(command.id)

    async def do_tails(self, command: api.ListTails) -> list[dict[str, str]]:
        return [{"vhost": tail.vhost, "kind": tail.kind, "name": tail.name} for tail in self._tails.values()]

    def _start_or_renew(self, command: api.ReadTail) -> _Tail:
        tail_id = command.id
        vhost = self._vhost(command.vhost)
        kind = command.kind
        name = command.name
        query = parse_search(command.search)
        check_exists(vhost, **{kind: name})
        loop = asyncio.get_running_loop()
        tail = self._tails.get(tail_id)
        if tail is None:
            if len(self._tails) >= MAX_TAILS:
                raise conflict(f"{MAX_TAILS} live tails are already running, which is the limit; close one")
            sampler = Sampler(query, lambda: self._clock.now() / 1000)
            tail = _Tail(vhost.name, kind, name, sampler, TimeAllowance(loop.time()))
            self._tails[tail_id] = tail
            if kind == "exchange":
                self._queues.exchange_taps.add(vhost.name, name, tail.sampler)
                self._broker.router.invalidate_routes()
        elif (tail.vhost, tail.kind, tail.name, tail.sampler.search) != (vhost.name, kind, name, query):
            raise conflict(
                f"live tail {tail_id!r:.80} already exists for another queue, exchange or search; use a new ID"
            )
        if tail.expiry is not None:
            tail.expiry.cancel()
        tail.expiry = loop.call_later(LEASE_S, self._stop, tail_id)
        # A queue that was deleted and declared again has a new proxy.
        if kind == "queue" and (proxy := self._queues.proxy(vhost.queues[name])) is not tail.proxy:
            tail.proxy = proxy
            proxy.publishes.samplers.append(tail.sampler)
        return tail

    def _stop(self, tail_id: str) -> None:
        tail = self._tails.pop(tail_id, None)
        if tail is None:
            return
        if tail.expiry is not None:
            tail.expiry.cancel()
        if tail.proxy is not None:
            tail.proxy.publishes.samplers.remove(tail.sampler)
        if tail.kind == "exchange":
            self._queues.exchange_taps.remove(tail.vhost, tail.sampler)
            self._broker.router.invalidate_routes()
