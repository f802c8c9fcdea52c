"""Live tails: samples of the messages that this node passes to a queue or through an exchange.

Every node samples the messages that enter the cluster through it, so a tail does not depend on a queue's leader.
Nothing is replicated: each read creates the tail where it is missing, and renews its lease.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Final

from brokers.engine.control.params import Params, search, text
from brokers.engine.control.protocol import bad_params, conflict
from brokers.engine.control.tail_rows import LEASE_S, TailBatch, build_batch, merge_batches
from brokers.engine.core.messages.sampling import Sampler, TimeAllowance
from brokers.engine.node.cluster.rpc import Api, Calls, check_exists

if TYPE_CHECKING:
    from collections.abc import Callable

    from brokers.engine.core.metadata.state_machine import Metadata
    from brokers.engine.core.session.link import QueueLink
    from brokers.engine.node.queues.manager import Queues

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
    link: QueueLink | None = None


class TailsApi(Api):
    """Starts, reads and ends live tails.

    ``invalidate_routes`` clears the connections' route caches, and ``clock_ms`` returns the Unix time in ms.
    """

    def __init__(
        self,
        metadata: Metadata,
        calls: Calls,
        queues: Queues,
        invalidate_routes: Callable[[], None],
        clock_ms: Callable[[], int],
    ) -> None:
        super().__init__(metadata)
        self._calls = calls
        self._queues = queues
        self._invalidate_routes = invalidate_routes
        self._clock = lambda: clock_ms() / 1000
        self._tails: dict[str, _Tail] = {}

    async def do_tail(self, params: Params) -> object:
        self._start_or_renew(params)  # A request that this node rejects must not start a tail on the others.
        results, _ = await self._calls.call_all("tail_node", params)
        silent = sorted(node.name for node in self._state.nodes.values() if node.id not in results)
        return _to_json(merge_batches([TailBatch(**result) for result in results.values()], silent))

    async def do_tail_node(self, params: Params) -> object:
        tail = self._start_or_renew(params)
        seen, candidates = tail.sampler.take()
        allowed_s = tail.allowance.refill(asyncio.get_running_loop().time(), CPU_SHARE / len(self._tails))
        if not candidates or allowed_s <= 0:
            return _to_json(TailBatch(seen=seen))
        batch, used_s = await asyncio.to_thread(build_batch, seen, candidates, tail.sampler.search, allowed_s)
        tail.allowance.spend(used_s)
        return _to_json(batch)

    async def do_tail_stop(self, params: Params) -> object:
        await self._calls.call_all("tail_stop_node", params)
        return {}

    async def do_tail_stop_node(self, params: Params) -> object:
        self._stop(text(params, "id"))
        return {}

    async def do_tails(self, params: Params) -> object:
        return [{"vhost": tail.vhost, "kind": tail.kind, "name": tail.name} for tail in self._tails.values()]

    def _start_or_renew(self, params: Params) -> _Tail:
        tail_id, vhost = text(params, "id"), self._vhost(params)
        kind, name, query = text(params, "kind"), text(params, "name"), search(params)
        if kind not in ("queue", "exchange"):
            raise bad_params(f"'kind' must be 'queue' or 'exchange', not {kind!r:.80}")
        check_exists(vhost, **{kind: name})
        loop = asyncio.get_running_loop()
        tail = self._tails.get(tail_id)
        if tail is None:
            if len(self._tails) >= MAX_TAILS:
                raise conflict(f"{MAX_TAILS} live tails are already running, which is the limit; close one")
            tail = _Tail(vhost.name, kind, name, Sampler(query, self._clock), TimeAllowance(loop.time()))
            self._tails[tail_id] = tail
            if kind == "exchange":
                self._queues.exchange_taps.add(vhost.name, name, tail.sampler)
                self._invalidate_routes()
        elif (tail.vhost, tail.kind, tail.name, tail.sampler.search) != (vhost.name, kind, name, query):
            raise conflict(f"tail {tail_id!r:.80} has another source or search; use a new ID")
        if tail.expiry is not None:
            tail.expiry.cancel()
        tail.expiry = loop.call_later(LEASE_S, self._stop, tail_id)
        # A queue that was deleted and declared again has a new link.
        if kind == "queue" and (link := self._queues.link(vhost.queues[name])) is not tail.link:
            tail.link = link
            link.publishes.samplers.append(tail.sampler)
        return tail

    def _stop(self, tail_id: str) -> None:
        tail = self._tails.pop(tail_id, None)
        if tail is None:
            return
        if tail.expiry is not None:
            tail.expiry.cancel()
        if tail.link is not None:
            tail.link.publishes.samplers.remove(tail.sampler)
        if tail.kind == "exchange":
            self._queues.exchange_taps.remove(tail.vhost, tail.sampler)
            self._invalidate_routes()


def _to_json(batch: TailBatch) -> dict[str, Any]:
    # Not ``asdict``, which would copy every header on the event loop.
    return {field.name: getattr(batch, field.name) for field in fields(batch)}
