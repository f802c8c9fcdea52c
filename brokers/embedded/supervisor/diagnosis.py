"""Explain why a cluster or a queue waits for a majority, and how an operator can resume it."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.api import Survivor
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.cluster.survivors import (
    has_majority,
    most_complete,
    survivors_by_group,
    voting_nodes,
)

MAX_LISTED_QUEUES: Final = 5
"""The maximum number of queues that are listed by name for each cause of a lost majority."""

_log = logging.getLogger(__name__)


def diagnose(control: ControlClient, snapshot: api.Snapshot) -> list[str]:
    """Explain why the cluster or its queues lack a majority and how to fix it. Return no lines if none does.

    An election in progress does not count as waiting.
    """
    if snapshot.metadata.state == "running" and not _leaderless_queues(snapshot):
        return []
    responses = []
    unreachable = set()
    for node in snapshot.nodes:
        if node.state == "down":
            unreachable.add(node.id)
            continue
        try:
            responses.append(control.send(api.ListSurvivors(topology=False), node=node.name))
        except ControlError as error:
            _log.warning("%s did not report its replicas: %s", node.name, error.text)
            unreachable.add(node.id)
    return explain(snapshot, survivors_by_group(responses), unreachable)


def explain(
    snapshot: api.Snapshot, replicas: Mapping[int, Sequence[Survivor]], unreachable: Collection[int]
) -> list[str]:
    """Describe why Raft groups have no majority and how to fix it, given their reachable ``replicas``."""
    names: dict[int, str] = {node.id: node.name for node in snapshot.nodes}
    down = [name for node, name in names.items() if node in unreachable]
    lines = []
    if snapshot.metadata.state != "running" and (
        cause := _cause(replicas.get(METADATA_GROUP, ()), names.values(), names, down)
    ):
        lines.append(f"The cluster has no majority: {cause}.")
    queues_by_cause: dict[str, list[str]] = {}
    for queue in _leaderless_queues(snapshot):
        survivors = () if queue.group is None else replicas.get(queue.group, ())
        if cause := _cause(survivors, queue.members, names, down):
            queues_by_cause.setdefault(cause, []).append(f"{queue.name!r} in {queue.vhost!r}")
    for cause, queues in queues_by_cause.items():
        listed = ", ".join(queues[:MAX_LISTED_QUEUES])
        unlisted = len(queues[MAX_LISTED_QUEUES:])
        subject = f"Queue {listed} has" if len(queues) == 1 else f"Queues {listed}"
        if len(queues) > 1:
            subject += f" and {unlisted} more have" if unlisted else " have"
        lines.append(f"{subject} no majority: {cause}.")
    return [*lines, *_remedies(down)] if lines else []


def _leaderless_queues(snapshot: api.Snapshot) -> list[Queue]:
    """Return the replicated queues without a leader.

    Transient queues are lost with their node and need no election.
    """
    return [
        queue
        for queue in snapshot.queues
        if queue.state in ("electing", "no-quorum")
        and queue.durable
        and not (queue.exclusive or queue.auto_delete)
    ]


def _cause(
    replicas: Sequence[Survivor], members: Collection[str], names: Mapping[int, str], down: Sequence[str]
) -> str | None:
    """Return why a group cannot elect a leader, or None if it can."""
    if has_majority(replicas):
        return None
    # During a membership change, the voters differ from the members that the topology lists.
    voters = {names.get(node) for node in most_complete(replicas).voters} if replicas else set()
    abstaining = [replica for replica in replicas if replica.node not in voting_nodes(replicas)]
    nodes_by_cause = {
        "down or unreachable": [name for name in down if name in members or name in voters],
        "log outdated or damaged (for example, restored from a disk image)": [
            names[replica.node] for replica in abstaining if replica.damaged
        ],
        "replica has not caught up": [names[replica.node] for replica in abstaining if not replica.damaged],
    }
    return "; ".join(f"{', '.join(nodes)} {cause}" for cause, nodes in nodes_by_cause.items() if nodes)


def _remedies(down: Sequence[str]) -> list[str]:
    if down:
        steps = [
            f"Start or restart {', '.join(down)} with the existing data (mqconsole cluster run), "
            "or repair the network.",
            "Run mqconsole cluster status on the other machines: they may be serving without this one.",
            f"If their data is permanently lost, run: mqconsole cluster recover --lost {' '.join(down)}",
        ]
    else:
        steps = [
            "If the current disks of these nodes still exist, start the nodes with those disks.",
            "Otherwise, resume from the most complete replicas: mqconsole cluster recover",
        ]
    return [
        "To resume:",
        *(f"  {number}. {step}" for number, step in enumerate(steps, 1)),
        "     It reports which messages may be lost, and changes nothing until you add --yes.",
        "See docs/guides/machines.md#when-a-majority-is-lost.",
    ]
