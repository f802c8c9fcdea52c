"""The output of ``mqconsole cluster status``. The JSON form omits the fields that have their defaults."""

from __future__ import annotations

from typing import Self

from msgspec import UNSET, Struct, UnsetType

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.engine.control.site_rows import SiteRole
from brokers.embedded.engine.control.waits import WAIT_ADVICE, WaitReason
from brokers.embedded.supervisor.health import describe_data_loss


class NodeSummary(Struct):
    name: str
    pid: int | None
    amqp: str
    state: str

    def format(self) -> str:
        pid = f"pid {self.pid}" if self.pid else ""
        return f"{self.name:<10} {self.state:<9} {self.amqp:<21} {pid}"


class ReplicaSummary(Struct):
    node: str
    role: str
    lag: int | None
    """In log entries. As on the console's pages, it is 0 if the replica was up to date within the last second."""

    def format(self) -> str:
        return f"{self.node} {self.role}" + (f" (lag {self.lag})" if self.lag else "")


class QueueSummary(Struct, omit_defaults=True):
    vhost: str
    name: str
    leader: str | None
    replicas: list[ReplicaSummary]
    messages: int | None
    waiting_for: WaitReason | None = None

    @classmethod
    def from_queue(cls, queue: Queue) -> Self:
        return cls(
            vhost=queue.vhost,
            name=queue.name,
            leader=queue.leader,
            replicas=[
                ReplicaSummary(replica.node, replica.role, replica.behind) for replica in queue.replicas
            ],
            messages=queue.messages,
            waiting_for=queue.waiting_for,
        )

    def format_lines(self) -> list[str]:
        replicas = ", ".join(replica.format() for replica in self.replicas)
        count = "unknown number of" if self.messages is None else self.messages
        lines = [
            f"queue {self.name!r} in {self.vhost!r}: {count} messages, leader {self.leader or 'none'}; {replicas}"
        ]
        if self.waiting_for:
            lines.append(f"  Waiting for {self.waiting_for}. {WAIT_ADVICE.get(self.waiting_for, '')}")
        return lines


class BrokenLink(Struct):
    node: str
    peer: str
    relay: str

    def format(self) -> str:
        return (
            f"{self.node} cannot reach {self.peer} directly; {self.relay} relays their traffic. "
            "Check the network between them."
        )


class StatusReport(Struct, omit_defaults=True):
    nodes: list[NodeSummary]
    queues: list[QueueSummary]
    alarms: dict[str, tuple[str, ...]] = {}
    awaits_standby: bool = False
    site_role: SiteRole | None = None
    """None on the primary."""
    format: int | UnsetType | None = UNSET
    """None while the node that has answered is starting. Absent if no node has answered."""
    pending_format: str | None = None
    data_loss: list[str] = []
    broken_links: list[BrokenLink] = []
    waiting: list[str] = []
    """The reasons why the cluster or its queues have no majority, and the remedies."""

    @classmethod
    def from_snapshot(cls, snapshot: api.Snapshot, waiting: list[str]) -> Self:
        return cls(
            nodes=[NodeSummary(node.name, node.pid, node.amqp, node.status) for node in snapshot.nodes],
            queues=[QueueSummary.from_queue(queue) for queue in snapshot.application_queues],
            alarms={node.name: node.alarms for node in snapshot.nodes if node.alarms},
            awaits_standby=any(node.awaits_standby for node in snapshot.nodes),
            site_role=None if snapshot.site_role == "primary" else snapshot.site_role,
            format=snapshot.metadata.format or None,
            pending_format=snapshot.metadata.pending_format or None,
            data_loss=describe_data_loss(snapshot),
            broken_links=[
                BrokenLink(node.name, peer, relay)
                for node in snapshot.nodes
                for peer, relay in node.relayed.items()
                if node.name < peer
            ],
            waiting=waiting,
        )

    @classmethod
    def when_down(cls, config: ClusterConfig) -> Self:
        nodes = [NodeSummary(node.name, None, f"{node.host}:{node.amqp}", "down") for node in config.nodes]
        return cls(nodes, queues=[])

    def format_lines(self) -> list[str]:
        lines = [node.format() for node in self.nodes]
        for queue in self.queues:
            lines += queue.format_lines()
        lines += [link.format() for link in self.broken_links]
        lines += [
            f"{node} has a {resource} alarm, which blocks all publishers."
            for node, resources in self.alarms.items()
            for resource in resources
        ]
        if self.site_role is not None:
            lines.append(
                f"This site is not the primary (role: {self.site_role}). See 'mqconsole standby status'."
            )
        if self.pending_format:
            lines.append(f"{self.pending_format} It uses format {self.format}.")
        lines += self.data_loss
        if self.waiting:
            lines += ["", *self.waiting]
        return [line.rstrip() for line in lines]
