"""Periodic work on the audit."""

from datetime import UTC, datetime
from typing import Any

from celery import shared_task
from django.conf import settings

from brokers.supervisor.forced_recovery import invitations, recoveries, rotations
from mqconsole.audit import chain
from mqconsole.audit.context import Actor
from mqconsole.audit.models import Event

GIVEN_UP = "machines.given-up"
INVITED = "machines.invited"
LINES = 100
"""Of a report, in its event. The file has all."""


@shared_task
def export_audit_head() -> None:
    """Write the head of the chain where who can change the database can't."""
    _enter_reports()
    chain.export_head()


def _enter_reports() -> None:
    """Of commands that work where the console's database is out of reach, or lost."""
    for report in invitations(settings.MQ_HOME):
        _enter(INVITED, "mqconsole cluster invite", report)
    for report in rotations(settings.MQ_HOME):
        _enter(f"credentials.rotation-{report['state']}", report["credential"], report)
    for report in recoveries(settings.MQ_HOME):
        subject = ", ".join(report["lost"]) or "mqconsole cluster recover"
        _enter(GIVEN_UP, subject, report, missing=" ".join(report["missing"][:LINES]))


def _enter(kind: str, what: str, report: dict[str, Any], **details: str) -> None:
    at, file = datetime.fromtimestamp(report["at"] // 1000, UTC), f"{report['at']}.json"
    if not Event.objects.filter(kind=kind, details__contains=file).exists():
        subject, by = f"{what} ({at:%Y-%m-%d %H:%M:%S} UTC)", Actor(report["who"], "", report["machine"])
        chain.append(kind, subject, by=by, details={**details, "report": file})
