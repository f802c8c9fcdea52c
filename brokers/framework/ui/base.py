"""Base views for the pages of a cluster: authorization, page construction and rendering."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse, QueryDict
from django.http.response import HttpResponseBase
from django.shortcuts import redirect, render
from django.urls import Resolver404, resolve, reverse
from django.utils.translation import gettext as _
from django.views import View

from brokers.domain.errors import ClusterError, NotFound
from brokers.domain.types import Capability, QueueKey
from brokers.framework.live.locale import without_prefix
from brokers.framework.live.page import Page
from brokers.framework.live.watcher import restart_if_reconfigured
from brokers.framework.message_audit import Action, record_message_access
from brokers.framework.permissions.authorization import (
    CLUSTER,
    READ,
    SELECTED_QUEUES,
    VIEW,
    Principal,
    Requirement,
    authorize,
)
from brokers.framework.ui.downloads import lines_download
from brokers.framework.ui.reauthentication import StepUpMixin, session_principal
from brokers.models import Cluster
from brokers.text import csv_export
from brokers.text.naming import queue_name


class ClusterView(StepUpMixin, View):
    """A view of the cluster that the URL names. Every request needs ``permission_required``."""

    permission_required: str = ""
    """The permission that every request needs. A view that leaves this empty is denied to all users."""
    supports_queue_scope: ClassVar[bool] = False
    """True if the view restricts its output to the queues in the user's scope, so that limited roles may use it."""
    reads_messages: ClassVar[bool] = False
    """True if the view shows message contents. It then requires ``READ`` too, and each response is audited."""
    is_download: ClassVar[bool] = False
    """True if GET returns a file with confidential data."""
    required_capability: ClassVar[Capability | None] = None
    """The capability that the cluster must have. Without it, the view only explains why it is unsupported."""
    parent: ClassVar[tuple[str, ...]]
    """For a dialog: the URL name of the page that opens it, followed by that page's URL parameter names."""
    cluster: Cluster

    def setup(self, request: HttpRequest, *args: Any, **kwargs: Any) -> None:
        super().setup(request, *args, **kwargs)
        self.names: dict[str, str] = {name: value for name, value in kwargs.items() if name != "cluster"}

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        self.cluster = authorized_cluster(session_principal(request), self.requirements(), kwargs)
        restart_if_reconfigured(self.cluster)
        if self.required_capability is not None and (
            reason := self.cluster.adapter().unsupported_capabilities.get(self.required_capability)
        ):
            return unsupported_response(request, self.cluster, self.required_capability, reason)
        if request.method in ("GET", "HEAD") and _is_external_link(request) and self.has_side_effects():
            return self.dialog("operations/_external_link.html", {"title": _("Open this link?")})
        response = super().dispatch(request, *args, **kwargs)
        if self.reads_messages and response.status_code == 200:
            self.audit_message_access()
        return response

    @classmethod
    def requirements(cls) -> list[Requirement]:
        """Return what a user needs for any request to this view. ``SELECTED_QUEUES`` is the queue in the URL."""
        return page_requirements(
            cls.permission_required, cls.supports_queue_scope, reads_messages=cls.reads_messages
        )

    def has_side_effects(self) -> bool:
        """Return whether this GET request must be confirmed if it comes from another site."""
        can_requeue = self.cluster.kind != Cluster.Kind.EMBEDDED and self.can_fetch_messages()
        return can_requeue or self.is_download or "download" in self.request.GET

    def can_fetch_messages(self) -> bool:
        return self.reads_messages

    def audit_message_access(self) -> None:
        """Record that the current request viewed, searched or downloaded messages."""
        query = self.request.GET
        position = {"position": self.names["position"]} if "position" in self.names else {}
        action: Action = "viewed"
        if position and "download" in query:
            action = "downloaded"
        elif not position and (query.get("search", "").strip() or any(query.getlist("id"))):
            action = "searched"
        record_message_access(self.cluster, action, _queue_from_url(self.names), **position)

    @property
    def in_dialog(self) -> bool:
        """True if the response is inserted into an open page (an htmx request)."""
        return bool(getattr(self.request, "htmx", False))

    def dialog(
        self, template: str, context: Mapping[str, Any], status: int = 200, *, page: str = "dialog.html"
    ) -> HttpResponse:
        """Render ``template`` for #dialog, or as a full page whose heading is ``title``.

        The form of a full page is also submitted with htmx. The response then replaces it in #dialog-page.
        """
        full_context = {
            "cluster": self.cluster,
            "dialog": template,
            "is_modal": self.in_dialog and self.request.headers.get("HX-Target") != "dialog-page",
            "has_foreign_values": bool(self.request.GET) and not _is_own_link(self.request),
            **context,
        }
        return render(self.request, template if self.in_dialog else page, full_context, status=status)

    def back_url(self) -> str:
        """Return the page that opens the dialog, or the list of queues if the user may not see that page."""
        page, *names = self.parent
        parent = reverse(page, args=(self.cluster.slug, *(self.names[name] for name in names)))
        return parent if can_open(self.cluster, parent) else reverse("queues", args=(self.cluster.slug,))

    def redirect_to(self, to: str, *args: object) -> HttpResponse:
        """Redirect to another page, through ``HX-Redirect`` if the request comes from a dialog."""
        response = redirect(to, *args)
        if not self.in_dialog:
            return response
        return HttpResponse(status=204, headers={"HX-Redirect": response.headers["Location"]})

    def redirect_with_message(self, text: str, to: str, *args: object) -> HttpResponse:
        """Show ``text`` as a success message and redirect."""
        messages.success(self.request, text)
        return self.redirect_to(to, *args)


def _is_external_link(request: HttpRequest) -> bool:
    if site := request.headers.get("Sec-Fetch-Site"):
        return site not in ("same-origin", "none")
    # Over plain HTTP, browsers omit that header, and another site can suppress the referrer of a navigation.
    return "Upgrade-Insecure-Requests" in request.headers and not _has_own_referrer(request)


def _has_own_referrer(request: HttpRequest) -> bool:
    hosts = request.get_host(), *(urlsplit(origin).netloc for origin in settings.CSRF_TRUSTED_ORIGINS)
    return request.headers.get("Referer", "").partition("://")[2].partition("/")[0] in hosts


def _is_own_link(request: HttpRequest) -> bool:
    """Return whether the user followed a link on another page of a cluster, which the console has written.

    The same origin is not enough. The sign-in page, the password prompt and the view's own "Open this link?" all
    lead on to a URL that anyone can have written.
    """
    site = request.headers.get("Sec-Fetch-Site")
    is_same_origin = site == "same-origin" if site else _has_own_referrer(request)
    if not is_same_origin:
        return False
    path = request.headers.get("Referer", "").partition("://")[2].partition("/")[2].partition("?")[0]
    try:
        referrer = resolve(without_prefix(unquote(f"/{path}")))
    except Resolver404:
        return False
    is_cluster_page = issubclass(getattr(referrer.func, "view_class", View), ClusterView)
    return is_cluster_page and referrer.view_name != getattr(request.resolver_match, "view_name", None)


class FormView(ClusterView):
    """A form page that creates an object or edits the one that the URL names. POST saves a valid form."""

    template: ClassVar[str]
    requires_reauthentication = True

    def form(self, data: QueryDict | None = None) -> Any:
        """Return the form, bound to ``data`` if given."""
        raise NotImplementedError

    def save(self, form: Any) -> HttpResponse:
        """Save a valid form and return the response, usually a redirect."""
        raise NotImplementedError

    def context(self, form: Any) -> dict[str, Any]:
        """Return template context in addition to ``cluster`` and ``form``."""
        return {}

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        return self.show(self.form())

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        form = self.form(request.POST)
        return self.save(form) if form.is_valid() else self.show(form, 409)

    def show(self, form: Any, status: int = 200, **extra_context: object) -> HttpResponse:
        context = {"cluster": self.cluster, "form": form, **self.context(form), **extra_context}
        return render(self.request, self.template, context, status=status)


class QueueView(ClusterView):
    """Base view for the messages of the queue in the URL. Renders ``template`` with them or with an error."""

    permission_required = VIEW
    supports_queue_scope = True
    reads_messages = True
    template: ClassVar[str]
    section: ClassVar[str] = "queues"
    """The sidebar section to highlight."""

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().dispatch(request, *args, **kwargs)
        except (ValueError, ClusterError) as error:
            if isinstance(error, ValueError):  # invalid input: keep the search form on the page
                return self.show(400, error_message=str(error), rows=())
            return self.show(404 if isinstance(error, NotFound) else 503, error_message=str(error))

    def show(self, status: int = 200, /, **context: object) -> HttpResponse:
        """Render ``template`` with ``base_context`` and ``context``."""
        return render(self.request, self.template, self.base_context | context, status=status)

    @property
    def key(self) -> QueueKey:
        return self.names["vhost"], self.names["name"]

    @property
    def base_context(self) -> dict[str, Any]:
        """The template context that identifies the cluster, the queue and the search."""
        search = self.request.GET.get("search", "").strip()
        return {
            "cluster": self.cluster,
            **self.names,
            "active_section": self.section,
            "title": queue_name(*self.key) if self.names else "",
            "search": search,
            "search_gaps": (),
        }


def page_requirements(
    permission: str, supports_queue_scope: bool, *, reads_messages: bool = False
) -> list[Requirement]:
    """Return the permissions needed to open a page or API endpoint.

    The list is empty if ``permission`` is empty, which denies access to all users.
    """
    resource = SELECTED_QUEUES if supports_queue_scope else CLUSTER
    permissions = (permission, READ) if reads_messages else (permission,)
    return [Requirement(name, resource) for name in permissions] if permission else []


def authorized_cluster(
    principal: Principal, requirements: Sequence[Requirement], names: Mapping[str, Any]
) -> Cluster:
    """Return the cluster named in the URL parameters ``names``, with the permissions of ``principal``.

    ``cluster.scope`` is the scope of the first requirement's permission. Raises ``AccessDenied``, and ``Http404``
    if the cluster does not exist or lies entirely outside that scope.
    """
    # The permission is checked first because even the existence of a cluster must not be disclosed.
    if not requirements or not principal.user.has_perm(requirements[0].permission):
        authorize(principal, names["cluster"], requirements)
    clusters = Cluster.objects.accessible_to(principal, requirements[0].permission, names["cluster"])
    if not clusters:
        raise Http404(f"there is no cluster {names['cluster']!r:.60}")
    clusters[0].authorize(_resolve_for_url(requirements, names))
    return clusters[0]


def can_open(cluster: Cluster, path: str) -> bool:
    """Return whether the principal of ``cluster`` may open the page or dialog at the URL ``path``."""
    match = resolve(without_prefix(unquote(path)))
    view_class: type[ClusterView] = match.func.view_class  # type: ignore[attr-defined]  # as_view() sets it
    return cluster.allows(_resolve_for_url(view_class.requirements(), match.kwargs))


def _resolve_for_url(requirements: Sequence[Requirement], names: Mapping[str, Any]) -> Sequence[Requirement]:
    """Return the permission ``requirements`` with ``SELECTED_QUEUES`` replaced by the queue in the URL, if any."""
    queue = _queue_from_url(names)
    if queue is None:
        return requirements
    return [resolved for required in requirements for resolved in required.resolve([queue])]


def _queue_from_url(names: Mapping[str, Any]) -> QueueKey | None:
    return (names["vhost"], names["name"]) if {"vhost", "name"} <= names.keys() else None


def unsupported_response(
    request: HttpRequest, cluster: Cluster, capability: Capability, reason: str
) -> HttpResponse:
    """Render the explanation for a capability that this cluster type does not support."""
    titles: dict[Capability, tuple[str, str]] = {
        "back_up": (_("Backups"), "backups"),
        "archive": (_("Backups"), "backups"),
        "drill": (_("Failover drills"), "drills"),
        "read_node_logs": (_("Log"), "nodes"),
        "report_refusals": (_("Refusals"), "connections"),
        "tail_queue": (_("Live tail"), "queues"),
        "replay": (_("History and replay"), "queues"),
        "mqtt": ("MQTT", "mqtt"),
        "standby": (_("Standby"), "standby"),
        "control_traffic": (_("Traffic control"), "queues"),
        "schedule_messages": (_("Scheduled messages"), "queues"),
    }
    title, section = titles[capability]
    context = {"cluster": cluster, "title": title, "active_section": section, "reason": reason}
    template = (
        "operations/unsupported/_dialog.html"
        if getattr(request, "htmx", False)
        else "operations/unsupported/page.html"
    )
    return render(request, template, context, status=409 if request.method == "POST" else 200)


class PageView(ClusterView):
    """Render the live page ``page_class``. WebSocket updates are rendered from the same class."""

    page_class: ClassVar[type[Page]]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if hasattr(cls, "page_class"):
            page = cls.page_class
            cls.permission_required = page.permission
            cls.required_capability = page.required_capability
            cls.supports_queue_scope = page.supports_queue_scope
            cls.reads_messages = page.reads_messages

    def can_fetch_messages(self) -> bool:
        return self.reads_messages or self.page_class.section == "dead-letters"

    def audit_message_access(self) -> None:
        """Record nothing: a live page audits through ``disclosed_queue`` and ``audit_subscription``."""

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        page = build_page(self.page_class, self.cluster, request.path, self.names, request.GET)
        page.is_blocking = True
        if page.csv_columns and request.GET.get("format") == "csv":
            return self._csv_response(page)
        context = page.full_context(page.state)
        return render(request, page.template, context, status=404 if context.get("missing") else 200)

    def _csv_response(self, page: Page) -> HttpResponseBase:
        try:
            records = list(page.records(page.state))
        except ClusterError as error:
            return HttpResponse(str(error), "text/plain; charset=utf-8", status=503)
        name = f"{page.path.rstrip('/').rpartition('/')[2]}-{self.cluster.slug}.csv"
        return lines_download(self.request, csv_export.records_to_csv(page.csv_columns, records), name)


def view_for_page(page: type[Page]) -> Callable[..., HttpResponseBase]:
    """Return the view function that serves ``page``, for the URLconf."""
    view: type[PageView] = type(f"{page.__name__}View", (PageView,), {"page_class": page})
    return view.as_view()


def build_page(
    page_class: type[Page], cluster: Cluster, path: str, names: dict[str, str], query: QueryDict
) -> Page:
    """Instantiate a page. An invalid query raises ``Http404``, like any other invalid URL."""
    try:
        page = page_class(cluster, path, names, query)
    except ValueError as error:
        raise Http404(str(error)) from error
    if queue := page.disclosed_queue():
        record_message_access(cluster, "viewed", queue)
    return page


def resolve_live_page(url: str, user: Any) -> Page:
    """Return the live page at ``url`` (path and query) for a WebSocket of ``user``.

    Raises ``PermissionDenied`` if the user may not see it, and ``Http404`` if there is no such page.
    """
    encoded_path, _, query = url.partition("?")
    path = unquote(encoded_path)
    try:
        match = resolve(without_prefix(path))
    except Resolver404:
        raise Http404("no page at this URL") from None
    view = getattr(match.func, "view_class", None)
    if view is None or not issubclass(view, PageView):
        raise Http404("no live page at this URL")
    cluster = authorized_cluster(Principal(user), view.requirements(), match.kwargs)
    names = {name: value for name, value in match.kwargs.items() if name != "cluster"}
    page = build_page(view.page_class, cluster, path, names, QueryDict(query))
    page.audit_subscription()
    return page
