"""Operations for damaged disks: scanning a node's log, and salvaging a queue that has lost records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import copy_context
from functools import partial
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.nodes import LostRecord
from brokers.domain.content import SourceKey
from brokers.domain.counts import Count
from brokers.domain.effects import Effect, side_effect
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    WRITES_QUEUES,
    OperationType,
    Plan,
    PreconditionFailed,
    QueueOperation,
    Report,
)
from brokers.framework.operations.cluster_checks import ELECTION_TIMEOUT_S, require_node
from brokers.framework.operations.parameters import NodeParameters, QueueParameters
from brokers.framework.operations.readback import METADATA_TIMEOUT_S
from brokers.framework.operations.results import Result
from brokers.framework.permissions.authorization import Access
from brokers.text import plurals
from brokers.text.formatting import format_utc
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop, join_texts

REPORT_INTERVAL_S: Final = 10.0


class ScanDiskResult(Result):
    node: str
    previous_scan_at: float | None


class ScanDisk(OperationType[NodeParameters, ScanDiskResult]):
    """Starts the background scan that verifies a node's log and snapshots."""

    name: ClassVar[str] = "scan-disk"
    title = gettext_lazy("Scan disk")
    access = WRITES_CLUSTER
    required_capability = "repair_disk"
    parameter_model = NodeParameters
    result_model = ScanDiskResult
    target_template = "{node}"
    success_message = gettext_noop("Started the disk scan of %(node)s. The Nodes page shows its progress.")
    verify_timeout_s = METADATA_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: NodeParameters
    ) -> Plan[NodeParameters]:
        if not require_node(cluster.status(), params.node).running:
            raise PreconditionFailed(_("%s is not running. Start it before you scan its disk.") % params.node)
        lines = (
            _("%s will verify the checksums of its log and snapshots, at a limited rate.") % params.node,
            _("Damaged records are repaired from other replicas. A queue without an intact copy is fenced."),
        )
        return Plan(lines, params=params, effects=[Effect("read", "node", name=params.node)])

    def run(self, cluster: Cluster, params: NodeParameters, report: Report) -> ScanDiskResult:
        previous_scan_at = require_node(cluster.status(), params.node).scan_finished_at
        cluster.node_control().start_disk_scan(params.node)
        return ScanDiskResult(node=params.node, previous_scan_at=previous_scan_at)

    def verify_result(
        self, cluster: Cluster, params: NodeParameters, result: ScanDiskResult
    ) -> Iterable[str]:
        node = require_node(cluster.status(), params.node)
        if node.scan_progress is None and node.scan_finished_at == result.previous_scan_at:
            yield _("%s has not started a disk scan.") % params.node


class SalvageParameters(QueueParameters):
    delayed: bool = Field(
        default=False, description="Salvage the waiting messages of the delayed exchange with this name."
    )
    force: bool = Field(
        default=False,
        title=gettext_noop("Do not wait for unreachable nodes"),
        description=gettext_noop("Salvage even if an unreachable node may have an intact copy."),
    )

    @property
    def source(self) -> SourceKey:
        return (self.vhost, self.name, "delayed") if self.delayed else (self.vhost, self.name)


class SalvageResult(Result):
    salvaged: int
    lost: int
    exact: bool
    """False if ``lost`` is a lower bound."""


class SalvageQueue(QueueOperation[SalvageParameters, SalvageResult]):
    """Rebuilds a queue that is fenced for data loss from its intact messages."""

    name: ClassVar[str] = "salvage-queue"
    title = gettext_lazy("Salvage queue")
    access = WRITES_QUEUES
    required_capability = "repair_disk"
    parameter_model = SalvageParameters
    result_model = SalvageResult
    verify_timeout_s = ELECTION_TIMEOUT_S

    def extra_access(self, row: models.Cluster, params: SalvageParameters) -> Iterator[Access]:
        if params.delayed:  # A permission for a queue does not apply to an exchange that has the same name.
            yield WRITES_CLUSTER

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: SalvageParameters
    ) -> Plan[SalvageParameters]:
        return plan_salvage(cluster, params)

    def run(self, cluster: Cluster, params: SalvageParameters, report: Report) -> SalvageResult:
        salvage = partial(
            cluster.node_control().salvage_queue, params.source, dry_run=False, force=params.force
        )
        with ThreadPoolExecutor(1, thread_name_prefix="salvage") as pool:
            call = pool.submit(copy_context().run, salvage)
            # The call can take minutes, and an operation that stops reporting is considered abandoned.
            while not call.done():
                report(10, _("copying the intact messages"))
                wait([call], REPORT_INTERVAL_S)
        result = call.result()
        return SalvageResult(
            salvaged=result.salvaged_messages, lost=result.lost_messages, exact=result.is_exact
        )

    def verify_result(
        self, cluster: Cluster, params: SalvageParameters, result: SalvageResult
    ) -> Iterable[str]:
        is_damaged = cluster.node_control().queue_damage(params.source) is not None
        if is_damaged or not (params.delayed or cluster.queue_status(params.vhost, params.name).led):
            yield _("%s is still unavailable.") % self.target(params)

    def summary(self, result: SalvageResult) -> str:
        return _("Salvaged %(salvaged)s and lost %(lost)s.") % {
            "salvaged": plurals.messages(result.salvaged),
            "lost": _format_loss(result.lost, result.exact),
        }


def plan_salvage(cluster: Cluster, params: SalvageParameters) -> Plan[SalvageParameters]:
    """Plan a salvage without the console's database. Raises ``ClusterError``."""
    preview = cluster.node_control().salvage_queue(params.source, dry_run=True, force=params.force)
    values = {
        "queue": queue_name(params.vhost, params.name),
        "node": preview.node,
        "salvaged": plurals.messages(preview.salvaged_messages),
        "lost": _format_loss(preview.lost_messages, preview.is_exact),
        "nodes": ", ".join(preview.unreachable),
    }
    warnings = []
    if preview.unreachable:
        warnings.append(_("Unreachable nodes may have an intact copy: %(nodes)s.") % values)
        if not params.force:
            raise PreconditionFailed(
                _(
                    "Unreachable nodes may have an intact copy: %(nodes)s. Start them, and the queue is repaired "
                    "automatically. If their data is permanently lost, do not wait for them (--force)."
                )
                % values
            )
    lines = (
        _("%(queue)s will be rebuilt from its replica on %(node)s, with %(salvaged)s intact.") % values,
        _("The intact messages keep their order, get new positions and are marked as redelivered."),
        _("Delivery counts, deduplication keys and message history are reset."),
        *map(_describe_record, preview.records),
    )
    if sum(record.messages or 0 for record in preview.records) < preview.lost_messages:
        warnings.append(_("Only the first %d lost log entries are listed.") % len(preview.records))
    text = _("%(queue)s will permanently lose %(lost)s.") % values
    risks = [side_effect("drop", "damage", text, params.source, Count.estimated(preview.lost_messages))]
    if not preview.is_exact:
        risks.append(side_effect("duplicate", "damage", _("Acknowledged messages may be delivered again.")))
    basis = {"lost": preview.lost_messages, "unreachable": list(preview.unreachable)}
    effects = [Effect("restore", "replica", params.vhost, params.name), *risks]
    return Plan(lines, tuple(warnings), basis, params, effects=effects)


def _format_loss(count: int, is_exact: bool) -> str:
    return plurals.messages(count) if is_exact else _("at least %s") % plurals.messages(count)


def _describe_record(record: LostRecord) -> str:
    values = {"index": record.index, "positions": record.positions}
    if record.positions:
        text = _("Log entry %(index)s is lost. Message positions: %(positions)s.") % values
    else:
        text = _("Log entry %(index)s is lost.") % values
    if record.published_at is None:
        return text
    return join_texts(" ", (text, _("It was published at %s.") % format_utc(record.published_at)))
