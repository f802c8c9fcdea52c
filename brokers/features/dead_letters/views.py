"""Dead letter pages: the dead-letter queues, one queue's messages by cause, and operations on them."""

from __future__ import annotations

import base64
import json
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from django import forms
from django.core.files.uploadedfile import UploadedFile
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import render
from django.urls import reverse
from django.utils.datastructures import MultiValueDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.dead_letters import (
    DeadLetterQueue,
    Message,
    editable_properties,
)
from brokers.adapters.interfaces.messages import body_of
from brokers.domain.console_queues import find_failed_task_source
from brokers.domain.counts import Count
from brokers.domain.errors import ClusterError
from brokers.domain.types import Queue, QueueKey
from brokers.features.celery_tasks.views.task_list import DISMISS, EDIT, RETRY
from brokers.features.dead_letters.operations import Discard, Redrive
from brokers.features.messages.operations.export import Export
from brokers.features.messages.views.browser import DISCARD, EXPORT, Action, MessageBrowserView
from brokers.features.messages.views.traces import outcome_label
from brokers.framework.live.page import PollingPage
from brokers.framework.live.state import Delta, State
from brokers.framework.live.watcher import get_state
from brokers.framework.message_audit import record_message_access
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.form_values import (
    definition_text,
)
from brokers.framework.ui.message_dialogs import MessageOperationView
from brokers.framework.ui.operation_forms import (
    OperationForm,
    ParsedField,
    TextField,
    WholeNumberField,
)
from brokers.framework.ui.selection_query import selection_from_query
from brokers.text.bodies.editable_body import (
    MAX_TEXT_BYTES,
    EditableBody,
    check_compression,
    decode_base64,
    encode_text,
    encoding_of,
    normalize_newlines,
)
from brokers.text.bodies.json_text import InexactNumber, exact_float
from brokers.text.json_input import load_json
from brokers.text.naming import queue_name

logger = logging.getLogger(__name__)

REFRESH_INTERVAL_S: Final = 2.0
"""The interval at which a live page requests new counts from a node."""


@dataclass(frozen=True, slots=True)
class DeadLetterQueueRow:
    """A row of the list of dead-letter queues. Its statistics are None until the live state has the queue."""

    vhost: str
    name: str
    sources: list[str]
    unlisted_source_count: int
    holds_dead: bool
    messages: int | None
    consumers: int | None
    oldest_age: float | None

    @property
    def task_source(self) -> str | None:
        return find_failed_task_source(self.name)


class DeadLettersPage(PollingPage):
    permission = VIEW
    template = "dead_letters/page.html"
    supports_queue_scope = True
    section = "dead-letters"
    poll_interval_s = REFRESH_INTERVAL_S
    csv_columns = Queue
    partials = ("dead_letters/_rows.html",)
    changes_with = ()  # depths and ages come from the change stream

    def records(self, state: State) -> Iterator[Queue]:
        rows: list[DeadLetterQueueRow] = self.context(state)["rows"]
        for row in rows:
            if queue := state.queues.get((row.vhost, row.name)):
                yield queue

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster("dead-letters", lambda: self.cluster.adapter().dead_letters().queues())
        scope = self.cluster.scope
        rows = [
            self._row(
                row,
                state.queues.get(row.key),
                [name for name in row.sources if scope.includes(row.vhost, name)],
            )
            for row in result.value or ()
            if scope.includes(*row.key)
        ]
        rows.sort(key=lambda row: (-Count.estimated(row.messages).known_part, row.name))
        return {**result.as_context(), "rows": rows, "has_tasks": bool(state.celery_vhosts)}

    @staticmethod
    def _row(row: DeadLetterQueue, queue: Queue | None, sources: list[str]) -> DeadLetterQueueRow:
        return DeadLetterQueueRow(
            vhost=row.vhost,
            name=row.name,
            sources=sources,
            unlisted_source_count=row.source_count - len(row.sources),
            holds_dead=row.holds_dead,
            messages=queue.messages if queue else None,
            consumers=queue.consumers if queue else None,
            oldest_age=queue.oldest_age if queue else None,
        )


class DeadLetterQueuePage(PollingPage):
    """One dead-letter queue: its messages by cause and by arrival time."""

    permission = VIEW
    template = "dead_letters/queue.html"
    supports_queue_scope = True
    section = "dead-letters"
    partials = ("dead_letters/_metrics.html", "dead_letters/_histogram.html", "dead_letters/_groups.html")
    poll_interval_s = REFRESH_INTERVAL_S

    @property
    def key(self) -> tuple[str, str]:
        return self.names["vhost"], self.names["name"]

    def disclosed_queue(self) -> QueueKey | None:
        # The table of causes shows exception headers, task names and JSON keys.
        return self.key if self.cluster.read_scope.includes(*self.key) else None

    def is_affected_by(self, delta: Delta) -> bool:
        return delta.affects_all or delta.tick or self.key in delta.queues

    def context(self, state: State) -> dict[str, Any]:
        queue = state.queues.get(self.key)
        result = self.query_cluster(
            ("dead-letters-of", self.key), lambda: self.cluster.adapter().dead_letters().groups(self.key)
        )
        groups = result.value
        return {
            **result.as_context(),
            "vhost": self.key[0],
            "name": self.key[1],
            "title": queue_name(*self.key),
            "task_source": find_failed_task_source(self.key[1]),
            "queue": queue,
            "missing": queue is None and state.connection_error is None,
            "counts_all": groups and self.cluster.adapter().dead_letters().can_read_beyond_summary,
            "max_count": max((bucket.count for bucket in groups.over_time), default=0) if groups else 0,
            "suggested_policy": definition_text(groups.remedy_policy) if groups else "",
        }


MAX_LINKED_QUEUES = 3
"""Maximum dead-letter queues that a queue's page links to. A queue rarely has more."""


class DeadLetterLinkView(ClusterView):
    """Dead letter links for a queue page's header. Loaded separately, because the lookup queries all nodes."""

    permission_required = VIEW
    supports_queue_scope = True

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        key = self.names["vhost"], self.names["name"]
        context: dict[str, Any] = {"cluster": self.cluster, "vhost": key[0], "name": key[1]}
        try:
            queues = self.cluster.adapter().dead_letters().queues()
            context |= dead_letter_links(
                key, [row for row in queues if self.cluster.scope.includes(*row.key)]
            )
        except ClusterError as error:
            # The page already reports an unreachable cluster, and it works without the links.
            logger.info("Cannot determine the dead-letter targets of %s: %s", key[1], error)
        return render(request, "dead_letters/_queue_summary.html", context)


def dead_letter_links(key: QueueKey, queues: Iterable[DeadLetterQueue]) -> dict[str, Any]:
    """Return whether the queue receives dead letters, and the queues (``targets``) that it dead-letters to."""
    vhost, name = key
    in_vhost = [row for row in queues if row.vhost == vhost]
    targets = [row for row in in_vhost if name in row.sources and row.name != name]
    return {
        "is_dead_letter_queue": any(row.name == name for row in in_vhost),
        "targets": targets[:MAX_LINKED_QUEUES],
    }


class DeadLetterMessagesView(MessageBrowserView):
    template = "dead_letters/messages.html"
    section = "dead-letters"
    list_url_name = "dead-letter-messages"
    message_url_name = "dead-letter-message"
    status_heading = gettext_lazy("Cause")
    actions = (Action(gettext_lazy("Redrive…"), "redrive", "primary"), EXPORT, DISCARD)

    @property
    def criteria(self) -> Collection[str]:
        return self.browser.criteria(False) - {"outcomes", "consumer"}

    def list_actions(self) -> list[tuple[Action, QueueKey]]:
        if (source := find_failed_task_source(self.key[1])) is None:
            return super().list_actions()
        # Only the plans of these dialogs say what Celery will not do.
        source_key = self.key[0], source
        edits = [(EDIT, source_key)] if "position" in self.names else []
        return [(RETRY, source_key), *edits, (EXPORT, self.key), (DISMISS, source_key)]

    def list_context(self) -> dict[str, Any]:
        # This comes first, because on RabbitMQ an unfinished scan still holds its messages.
        groups = (
            () if "resume" in self.query else self.cluster.adapter().dead_letters().groups(self.key).groups
        )
        causes = {
            group.id: " · ".join(
                filter(
                    None,
                    (
                        group.exception or str(outcome_label(group.reason)),
                        group.routing_key,
                        group.task or group.shape,
                    ),
                )
            )
            for group in groups
        }
        return super().list_context() | {"causes": causes, "shows_causes": True}


MAX_EDITABLE_BODY_BYTES: Final = 4 << 20
DEFAULT_STOP_AFTER: Final = 10
MAX_SUGGESTED_QUEUES: Final = 1000
"""The number of queue names offered for autocompletion. Other names can still be typed."""


class DeadLetterOperationView(MessageOperationView):
    """Base view for operations on a queue's messages: selected ones, those with a cause, search results, or all."""

    fields_template = "dead_letters/_selection.html"

    def back_url(self) -> str:
        page = "queue-messages" if self.is_from_queue_page else "dead-letter-queue"
        if self.request.GET.get("history") or self.request.POST.get("history"):
            page = "queue-history"
        return reverse(page, args=(self.cluster.slug, self.names["vhost"], self.names["name"]))

    @property
    def is_from_queue_page(self) -> bool:
        """True if the dialog was opened from a queue's Messages tab rather than from a dead-letter page."""
        return "of_queue" in self.request.GET or "of_queue" in self.request.POST


class DiscardView(DeadLetterOperationView):
    kind = Discard()
    title = gettext_lazy("Discard from %s")


class ExportView(DeadLetterOperationView):
    kind = Export()
    title = gettext_lazy("Export from %s")


def _parse_properties(text: str) -> dict[str, Any]:
    try:
        properties = load_json(text, parse_float=exact_float)
    except InexactNumber:
        raise
    except (ValueError, RecursionError) as error:
        raise ValueError(_("the properties are not valid JSON: %s") % error) from None
    if not isinstance(properties, dict):
        raise ValueError(_("the properties must be a JSON object"))
    return properties


class RedriveForm(OperationForm):
    """The destination of a redrive, and the edit of a single message.

    ``read_message`` returns the message that can be edited. It is called only for an edit.
    """

    stop_after = WholeNumberField(
        gettext_lazy("the limit for messages that are dead-lettered again"), default=str(DEFAULT_STOP_AFTER)
    )
    to_queue = TextField(gettext_lazy("Queue"))
    exchange = TextField(gettext_lazy("Exchange"), strip=False)
    routing_key = TextField(gettext_lazy("Routing key"), strip=False)
    properties = ParsedField(_parse_properties, default="{}")
    payload = ParsedField(str)
    payload_encoding = ParsedField(str)
    payload_file = forms.FileField(required=False, allow_empty_file=True)

    def __init__(
        self,
        data: QueryDict,
        files: MultiValueDict[str, UploadedFile],
        *,
        destination: str,
        read_message: Callable[[], Message | None],
        has_mask: bool,
    ) -> None:
        super().__init__(data, files)
        self._destination = destination
        self._read_message = read_message
        self._has_mask = has_mask

    def to_params(self) -> dict[str, Any]:
        is_to_exchange = self._destination == "exchange"
        return {
            "stop_after": self.cleaned_data["stop_after"],
            "queue": self.cleaned_data["to_queue"] if self._destination == "queue" else None,
            "exchange": self.cleaned_data["exchange"] if is_to_exchange else None,
            "routing_key": (self.cleaned_data["routing_key"] or None) if is_to_exchange else None,
            "edit": self._edit() if "properties" in self.data else None,
        }

    def _edit(self) -> dict[str, Any] | None:
        """Return the edited message, or None if unchanged. Raises ``ValueError`` and ``ClusterError``."""
        properties = self.cleaned_data["properties"]
        row = self._read_message()
        # Even an edit of the properties alone could make the body decode in a way that no rule matches.
        if self._has_mask and (row is None or row.get("masked")):
            raise ValueError(_("Editing a masked message requires the permission unmask_messages."))
        body = self._edited_body(row, properties)
        if body is None:
            # Compared as JSON, because in Python 1, 1.0 and True are equal.
            if row is not None and _to_canonical_json(properties) == _to_canonical_json(
                editable_properties(row)
            ):
                return None
            return {"payload": None, "payload_encoding": "string", "properties": properties}
        if body.isascii() and b"\0" not in body:  # PostgreSQL cannot store NUL in JSON
            return {"payload": body.decode(), "payload_encoding": "string", "properties": properties}
        return {
            "payload": base64.b64encode(body).decode(),
            "payload_encoding": "base64",
            "properties": properties,
        }

    def _edited_body(self, row: Message | None, properties: dict[str, Any]) -> bytes | None:
        """Return the new body, encoded as ``properties`` declare, or None if the body is unchanged."""
        encoding = encoding_of(properties)
        payload = self.cleaned_data["payload"]
        stored = None if row is None or row["truncated"] else body_of(row)
        if (file := self.cleaned_data["payload_file"]) is not None:
            if (file.size or 0) > MAX_EDITABLE_BODY_BYTES:
                raise ValueError(
                    _("the file is too large: an edited body can have at most %s bytes")
                    % f"{MAX_EDITABLE_BODY_BYTES:,}"
                )
            file.seek(0)
            body: bytes = file.read()
        elif "payload" not in self.data:
            return None
        elif self.cleaned_data["payload_encoding"] == "base64":
            body = decode_base64(payload)
        elif row is not None and (editable := _editable_body(row)) is not None:
            body = editable.encode(payload, encoding)
        else:
            body = encoding.compress(encode_text(normalize_newlines(payload), encoding.charset))
        if row is None or body != stored or encoding != encoding_of(row["properties"]):
            check_compression(body, encoding)
        return None if body == stored else body


class RedriveView(DeadLetterOperationView):
    """Redrive or move messages. A single message can be edited first."""

    kind = Redrive()
    fields_template = "dead_letters/_redrive_fields.html"
    _selected_messages: Sequence[Message] | None = None
    """The single selected message, cached because reading it from RabbitMQ gets and requeues it."""

    def heading(self, form: QueryDict) -> str:
        title = _("Move messages from %s") if self.is_from_queue_page else _("Redrive %s")
        if form.get("group"):
            title = _("Redrive by cause from %s")
        return title % queue_name(self.names["vhost"], self.names["name"])

    def is_submitted(self, form: QueryDict) -> bool:
        return self._destination(form) != "queue" or bool(form.get("to_queue", "").strip())

    def get_form(self, data: QueryDict) -> OperationForm:
        return RedriveForm(
            data,
            self.request.FILES,
            destination=self._destination(data),
            read_message=partial(self._editable_message, data),
            has_mask=bool(self.cluster.masking.mask_for(self.names["vhost"])),
        )

    def _destination(self, form: QueryDict) -> str:
        """Return "back" (the original queue), "queue" or "exchange"."""
        return form.get("to") or ("queue" if self.is_from_queue_page else "back")

    def _editable_message(self, form: QueryDict) -> Message | None:
        """Return the selected message if exactly one is selected and it is small enough to edit."""
        positions = selection_from_query(form).positions
        if positions is None or len(positions) != 1 or not self.cluster.read_scope.includes(**self.names):
            return None
        if self._selected_messages is None:
            key = (self.names["vhost"], self.names["name"])
            pages = (
                self.cluster.adapter()
                .browser()
                .pages(key, MessageSelection(positions=positions), count=1, max_bytes=MAX_TEXT_BYTES)
            )
            self._selected_messages = [row for page in pages for row in page.messages]
        return (
            self._selected_messages[0]
            if self._selected_messages
            and self._selected_messages[0]["payload_bytes"] <= MAX_EDITABLE_BODY_BYTES
            else None
        )

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        queues = get_state(self.cluster).queues.copy()
        context: dict[str, Any] = {
            "stop_after": form.get("stop_after", str(DEFAULT_STOP_AFTER)),
            "to": self._destination(form),
            "confirm": _("Move messages") if self.is_from_queue_page else self.kind.title,
            "queues": sorted(name for vhost, name in queues if vhost == self.names["vhost"])[
                :MAX_SUGGESTED_QUEUES
            ],
        }
        row = self._editable_message(form)
        if row is None or row.get("masked"):
            return context | {"is_masked": row is not None}
        queue = (self.names["vhost"], self.names["name"])
        record_message_access(self.cluster, "viewed", queue, position=row["position"], preview=self.kind.name)
        # Header bytes that are not UTF-8 are lone surrogates here. As JSON escapes they survive the form.
        properties = json.dumps(editable_properties(row), indent=2, ensure_ascii=False)
        properties = properties.encode("utf-8", "backslashreplace").decode()
        editable = _editable_body(row)
        payload = base64.b64encode(body_of(row)).decode() if editable is None else editable.form_text
        return context | {
            "editable": True,
            "position": row["position"],
            "payload_bytes": row["payload_bytes"],
            "is_body_complete": not row["truncated"],
            "payload": form.get("payload", payload),
            "payload_encoding": "base64" if editable is None else "string",
            "compressions": () if editable is None else editable.encoding.compressions,
            "properties": form.get("properties", properties),
        }


def _editable_body(row: Message) -> EditableBody | None:
    return None if row["truncated"] else EditableBody.decode(body_of(row), encoding_of(row["properties"]))


def _to_canonical_json(properties: dict[str, Any]) -> str:
    return json.dumps(properties, sort_keys=True)
