"""Dialogs that create backups: manual backups, point-in-time recovery, the schedule and the archive."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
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
from brokers.framework.ui.form_values import (
    DATETIME_LOCAL_FORMAT,
    format_timestamp,
    parse_timestamp,
)
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import (
    ListField,
    OperationForm,
    ParsedField,
)
from brokers.framework.ui.queue_dialogs import BulkQueueOperationView, parse_queue_key, queue_form_value
from brokers.models import Archive
from brokers.system.secret_url import SecretUrl
from brokers.text.json_input import load_json
from brokers.text.naming import queue_name

SCOPE_CHOICES: Final = {
    "all": gettext_lazy("all queues"),
    "some": gettext_lazy("selected queues"),
    "none": gettext_lazy("no messages"),
}
INVALID_TIME_ERRORS: Final = {"invalid": gettext_lazy("Enter a valid date and time.")}
MAX_SELECTABLE_QUEUES: Final = 200
"""The number of queue checkboxes in the form. Larger selections are made in the queue list."""


class NewBackupForm(OperationForm):
    """The queues to back up. ``delayed`` selects the delayed messages of exchanges."""

    scope = ParsedField(str, default="all")
    queue = ListField(parse_queue_key)
    delayed = ListField(parse_queue_key)

    def to_params(self) -> dict[str, Any]:
        return {"queues": self._selection()}

    def _selection(self) -> Selection:
        scope = self.cleaned_data["scope"]
        if scope == "none":
            return []
        if scope != "some":
            return None
        selected_queues = build_selection(
            [list(key) for key in self.cleaned_data["queue"]],
            [list(key) for key in self.cleaned_data["delayed"]],
        )
        if not selected_queues:
            raise ValueError(_("Choose at least one queue."))
        return selected_queues


class NewBackupView(OperationView):
    """Start a backup of the selected queues, or of the whole cluster by default."""

    required_capability = "back_up"
    kind = BackUp()
    confirm_label = gettext_lazy("Back up")
    parent = ("backups",)
    skips_plan_review = True
    fields_template = "backups/_new_fields.html"
    has_live_preview = True
    form_class = NewBackupForm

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


class AdoptForm(OperationForm):
    """The backups to adopt. A dialog that has just been opened may have none."""

    backup = ListField(str)

    def __init__(self, data: QueryDict, *, is_submitted: bool) -> None:
        super().__init__(data)
        self._is_submitted = is_submitted

    def to_params(self) -> dict[str, Any]:
        names = self.cleaned_data["backup"]
        if not names and self._is_submitted:
            raise ValueError(_("Choose at least one backup."))
        return {"backups": names}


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

    def get_form(self, data: QueryDict) -> OperationForm:
        return AdoptForm(data, is_submitted=self.request.method == "POST")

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


class RecoveryPointForm(OperationForm):
    """The point in time, in the user's time zone, and the queues to recover."""

    at = forms.DateTimeField(
        error_messages={**INVALID_TIME_ERRORS, "required": gettext_lazy("Choose a point in time.")},
    )
    scope = forms.ChoiceField(
        choices=[("all", gettext_lazy("all queues")), ("some", gettext_lazy("selected queues"))],
        initial="all",
    )
    queues = ListField(load_json)

    def __init__(self, data: QueryDict | None, archived: ArchiveReader, latest: datetime) -> None:
        super().__init__(data)
        self._archived = archived
        self._latest = latest

    def to_params(self) -> dict[str, Any]:
        at = _recovery_timestamp(self._archived, self.cleaned_data["at"], self._latest)
        if self.cleaned_data["scope"] == "all":
            return {"at": at, "queues": None}
        # The plan explains a key that the archive lacks at the selected time.
        if not (queues := self.cleaned_data["queues"]):
            raise ValueError(_("Choose at least one queue."))
        return {"at": at, "queues": queues}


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

    def get_fixed_params(self) -> Mapping[str, Any]:
        row, archived, _earliest, _latest = self._archive
        return {"archive": archived.name, "store": row.store}

    def get_form(self, data: QueryDict) -> RecoveryPointForm:
        _row, archived, _earliest, latest = self._archive
        return RecoveryPointForm(data if self.is_submitted(data) else None, archived, latest)

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        _row, archived, earliest, latest = self._archive
        recovery_form = self.get_form(form)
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
    skips_plan_review = True

    def confirmation_text(self, form: QueryDict) -> str:
        return self.cluster.name


def _parse_due_time(text: str) -> str:
    due = parse_timestamp(text)
    if due is None:
        raise ValueError(_("Enter the start time of the next backup."))
    return datetime.fromtimestamp(due, UTC).isoformat()


class ScheduleForm(OperationForm):
    due = ParsedField(_parse_due_time)


class ScheduleView(BackupSettingsView):
    """Configure scheduled backups. Times are in the user's time zone."""

    kind = SetBackupSchedule()
    title = gettext_lazy("Backup schedule")
    fields_template = "backups/_schedule_fields.html"
    submission_inputs = ("every",)
    form_class = ScheduleForm

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        current = scheduling.current_schedule(self.cluster)
        return {
            "enabled": "enabled" in form if "every" in form else current.enabled,
            "verify": "verify" in form if "every" in form else current.verify,
            "due": form.get("due", format_timestamp(current.due.timestamp())),
            "numbers": _number_fields(form, scheduling.SCHEDULE_LIMITS, current),
        }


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
