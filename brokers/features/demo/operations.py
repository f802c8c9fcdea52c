"""Operations that start the demo shop, break it, and remove it again. See docs/getting-started/demo.md."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import closing
from functools import partial
from typing import Any, ClassVar, Final

from django.db import IntegrityError, transaction
from django.db.models import QuerySet
from django.utils import timezone

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.backup_storage.store import Store
from brokers.domain.console_queues import is_console_queue
from brokers.domain.counts import UNKNOWN
from brokers.domain.effects import Effect
from brokers.domain.errors import ClusterError, RequestRejected
from brokers.domain.types import Capability, DeliveryGate
from brokers.features.access.operations import find_vhost
from brokers.features.backups import deletion
from brokers.features.backups.operations.backup import BackUp, BackUpParameters
from brokers.features.backups.operations.verify import PROGRESS_INTERVAL_S, throttle
from brokers.features.demo import shop, traffic
from brokers.features.standby.temporary_site import (
    check_disk_space,
    promote_and_publish,
    temporary_site,
    wait_until_promotable,
)
from brokers.framework.operations import runner, worker
from brokers.framework.operations.base import (
    ADMINISTERS_CLUSTER,
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    OperationType,
    Plan,
    PreconditionFailed,
    Report,
    Step,
    refuse_if,
)
from brokers.framework.operations.parameters import ClusterParameters
from brokers.framework.operations.readback import METADATA_TIMEOUT_S, differences, verify_deleted
from brokers.framework.operations.results import Cursor, OmitIfNone, Result
from brokers.system import clock
from brokers.text.formatting import duration
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop, join_texts

TRAFFIC_TIMEOUT_S: Final = 60.0
BREAKER_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 0.2
STANDBY_DURATION_S: Final = 20
"""Time for which the demo's standby follows, so that the user can look at the Standby page."""


class DemoOperation[R: Result](OperationType[ClusterParameters, R]):
    """Base class of the demo operations. They create and delete a virtual host, so they are for administrators."""

    parameter_model = ClusterParameters
    access = ADMINISTERS_CLUSTER
    required_capability: ClassVar[Capability | None] = "demo"
    verify_timeout_s = METADATA_TIMEOUT_S


class StartDemoResult(Result):
    vhost: str
    backup: str


class StartDemo(DemoOperation[StartDemoResult]):
    """Creates the demo's virtual host, messages and backup, and succeeds once its applications are consuming."""

    name: ClassVar[str] = "start-demo"
    title = gettext_lazy("Start demo")
    result_model = StartDemoResult
    success_message = gettext_noop("The demo is running in the virtual host %(vhost)s.")

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ClusterParameters
    ) -> Plan[ClusterParameters]:
        if models.Demo.objects.filter(cluster=row).exists():
            raise PreconditionFailed(
                _("The demo has already been started. Stop it before you start it again.")
            )
        _check_vhost_is_unused(cluster)
        lines = (
            _("Creates the virtual host %(vhost)s with the exchanges and queues of a small online shop.")
            % {"vhost": shop.VHOST},
            _("Runs seven AMQP clients that process about eight orders per second until you stop the demo."),
            _("Runs a Celery worker, and follows its task events."),
            _("Masks its card numbers and email addresses for users without the permission unmask_messages."),
            _("Saves a backup of the queue %(queue)s in %(store)s.")
            % {"queue": shop.INVOICES, "store": Store().url},
        )
        warning = _(
            "The demo's queues raise real alerts. Any notification routes that you have set up apply to them."
        )
        effects = [Effect("create", "queue", shop.VHOST, name) for name in shop.QUEUES]
        return Plan(lines, (warning,), params=params.replace(cluster=row.slug), effects=effects)

    def run(self, cluster: Cluster, params: ClusterParameters, report: Report) -> StartDemoResult:
        _check_vhost_is_unused(cluster)
        # The row comes first: if this process dies, "Stop demo" can remove whatever exists by then.
        try:
            with transaction.atomic():
                demo = models.Demo.objects.create(cluster=models.Cluster.objects.get(slug=params.cluster))
        except IntegrityError:
            raise RequestRejected(
                _("The demo has already been started. Stop it before you start it again.")
            ) from None
        try:
            self._set_up(cluster, demo, report)
        except ClusterError as error:
            try:
                _remove(cluster, demo)
            except ClusterError as cleanup_error:
                advice = _("Stop the demo to remove what it has created.")
                raise RequestRejected(join_texts("; ", (str(error), str(cleanup_error), advice))) from error
            raise
        return StartDemoResult(vhost=shop.VHOST, backup=demo.backup_name)

    def verify_result(
        self, cluster: Cluster, params: ClusterParameters, result: StartDemoResult
    ) -> Iterable[str]:
        queues = {queue.name: queue for queue in cluster.snapshot().queues if queue.vhost == shop.VHOST}
        for name in shop.QUEUES:
            yield from differences(name, queues.get(name), {})

    def _set_up(self, cluster: Cluster, demo: models.Demo, report: Report) -> None:
        report(10, _("Creating queues and messages"))
        cluster.administration().set_vhost(shop.VHOST, "Created by the mqconsole demo", [traffic.VHOST_TAG])
        for pattern in ("card", "email"):
            models.MaskingRule.objects.create(
                kind=models.MaskingRule.Kind.PATTERN, value=pattern, vhosts=shop.VHOST, demo=demo
            )
        for name, queue, definition in (
            ("shipping-breaker", shop.SHIPPING, shop.SHIPPING_POLICY),
            ("receipts-overflow", shop.RECEIPTS, shop.RECEIPTS_POLICY),
        ):
            policy = PolicyRow(name, f"^{queue}$", "queues", 0, definition, vhost=shop.VHOST)
            cluster.administration().set_policy(policy)
        with closing(traffic.connect(cluster, "demo-setup")) as client:
            shop.set_up(client)
        demo.cluster.task_subscriptions.get_or_create(vhost=shop.VHOST)
        report(40, _("Saving a backup"))
        _back_up_invoices(demo)
        report(70, _("Waiting for the demo's clients"))
        _update(demo, started=timezone.now())
        wait_for_traffic(cluster)


class StopDemoResult(Result):
    vhost: str


class StopDemo(DemoOperation[StopDemoResult]):
    """Stops the demo's applications and deletes its virtual host and its backup."""

    name: ClassVar[str] = "stop-demo"
    title = gettext_lazy("Stop demo")
    result_model = StopDemoResult
    success_message = gettext_noop("Stopped the demo and removed its data.")

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ClusterParameters
    ) -> Plan[ClusterParameters]:
        demo = _demo_of(row.slug)
        lines = [_("Stops the demo's AMQP clients.")]
        warnings = []
        foreign_queues: list[str] = []
        if traffic.demo_vhost(cluster) is not None:
            lines.append(
                _("Deletes the virtual host %(vhost)s with all of its exchanges, queues and messages.")
                % {"vhost": shop.VHOST}
            )
            queues = cluster.snapshot().queues
            names = {
                queue.name
                for queue in queues
                if queue.vhost == shop.VHOST and not is_console_queue(queue.name)
            }
            if foreign_queues := sorted(names - shop.QUEUES.keys()):
                warnings.append(
                    _("This also deletes queues that the demo did not create: %(queues).500s")
                    % {"queues": ", ".join(foreign_queues)}
                )
        if demo.backup is not None:
            lines.append(_("Deletes the backup %(name)s.") % {"name": demo.backup_name})
        lines.append(_("Keeps the audit log and the history of operations, events, alerts and metrics."))
        effects = [
            Effect("delete", "vhost", shop.VHOST, shop.VHOST),
            Effect("delete", "message", shop.VHOST, count=UNKNOWN),
            Effect("delete", "backup", name=demo.backup_name),
        ]
        return Plan(
            tuple(lines),
            tuple(warnings),
            {"foreign_queues": foreign_queues},
            params.replace(cluster=row.slug),
            effects=effects,
        )

    def run(self, cluster: Cluster, params: ClusterParameters, report: Report) -> StopDemoResult:
        demo = _demo_of(params.cluster)
        _remove(cluster, demo)
        # A start whose process was killed would block the next start until it counts as abandoned.
        for operation in _open_operations(demo, StartDemo.name):
            runner.fail(operation, _("The demo was stopped while it was starting."))
        return StopDemoResult(vhost=shop.VHOST)

    def verify_result(
        self, cluster: Cluster, params: ClusterParameters, result: StopDemoResult
    ) -> Iterable[str]:
        return verify_deleted(shop.VHOST, traffic.demo_vhost(cluster))


class BadReleaseResult(Result):
    queue: str
    earlier_trips: int


class DeployBadRelease(OperationType[ClusterParameters, BadReleaseResult]):
    """Makes the demo's warehouse reject every message for a while, which opens a circuit breaker."""

    name: ClassVar[str] = "break-demo"
    title = gettext_lazy("Deploy bad release")
    parameter_model = ClusterParameters
    result_model = BadReleaseResult
    access = WRITES_CLUSTER
    required_capability: ClassVar[Capability | None] = "demo"
    verify_timeout_s = BREAKER_TIMEOUT_S
    success_message = gettext_noop("The bad release opened the circuit breaker of %(queue)s.")

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ClusterParameters
    ) -> Plan[ClusterParameters]:
        _demo_of(row.slug)
        gate = _shipping_gate(cluster)
        if gate.breaker is None:
            raise PreconditionFailed(
                _("The demo's shipping queue has no circuit breaker. Stop the demo and start it again.")
            )
        if gate.is_stopped:
            raise PreconditionFailed(_("The shipping queue is not delivering. Resume it first."))
        lines = (
            _("The demo's warehouse will reject every message until a rollback after %(seconds)d s.")
            % {"seconds": shop.BAD_RELEASE_DURATION_S},
            _(
                "The circuit breaker opens within seconds and raises an alert. It closes when its probes succeed."
            ),
        )
        effects = [Effect("move", "message", shop.VHOST, count=UNKNOWN)]
        return Plan(lines, params=params.replace(cluster=row.slug), effects=effects)

    def run(self, cluster: Cluster, params: ClusterParameters, report: Report) -> BadReleaseResult:
        trips = _shipping_gate(cluster).breaker_trips
        with closing(traffic.connect(cluster, "demo-release")) as client:
            shop.request_bad_release(client)
        return BadReleaseResult(queue=shop.SHIPPING, earlier_trips=trips)

    def verify_result(
        self, cluster: Cluster, params: ClusterParameters, result: BadReleaseResult
    ) -> Iterable[str]:
        if _shipping_gate(cluster).breaker_trips <= result.earlier_trips:
            yield _("The circuit breaker did not open. Check that the demo's queues are delivering messages.")


class LosePrimaryResult(Result):
    recovery_point_s: float | None
    promotion_s: float
    backlog: int | None


class LosePrimaryCursor(Cursor):
    address: OmitIfNone[str] = None
    """The address of the temporary standby."""


class LosePrimary(
    DemoOperation[LosePrimaryResult],
    BackgroundOperation[ClusterParameters, LosePrimaryResult, LosePrimaryCursor],
):
    """Adds a temporary standby to the demo's cluster, cuts it off from its primary, and promotes it.

    The primary keeps running, because the console depends on it and it may serve other clients. Revoking the
    standby's credential has the same effect on the standby, and keeps the promotion from fencing the primary.
    """

    name: ClassVar[str] = "demo-standby"
    title = gettext_lazy("Lose the primary")
    result_model = LosePrimaryResult
    cursor_model = LosePrimaryCursor
    required_capability = "standby"
    unit: ClassVar[str] = ""

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ClusterParameters
    ) -> Plan[ClusterParameters]:
        _demo_of(row.slug)
        _check_has_no_standby(cluster)
        check_disk_space(cluster)
        lines = (
            _(
                "A temporary cluster on this machine becomes the standby, and copies all virtual hosts. It "
                "follows for %(seconds)d s, which you can watch on the Standby page."
            )
            % {"seconds": STANDBY_DURATION_S},
            _(
                "The standby is then cut off from its primary and promoted. A second set of the shop's clients "
                "connects to it. Finally, the temporary cluster is removed."
            ),
            _("This cluster is not stopped or fenced, and keeps serving its clients."),
        )
        effects = [Effect("republish", "message", count=UNKNOWN)]
        return Plan(lines, params=params.replace(cluster=row.slug), effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[ClusterParameters, LosePrimaryCursor]
    ) -> Generator[Step[LosePrimaryCursor], None, LosePrimaryResult]:
        _check_has_no_standby(cluster)
        with temporary_site() as scratch:
            site = scratch.cluster
            cursor = LosePrimaryCursor(address=scratch.address)
            step = partial(Step, cursor, total=4, is_uninterruptible=True)
            for _poll in throttle(PROGRESS_INTERVAL_S, scratch.wait_until_ready()):
                yield step(0, note=_("starting a temporary cluster"))
            yield step(1, note=_("inviting the standby"))
            try:
                site.standby().follow(cluster.standby().invite().invitation, addresses=[scratch.address])
                for note in wait_until_promotable(site):
                    yield step(1, note=note)
                for remaining_s in range(STANDBY_DURATION_S, 0, -1):
                    yield step(2, note=_("the standby follows, and loses its primary in %d s") % remaining_s)
                    clock.sleep(1)
            finally:
                self.rollback(cluster, cursor)
            recovery_point_s = site.standby().status().recovery_point_s
            promotion_s = promote_and_publish(scratch, (shop.VHOST, shop.DEAD_SHIPMENTS))
            yield step(3, note=_("Waiting for the demo's clients"))
            with shop.running(partial(traffic.connect, site)):
                wait_for_traffic(site)
            backlog = site.recount(site.queue(shop.VHOST, shop.PAYMENTS)).messages
        return LosePrimaryResult(
            recovery_point_s=recovery_point_s, promotion_s=round(promotion_s, 3), backlog=backlog
        )

    def rollback(self, cluster: Cluster, cursor: LosePrimaryCursor) -> None:
        """Detach the temporary standby, but never one that the user has added since."""
        other_site = cluster.standby().status().other_site
        if other_site is not None and cursor.address in other_site.addresses:
            cluster.standby().detach()

    def verify_result(
        self, cluster: Cluster, params: ClusterParameters, result: LosePrimaryResult
    ) -> Iterable[str]:
        status = cluster.standby().status()
        if not status.is_active or status.other_site is not None:
            yield _("This cluster still has a standby, or does not serve clients.")

    def summary(self, result: LosePrimaryResult) -> str:
        return _(
            "The standby confirmed a message %(promotion)s after its promotion, and the shop continued there "
            "with %(backlog)s waiting payments. It may have missed the last %(loss)s."
        ) % {
            "promotion": duration(result.promotion_s),
            "backlog": result.backlog,
            "loss": duration(result.recovery_point_s),
        }


def _check_has_no_standby(cluster: Cluster) -> None:
    status = cluster.standby().status()
    if status.role != "primary" or status.other_site is not None:
        raise PreconditionFailed(_("This cluster already belongs to a pair of sites."))


def _shipping_gate(cluster: Cluster) -> DeliveryGate:
    return cluster.queue(shop.VHOST, shop.SHIPPING).gate or DeliveryGate()


def wait_for_traffic(cluster: Cluster) -> None:
    """Wait until the demo's applications are consuming. Raises ``ClusterError`` if they do not."""
    if traffic.demo_vhost(cluster) is None:
        raise RequestRejected(_("The demo's virtual host was deleted. Stop the demo and start it again."))
    deadline = clock.monotonic() + TRAFFIC_TIMEOUT_S
    while not cluster.queue(shop.VHOST, shop.PAYMENTS).consumers:
        if clock.monotonic() > deadline:
            raise RequestRejected(
                _(
                    "The demo's clients did not connect within %(seconds)d s. They run in the collector "
                    "process: check that it is running, then start the demo again."
                )
                % {"seconds": TRAFFIC_TIMEOUT_S}
            )
        clock.sleep(POLL_INTERVAL_S)


def _demo_of(cluster_slug: str) -> models.Demo:
    demo = models.Demo.objects.filter(cluster__slug=cluster_slug).first()
    if demo is None:
        raise PreconditionFailed(_("The demo is not running."))
    return demo


def _open_operations(demo: models.Demo, kind: str) -> QuerySet[models.Operation]:
    return demo.cluster.operations.filter(kind=kind, state__in=models.Operation.OPEN_STATES)


def _check_vhost_is_unused(cluster: Cluster) -> None:
    if find_vhost(cluster, shop.VHOST) is not None:
        raise PreconditionFailed(
            _(
                "The demo needs the virtual host %(vhost)s, which already exists. Delete it under Settings first."
            )
            % {"vhost": shop.VHOST}
        )


def _update(demo: models.Demo, **changes: Any) -> None:
    if not models.Demo.objects.filter(pk=demo.pk).update(**changes):
        raise RequestRejected(_("The demo was stopped while it was starting."))
    for name, value in changes.items():
        setattr(demo, name, value)


def _back_up_invoices(demo: models.Demo) -> None:
    kind = BackUp()
    plan = kind.plan(
        demo.cluster, demo.cluster.adapter(), BackUpParameters(queues=[[shop.VHOST, shop.INVOICES]])
    )
    refuse_if(plan.refusal)
    # Record the name first, so that "Stop demo" finds the backup even if this process dies.
    _update(demo, backup_name=plan.params.name)
    operation = runner.confirm(kind, demo.cluster, plan, reason="Demo")
    worker.run_to_completion(operation)
    if operation.state == models.Operation.State.PARTIAL:
        raise RequestRejected(operation.step)
    if operation.state != models.Operation.State.DONE:
        raise RequestRejected(operation.error or _("The demo's backup was canceled."))


def _remove(cluster: Cluster, demo: models.Demo) -> None:
    """Delete everything that the demo created. Safe to repeat after a failure. Raises ``ClusterError``."""
    has_vhost = traffic.demo_vhost(cluster) is not None
    # After an interrupted start, a worker would otherwise complete the backup later.
    for operation in _open_operations(demo, BackUp.name).filter(params__name=demo.backup_name):
        worker.cancel(operation)
        worker.run_to_completion(operation)
    # The backup goes before the virtual host: deleting it fails during a restore, which would recreate queues.
    if (backup := demo.backup) is not None:
        deletion.delete(backup, force=True)
    if has_vhost or find_vhost(cluster, shop.VHOST) is None:
        demo.cluster.task_subscriptions.filter(vhost=shop.VHOST).delete()
    if has_vhost:
        cluster.administration().delete_vhost(shop.VHOST)
    # The row goes last, so that the console offers "Stop demo" until nothing is left.
    demo.delete()
