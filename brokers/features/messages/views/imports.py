"""The two dialogs of a message import: upload the file, then confirm the plan."""

from __future__ import annotations

from typing import Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.domain.errors import ClusterError
from brokers.features.messages import uploads
from brokers.features.messages.operations.import_messages import ImportMessages
from brokers.framework.permissions.authorization import OPERATE
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.queue_dialogs import QueueOperationView
from brokers.text.naming import queue_name

TITLE: Final = gettext_lazy("Import messages into %s")


class UploadMessagesView(ClusterView):
    """Validate and store an export file. The queue is not changed."""

    permission_required = OPERATE
    supports_queue_scope = True
    parent = "queue", "vhost", "name"

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        return self._show()

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        file = request.FILES.get("file")
        queue = (self.names["vhost"], self.names["name"])
        if file is None or file.file is None:
            return self._show(_("Choose a file."), 409)
        if (file.size or 0) > uploads.MAX_UPLOAD_BYTES:
            return self._show(_("This file is too large. Compress it, or use mqconsole import."), 409)
        try:
            upload = uploads.store_upload(self.cluster, queue, file.file, uploads.MAX_UNPACKED_UPLOAD_BYTES)
        except (uploads.InvalidExport, ClusterError) as error:
            return self._show(str(error), 409)
        # Not ``redirect_to``: the plan replaces this dialog.
        url = reverse("queue-import", args=(self.cluster.slug, *queue))
        return redirect(f"{url}?{urlencode({'upload': upload.name})}")

    def _show(self, error_message: str = "", status: int = 200) -> HttpResponse:
        context = {
            "title": TITLE % queue_name(self.names["vhost"], self.names["name"]),
            "back": self.back_url(),
            "error_message": error_message,
            "max_bytes": uploads.MAX_UPLOAD_BYTES,
        }
        return self.dialog("messages/_upload.html", context, status)


class ImportMessagesView(QueueOperationView):
    kind = ImportMessages()
    title = TITLE
    hidden_inputs = ("upload",)
