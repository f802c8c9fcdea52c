"""Dialogs that create backups: manual backups, point-in-time recovery, the schedule and the archive."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar, Final

from django import forms
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import render
from django.utils import timezone
from django.utils.functional import cached_property
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.selection import BackupScope, Selection, build_selection
from brokers.backup_storage.store import Store
from brokers.domain.content import SourceKey
from brokers.domain.errors import ClusterError
from brokers.domain.types import Capability, Queue
from brokers.features.backups.archive.runner import archive_keys
from brokers.features.backups.consistent_cut import list_sources
from brokers.features.backups.discovery import list_unregistered, read_manifests
from brokers.features.backups.operations import scheduling
from brokers.features.backups.operations.backup import AdoptBackups, BackUp, Recovery
from brokers.features.backups.operations.scheduling import SetArchive, SetBackupSchedule
from brokers.framework.operations.base import Plan
from brokers.framework.ui.form_values import (
    DATETIME_LOCAL_FORMAT,
    cleaned_data,
    format_timestamp,
    parse_timestamp,
)
from brokers.framework.ui.operation_dialog import OperationView, is_preview_request
from brokers.framework.ui.queue_dialogs import BulkQueueOperationView, parse_queue_key, queue_form_value
from brokers.models import Archive
from brokers.system.secret_url import SecretUrl
from brokers.text.naming import queue_name

SCOPE_CHOICES: Final = {
    "all": gettext_lazy("all queues"),
    "some": gettext_lazy("selected queues"),
    "none": gettext_lazy("no messages"),
}
INVALID_TIME_ERRORS: Final = {"invalid": gettext_lazy("Enter a valid date and time.")}
MAX_SELECTABLE_QUEUES: Final = 200
"""The number of queue checkboxes in the form. Larger selections are made in the queue list."""


class NewBackupView(OperationView):
    """Start a backup of the selected queues, or of the whole cluster by default."""

    required_capability = "back_up"
    kind = BackUp()
    confirm_label = gettext_lazy("Back up")
    parent = ("backups",)
    skips_plan_review = True
    fields_template = "backups/_new_fields.html"
    has_live_preview = True

    def clean_queues(self, form: QueryDict) -> Selection:
        """Return the selected queues. Raises ``ValueError`` if a selection is required but empty."""
        scope = form.get("scope", "all")
        if scope == "none":
            return []
        if scope != "some":
            return None
        selected_queues = build_selection(
            [list(parse_queue_key(text)) for text in form.getlist("queue")],
            [list(parse_queue_key(text)) for text in form.getlist("delayed")],
        )
        if not selected_queues:
            raise ValueError(_("Choose at least one queue."))
        return selected_queues

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        cluster = self.cluster.adapter()
        candidates: list[tuple[str, SourceKey]] = [
            ("delayed" if key[2:] else "queue", key)
            for key in list_sources(cluster.snapshot().queues, cluster.content(), BackupScope(None))
        ]
        if not candidates:
            return {}
        rows = [
            (field, Queue(*key[:2]))
            for field, key in sorted(candidates, key=lambda row: row[1])[:MAX_SELECTABLE_QUEUES]
        ]
        return {
            "choices": SCOPE_CHOICES,
            "scope": form.get("scope", "all"),
            "queues": [
                (
                    field,
                    queue_form_value(queue),
                    queue_name(*queue.key),
                    queue_form_value(queue) in form.getlist(field),
                )
                for field, queue in rows
            ],
            "has_more_queues": len(candidates) > MAX_SELECTABLE_QUEUES,
        }

    def heading(self, form: QueryDict) -> str:
        return _("Back up %s") % self.cluster.name


class BackUpQueuesView(BulkQueueOperationView):
    """Start a backup of the queues that were selected in the queue list."""

    required_capability = "back_up"
    kind = BackUp()
    confirm_label = gettext_lazy("Back up")
    title = gettext_lazy("Back up %s")


MAX_MANIFESTS_READ: Final = 50
"""The number of backup manifests read per request."""


class AdoptView(OperationView):
    """GET lists the unregistered backups in the store. POST adopts the selected ones."""

    required_capability = "back_up"
    kind = AdoptBackups()
    confirm_label = gettext_lazy("Adopt")
    title = gettext_lazy("Adopt backups")
    parent = ("backups",)
    skips_plan_review = True
    fields_template = "backups/_import_fields.html"
    has_live_preview = True

    def clean_backups(self, form: QueryDict) -> list[str]:
        names = form.getlist("backup")
        if not names and self.request.method == "POST":
            raise ValueError(_("Choose at least one backup."))
        return names

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        names = list_unregistered()
        selected_names = form.getlist("backup") if self.request.method == "POST" else names
        return {
            "candidates": [
                (candidate, candidate.name in selected_names)
                for candidate in read_manifests(names[:MAX_MANIFESTS_READ])
            ],
            "unlisted_count": max(0, len(names) - MAX_MANIFESTS_READ),
            "store": Store().url,
        }


MAX_QUEUES_SHOWN: Final = 200


class RecoveryPointForm(forms.Form):
    """The point in time, in the user's time zone, and the queues to recover."""

    at = forms.DateTimeField(
        error_messages={**INVALID_TIME_ERRORS, "required": gettext_lazy("Choose a point in time.")},
    )
    scope = forms.ChoiceField(
        choices=[("all", gettext_lazy("all queues")), ("some", gettext_lazy("selected queues"))],
        initial="all",
    )


class RecoverView(OperationView):
    """Create a backup of the queues' contents at a point in time, from the archive."""

    required_capability = "archive"
    kind = Recovery()
    confirm_label = gettext_lazy("Recover")
    title = gettext_lazy("Point-in-time recovery")
    parent = ("backups",)
    fields_template = "backups/_recover_fields.html"
    has_live_preview = True
    submission_inputs = ("at",)

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        if not self.cluster.archives.exists():
            return render(request, "backups/no_archive.html", {"cluster": self.cluster})
        return super().get(request, **kwargs)

    def clean_archive(self, form: QueryDict) -> str:
        return self._archive[1].name

    def clean_store(self, form: QueryDict) -> str:
        return self._archive[0].store

    def clean_at(self, form: QueryDict) -> float:
        _row, archived, _earliest, latest = self._archive
        return _recovery_timestamp(archived, cleaned_data(RecoveryPointForm(form))["at"], latest)

    def clean_queues(self, form: QueryDict) -> list[list[str]] | None:
        """Return the selected keys. The plan explains a key that the archive lacks at the selected time."""
        if cleaned_data(RecoveryPointForm(form))["scope"] == "all":
            return None
        if not form.getlist("queues"):
            raise ValueError(_("Choose at least one queue."))
        return [json.loads(key) for key in form.getlist("queues")]

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        _row, archived, earliest, latest = self._archive
        recovery_form = RecoveryPointForm(form if "at" in form else None, initial={"scope": "all"})
        recovery_form.is_valid()
        at = recovery_form.cleaned_data.get("at", latest) if recovery_form.is_bound else latest
        point = archived.point_at(_recovery_timestamp(archived, min(max(at, earliest), latest), latest))
        return {
            "form": recovery_form,
            "queues": [(json.dumps(queue.key), queue) for queue in point.queues[:MAX_QUEUES_SHOWN]],
            "selected_queues": form.getlist("queues"),
            **_slider_context(earliest, latest, at),
        }

    @cached_property
    def _archive(self) -> tuple[Archive, ArchiveReader, datetime, datetime]:
        """The archive and its earliest and latest recovery times, in whole seconds. Raises ``ClusterError``."""
        archive = self.cluster.archives.first()
        if archive is None:
            raise ClusterError(_("This cluster has no archive. Enable the continuous archive first."))
        archived = ArchiveReader(ArchiveStore(archive.store or None), archive.name, archive_keys(archive))
        head = archived.head
        if head.earliest is None or head.complete is None:
            raise ClusterError(
                _("The archive is not ready yet: its first base snapshots are still in progress.")
            )
        earliest = datetime.fromtimestamp(math.ceil(head.earliest), UTC)
        latest = datetime.fromtimestamp(math.floor(head.moment), UTC)
        return archive, archived, earliest, max(earliest, latest)


def _recovery_timestamp(archived: ArchiveReader, at: datetime, latest: datetime) -> float:
    """Convert the chosen recovery time to a Unix timestamp. Choosing ``latest`` means the archive's exact end."""
    return archived.head.moment if at == latest else at.timestamp()


def _slider_context(earliest: datetime, latest: datetime, at: datetime) -> dict[str, Any]:
    """Return the template context for choosing a restore time between ``earliest`` and ``latest``.

    The time field uses the local times. The slider uses ``span`` and ``offset``, in seconds from ``earliest``.
    """
    return {
        "earliest": earliest,
        "latest": latest,
        "earliest_local": timezone.localtime(earliest).strftime(DATETIME_LOCAL_FORMAT),
        "latest_local": timezone.localtime(latest).strftime(DATETIME_LOCAL_FORMAT),
        "at_local": timezone.localtime(at).strftime(DATETIME_LOCAL_FORMAT),
        "span": int((latest - earliest) / timedelta(seconds=1)),
        "offset": int((at - earliest) / timedelta(seconds=1)),
    }


class BackupSettingsView(OperationView):
    """Base view for operations that can weaken backup protection."""

    required_capability: ClassVar[Capability | None] = "back_up"
    confirm_label = gettext_lazy("Save")
    parent = ("backups",)
    has_live_preview = True

    def protection_reductions(self, form: QueryDict) -> Iterable[str]:
        """Return the ways in which the form reduces backup protection. Raises ``ValueError``."""
        raise NotImplementedError

    def is_destructive(self, request: HttpRequest) -> bool:
        return not is_preview_request(request) and bool(self.confirmation_text(request.POST))

    def confirmation_text(self, form: QueryDict) -> str:
        try:
            return self.cluster.name if any(self.protection_reductions(form)) else ""
        except ValueError:
            return ""

    def _confirmation_error(self, form: QueryDict, plan: Plan, reason: str) -> str:
        """Require a reviewed plan and a typed confirmation only if protection is reduced."""
        return super()._confirmation_error(form, plan, reason) if self.confirmation_text(form) else ""


class ScheduleView(BackupSettingsView):
    """Configure scheduled backups. Times are in the user's time zone."""

    kind = SetBackupSchedule()
    title = gettext_lazy("Backup schedule")
    fields_template = "backups/_schedule_fields.html"
    submission_inputs = ("every",)

    def clean_due(self, form: QueryDict) -> str:
        due = parse_timestamp(form.get("due", ""))
        if due is None:
            raise ValueError(_("Enter the start time of the next backup."))
        return datetime.fromtimestamp(due, UTC).isoformat()

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        current = scheduling.current_schedule(self.cluster)
        return {
            "enabled": "enabled" in form if "every" in form else current.enabled,
            "verify": "verify" in form if "every" in form else current.verify,
            "due": form.get("due", format_timestamp(current.due.timestamp())),
            "numbers": _number_fields(form, scheduling.SCHEDULE_LIMITS, current),
        }

    def protection_reductions(self, form: QueryDict) -> Iterable[str]:
        return scheduling.schedule_warnings(self.cluster, self.parameters(form))


class ArchiveView(BackupSettingsView):
    required_capability = "archive"
    kind = SetArchive()
    title = gettext_lazy("Continuous archive")
    fields_template = "backups/_archive_fields.html"
    submission_inputs = ("keep_days",)

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        current = scheduling.current_archive(self.cluster)
        return {
            "archive": current if current.pk is not None else None,
            # A user who opens this form for a disabled archive most likely wants to enable it.
            "enabled": "enabled" in form if "keep_days" in form else True,
            "numbers": _number_fields(form, scheduling.ARCHIVE_LIMITS, current),
            "store": SecretUrl(current.store, "path") or Store().url,
            "is_encrypted": current.encrypted
            if current.pk is not None
            else Keys.load().encrypting is not None,
        }

    def protection_reductions(self, form: QueryDict) -> Iterable[str]:
        return scheduling.archive_warnings(self.cluster, self.parameters(form))


def _number_fields(form: QueryDict, fields: dict[str, Any], current: object) -> list[dict[str, Any]]:
    """Return the context of the number fields, with the submitted or else the current values."""
    return [
        {
            "name": name,
            "label": label,
            "minimum": minimum,
            "maximum": maximum,
            "value": form.get(name, getattr(current, name)),
        }
        for name, (label, minimum, maximum) in fields.items()
    ]
