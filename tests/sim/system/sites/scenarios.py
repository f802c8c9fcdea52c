"""The scenarios. Each starts with two running clusters, and ends with a primary and a connected standby."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from math import inf
from typing import Any
from unittest.mock import patch

from msgspec import structs

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import CONFLICT, ControlError
from brokers.embedded.engine.core.metadata.commands import DefinitionCommand
from brokers.embedded.engine.core.metadata.global_parameters import CLUSTER_NAME
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.replicated_definitions import describe_change
from brokers.embedded.engine.core.metadata.site import Site
from brokers.embedded.engine.core.metadata.topology import Binding, Permission, ResourceKind
from brokers.embedded.engine.core.queue.following import MAX_HOPS, LogHead
from brokers.embedded.engine.management.log_source import LogSource
from brokers.embedded.engine.node.queues.forwarder import Forwarder
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from brokers.embedded.engine.node_process import Node
from brokers.embedded.engine.standby.definitions import StandbyDefinitions
from brokers.embedded.engine.standby.follower import PROGRESS_INTERVAL_S, Follower
from tests.sim.system.faults import FaultInjector
from tests.sim.system.sites.ledger import MOVED_QUEUE, Message, Property, SiteViolation, message_id, require
from tests.sim.system.sites.pair import Pair, stored_ids
from tests.sim.system.sites.site import SiteWorld
from tests.sim.system.sites.workload import DEAD_LETTERS, DELAYED_EXCHANGE

ROLLBACK_ERROR = (
    "the primary has lost messages of %s; the standby retains its former state in the virtual host %r"
)
ACKED_BEHIND_HELD = 1000
"""With the scaled-down thresholds, this many messages fill several segments and cause a compaction."""
MAX_IDLE_RECOVERY_POINT_S = 1.0

SCENARIOS: dict[str, Callable[[Pair], Awaitable[None]]] = {}
NEEDS_THREE_NODES = {"leaderless-queue"}
"""The scenarios that need a primary with three nodes."""


def scenario(run: Callable[[Pair], Awaitable[None]]) -> Callable[[Pair], Awaitable[None]]:
    SCENARIOS[run.__name__.replace("_", "-")] = run
    return run


async def _start(pair: Pair) -> None:
    """Start the clients, and then the standby, whose first sync thus copies busy queues."""
    pair.workload.start()
    await pair.wait(0, 2)
    await pair.follow()
    await pair.await_sync()
    await pair.wait(1, 2)


def _is_primary(node: Node) -> bool:
    return node.metadata.state.site.role == "primary"


def _maybe_faults(pair: Pair) -> AbstractAsyncContextManager[None]:
    return pair.faults() if pair.rng.random() < 0.6 else nullcontext()


async def _lose_primary(pair: Pair) -> None:
    """Promote the standby after the link or the primary has failed, or for no reason. Then rejoin."""
    lost = pair.primary
    cause = pair.rng.choice(["link", "link", "power", "none"])
    if cause == "link":
        pair.cut()
    elif cause == "power":
        pair.note(f"{lost} loses power")
        lost.power_off()
    await pair.wait(0, 1.5)
    await pair.promote()
    await pair.wait(0, 3)
    pair.heal()
    lost.power_on()
    await pair.rejoin()


async def _require_refusal(pair: Pair, reason: str) -> None:
    status = await pair.standby.status()
    require(not status.promotable, Property.STATUS, f"promotable {reason}: {status}")
    await _require_conflict(pair.standby, api.StandbyPromote(status.epoch))


@scenario
async def split_brain(pair: Pair) -> None:
    """The primary keeps its clients during a promotion. It restarts a day later, still cut off."""
    await _start(pair)
    former = pair.primary
    async with _maybe_faults(pair):
        pair.cut()
        await pair.wait(0, 1.5)
        await pair.promote()
        await pair.wait(2, 4)
    former.power_off()
    await pair.workload.stop()
    pair.skip_time(86_400)
    former.power_on()
    pair.workload.start()
    await pair.until(former.is_ready, "the former primary has started")
    await pair.wait(2, 3)
    pair.heal()
    await pair.rejoin()


@scenario
async def lag_limit(pair: Pair) -> None:
    """A primary with a lag limit is cut off, and perhaps paused. A client keeps publishing to it."""
    pair.max_lag_s = 2.0
    await _start(pair)
    former = pair.primary
    await pair.until(
        lambda: bool(pair.standby.record and pair.standby.record.is_lag_enforced), "the limit applies"
    )
    session = await pair.workload.connect(former)
    pair.cut()
    is_paused = pair.rng.random() < 0.5
    pair.note(f"{former} is paused: {is_paused}")
    for process in former.processes.values():
        process.stopped = is_paused
    await pair.promote()
    await pair.until(lambda: all(map(_is_primary, pair.primary.nodes.values())), "all nodes are promoted")
    message = pair.workload.publish(await pair.workload.connect(pair.primary), MOVED_QUEUE)
    await pair.until(lambda: message.confirmed_at < inf, "the new primary confirms")
    pair.workload.publish(session, MOVED_QUEUE)
    await asyncio.sleep(0.01)
    for process in former.processes.values():
        pair.loop.resume(process)
    await pair.wait(1, 2)
    pair.heal()
    await pair.rejoin()


async def _require_conflict(site: SiteWorld, command: api.Command[None]) -> None:
    try:
        await site.try_send(command)
    except ControlError as error:
        require(error.code == CONFLICT, Property.STATUS, f"refused for another reason: {error}")
    else:
        raise SiteViolation(Property.STATUS, f"{site} has accepted {command}")


@scenario
async def changed_limit(pair: Pair) -> None:
    """A primary keeps its limit in a switchover, and cannot weaken it when cut off. It can continue alone."""
    pair.max_lag_s = 3.0
    await _start(pair)
    await pair.until(lambda: bool(pair.standby.record and pair.standby.record.lease_s), "the limit applies")
    await pair.switch_over()
    site = pair.primary
    pair.cut()
    await _require_conflict(site, api.StandbyDetach())
    require(
        not (await site.status()).is_active, Property.ONE_ACTIVE_SITE, "the limit has ended in a switchover"
    )
    await site.send(api.StandbyContinueAlone())
    require((await site.status()).is_active, Property.PROGRESS, "the primary does not continue alone")
    pair.heal()
    await pair.until(
        lambda: all(s.record and s.record.lease_s for s in pair.sites), "the limit applies again"
    )
    pair.cut()
    for limit_s in pair.rng.sample([2.0, 60.0, None], 2):
        await site.send(api.StandbySetMaxLag(limit_s))
    await pair.promote()
    require(not pair.ledger.unfenced_epochs, Property.STATUS, "the promotion has not relied on the limit")
    await pair.wait(1, 2)
    pair.heal()
    await pair.rejoin()
    await pair.await_sync()
    await pair.primary.send(api.StandbySetMaxLag(None))


@scenario
async def detached_former_primary(pair: Pair) -> None:
    """A former primary restarts without contact, and moves nothing. It is fenced although it was detached."""
    pair.max_lag_s = None  # With a lag limit, it must refuse all clients. ``lag_limit`` checks that.
    await pair.follow()
    await pair.await_sync()
    former = pair.primary
    session = await pair.workload.connect(former)
    for queue in ["ttl", DELAYED_EXCHANGE] * 10:
        pair.workload.publish(session, queue)
    await pair.until(lambda: not session.unconfirmed, "the messages are confirmed")
    await pair.await_sync()
    former.power_off()
    await pair.promote()
    await pair.primary.send(api.StandbyDetach())
    pair.cut()
    former.power_on()
    await pair.until(lambda: former.leaders() is not None, "the queues have leaders")
    before = former.contents() or {}
    await pair.until(former.is_ready, "the former primary has started")
    await former.send(api.DeclareQueue("unrelated"))
    client = (await pair.workload.connect(former)).client
    require(await client.get("work") is None, Property.PROGRESS, "a queue in use is not served")
    client.close()
    await pair.wait(3, 5)
    pair.skip_time(3600)
    await pair.wait(3, 5)
    after = await former.await_contents()
    require(after == before | {("/", "unrelated"): {}}, Property.ONE_ACTIVE_SITE, "messages were moved")
    pair.heal()
    await pair.until(lambda: former.has_role("fenced"), "the former primary is fenced")
    await former.send(api.StandbyFollow((await pair.primary.send(api.StandbyInvite())).invitation))
    await pair.rejoin()
    pair.workload.start()


@scenario
async def restart_alone(pair: Pair) -> None:
    """A primary restarts without contact. It resumes the queues in use, and all others when it continues alone."""
    pair.max_lag_s = None
    await pair.follow()
    await pair.await_sync()
    pair.cut()

    async def restart(site: SiteWorld) -> Message:
        await pair.until(lambda: all(map(_is_primary, site.nodes.values())), "all nodes are primary")
        session = await pair.workload.connect(site)
        message = pair.workload.publish(session, "ttl")
        await pair.until(lambda: not session.unconfirmed, "the message is confirmed")
        site.power_off()
        site.power_on()
        await pair.until(site.is_ready, f"{site} has restarted")
        return message

    async def await_move(site: SiteWorld, message: Message) -> None:
        await pair.until(
            lambda: message.id in (site.contents() or {}).get(("/", MOVED_QUEUE), {}).values(),
            f"{message} moves",
        )

    site = pair.primary
    for name in site.names if len(site.names) > 1 else ():  # The other nodes know the role.
        await pair.crash(site, name)
        await pair.until(site.is_ready, f"{name} has restarted")
        await pair.until(
            lambda: all(node.base.components.guard.can_act() for node in site.nodes.values()),
            "no node is held",
        )
    message = await restart(site)
    pair.workload.publish(await pair.workload.connect(site), "ttl")
    await await_move(site, message)
    message = await restart(site)
    require((await site.status()).is_in_doubt, Property.STATUS, "the status hides the doubt")
    await site.send(api.StandbyContinueAlone())
    await await_move(site, message)
    await await_move(site, await restart(site))
    pair.heal()
    await pair.await_sync()
    await pair.until(lambda: bool(site.record and not site.record.is_alone), "the standby is back")
    site.power_off()
    await pair.promote()
    await await_move(pair.primary, await restart(pair.primary))
    site.power_on()
    await pair.rejoin()
    pair.workload.start()


@scenario
async def moving_switchover(pair: Pair) -> None:
    """A switchover waits for the delayed messages that are on their way to a slow queue, and repeats none."""
    pair.max_lag_s = None
    await pair.follow()
    await pair.await_sync()
    site = pair.primary
    send = Forwarder.answer
    session = await pair.workload.connect(site)
    stored: list[Callable[[], None]] = []
    with patch.object(Forwarder, "answer", lambda *arguments: stored.append(partial(send, *arguments))):
        message = pair.workload.publish(session, DELAYED_EXCHANGE)
        await pair.until(lambda: bool(stored), "the target has stored the message")

    async def answer_late() -> None:
        while site.has_role("primary"):
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.5)
        stored.pop()()

    await asyncio.gather(pair.switch_over(), answer_late())
    await asyncio.sleep(1)
    copies = [*(await pair.primary.await_contents())["/", MOVED_QUEUE].values()]
    require(copies == [message.id], Property.REDELIVERY, f"released as {copies}")
    pair.workload.start()


@scenario
async def failed_definition(pair: Pair) -> None:
    """A definition that the standby rejects holds back no message. It prevents a switchover until it is applied."""
    await _start(pair)
    commit_each = StandbyDefinitions._commit_each

    async def reject_policies(
        definitions: StandbyDefinitions, pending: list[DefinitionCommand]
    ) -> dict[str, str]:
        rejected = {describe_change(item): "rejected" for item in pending if item.op == "set_policy"}
        return rejected | await commit_each(definitions, [c for c in pending if c.op != "set_policy"])

    with patch.object(StandbyDefinitions, "_commit_each", reject_policies):
        await pair.primary.send(
            api.SetPolicy(Policy("limit", "^priority$", definition={"max-length": 10**6}))
        )
        await pair.await_sync()
        await asyncio.sleep(1)
        for site in pair.sites:
            status = await site.status()
            require(len(status.progress.failed_definitions) == 1, Property.STATUS, f"{site} reports {status}")
            await _require_conflict(site, api.StandbySwitchover(status.epoch))
    await pair.switch_over()


@scenario
async def unshipped_epoch(pair: Pair) -> None:
    """A to B to A to B. Site A receives nothing, or only a part, of the second epoch."""
    await _start(pair)
    async with _maybe_faults(pair):
        pair.cut()
        await pair.promote()
        await pair.wait(1, 2)
        pair.heal()
        await pair.until(lambda: pair.standby.has_role("fenced"), "the former primary is fenced")
        if pair.rng.random() < 0.5:
            await pair.rejoin()
            await pair.wait(0, 1)
        pair.cut()
        await pair.promote()
        await pair.wait(1, 2)
        pair.heal()
        await pair.rejoin()
    await pair.switch_over()


@scenario
async def long_outage(pair: Pair) -> None:
    """The link is down for longer than the primary retains its logs."""
    pair.max_lag_s = None
    await _start(pair)
    pair.cut()
    await asyncio.sleep(1)
    await pair.standby.await_contents()
    before = pair.standby.logical_state()
    await pair.wait(2, 4)
    await pair.workload.stop()
    pair.skip_time(4000)

    def is_released() -> bool:
        ours = pair.primary.leaders()
        theirs = pair.standby.leaders()
        if ours is None or theirs is None:
            return False
        node, replica = ours["/", MOVED_QUEUE]
        cursor = theirs["/", MOVED_QUEUE][1].state.source
        return cursor is not None and node.replication.multi.status(replica.group).first > cursor.index + 1

    pair.workload.start()
    await pair.until(is_released, "the primary releases the entries that the standby has not read")
    require(
        pair.standby.logical_state() == before, Property.CONVERGENCE, "the standby has changed its queues"
    )
    pair.heal()
    async with _maybe_faults(pair):
        for _ in range(pair.rng.randint(1, 20)):
            status = await pair.standby.status()
            require(status.promotable, Property.STATUS, f"the old copy is not promotable: {status}")
            await asyncio.sleep(0.1)
        if pair.rng.random() < 0.5:
            await _lose_primary(pair)


@scenario
async def moved_messages(pair: Pair) -> None:
    """Messages move during an outage. The standby then reads their new queue more slowly than the old ones."""
    pair.max_lag_s = None
    await pair.follow()
    await pair.await_sync()
    session = await pair.workload.connect(pair.primary)
    for queue in ["work", "work", "retry", "ttl", DELAYED_EXCHANGE] * 30:
        pair.workload.publish(session, queue)
    await pair.until(lambda: not session.unconfirmed, "the messages are confirmed")
    await pair.await_sync()
    pair.cut()
    pair.workload.start_consumers(["work", "retry"])
    await pair.wait(3, 5)
    await pair.workload.stop()
    pair.heal()
    await pair.wait(0.5, 2)
    pair.workload.start()
    await _lose_primary(pair)


@scenario
async def owed_dead_letters(pair: Pair) -> None:
    """A queue is deleted while the target of its dead letters is full. They arrive after the roles have changed."""
    site = pair.primary
    await site.send(api.DeclareQueue("full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"}))
    arguments = {**DEAD_LETTERS, "x-dead-letter-exchange": "amq.fanout", "x-message-ttl": 0}
    await site.send(api.DeclareQueue("owing", arguments=arguments))
    await site.send(api.Bind(Binding("/", "amq.fanout", ResourceKind.QUEUE, "full")))
    await _start(pair)
    session = await pair.workload.connect(site)
    message = pair.workload.publish(session, "owing")
    await pair.until(lambda: not session.unconfirmed, "the message is confirmed")
    await pair.await_sync()
    await site.send(api.DeleteQueue("owing"))
    async with _maybe_faults(pair):
        await pair.wait(0, 3)
    await pair.await_sync()
    await pair.rng.choice([pair.switch_over, lambda: _lose_primary(pair)])()
    await pair.primary.send(api.Bind(Binding("/", "amq.fanout", ResourceKind.QUEUE, MOVED_QUEUE)))
    await pair.primary.send(api.DeleteQueue("full"))
    await pair.until(lambda: bool(message.deliveries), "the dead letter is delivered")


async def _redeclare(pair: Pair) -> None:
    queue = pair.rng.choice(["priority", "stream", "groups"])
    pair.note(f"{queue} is deleted and declared again")
    await pair.workload.stop()
    for message in pair.ledger.messages:
        message.is_discarded |= message.queue == queue
    await pair.primary.send(api.DeleteQueue(queue))
    await pair.workload.declare_queue(pair.primary, queue)
    pair.workload.start()


@scenario
async def redeclared_queue(pair: Pair) -> None:
    """A queue is deleted and declared again during an outage."""
    await _start(pair)
    pair.cut()
    await _redeclare(pair)
    await pair.wait(0, 3)
    pair.heal()
    async with _maybe_faults(pair):
        await pair.wait(0, 1.5)
        await pair.rng.choice([pair.switch_over, lambda: _lose_primary(pair)])()


@scenario
async def rollback(pair: Pair) -> None:
    """The primary's disks are restored from an image during an outage. The standby retains the lost messages."""
    await _start(pair)
    site = pair.primary
    pair.standby.errors.expected.add(ROLLBACK_ERROR)
    site.power_off()
    site.save_disks()
    site.power_on()
    await pair.until(site.is_ready, "the primary has restarted")
    await pair.wait(2, 4)
    await pair.compare()
    pair.cut()
    pair.note(f"{site} is rolled back")
    site.power_off()
    site.restore_disks()
    site.power_on()
    for message in pair.ledger.messages:  # The primary has forgotten these deliveries and deduplication keys.
        message.deliveries.clear()
        message.group = None
        message.is_discarded = message.is_duplicate
        message.is_duplicate = False
    pair.workload.start()
    await pair.until(site.is_ready, "the primary has restarted")
    await pair.wait(0, 6)
    pair.heal()
    async with _maybe_faults(pair):
        await pair.await_sync()


@scenario
async def lost_queues(pair: Pair) -> None:
    """A rollback loses one queue and the messages of another, which is then deleted. The standby retains both."""
    await _remove_queues_in_an_outage(pair, is_rolled_back=True)


@scenario
async def deleted_queues(pair: Pair) -> None:
    """The primary restarts and deletes queues during an outage. The standby does not suspect a rollback."""
    await _remove_queues_in_an_outage(pair, is_rolled_back=False)


@scenario
async def redeclared_lost_queue(pair: Pair) -> None:
    """Applications declare a lost queue again, just before the first cut. The standby still retains the old one."""
    poll = Follower._poll
    is_declared = False

    async def poll_amid_changes(follower: Follower, site: Site) -> api.Poll:
        nonlocal is_declared
        if not site.is_primary_rolled_back or is_declared:
            return await poll(follower, site)
        await pair.primary.send(
            api.SetPolicy(Policy("p", "^none$", definition={"max-length": follower._round % 10**6}))
        )
        answer = await poll(follower, site)
        if is_declared := len(follower._cuts._candidates) == MAX_HOPS:
            await pair.primary.send(api.DeclareQueue("new"))
        return answer

    with patch.object(Follower, "_poll", poll_amid_changes):
        await _remove_queues_in_an_outage(pair, is_rolled_back=True)


async def _remove_queues_in_an_outage(pair: Pair, *, is_rolled_back: bool) -> None:
    site = pair.primary
    pair.standby.errors.expected.add(ROLLBACK_ERROR)
    await site.send(api.DeclareQueue("old"))
    await pair.follow()
    await pair.await_sync()
    site.power_off()
    site.save_disks()
    site.power_on()
    await site.send(api.DeclareQueue("new"))
    session = await pair.workload.connect(site)
    messages = [pair.workload.publish(session, queue) for queue in ("old", "new")]
    await pair.until(lambda: not session.unconfirmed, "the messages are confirmed")
    await pair.await_sync()
    pair.cut()
    site.power_off()
    if is_rolled_back:
        site.restore_disks()
    site.power_on()
    for message in messages:
        message.is_discarded = not is_rolled_back
    await site.send(api.DeleteQueue("old"))
    if not is_rolled_back:
        await site.send(api.DeleteQueue("new"))
    for number in range(2):  # After a rollback, the first one gets the Raft group of "new".
        await site.send(api.DeclareQueue(f"brief-{number}"))
        await site.send(api.DeleteQueue(f"brief-{number}"))
    pair.heal()
    await pair.compare()
    retained = stored_ids(await pair.standby.await_contents())
    for message in messages:
        require((message.id in retained) == is_rolled_back, Property.DURABILITY, f"{message}: {retained}")
    pair.workload.start()


@scenario
async def repeated_rollbacks(pair: Pair) -> None:
    """Live images are restored, and positions are used again. The standby crashes, or takes over at once."""
    rng = pair.rng
    queues = ["old", "new", "stream", DELAYED_EXCHANGE]
    pair.standby.errors.expected.add(ROLLBACK_ERROR)
    await pair.primary.send(api.DeclareQueue("old"))
    await pair.follow()
    await pair.await_sync()
    if rng.random() < 0.3:
        await pair.switch_over()
    site = pair.primary
    keeper = pair.standby
    lost: list[Message] = []
    for _ in range(2):
        await pair.await_sync()
        site.save_disks()
        await site.send(api.DeclareQueue("new"))
        session = await pair.workload.connect(site)
        lost.extend(pair.workload.publish(session, queue) for queue in queues)
        await pair.until(lambda: all(message.confirmed_at < inf for message in lost), "all are confirmed")
        await pair.await_sync()
        await asyncio.sleep(2 * PROGRESS_INTERVAL_S)  # The standby marks the history of these messages.
        site.power_off()
        pair.cut()
        site.restore_disks()
        site.power_on()
        await site.send(api.DeclareQueue(rng.choice(["new", "other"])))
        pair.workload.publish(await pair.workload.connect(site), "old").is_discarded = True
        await pair.wait(0.1, 0.3)
        await site.send(rng.choice([api.PurgeQueue("old"), api.DeleteQueue("old")]))
        await site.send(api.DeclareQueue("old"))
        pair.heal()
        await pair.until(
            lambda: bool(keeper.record and keeper.record.is_primary_rolled_back), "it is noticed"
        )
        await pair.wait(0, 0.4)
        if rng.random() < 0.5:
            await pair.crash(keeper, rng.choice(keeper.names))
    for message in lost:  # The other site never gets the retained queues.
        message.is_discarded = True
    step = rng.choice(["promotion", "switchover", "none"])
    if step == "promotion":
        await pair.promote()
        await pair.rejoin()
    elif step == "switchover":
        await pair.switch_over()
    await pair.await_sync()
    retained = stored_ids(await keeper.await_contents())
    for message in lost:
        require(message.id in retained, Property.DURABILITY, f"{message}: {retained}")
    for name in ("old", "new"):
        await pair.primary.send(api.DeclareQueue(name))
        await pair.primary.send(api.DeleteQueue(name))
    pair.workload.start()


async def _require_rising_lag(pair: Pair) -> None:
    await asyncio.sleep(1)
    started_at = pair.loop.now
    await pair.wait(2, 5)
    elapsed_s = pair.loop.now - started_at
    for site in pair.sites:
        status = await site.status()
        age_s = status.full_recovery_point_s or inf
        require(age_s >= elapsed_s, Property.STATUS, f"{site} hides a lag of {elapsed_s:.1f} s: {status}")


@scenario
async def stalled_link(pair: Pair) -> None:
    """The link stalls while its connections live. The lag rises, but an idle primary shows none."""
    await _start(pair)
    pair.cut()
    await _require_rising_lag(pair)
    pair.heal()
    await pair.compare()
    await pair.wait(4, 6)
    for site in pair.sites:
        status = await site.status()
        age_s = inf if status.recovery_point_s is None else status.recovery_point_s
        limit_s = MAX_IDLE_RECOVERY_POINT_S + 4 * pair.network.site_round_trip_s
        require(age_s < limit_s, Property.STATUS, f"{site} is idle, but reports a lag: {status}")
    pair.workload.start()


@scenario
async def leaderless_queue(pair: Pair) -> None:
    """One queue of the primary has no leader. Its lag rises, and the status names it."""
    site = pair.primary
    await site.send(api.DeclareQueue("single", arguments={"x-quorum-initial-group-size": 1}))
    await _start(pair)
    await site.await_contents()
    name = (site.leaders() or {})["/", "single"][0].local.me.name
    pair.note(f"kill {site}{name}")
    site.kill(name)
    await _require_rising_lag(pair)
    await pair.wait(4, 6)
    behind = (await pair.standby.status()).progress.behind
    require(any(queue.name == "single" for queue in behind), Property.STATUS, f"not listed in {behind}")
    if pair.rng.random() < 0.5:
        await pair.promote()
        site.restart(name)
        await pair.rejoin()
    site.restart(name)


async def _require_recovery_point(pair: Pair, limit_s: float, exceptions: list[str]) -> None:
    for site in pair.sites:
        status = await site.status()
        named = [queue.name for queue in status.progress.behind if status.progress.behind_lag_s]
        is_recent = (status.recovery_point_s or inf) < limit_s
        require(is_recent and named == exceptions, Property.STATUS, f"{site} reports {status}")


@scenario
async def lagging_queue(pair: Pair) -> None:
    """The standby cannot read the queue to which messages move. It reports the rest, and removes nothing."""
    pair.max_lag_s = None
    await pair.follow()
    session = await pair.workload.connect(pair.primary)
    messages = [pair.workload.publish(session, "work") for _ in range(10)]
    await pair.until(lambda: not session.unconfirmed, "the messages are confirmed")
    await pair.await_sync()
    read_log = LogSource._read_log

    async def withhold_entries(
        source: LogSource, replica: QueueReplica, *arguments: Any
    ) -> tuple[LogHead, bytes]:
        head, data = await read_log(source, replica, *arguments)
        info = source._state.by_group[replica.group]
        return (structs.replace(head, size=0), b"") if info.name == MOVED_QUEUE else (head, data)

    with patch.object(LogSource, "_read_log", withhold_entries):
        pair.workload.start_consumers(["work"])
        await pair.until(lambda: all(message.source_acks for message in messages), "the messages have moved")
        await asyncio.sleep(3)
        await _require_recovery_point(pair, 1 + 4 * pair.network.site_round_trip_s, [MOVED_QUEUE])
    await pair.workload.stop()
    pair.workload.start()


@scenario
async def queue_churn(pair: Pair) -> None:
    """Queues are declared and deleted all the time. The cuts, and so the settlements, keep up."""
    await _start(pair)
    end = pair.loop.now + 8

    async def churn(name: str) -> None:
        while pair.loop.now < end:
            await pair.primary.send(api.DeclareQueue(name))
            await asyncio.sleep(pair.rng.choice([0.02, 0.1, 0.4]))
            await pair.primary.send(api.DeleteQueue(name))

    churning = asyncio.gather(*(churn(f"temporary{number}") for number in range(3)))
    await asyncio.sleep(7.5)
    age_s = (await pair.standby.status()).full_recovery_point_s or inf
    pair.note(f"the recovery point of all queues is {age_s}")
    require(age_s < 2 + 20 * pair.network.site_round_trip_s, Property.PROGRESS, f"no cut for {age_s} s")
    await churning


@scenario
async def held_message(pair: Pair) -> None:
    """One message is held while those behind it are acked. A promotion delivers exactly that one."""
    pair.max_lag_s = None
    follows_first = pair.rng.random() < 0.5
    if follows_first:
        await pair.follow()
    session = await pair.workload.connect(pair.primary)
    messages = [pair.workload.publish(session, MOVED_QUEUE)]

    def on_message(tag: int, is_redelivered: bool, body: bytes) -> None:
        if message_id(body) != messages[0].id:
            session.client.ack(tag)
            pair.ledger.messages[message_id(body)].acks += 1

    session.client.on_message = on_message
    await session.client.consume(MOVED_QUEUE, 200)
    while len(messages) <= ACKED_BEHIND_HELD:
        messages.extend(pair.workload.publish(session, MOVED_QUEUE) for _ in range(100))
        await pair.until(lambda: messages[-1].acks > 0, "the messages are acked")
    if not follows_first:
        await pair.follow()
    await pair.await_sync()
    await pair.compare()
    lost = pair.primary
    lost.power_off()
    await pair.promote()
    await pair.until(lambda: all(map(_is_primary, pair.primary.nodes.values())), "all nodes are promoted")
    client = (await pair.workload.connect(pair.primary)).client
    deliveries = []
    while (delivery := await client.get(MOVED_QUEUE)) is not None:
        deliveries.append((message_id(delivery[2]), delivery[1]))
    client.close()
    require(deliveries == [(messages[0].id, True)], Property.REDELIVERY, f"delivered {deliveries[:5]}")
    lost.power_on()
    await pair.rejoin()
    pair.workload.start()


@scenario
async def switchover(pair: Pair) -> None:
    """Without faults, switchovers do not deliver an acked message again."""
    await _start(pair)
    for _ in range(2):
        await pair.switch_over(operators=2)
        await pair.wait(0, 2)
    for message in pair.ledger.messages:
        is_finished_once = message.source_acks <= 1 and message.acks <= max(1, message.copies)
        require(is_finished_once, Property.REDELIVERY, f"finished twice: {message}")


@scenario
async def interrupted_switchover(pair: Pair) -> None:
    """Nodes are killed at the steps of a switchover, while two operators start it."""
    await _start(pair)

    async def crash_at(role: str, old_primary_is_watched: bool) -> None:
        watched = pair.primary if old_primary_is_watched else pair.standby
        while not watched.has_role(role):
            if is_done:
                return
            await asyncio.sleep(0.005)
        await asyncio.sleep(pair.rng.choice([0, 0.01, 0.1, 0.3]))
        site = pair.rng.choice(pair.sites)
        names = (
            [pair.rng.choice(site.names)] if site.coordinator is None else [site.coordinator.local.me.name]
        )
        await asyncio.gather(
            *(pair.crash(site, name) for name in pair.rng.choice([names, names, site.names]))
        )

    for _ in range(2):
        is_done = False
        steps = pair.rng.sample(
            [("draining", True), ("demoted", True), ("primary", False), ("standby", True)], 2
        )
        crashes = asyncio.gather(*(crash_at(*step) for step in steps))
        await pair.switch_over(operators=2)
        is_done = True
        await crashes
        await pair.wait(0, 2)


@scenario
async def first_sync(pair: Pair) -> None:
    """A promotion during the first sync is refused. With force, the former primary lists all that is missing."""
    pair.workload.start()
    await pair.wait(1, 3)
    await pair.follow()
    await pair.wait(0, 0.5)
    pair.cut()
    await asyncio.sleep(1.5)
    if not (await pair.standby.status()).promotable:
        await _require_refusal(pair, "during the first sync")
    if pair.rng.random() < 0.5:
        await pair.workload.stop()  # The queues may not exist.
        await pair.promote()
        await pair.workload.declare(pair.primary)
        pair.workload.start()
        pair.heal()
        await pair.rejoin()
    pair.heal()


@scenario
async def full_disk(pair: Pair) -> None:
    """A standby with a full disk is not promotable, and catches up when it has space again."""
    await _start(pair)
    faults = FaultInjector(pair.standby, (), ())
    faults.fill_disks(pair.standby.names, pair.rng.choice([0, 10_000]))
    await pair.wait(2, 4)
    await _require_refusal(pair, "with a full disk")
    faults.free_disks()
    await pair.await_sync()
    await _lose_primary(pair)


@scenario
async def skewed_clocks(pair: Pair) -> None:
    """The clocks are an hour apart. A revoked user stays revoked, and each site keeps its name."""
    for site in pair.sites:
        await site.send(api.SetGlobalParameter(CLUSTER_NAME, site.site))
    await pair.primary.send(api.SetUser("revoked", password_hash=""))
    await pair.primary.send(api.SetPermissions(Permission(".*", ".*", ".*"), "revoked", "/"))
    await pair.primary.send(api.DeclareQueue("aging", arguments={"x-message-ttl": 600_000}))
    session = await pair.workload.connect(pair.primary)
    aging = pair.workload.publish(session, "aging")
    await _start(pair)
    await pair.primary.send(api.DeleteUser("revoked"))
    await pair.await_sync()
    for change_roles in pair.rng.sample([pair.switch_over, lambda: _lose_primary(pair)], 2):
        await change_roles()
        await pair.await_sync()
        await pair.wait(1, 2)
    for site in pair.sites:
        contents = await site.await_contents()
        assert site.metadata is not None
        require("revoked" not in site.metadata.users, Property.CONVERGENCE, f"the user is back on {site}")
        require(aging.id in stored_ids(contents), Property.DURABILITY, f"expired early on {site}: {aging}")
        require((await site.status()).name == site.site, Property.STATUS, f"{site} has lost its name")
    aging.is_discarded = True
    await pair.primary.send(api.DeleteQueue("aging"))


@scenario
async def mixed(pair: Pair) -> None:
    """Random changes of the roles and the definitions, under random faults."""
    await _start(pair)
    rng = pair.rng
    async with pair.faults():
        for number in range(rng.randint(2, 4)):
            step = rng.choice(["switchover", "promotion", "promotion", "outage", "definitions"])
            if step == "switchover":
                await pair.switch_over(rng.randint(1, 2))
            elif step == "promotion":
                await _lose_primary(pair)
            elif step == "outage":
                pair.cut()
                await pair.wait(1, 6)
                pair.heal()
            else:
                await pair.primary.send(
                    api.SetPolicy(Policy(f"p{number}", "^priority$", definition={"max-length": 10**6}))
                )
                await pair.primary.send(api.DeclareQueue(f"q{number}"))
                await pair.primary.send(
                    api.Bind(Binding("/", "amq.topic", ResourceKind.QUEUE, f"q{number}", "#"))
                )
            await pair.wait(0, 2)
