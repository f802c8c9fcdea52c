"""Saved views: a user's named filter and sort settings for a list. A view is shared by its URL."""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import urlencode

from django.contrib import messages
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.translation import gettext as _

from brokers.features.connections.views import AllConsumersPage, ChannelsPage, ConnectionsPage
from brokers.features.queues.views.pages import QueuesPage
from brokers.framework.live.page import Page
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.base import ClusterView
from brokers.models import SavedView

LIST_PAGES: Final[dict[str, type[Page]]] = {
    "queues": QueuesPage,
    "connections": ConnectionsPage,
    "channels": ChannelsPage,
    "consumers": AllConsumersPage,
}
"""The lists that support saved views, by URL name."""
MAX_SAVED_VIEWS: Final = 30
"""Max saved views per user and list page."""
MAX_NAME_LENGTH: Final = 60
MAX_QUERY_LENGTH: Final = 2000


class SavedViewsView(ClusterView):
    """POST saves a view (``name``, ``query``) of the list ``page``, or deletes the view named in ``drop``."""

    permission_required = VIEW
    supports_queue_scope = True

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        form = request.POST
        page_class = LIST_PAGES.get(form.get("page", ""))
        if page_class is None:
            messages.warning(request, _("Unknown list."))
            return redirect("queues", self.cluster.slug)
        path = reverse(form["page"], args=(self.cluster.slug,))
        page = page_class(self.cluster, path, {}, QueryDict(form.get("query", "")[:MAX_QUERY_LENGTH]))
        page.params.pop("page", None)
        own_views = SavedView.objects.filter(owner=request.user.pk, page=form["page"])
        if "drop" in form:
            own_views.filter(name=form["drop"]).delete()
        elif error_message := self._save(request, own_views.count(), page):
            messages.warning(request, error_message)
        return redirect(page.url)

    def _save(self, request: HttpRequest, count: int, page: Page) -> str:
        """Save the view. Return an error message, or "" on success."""
        name = request.POST.get("name", "").strip()
        query = urlencode(page.params)
        if not name:
            return _("Enter a name for the view.")
        if len(name) > MAX_NAME_LENGTH or len(query) > MAX_QUERY_LENGTH:
            return _("A view name can have at most %d characters.") % MAX_NAME_LENGTH
        lookup: dict[str, Any] = {"owner_id": request.user.pk, "page": request.POST["page"], "name": name}
        if count >= MAX_SAVED_VIEWS and not SavedView.objects.filter(**lookup).exists():
            return _("You already have %d saved views of this list. Delete one first.") % MAX_SAVED_VIEWS
        SavedView.objects.update_or_create(**lookup, defaults={"query": query})
        return ""
