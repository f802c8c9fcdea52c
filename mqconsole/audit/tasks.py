"""Periodic tasks of the audit log."""

from datetime import UTC, datetime
from typing import Any

import msgspec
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


class Report(msgspec.Struct, frozen=True):
    """The report of a command that ran without the console's database. ``at`` is in Unix milliseconds."""

    at: int
    who: str
    machine: str


class RotationReport(Report, frozen=True):
    credential: str
    state: str


class RemovalReport(Report, frozen=True):
    nodes: list[str]
    state: str


class SiteReport(Report, frozen=True):
    operation: str
    state: str
    details: dict[str, Any]


class RecoveryReport(Report, frozen=True):
    lost: list[str]
    missing: list[str]


@shared_task
def export_audit_head() -> None:
    """Export the latest audit event's hash to a place that database access alone cannot modify."""
    _import_reports()
    chain.export_head()


def _import_reports() -> None:
    """Import the reports of commands that run without access to the console's database."""
    home = settings.MQ_HOME
    attach.fetch_reports(home)
    for invitation in msgspec.convert(invitation_reports(home), list[Report]):
        _import_report(MACHINE_INVITED_EVENT, "mqconsole cluster invite", invitation)
    for rotation in msgspec.convert(rotation_reports(home), list[RotationReport]):
        _import_report(f"credentials.rotation-{rotation.state}", rotation.credential, rotation)
    for removal in msgspec.convert(removal_reports(home), list[RemovalReport]):
        _import_report(f"machines.removal-{removal.state}", ", ".join(removal.nodes), removal)
    for command in msgspec.convert(site_reports(home), list[SiteReport]):
        _import_report(f"standby.command-{command.state}", command.operation, command, **command.details)
    for recovery in msgspec.convert(recovery_reports(home), list[RecoveryReport]):
        subject = ", ".join(recovery.lost) or "mqconsole cluster recover"
        missing = " ".join(recovery.missing[:MAX_REPORT_LINES])
        _import_report(MACHINES_LOST_EVENT, subject, recovery, missing=missing)


def _import_report(kind: str, description: str, report: Report, **details: str) -> None:
    file = f"{report.at}.json"
    if Event.objects.filter(kind=kind, details__contains=file).exists():
        return
    at = datetime.fromtimestamp(report.at // 1000, UTC)
    subject = f"{description} ({at:%Y-%m-%d %H:%M:%S} UTC)"
    chain.append(kind, subject, by=Actor(report.who, "", report.machine), details={**details, "report": file})
