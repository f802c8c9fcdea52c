"""Periodic tasks of the audit log."""

from datetime import UTC, datetime
from typing import Any

from celery import shared_task
from django.conf import settings

from brokers.embedded.supervisor import attach
from brokers.embedded.supervisor.forced_recovery import (
    invitation_reports,
    recovery_reports,
    removal_reports,
    rotation_reports,
    site_reports,
)
from mqconsole.audit import chain
from mqconsole.audit.context import Actor
from mqconsole.audit.models import Event

MACHINES_LOST_EVENT = "machines.declared-lost"
MACHINE_INVITED_EVENT = "machines.invited"
MAX_REPORT_LINES = 100
"""The max lines of an offline command's report in its audit event. The report file has all of them."""


@shared_task
def export_audit_head() -> None:
    """Export the latest audit event's hash to a place that database access alone cannot modify."""
    _import_reports()
    chain.export_head()


def _import_reports() -> None:
    """Import the reports of commands that run without access to the console's database."""
    attach.fetch_reports(settings.MQ_HOME)
    for report in invitation_reports(settings.MQ_HOME):
        _import_report(MACHINE_INVITED_EVENT, "mqconsole cluster invite", report)
    for report in rotation_reports(settings.MQ_HOME):
        _import_report(f"credentials.rotation-{report['state']}", report["credential"], report)
    for report in removal_reports(settings.MQ_HOME):
        _import_report(f"machines.removal-{report['state']}", ", ".join(report["nodes"]), report)
    for report in site_reports(settings.MQ_HOME):
        _import_report(f"standby.command-{report['state']}", report["operation"], report, **report["details"])
    for report in recovery_reports(settings.MQ_HOME):
        subject = ", ".join(report["lost"]) or "mqconsole cluster recover"
        _import_report(
            MACHINES_LOST_EVENT, subject, report, missing=" ".join(report["missing"][:MAX_REPORT_LINES])
        )


def _import_report(kind: str, description: str, report: dict[str, Any], **details: str) -> None:
    at, file = datetime.fromtimestamp(report["at"] // 1000, UTC), f"{report['at']}.json"
    if not Event.objects.filter(kind=kind, details__contains=file).exists():
        subject, by = (
            f"{description} ({at:%Y-%m-%d %H:%M:%S} UTC)",
            Actor(report["who"], "", report["machine"]),
        )
        chain.append(kind, subject, by=by, details={**details, "report": file})
