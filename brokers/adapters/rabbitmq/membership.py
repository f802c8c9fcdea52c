"""The current members and leader of replicated queues.

A row of ``/api/queues`` takes ``members``, ``online`` and ``leader`` from the statistics, which are several seconds
old. RabbitMQ answers 2xx to a request to add a member that exists or to delete one that does not, so a decision
based on that row can silently lose a replica. Two sources are current:

- The listing with ``disable_stats=true`` comes from the metadata store. It does not distinguish voters.
- ``/api/queues/quorum/VHOST/NAME/status`` asks each Raft member of one quorum queue.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from brokers.adapters.rabbitmq import responses


def with_current_members(
    rows: Sequence[responses.Queue], listing: Sequence[responses.QueueMembers]
) -> list[responses.Queue]:
    """Update the replica members in queue ``rows`` from ``listing``, a current queue list without statistics."""
    current = {queue.key: queue for queue in listing if queue.members}
    return [_with_members(row, current[row.key]) if row.key in current else row for row in rows]


def _with_members(row: responses.Queue, current: responses.QueueMembers) -> responses.Queue:
    return replace(
        row,
        state=current.state or row.state,
        node=current.node or row.node,
        leader=row.leader if current.leader is UNSET else current.leader,
        members=current.members,
        online=row.online if current.online is None else current.online,
    )


def with_raft_status(row: responses.Queue, status: Sequence[responses.RaftMember]) -> responses.Queue:
    """Update the ``row`` of a quorum queue from the Raft ``status`` of its members."""
    online = [member for member in status if member.term is not None]
    # A deposed leader still calls itself leader until it learns of the newer term.
    term = max((member.term or 0 for member in online), default=0)
    leaders = [member.node for member in online if member.state == "leader" and member.term == term]
    return replace(
        row,
        members=tuple(member.node for member in status),
        online=tuple(member.node for member in online),
        leader=leaders[0] if leaders else None,
        state="running" if leaders else "down",
    )
