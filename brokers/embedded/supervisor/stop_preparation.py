"""``mqconsole cluster prepare-stop``: wait until the cluster can spare this machine, then transfer leaderships.

The nodes do not enter maintenance mode, which would outlast their restart. They only report that they are about to
stop, so that machines that are stopped concurrently take turns.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import CallTimeoutError, ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.quorum import PlannedStop, is_majority
from brokers.embedded.engine.control.rows import Node

POLL_INTERVAL_S: Final = 0.5
TRANSFER_TIMEOUT_S: Final = 10.0
MAX_LISTED_GROUPS: Final = 3


class StillNeeded(Exception):
    """The wait timed out. The message names the queues that need this machine."""


@dataclass(frozen=True, slots=True)
class Assessment:
    """The result of checking whether some nodes can stop now without any Raft group losing its majority."""

    critical: tuple[str, ...] = ()
    """The Raft groups that would lose their majority, but will not once their other replicas have caught up."""
    skip_reason: str | None = None
    """The reason why neither waiting nor transferring leaderships can help."""


def assess_stop(snapshot: api.Snapshot, stopping: Set[str]) -> Assessment:
    """Assess stopping the nodes named ``stopping``."""
    others = [node for node in snapshot.nodes if node.name not in stopping]
    if not others:
        return Assessment(skip_reason="the cluster has no other machine")
    if snapshot.metadata.state == "no-quorum":
        return Assessment(skip_reason="the cluster has no majority")
    if all(_is_leaving(node) or node.state == "down" for node in others):
        return Assessment(skip_reason="all nodes are stopping")
    stop = PlannedStop(snapshot.nodes, stopping)
    critical = []
    if snapshot.metadata.needs(stop) and _can_waiting_help([node.name for node in snapshot.nodes], stopping):
        critical.append("the cluster metadata")
    critical += [
        f"queue {queue.name!r} in vhost {queue.vhost!r}"
        for queue in filter(stop.is_critical_for_queue, snapshot.queues)
        if queue.state != "no-quorum" and _can_waiting_help(queue.members, stopping)
    ]
    return Assessment(tuple(critical))


def _is_leaving(node: Node) -> bool:
    return bool(node.announced_shutdown) or node.stop_requested_at is not None


def _can_waiting_help(members: Collection[str], stopping: Set[str]) -> bool:
    """Return whether the other members of a Raft group form a majority once they have all recovered."""
    return is_majority(len(set(members) - stopping), len(members))


def prepare_stop(home: Path, timeout_s: float, report: Callable[[str], None]) -> None:
    """Wait until this machine's nodes can stop without costing a majority, then transfer their leaderships.

    Raises ``StillNeeded`` after ``timeout_s``. Succeeds at once if the nodes are not running.
    """
    try:
        config = ClusterConfig.load(home)
        control = ControlClient.from_config(config)
        names = {node.name for node in config.local_nodes}
        reason = _wait_until_safe(control, names, timeout_s, report) if names else "this machine has no node"
        if reason:
            report(f"not waiting: {reason}")
            return
        deadline = time.monotonic() + TRANSFER_TIMEOUT_S
        while (pending := _announce(control, names, transfer=True)) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S / 5)
    except ConfigError as error:
        report(f"not waiting: {error}")
    except ControlError as error:
        report(f"not waiting: {error.text}")
    else:
        note = f"; leadership transfers still in progress: {pending}" if pending else ""
        report(f"ready to stop: {', '.join(sorted(names))}{note}")


def _wait_until_safe(
    control: ControlClient, names: Set[str], timeout_s: float, report: Callable[[str], None]
) -> str | None:
    """Wait until no majority depends on the nodes ``names``. Return None, or the reason why waiting cannot help."""
    deadline = time.monotonic() + timeout_s
    reported = ""
    while True:
        try:
            _announce(control, names)
            # Sleep first, so that the announcements of machines that are stopped concurrently have arrived.
            time.sleep(POLL_INTERVAL_S)
            assessment = assess_stop(control.send(api.GetSnapshot(), node=min(names)), names)
        except CallTimeoutError as error:
            # Unlike a node that is not running, a slow one may be what keeps the majority.
            if time.monotonic() >= deadline:
                raise StillNeeded(
                    f"cannot tell whether this machine is still needed: {error.text}"
                ) from error
            continue
        if not assessment.critical:
            return assessment.skip_reason
        groups = ", ".join(assessment.critical[:MAX_LISTED_GROUPS])
        if (unlisted := len(assessment.critical) - MAX_LISTED_GROUPS) > 0:
            groups += f" and {unlisted} more"
        if time.monotonic() >= deadline:
            raise StillNeeded(
                f"after {timeout_s:g} s, this machine is still needed for the majority of {groups}; "
                "start the other nodes and let them catch up (see 'mqconsole cluster status')"
            )
        if groups != reported:
            report(f"waiting for the other replicas of {groups}")
            reported = groups


def _announce(control: ControlClient, names: Set[str], *, transfer: bool = False) -> int:
    """Notify the nodes ``names`` that they will stop. Return the number of leadership transfers in progress."""
    return sum(control.send(api.PrepareStop(transfer), node=name).pending for name in names)
