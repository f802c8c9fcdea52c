"""Decides how the machines in ``MQ_PEERS`` form exactly one cluster (docs/design/deployment.md#cluster-formation).

Each machine repeatedly asks all peers for their state, passes the answers to ``decide``, and completes the returned
action before it asks again. A machine is identified by its certificate, so one that lost its volume is a new one.

Founding is a two-phase commit. The coordinator, which is the first founder, stores a ``Plan`` as its promise, and
the other founders copy it. When all have, the coordinator becomes a member, and the others join it. A founder keeps
its promise until it knows that the plan was abandoned. Any two plans share a founder, so at most one commits.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from math import ceil, inf
from typing import Final


@dataclass(frozen=True, slots=True, order=True)
class Applicant:
    """A machine without data, and the ports of its future node."""

    host: str
    certificate: str
    amqp: int
    peer: int
    management: int


@dataclass(frozen=True, slots=True)
class Plan:
    """A proposed cluster. ``settings`` describes the peer list from which it was derived."""

    cluster_id: str
    settings: str
    founders: tuple[Applicant, ...]


@dataclass(frozen=True, slots=True)
class KnownNode:
    """A node of the cluster, as one member knows it."""

    id: int
    name: str
    host: str
    certificate: str
    has_started: bool = False
    connected_boot: int = 0
    """The boot ID of this node's process, as the reporting member currently sees it, or 0 if disconnected."""


@dataclass(frozen=True, slots=True)
class EmptyMachine:
    """The discovery response of a machine that has no cluster data."""

    machine: Applicant
    settings: str
    promise: Plan | None = None


@dataclass(frozen=True, slots=True)
class Member:
    """The discovery response of a machine that has cluster data."""

    host: str
    cluster_id: str
    is_serving: bool
    """True if the machine is in contact with a majority."""
    nodes: tuple[KnownNode, ...]
    next_id: int = 0
    """The next node ID. Every lower ID that is not in ``nodes`` was removed by a committed command."""
    removals: tuple[tuple[str, float], ...] = ()
    """The hosts that were removed from the cluster, each with the seconds since then."""


@dataclass(frozen=True, slots=True)
class UnresponsivePeer:
    """A peer that gave no authenticated answer."""

    reason: str


Answer = EmptyMachine | Member | UnresponsivePeer
Answers = Mapping[str, Answer]
"""The answers by address. Several addresses can lead to one machine."""


@dataclass(frozen=True, slots=True)
class Wait:
    reason: str


@dataclass(frozen=True, slots=True)
class Promise:
    """A formation step: store ``plan`` durably before reporting it to peers. None deletes the stored plan."""

    plan: Plan | None


@dataclass(frozen=True, slots=True)
class CreateCluster:
    """A formation step: create the planned cluster, with this machine as its first member."""

    plan: Plan


@dataclass(frozen=True, slots=True)
class Join:
    """A formation step: ask a member at one of the ``addresses`` for admission. The request is idempotent."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RenewKey:
    """A formation step: generate a new machine key, and so a new identity.

    A node has already run with the current key, and its votes are not on this volume.
    """


Action = Wait | Promise | CreateCluster | Join | RenewKey


STATEFUL_SET_POD: Final = re.compile(r"[^.]+-(?P<ordinal>[0-9]+)\.[^.]+\.[^.]+\.svc(\..+)?")


def decide(
    me: EmptyMachine,
    size: int,
    answers: Answers,
    new_cluster_id: str,
    rejoin_delay_s: float,
    *,
    is_discovery_name: bool = False,
) -> Action:
    """Return the next action of a machine without data.

    Args:
        size: The expected number of machines.
        answers: Collected after the previous action was completed. They include this machine's own answer if the
            peer list leads to it.
        new_cluster_id: An unused ID, in case this machine proposes a plan.
        rejoin_delay_s: The time after its removal during which a host does not join again.
        is_discovery_name: True if the answers come from the addresses of one DNS name, which may omit machines.
    """
    members = {address: answer for address, answer in answers.items() if isinstance(answer, Member)}
    empty = {answer.machine.host: answer for answer in answers.values() if isinstance(answer, EmptyMachine)}
    if members:
        return _decide_to_join(me.machine, size, members, empty, rejoin_delay_s)
    if is_discovery_name and _is_scale_up_pod(me.machine.host, size):
        return Wait(
            f"waiting for a member: the number of {me.machine.host} shows that it was added to a cluster of "
            f"{size}. To found a new cluster with it, list all hosts in MQ_PEERS"
        )
    plan = me.promise
    obstacle = _reason_not_to_create(me, size, answers, empty)
    if plan is not None and plan.settings != me.settings:
        return Promise(None)
    if plan is not None and plan.founders[0] != me.machine:
        return _await_outcome(plan, empty)
    if obstacle:
        return Wait(obstacle) if plan is None else Promise(None)
    candidates = [
        answer.machine
        for host, answer in empty.items()
        if not (is_discovery_name and _is_scale_up_pod(host, size))
    ]
    founders = tuple(sorted(candidates)[:size])
    if len(founders) < size:
        reason = (
            f"waiting for a member, or for the first {size} pods; MQ_PEERS leads to {_join_sorted(empty)}"
        )
        return Wait(reason) if plan is None else Promise(None)
    if plan is not None:
        if plan.founders != founders:
            return Promise(None)
        missing = [founder.host for founder in founders if empty[founder.host].promise != plan]
        return (
            Wait(f"waiting for {_join_sorted(missing)} to agree to a new cluster")
            if missing
            else CreateCluster(plan)
        )
    if founders[0] == me.machine:
        return Promise(Plan(new_cluster_id, me.settings, founders))
    proposal = empty[founders[0].host].promise
    if proposal is not None and proposal.founders == founders and me.machine in founders:
        return Promise(proposal)
    return Wait(f"waiting for {founders[0].host} to found the cluster")


def merge_peer_lists(me: EmptyMachine, answers: Answers) -> tuple[EmptyMachine, int, Answers]:
    """Return the first three arguments of ``decide`` for machines whose peer lists may differ.

    ``answers`` must cover this machine's list, the lists of those peers, and so on. That set then counts as the
    list of all. Founders must still agree on the same plan, so machines found a cluster only if their lists lead
    to each other and to no other machine. A machine to which their lists do not lead waits, and joins them.
    """
    hosts = {
        answer.machine.host if isinstance(answer, EmptyMachine) else address
        for address, answer in answers.items()
    }
    settings = _join_sorted(hosts)
    merged = {
        address: replace(answer, settings=settings) if isinstance(answer, EmptyMachine) else answer
        for address, answer in answers.items()
    }
    return replace(me, settings=settings), len(hosts), merged


def _is_scale_up_pod(host: str, size: int) -> bool:
    """Return whether ``host`` is a Kubernetes pod that only a scale-up creates, and that must not be a founder.

    Pod ordinals start at 0 or 1, so ``size + 1`` pods can be founders. Any two plans therefore share a founder,
    even if DNS omits some pods. Two plans of one founder share none, so only pod 0 may found a cluster alone.
    """
    pod = STATEFUL_SET_POD.fullmatch(host)
    return pod is not None and int(pod["ordinal"]) > (size if size > 1 else 0)


def _reason_not_to_create(
    me: EmptyMachine, size: int, answers: Answers, empty: Mapping[str, EmptyMachine]
) -> str | None:
    """Return why these answers do not permit creating a new cluster, or None."""
    silent = [
        f"{address} ({answer.reason})"
        for address, answer in answers.items()
        if isinstance(answer, UnresponsivePeer)
    ]
    if different := [answer for answer in empty.values() if answer.settings != me.settings]:
        return (
            f"the peer lists differ: {different[0].machine.host} has {different[0].settings}, but this "
            f"machine has {me.settings}; give all machines the same MQ_PEERS and MQ_CLUSTER_SIZE"
        )
    if silent:
        return (
            f"waiting for {_join_sorted(silent)}: a new cluster is founded only when all peers answer, because a "
            "silent peer may hold the data of an existing one"
        )
    for answer in answers.values():
        if isinstance(answer, EmptyMachine) and answer.machine != empty[answer.machine.host].machine:
            return f"two machines are called {answer.machine.host}; give each machine its own MQ_HOST"
    if len(empty) < size:
        return f"waiting for {size} machines, but MQ_PEERS leads to {len(empty)}: {_join_sorted(empty) or 'none'}"
    if me.machine not in [answer.machine for answer in empty.values()]:
        return f"waiting for the peers to found the cluster, because MQ_PEERS does not list {me.machine.host}"
    return None


def _await_outcome(plan: Plan, empty: Mapping[str, EmptyMachine]) -> Action:
    """Return the next action of a founder that has stored ``plan``: wait, or delete a plan that cannot commit."""
    coordinator = plan.founders[0]
    answer = empty.get(coordinator.host)
    if answer is not None and answer.machine.certificate == coordinator.certificate:
        if answer.promise != plan:
            return Promise(None)
        return Wait(f"waiting for {coordinator.host} to found the cluster")
    # A coordinator that lost its volume may have committed first, and then any founder may be a member.
    if silent := [founder.host for founder in plan.founders if founder.host not in empty]:
        return Wait(
            f"waiting for {_join_sorted(silent)}, which may have founded the cluster with this machine"
        )
    return Promise(None)


def _decide_to_join(
    me: Applicant,
    size: int,
    members: Mapping[str, Member],
    empty: Mapping[str, EmptyMachine],
    rejoin_delay_s: float,
) -> Action:
    clusters = _hosts_by_cluster(members.values())
    if len(clusters) > 1:
        members = {
            address: member
            for address, member in members.items()
            if 2 * len(clusters[member.cluster_id]) > size
        }
        if len({member.cluster_id for member in members.values()}) != 1:
            return Wait(_describe_conflict(clusters))
    admitted = {
        address: node
        for address, member in members.items()
        for node in member.nodes
        if node.certificate == me.certificate
    }
    if any(node.has_started or node.host != me.host for node in admitted.values()):
        return RenewKey()
    if admitted:
        return Join(tuple(admitted))
    removed_s = min(
        (
            seconds
            for member in members.values()
            for host, seconds in member.removals
            if host == me.host and all(node.host != host for node in member.nodes)
        ),
        default=inf,
    )
    if removed_s < rejoin_delay_s:
        return Wait(
            f"{me.host} was just removed from the cluster; stop this machine, or it joins as a new member "
            f"{ceil(rejoin_delay_s)} s after the removal (MQ_REJOIN_DELAY)"
        )
    if serving := tuple(address for address, member in members.items() if member.is_serving):
        return Join(serving)
    emptied = {host: answer.machine for host, answer in empty.items()} | {me.host: me}
    return Wait(_explain_missing_majority(next(iter(members.values())), emptied))


def _explain_missing_majority(member: Member, empty: Mapping[str, Applicant]) -> str:
    # A node without a certificate was lost earlier, and its replacement has not finished.
    lost = [
        node.name
        for node in member.nodes
        if not node.certificate or (node.host in empty and node.certificate != empty[node.host].certificate)
    ]
    if 2 * len(lost) < len(member.nodes):
        return (
            f"waiting for the cluster of {member.host} to have a majority, which is needed to admit a machine"
        )
    return (
        f"the cluster has lost its majority, because the volumes of {_join_sorted(lost)} are empty. Restore one of "
        f"them, or accept the loss of data that only they had: on {member.host}, run 'mqconsole cluster "
        f"recover --lost {' '.join(lost)}'. This machine then joins automatically"
    )


@dataclass(frozen=True, slots=True)
class Removed:
    """A membership problem: the cluster has removed this machine's nodes."""

    witness: str


@dataclass(frozen=True, slots=True)
class Duplicate:
    """A membership problem: the host ``witness`` sees another process (``boot``) running as this machine's node."""

    witness: str
    boot: int


@dataclass(frozen=True, slots=True)
class Conflict:
    """The discovered peers belong to different clusters. If ``is_outsider``, this machine has the wrong volume."""

    description: str
    is_outsider: bool


def review_membership(
    me: Member, local_ids: Collection[int], size: int, answers: Answers
) -> Removed | Duplicate | Conflict | None:
    """Compare this member's view with the peers' answers, and return the problem that they reveal, if any."""
    others = [answer for answer in answers.values() if isinstance(answer, Member)]
    own_boots = {
        node.id: node.connected_boot for node in me.nodes if node.id in local_ids and node.connected_boot
    }
    for member in others:
        if member.cluster_id != me.cluster_id:
            continue
        if max(local_ids) < member.next_id and not any(node.id in local_ids for node in member.nodes):
            return Removed(member.host)
        for node in member.nodes:
            # A copy also reports itself as this node. Its word counts only if it is the one that serves.
            if member.host in (me.host, node.host) and (me.is_serving or not member.is_serving):
                continue
            if node.id in own_boots and node.connected_boot not in (0, own_boots[node.id]):
                return Duplicate(member.host, node.connected_boot)
    clusters = _hosts_by_cluster([me, *others])
    if len(clusters) == 1:
        return None
    strays = set(find_strays(me, answers))
    is_outvoted = any(
        2 * len(hosts - strays) > size for name, hosts in clusters.items() if name != me.cluster_id
    )
    is_standalone = all(node.id in local_ids for node in me.nodes)
    # A foreign machine must not be able to stop one that serves clients.
    return Conflict(_describe_conflict(clusters), not me.is_serving and (is_outvoted or is_standalone))


def find_strays(me: Member, answers: Answers) -> list[str]:
    """Return the hosts that belong to this member's cluster, but run a cluster of their own.

    A machine that lost its volume does that if it lists no other peer, because it cannot know the others.
    """
    hosts = {node.host for node in me.nodes} - {me.host}
    return [
        answer.host
        for answer in answers.values()
        if isinstance(answer, Member) and answer.cluster_id != me.cluster_id and answer.host in hosts
        if all(node.host == answer.host for node in answer.nodes)
    ]


def _hosts_by_cluster(members: Iterable[Member]) -> dict[str, set[str]]:
    clusters: dict[str, set[str]] = {}
    for member in members:
        clusters.setdefault(member.cluster_id, set()).add(member.host)
    return clusters


def _describe_conflict(clusters: Mapping[str, Collection[str]]) -> str:
    groups = "; ".join(f"{_join_sorted(hosts)} in cluster {name}" for name, hosts in sorted(clusters.items()))
    return (
        f"the volumes belong to different clusters ({groups}). Give the machine with the wrong volume its "
        "own volume or an empty one, or correct MQ_PEERS"
    )


def _join_sorted(items: Iterable[str]) -> str:
    return ", ".join(sorted(items))
