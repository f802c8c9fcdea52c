"""The demo's dialogs, and its suggested steps on the overview page."""

from __future__ import annotations

from dataclasses import dataclass

from django.urls import reverse
from django.utils.translation import gettext_lazy

from brokers.features.backups.operations.restore import Restore
from brokers.features.celery_tasks.operations.retry import RetryTasks
from brokers.features.dead_letters.operations import Redrive
from brokers.features.demo import shop
from brokers.features.demo.operations import DeployBadRelease, LosePrimary, StartDemo, StopDemo
from brokers.features.drills.operations import Drill
from brokers.framework.ui.operation_dialog import OperationView
from brokers.models import Cluster, Demo, Operation


class StartDemoView(OperationView):
    kind = StartDemo()
    title = gettext_lazy("Start demo")
    parent = ("overview",)


class StopDemoView(OperationView):
    kind = StopDemo()
    title = gettext_lazy("Stop demo")
    parent = ("overview",)


class DeployBadReleaseView(OperationView):
    kind = DeployBadRelease()
    title = gettext_lazy("Deploy bad release")
    parent = ("overview",)

    def back_url(self) -> str:
        """Continue on the page that shows the circuit breaker, once the release is deployed."""
        if self.request.method == "POST":
            return reverse("queue", args=(self.cluster.slug, shop.VHOST, shop.SHIPPING))
        return super().back_url()


class LosePrimaryView(OperationView):
    kind = LosePrimary()
    title = gettext_lazy("Lose the primary")
    parent = ("overview",)


@dataclass(frozen=True, slots=True)
class DemoGuide:
    """The user's progress through the demo guide: the latest operation of each step, or None if it has not run."""

    is_started: bool
    backup_name: str
    """Empty if the demo's backup does not exist."""
    invoices_number: int | None
    """The number that selects the invoices queue in that backup, or None if the backup does not exist."""
    redrive: Operation | None
    task_retry: Operation | None
    drill: Operation | None
    restore: Operation | None
    bad_release: Operation | None
    standby: Operation | None
    order: int = shop.FEATURED_ORDER
    vhost: str = shop.VHOST


def demo_guide(cluster: Cluster) -> DemoGuide | None:
    """Return the state of the suggested steps, or None if ``cluster`` has no demo."""
    demo = Demo.objects.filter(cluster=cluster).first()
    if demo is None:
        return None
    completed = cluster.operations.filter(state=Operation.State.DONE, created__gte=demo.created)
    backup = demo.backup
    invoices = None if backup is None else backup.queues.filter(name=shop.INVOICES).first()
    return DemoGuide(
        is_started=demo.started is not None,
        backup_name="" if backup is None else demo.backup_name,
        invoices_number=None if invoices is None else invoices.number,
        redrive=completed.filter(kind__in=Operation.kinds_of(Redrive.name), params__vhost=shop.VHOST).first(),
        task_retry=completed.filter(
            kind__in=Operation.kinds_of(RetryTasks.name), params__vhost=shop.VHOST
        ).first(),
        drill=completed.filter(kind=Drill.name, params__vhost=shop.VHOST).first(),
        restore=completed.filter(kind=Restore.name, params__backup=demo.backup_name).first(),
        bad_release=completed.filter(kind=DeployBadRelease.name).first(),
        standby=completed.filter(kind=LosePrimary.name).first(),
    )
