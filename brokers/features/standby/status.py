"""Describes the state of a pair of sites, for plans, pages and commands."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from brokers.adapters.control.standby import LaggingQueue, OtherSite, SiteStatus
from brokers.features.readiness.locations import site_warning
from brokers.text.formatting import duration
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop

LAG_REASONS: Final[Mapping[str, str]] = {
    "copying": gettext_noop("copying"),
    "catching-up": gettext_noop("catching up"),
    "replacing": gettext_noop("waiting to replace its previous copy"),
    "no-source-leader": gettext_noop("no leader on the primary"),
    "no-leader": gettext_noop("no leader on the standby"),
}


def status_as_json(status: SiteStatus) -> dict[str, Any]:
    """Return ``status`` with the fields of its ``progress`` at the top level."""
    values = asdict(status)
    progress = values.pop("progress")
    return values | progress | {"location_warning": site_warning(status.other_site)}


def describe_site(site: OtherSite) -> str:
    """Return the name and an address of a site. By default, both sites have the same name."""
    return f"{site.name} ({site.addresses[0]})" if site.addresses else site.name


def describe_failed_definitions(status: SiteStatus) -> list[str]:
    return [_("Not replicated: %s.") % failure for failure in status.progress.failed_definitions]


def describe_excluded_queues(status: SiteStatus) -> str:
    """Return the possible loss in the queues that the recovery point leaves out, or an empty string."""
    if not status.progress.behind_lag_s or (age_s := status.full_recovery_point_s) is None:
        return ""
    return _("The queues that are behind may lack the messages of the last %s.") % duration(age_s)


def describe_lag_reason(queue: LaggingQueue) -> str:
    progress = f" {queue.copied_messages:,}/{queue.total_messages:,}" if queue.reason == "copying" else ""
    return _(LAG_REASONS.get(queue.reason, queue.reason)) + progress


def describe_lag(queue: LaggingQueue) -> str:
    """Return the name of a queue with the reason why it is behind."""
    return queue_name(queue.vhost, queue.name) + " (" + describe_lag_reason(queue) + ")"
