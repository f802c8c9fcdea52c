"""Endpoints for clusters, nodes and queues."""

from __future__ import annotations

import time
from dataclasses import asdict
from datetime import datetime
from typing import Any, Final

from ninja import Query, Router
from pydantic import BaseModel, Field

from brokers.adapters.control.standby import LaggingQueue, OtherSite
from brokers.adapters.listing import search_matcher
from brokers.adapters.statistics import total
from brokers.domain.refusals import Refusal
from brokers.domain.types import DiscardReason, Queue, ResourceOwner, Restriction, SiteRole
from brokers.features.readiness.assessment import Answer, assess
from brokers.features.readiness.collection import collect_facts
from brokers.features.readiness.locations import store_warning
from brokers.features.standby.status import status_as_json
from brokers.framework.live.watcher import statistics_of
from brokers.framework.permissions.authorization import VIEW
from brokers.models import Cluster
from monitoring.diagnosis.causes import Cause
from monitoring.diagnosis.report import Report
from monitoring.diagnosis.sources import diagnose_queue, list_consumers
from mqconsole.accounts.models import ApiToken
from mqconsole.api.base import DEFAULT_PAGE_SIZE, ApiRequest, BearerToken, PageSize, ResponseSchema

MAX_OFFSET: Final = 10_000_000
READ_CLUSTER: Final = BearerToken(ApiToken.Scope.READ)
READ_QUEUES: Final = BearerToken(ApiToken.Scope.READ, per_queue=True)

router: Final = Router(tags=["Clusters"])


class ClusterSummary(ResponseSchema):
    slug: str = Field(description="Identifier of the cluster in URLs.")
    name: str
    type: str = Field(description="The broker: `embedded` or `rabbitmq`.")


class ClusterList(ResponseSchema):
    clusters: list[ClusterSummary]


class ClusterDetail(ClusterSummary):
    nodes: int
    nodes_running: int
    queues: int
    ready: int | None = Field(description="Ready messages in all queues except streams.")
    unacked: int | None = Field(description="Unacknowledged messages in all queues.")


class NodeDetail(ResponseSchema):
    """A broker node. A statistic is null if it is unknown."""

    id: int
    name: str
    amqp: str = Field(description="Host and port of the AMQP listener.")
    host: str = Field(description="Address of the machine, as the other nodes know it.")
    zone: str
    boot_id: str = Field(description="Shared by all nodes and containers on a machine. Empty if unknown.")
    disk: str = Field(description="Name of the disk that holds the node's log. Empty if unknown.")
    state: str = Field(description="`running`, `down`, `starting` or `draining`.")
    status: str = Field(
        description="Refines `state`: `drained` after a drain, `stopping` or `stopped` for a graceful shutdown."
    )
    version: str | None
    pid: int | None
    uptime: float | None = Field(description="Seconds.")
    leaders: int | None = Field(description="Queues that this node leads.")
    replicas: int | None
    connections: int | None
    channels: int | None
    consumers: int | None
    publishers: int | None = Field(description="Channels that have published a message.")
    memory: int | None = Field(description="Bytes.")
    memory_limit: int | None = Field(description="Memory use in bytes at which publishers are blocked.")
    disk_used: int | None = Field(description="Bytes.")
    disk_free: int | None = Field(description="Bytes.")
    disk_limit: int | None = Field(description="Free disk space in bytes at which publishers are blocked.")
    files: int | None = Field(description="Open file descriptors.")
    files_limit: int | None
    cpu: float | None = Field(description="CPU use, where 1.0 is one core.")
    fsync_ms: float | None
    loop_delay_ms: float | None
    clock_skew: float | None = Field(description="Seconds by which the clock is ahead of the reporting node.")
    certificate_days: float | None = Field(description="Days until the TLS certificate expires.")
    elections: int | None = Field(description="Elections that this node has started since its start.")
    alarms: list[str] = Field(description="Active resource alarms: `memory`, `disk`.")
    restrictions: list[Restriction] = Field(description="Blocked publishers without an alarm, up to 20.")
    memory_owners: list[ResourceOwner] = Field(description="The five largest owners of memory.")
    disk_owners: list[ResourceOwner] = Field(description="The five largest replicas on disk.")
    memory_by_vhost: dict[str, int] = Field(description="Bytes. An empty name is for clients before login.")
    stored_by_vhost: dict[str, int] = Field(description="Message bytes in the queues that this node leads.")
    fenced: dict[str, str] = Field(description="The reason for each fenced replica, by Raft group.")
    repairing: int | None = Field(description="Replicas that are being rebuilt from their leaders.")
    scan_progress: float | None = Field(description="Progress of the running disk scan, from 0 to 1.")
    scan_finished_at: float | None = Field(description="Unix time at which the last disk scan finished.")
    damaged_records: int | None = Field(description="Damaged log records that are not repaired yet.")
    damage_totals: dict[str, int] = Field(description="Disk scan and repair counters since the node started.")
    data_loss: dict[str, str] = Field(
        description="The loss of each replica without an intact copy, by group."
    )
    learning: int | None = Field(description="New replicas that are catching up and do not vote yet.")
    catching_up: bool = Field(description="The node has started, but some of its replicas do not vote yet.")
    joining: bool = Field(description="The node was added to the cluster but has not started yet.")
    isolated: bool = Field(description="The node cannot reach a majority and rejects clients.")
    relayed: dict[str, str] = Field(
        description="The relay node for each peer that is not directly reachable."
    )
    is_drain_pending: bool = Field(description="The node is draining and still leads queues that can move.")
    announced_shutdown: bool | None = Field(description="The node announced a graceful shutdown.")
    stop_requested_at: float | None = Field(description="Unix time since which the node prepares to stop.")
    totals: dict[str, int] = Field(description="Client activity counters since the node started.")
    queue_totals: dict[str, dict[str, int]] = Field(description="Message counters by queue type.")
    unroutable_rate: float | None = Field(description="Messages per second that unexpectedly match no queue.")
    unroutable_exchanges: list[str] = Field(description="The exchanges that receive most of these messages.")
    expired_queues: dict[str, int] = Field(description="Messages lost with queues that have just expired.")
    session_takeovers: dict[str, int] = Field(description="Recent MQTT session takeovers, by client ID.")
    refusals: list[Refusal] | None = Field(description="Recent refusals, by user, reason and target.")
    allows_remote_guest: bool | None = Field(
        description="Other machines can log in with the default guest user."
    )
    has_weak_cookie: bool | None = Field(description="The Erlang cookie is easy to guess.")
    awaits_standby: bool | None = Field(description="It holds messages until the standby responds.")
    waiting_leaders: dict[str, str] = Field(description="The other waits of its leaders, by Raft group.")


class NodeList(ResponseSchema):
    nodes: list[NodeDetail]


class GapDetail(ResponseSchema):
    """A time range that an archive does not cover. Both ends are Unix times, and are not part of it."""

    start: float
    end: float | None = Field(description="Null if the gap has not ended.")
    reason: str = Field(description="`lag`, `outage`, `restart`, `timeline` or `damage`.")
    queue: list[str] = Field(description="Virtual host and name of the affected queue. Empty for all queues.")


class ArchiveDetail(ResponseSchema):
    name: str
    enabled: bool
    earliest: datetime | None = Field(description="The earliest restorable time.")
    complete: datetime | None = Field(description="The latest time to which all queues can be restored.")
    timeline: int
    gaps: list[GapDetail]
    location_warning: str = Field(default="", description="The failure that this copy may not survive.")
    problem: str


class ArchiveList(ResponseSchema):
    archives: list[ArchiveDetail]


class SiteDetail(ResponseSchema):
    """The same fields as `mqconsole standby status --json`."""

    name: str
    role: SiteRole
    epoch: int = Field(description="Raised by every promotion.")
    is_active: bool = Field(description="The site serves AMQP clients.")
    other_site: OtherSite | None = Field(description="Null if the cluster has no standby.")
    promotable: bool
    promotion_blocker: str = Field(description="The reason why the standby is not promotable.")
    recovery_point_s: float | None = Field(description="Messages confirmed before then are on the standby.")
    max_lag_s: float | None
    is_lag_enforced: bool
    enforced_lag_s: float | None = Field(description="Applies until the standby acknowledges a weaker limit.")
    is_in_doubt: bool = Field(description="A restarted primary has not reached its standby yet.")
    promotion_wait_s: float | None = Field(description="Null if a promotion can leave two active sites.")
    queues: int
    behind_count: int
    behind: list[LaggingQueue] = Field(description="The first 100 queues that are behind.")
    problem: str = Field(description="The error that stops the replication.")
    clock_skew_s: float
    transient_queues: int = Field(description="Queues of this site that are not replicated.")
    rolled_back_queues: int
    location_warning: str = Field(default="", description="The failure that this copy may not survive.")


class Readiness(ResponseSchema):
    scenarios: list[Answer] = Field(description="A null loss has no known limit. A null time is unmeasured.")


class ReplicaDetail(ResponseSchema):
    node: str
    role: str = Field(description="`leader`, `follower`, `learner`, `fenced` or `down`.")
    lag: int | None = Field(description="Log entries behind the leader.")
    lag_bytes: int | None
    lag_seconds: float | None = Field(description="Time since the replica was last up to date.")


class FailoverDetail(ResponseSchema):
    at: float = Field(description="Unix time.")
    source: str | None = Field(description="The previous leader.")
    target: str = Field(description="The new leader.")
    unavailable_ms: float | None
    reason: str


class DeliveryGateDetail(ResponseSchema):
    """The restrictions on a queue's deliveries. Times are Unix times, and rates are messages per second."""

    paused: str | None = Field(description="The source of the pause: `operator`, `argument` or `policy`.")
    paused_by: str
    pause_reason: str
    paused_at: float | None
    paused_until: float | None = Field(description="Null if the pause has no end time.")
    rate: float | None = Field(description="The rate limit in force.")
    configured_rate: float | None = Field(description="The rate limit set by argument or policy.")
    resume_rate: float | None = Field(description="The temporary rate limit for the backlog after a pause.")
    resume_rate_until: float | None
    breaker: str | None = Field(
        description="`closed`, `open` or `half-open`. Null without a circuit breaker."
    )
    breaker_threshold: int | None = Field(
        description="Percentage of failed deliveries that opens the breaker."
    )
    failure_percent: int | None
    breaker_opened_at: float | None
    next_probe_at: float | None
    failed_probes: int
    breaker_trips: int = Field(description="Number of times that the breaker has opened.")


class PercentilesDetail(ResponseSchema):
    """A summary of the messages of about the last minute. The percentiles are accurate to 15 %."""

    count: int = Field(description="Number of measured messages.")
    mean: float
    p50: float
    p95: float
    p99: float


class QueueDetail(ResponseSchema):
    """A queue. Rates are in messages per second. A statistic is null if it is unknown."""

    vhost: str
    name: str
    type: str
    durable: bool
    exclusive: bool
    auto_delete: bool
    arguments: dict[str, Any]
    state: str = Field(description="`running`, `electing`, `no-quorum` or `fenced`.")
    fault: str | None = Field(description="The reason why a replica is fenced.")
    group: int | None = Field(description="ID of the Raft group.")
    term: int = Field(description="Current Raft term.")
    leader: str | None
    leader_pinned: bool = Field(description="The leader cannot be transferred to another node.")
    on_disk: bool = Field(description="The queue is not replicated, but survives a restart of its node.")
    replicas: list[ReplicaDetail]
    last_failover: FailoverDetail | None
    messages: int | None
    ready: int | None
    unacked: int | None
    bytes: int | None
    oldest_age: float | None = Field(description="Age of the oldest message in seconds.")
    lag: float | None = Field(description="Seconds for which the most overdue message has been due.")
    consumers: int | None
    consumer_utilisation: float | None = Field(
        description="Fraction of the time in which a consumer could accept a message immediately."
    )
    publish_rate: float | None
    confirm_rate: float | None
    deliver_rate: float | None
    ack_rate: float | None
    redeliver_rate: float | None
    expire_rate: float | None
    dead_letter_rate: float | None
    drop_rate: float | None = Field(description="Messages dropped or rejected because the queue was full.")
    time_in_queue: PercentilesDetail | None = Field(description="Seconds from publish to first delivery.")
    processing_time: PercentilesDetail | None = Field(description="Seconds from delivery to settlement.")
    confirm_latency: PercentilesDetail | None = Field(description="Seconds from publish to confirm.")
    message_size: PercentilesDetail | None = Field(description="Body size in bytes.")
    counts: dict[str, int] = Field(description="Message counters since the current leader was elected.")
    dead_letter_reason: DiscardReason | None = Field(
        description="The main reason for the latest dead letters."
    )
    discarded: dict[str, int] = Field(
        description="Messages lost by reason, until a minute after the last loss."
    )
    policy: str | None
    operator_policy: str | None
    dead_letter_exchange: str | None
    dead_letter_key: str | None
    waiting_for: str | None = Field(description="Why the leader waits: standby, metadata, log or consumers.")
    blocked_targets: list[str] = Field(description="The full or fenced queues for which dead letters wait.")
    holds_unroutable: bool = Field(description="Whether the queue retains dead letters that match no queue.")
    message_ttl: int | None = Field(description="Milliseconds, set by argument or policy.")
    max_length: int | None
    max_bytes: int | None
    gets: int | None = Field(description="Calls of `basic.get`, also on an empty queue. Null if not counted.")
    group_header: str | None = Field(description="The header that assigns messages to message groups.")
    gate: DeliveryGateDetail | None = Field(
        description="Null without a pause, rate limit or circuit breaker."
    )


class StuckConsumerDetail(ResponseSchema):
    name: str = Field(description="The name of its connection or worker, or else its user and host.")
    tag: str
    connection: str
    unacked: int | None
    held_s: float | None = Field(description="Seconds for which it keeps a message unacknowledged.")


class DiagnosisDetail(ResponseSchema):
    """Why a queue's messages wait. Rates are per second. A field is null if it is unknown or does not apply."""

    cause: Cause
    summary: str
    advice: str
    at: float = Field(description="Unix time of the diagnosis.")
    is_fault: bool | None = Field(description="Whether the queue needs an operator if this lasts.")
    is_retried: bool = Field(description="In an alert: the queue's dead letters go to a delay queue.")
    discard_reason: DiscardReason | None
    dead_letter_reason: DiscardReason | None = Field(
        description="The main reason for the latest dead letters."
    )
    dead_letter_queues: list[str] = Field(
        description="In an alert: the queues that receive the dead letters."
    )
    ready: int | None
    consumers: int | None
    publish_rate: float | None
    consume_rate: float | None
    earlier_publish_rate: float | None = Field(description="The publish rate before the backlog.")
    redeliver_rate: float | None
    rate_limit: float | None
    prefetch: int | None = Field(description="The highest prefetch count of the consumers.")
    stuck_consumer: StuckConsumerDetail | None = Field(description="The first of `stuck_count` consumers.")
    stuck_count: int | None
    is_single_active: bool
    lag_s: float | None = Field(description="Seconds for which the most overdue message has been due.")
    error_queue_share: float | None = Field(
        description="Fraction of the deliveries that ends in error queues."
    )
    retry_share: float | None = Field(description="Fraction of the sampled arrivals that are retries.")
    max_retries: int | None = Field(description="The most retries of a sampled message.")
    applications: list[str] = Field(description="The current consumers, or else the last ones.")
    consumers_left_at: float | None = Field(description="Unix time at which the last consumer left.")
    estimated_extra_consumers: int | None = Field(
        description="Additional consumers to match the publish rate."
    )
    estimated_drain_s: float | None
    estimated_full_s: float | None = Field(description="Seconds until the queue reaches its length limit.")


class QueueList(ResponseSchema):
    total: int = Field(description="Number of matching queues on all pages.")
    queues: list[QueueDetail]


class QueueFilter(BaseModel):
    q: str = Field(
        default="",
        description="Words that the name must contain, ignoring case. A word with `*` must match the whole name.",
    )
    vhost: str | None = Field(default=None, description="Only queues in this virtual host.")
    limit: PageSize = DEFAULT_PAGE_SIZE
    offset: int = Field(default=0, ge=0, le=MAX_OFFSET, description="Number of queues to skip.")


@router.get("/clusters", auth=READ_CLUSTER, response=ClusterList)
def list_clusters(request: ApiRequest) -> ClusterList:
    """List the clusters that the token can access."""
    clusters = Cluster.objects.accessible_to(request.auth.token.principal, VIEW)
    return ClusterList(clusters=[_cluster_summary(cluster) for cluster in clusters])


@router.get("/clusters/{slug:cluster}", auth=READ_CLUSTER, response=ClusterDetail)
def get_cluster(request: ApiRequest, cluster: str) -> ClusterDetail:
    """Return a cluster with its node, queue and message counts."""
    snapshot = statistics_of(request.auth.cluster).latest_snapshot()
    queues = snapshot.application_queues
    return ClusterDetail(
        **_cluster_summary(request.auth.cluster).model_dump(),
        nodes=len(snapshot.nodes),
        nodes_running=sum(node.running for node in snapshot.nodes),
        queues=len(queues),
        ready=total(queue.ready for queue in queues if queue.type != "stream"),
        unacked=total(queue.unacked for queue in queues),
    )


@router.get("/clusters/{slug:cluster}/nodes", auth=READ_CLUSTER, response=NodeList)
def list_nodes(request: ApiRequest, cluster: str) -> NodeList:
    """List the nodes of a cluster."""
    nodes = statistics_of(request.auth.cluster).latest_snapshot().nodes
    return NodeList(nodes=[NodeDetail.model_validate(node) for node in nodes])


@router.get("/clusters/{slug:cluster}/archives", auth=READ_CLUSTER, response=ArchiveList)
def list_archives(request: ApiRequest, cluster: str) -> ArchiveList:
    """List the continuous archives of a cluster, newest first, with the time ranges that they cover."""
    archives = [
        ArchiveDetail.model_validate({**vars(row), "location_warning": store_warning(row.store)})
        for row in request.auth.cluster.archives.all()
    ]
    return ArchiveList(archives=archives)


@router.get("/clusters/{slug:cluster}/readiness", auth=READ_CLUSTER, response=Readiness)
def get_readiness(request: ApiRequest, cluster: str) -> Readiness:
    """Return the worst outcome of losing a process, a disk, a machine, a zone or the site, and of a purge."""
    return Readiness(scenarios=assess(collect_facts(request.auth.cluster)))


@router.get("/clusters/{slug:cluster}/standby", auth=READ_CLUSTER, response=SiteDetail)
def get_standby(request: ApiRequest, cluster: str) -> SiteDetail:
    """Return the role of this site, and the state of the replication between the primary and its standby."""
    return SiteDetail.model_validate(status_as_json(request.auth.cluster.adapter().standby().status()))


@router.get("/clusters/{slug:cluster}/queues", auth=READ_QUEUES, response=QueueList)
def list_queues(request: ApiRequest, cluster: str, filters: Query[QueueFilter]) -> QueueList:
    """List the queues of a cluster, sorted by virtual host and name."""
    matches = search_matcher(filters.q)
    queues = [
        queue
        for queue in request.auth.cluster.queues()
        if matches((queue.name,)) and filters.vhost in (None, queue.vhost)
    ]
    queues.sort(key=lambda queue: queue.key)
    page = queues[filters.offset : filters.offset + filters.limit]
    return QueueList(total=len(queues), queues=[_queue_detail(queue) for queue in page])


@router.get(
    "/clusters/{slug:cluster}/queues/{name:vhost}/{name:name}", auth=READ_QUEUES, response=QueueDetail
)
def get_queue(request: ApiRequest, cluster: str, vhost: str, name: str) -> QueueDetail:
    """Return a queue. Write the default virtual host as `~2F`."""
    return _queue_detail(statistics_of(request.auth.cluster).latest_queue(vhost, name))


@router.get(
    "/clusters/{slug:cluster}/queues/{name:vhost}/{name:name}/diagnosis",
    auth=READ_QUEUES,
    response=DiagnosisDetail,
)
def get_queue_diagnosis(request: ApiRequest, cluster: str, vhost: str, name: str) -> DiagnosisDetail:
    """Return the cause of a queue's backlog, with its evidence."""
    row = request.auth.cluster
    queue = statistics_of(row).latest_queue(vhost, name)
    diagnosis = diagnose_queue(row, queue, list_consumers(row, queue), time.time())
    return DiagnosisDetail.model_validate(Report(diagnosis).as_json())


def _cluster_summary(cluster: Cluster) -> ClusterSummary:
    return ClusterSummary(slug=cluster.slug, name=cluster.name, type=cluster.kind)


def _queue_detail(queue: Queue) -> QueueDetail:
    return QueueDetail.model_validate(
        {**asdict(queue), "leader_pinned": queue.leader_stays, "lag": queue.lag}
    )
