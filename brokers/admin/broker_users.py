"""Django admin list of the broker users of all clusters, with search, filters and bulk actions.

Broker users have no database table. The list is fetched from the clusters, and each change is an
``Operation`` on the user's cluster.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import AdminForm
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.utils.decorators import method_decorator
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy
from django.views.decorators.debug import sensitive_post_parameters

from brokers.adapters.interfaces.administration import User
from brokers.adapters.listing import search_matcher
from brokers.domain.errors import ClusterError
from brokers.features.access.operations import MATCH_ALL_PATTERN, PERMISSION_PATTERNS, find_vhost
from brokers.features.access.views.actions import parse_pattern
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.base import Plan
from brokers.framework.permissions.authorization import MANAGE
from brokers.framework.ui.operation_dialog import MAX_REASON_LENGTH, plan_fingerprint
from brokers.framework.ui.operation_forms import (
    NameField,
    ParsedField,
)
from brokers.framework.ui.reauthentication import session_principal
from brokers.models import BrokerUser, Cluster, Operation
from brokers.text.naming import NameConverter

PER_PAGE: Final = 50
MAX_SELECTED_USERS: Final = 200
"""The max number of users in one bulk action."""


@dataclass(frozen=True, slots=True)
class UserRow:
    """A row of the list: a broker user and its cluster."""

    cluster: Cluster
    user: User

    @property
    def key(self) -> str:
        """The row's form value: the cluster slug and the URL-encoded username."""
        return f"{self.cluster.slug}/{NameConverter().to_url(self.user.name)}"


@dataclass(frozen=True, slots=True)
class BulkAction:
    """A bulk action that runs one operation per selected user. ``params`` builds the parameters for a user."""

    name: str
    kind: str
    title: str | Promise
    params: Callable[[User], dict[str, Any]]
    generates_password: bool = False


ACTIONS: Final = {
    action.name: action
    for action in (
        BulkAction(
            "reset_password",
            "set-broker-user",
            lazy("Reset password (the new one is shown once)"),
            lambda user: {"user": user.name, "password": True, "new": False},
            generates_password=True,
        ),
        BulkAction(
            "disable",
            "disable-broker-user",
            lazy("Disable: remove the password and close connections"),
            lambda user: {"user": user.name},
        ),
        BulkAction(
            "sign_out",
            "close-user-connections",
            lazy("Force logout: close all connections"),
            lambda user: {"user": user.name},
        ),
    )
}

FILTERS: Final[dict[str, tuple[str | Promise, dict[str, tuple[str | Promise, Callable[[User], bool]]]]]] = {
    "password": (
        lazy("Password"),
        {
            "set": (lazy("set"), lambda user: user.has_password),
            "none": (lazy("not set (cannot log in)"), lambda user: not user.has_password),
        },
    ),
    "connected": (
        lazy("Connected"),
        {
            "yes": (lazy("connected"), lambda user: user.connections > 0),
            "no": (lazy("not connected"), lambda user: user.connections == 0),
        },
    ),
}
"""Each filter's title, and the label and predicate for each of its values.

The cluster and tag filters are derived from the listed users.
"""


class AddBrokerUserForm(forms.Form):
    cluster = forms.ModelChoiceField(Cluster.objects.all(), label=lazy("Cluster"), empty_label=None)
    user = NameField(lazy("Enter a username."), label=lazy("Username"))
    password = forms.CharField(
        label=lazy("Password"),
        max_length=1024,
        strip=False,
        widget=forms.PasswordInput({"autocomplete": "new-password"}),
    )
    vhost = forms.CharField(
        label=lazy("Virtual host"),
        help_text=lazy(
            "The user can access only this virtual host, and only the names that match these regular expressions."
        ),
    )
    configure = ParsedField(parse_pattern, default=MATCH_ALL_PATTERN, label=lazy("Configure"))
    write = ParsedField(parse_pattern, default=MATCH_ALL_PATTERN, label=lazy("Write"))
    read = ParsedField(parse_pattern, default=MATCH_ALL_PATTERN, label=lazy("Read"))
    reason = forms.CharField(label=lazy("Reason"), max_length=MAX_REASON_LENGTH, required=False)


@admin.register(BrokerUser)
class BrokerUserAdmin(admin.ModelAdmin):
    """List and add broker users, and run bulk actions. Existing permissions are edited in the console."""

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return request.user.has_perm(MANAGE)

    def has_module_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm(MANAGE)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm(MANAGE)

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def get_urls(self) -> list[Any]:
        """Register only the list and add views. The console has its own page for each user."""
        return [url for url in super().get_urls() if url.name and url.name.endswith(("_changelist", "_add"))]

    @method_decorator(sensitive_post_parameters("password"))
    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        """Create a user that has permissions in one virtual host."""
        form = AddBrokerUserForm(request.POST or None)
        if form.is_valid():
            try:
                _add_user(request, form.cleaned_data)
                return redirect("admin:brokers_brokeruser_changelist")
            except (ValueError, ClusterError, runner.AlreadyInProgress) as error:
                form.add_error(None, str(error))
        fieldsets = AdminForm(form, [(None, {"fields": list(form.fields)})], {})  # type: ignore[arg-type]  # the stubs require a ModelForm
        context = {"title": _("Add a broker user"), "fieldsets": fieldsets}
        return self._render(request, "admin/broker_users_add.html", context)

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list. POST asks to confirm a bulk action, and runs it if ``confirmed`` is set."""
        rows, cluster_errors = fetch_all_users()
        if request.method != "POST":
            return self._list(request, rows, cluster_errors)
        selected = selected_rows(rows, request.POST.getlist("selected"))
        action = ACTIONS.get(request.POST.get("action", ""))
        if action is None or not selected:
            messages.warning(request, _("Select users and an action. Nothing was changed."))
            return redirect(request.get_full_path())
        if "confirmed" not in request.POST:
            return self._confirm(request, action, selected)
        return self._execute(
            request, action, selected, request.POST.get("reason", "").strip()[:MAX_REASON_LENGTH]
        )

    def _list(
        self, request: HttpRequest, rows: Sequence[UserRow], cluster_errors: Mapping[str, str]
    ) -> HttpResponse:
        matching = [row for row in rows if _matches(row, request.GET)]
        page = Paginator(matching, PER_PAGE).get_page(request.GET.get("p"))
        context = {
            "title": _("Broker users"),
            "page": page,
            "total": len(rows),
            "cluster_errors": cluster_errors,
            "search": request.GET.get("q", ""),
            "filters": list(_filters(rows, request.GET)),
            "preserved_params": [
                (name, value) for name, value in request.GET.items() if name not in ("q", "p")
            ],
            "actions": ACTIONS.values(),
            "columns": (_("User"), _("Cluster"), _("Tags"), _("Password"), _("Connections")),
        }
        return self._render(request, "admin/broker_users.html", context)

    def _confirm(self, request: HttpRequest, action: BulkAction, selected: Sequence[UserRow]) -> HttpResponse:
        plans = [
            (row, plan, plan_fingerprint(plan)) for row in selected for plan in (plan_action(action, row),)
        ]
        context = {
            "title": action.title,
            "action": action,
            "plans": plans,
            "can_run": any(not plan.refusal for _row, plan, _seen in plans),
        }
        return self._render(request, "admin/broker_users_action.html", context)

    def _execute(
        self, request: HttpRequest, action: BulkAction, selected: Sequence[UserRow], reason: str
    ) -> HttpResponse:
        if not reason:
            messages.warning(
                request, _("Enter a reason. It is recorded with the operation. Nothing was changed.")
            )
            return self._confirm(request, action, selected)
        passwords = []
        fingerprints = set(request.POST.getlist("fingerprint"))
        for row in selected:
            plan = plan_action(action, row)
            error_message = plan.refusal
            if not error_message and f"{row.key} {plan_fingerprint(plan)}" not in fingerprints:
                error_message = _("This user has changed since the plan was shown, and was skipped.")
            if error_message:
                messages.warning(request, f"{row.user.name}: {error_message}")
                continue
            row.cluster.principal = session_principal(request)
            password = secrets.token_urlsafe(18) if action.generates_password else ""
            try:
                operation = runner.start(
                    OPERATION_TYPES[action.kind],
                    row.cluster,
                    plan,
                    created_by=request.user,
                    reason=reason,
                    secret=password,
                )
            except runner.AlreadyInProgress as error:
                messages.error(request, f"{row.user.name}: {error}")
                continue
            if operation.state != Operation.State.DONE:
                messages.error(request, f"{row.user.name}: {operation.error}")
                continue
            messages.success(request, operation.step)
            passwords += [(row, password)] if password else []
        if passwords:
            context = {"title": _("New passwords"), "passwords": passwords}
            return self._render(request, "admin/broker_users_passwords.html", context)
        return redirect(request.get_full_path())

    def _render(self, request: HttpRequest, template: str, context: dict[str, Any]) -> HttpResponse:
        opts = self.model._meta
        return render(request, template, {**self.admin_site.each_context(request), "opts": opts, **context})


def _add_user(request: HttpRequest, data: Mapping[str, Any]) -> None:
    """Create the user, and then set its permissions. Check the input first, so that a typo creates no user."""
    cluster = data["cluster"]
    user = data["user"]
    cluster.principal = session_principal(request)
    patterns = {name: data[name] for name in PERMISSION_PATTERNS}
    if find_vhost(cluster.adapter(), data["vhost"]) is None:
        raise ValueError(_("Virtual host %s does not exist.") % data["vhost"])
    for kind, params, secret in (
        (OPERATION_TYPES["set-broker-user"], {"password": True, "new": True}, data["password"]),
        (OPERATION_TYPES["set-permission"], {"vhost": data["vhost"], **patterns}, ""),
    ):
        plan = kind.plan(cluster, cluster.adapter(), kind.load({"user": user, **params}))
        if plan.refusal:
            raise ValueError(plan.refusal)
        operation = runner.start(
            kind, cluster, plan, created_by=request.user, reason=data["reason"], secret=secret
        )
        if operation.state != Operation.State.DONE:
            raise ValueError(operation.error)
        messages.success(request, operation.step)


def fetch_all_users() -> tuple[list[UserRow], dict[str, str]]:
    """Return the users of all clusters sorted by name, and the error for each unreachable cluster."""
    rows = []
    cluster_errors = {}
    for cluster in Cluster.objects.all():
        try:
            rows += [UserRow(cluster, user) for user in cluster.adapter().administration().users()]
        except ClusterError as error:
            cluster_errors[cluster.name] = str(error)
    return sorted(rows, key=lambda row: (row.user.name, row.cluster.name)), cluster_errors


def selected_rows(rows: Sequence[UserRow], keys: Sequence[str]) -> list[UserRow]:
    """Return the rows for ``keys`` whose users still exist."""
    selected_keys = set(keys[:MAX_SELECTED_USERS])
    return [row for row in rows if row.key in selected_keys]


def plan_action(action: BulkAction, row: UserRow) -> Plan:
    """Return the action's plan for one user. A cluster error becomes the plan's refusal."""
    try:
        kind = OPERATION_TYPES[action.kind]
        return kind.plan(row.cluster, row.cluster.adapter(), kind.load(action.params(row.user)))
    except ClusterError as error:
        return Plan(refusal=str(error))


def _matches(row: UserRow, query: Mapping[str, str]) -> bool:
    if not search_matcher(query.get("q", ""))((row.user.name, *row.user.tags)):
        return False
    if query.get("cluster") not in (None, "", row.cluster.slug):
        return False
    if (tag := query.get("tag")) and tag not in row.user.tags:
        return False
    return all(
        choices[query[name]][1](row.user)
        for name, (_title, choices) in FILTERS.items()
        if query.get(name) in choices
    )


def _filters(
    rows: Sequence[UserRow], query: Any
) -> Iterator[tuple[str | Promise, list[tuple[str | Promise, str, bool]]]]:
    """Yield each filter's title and its choices as (label, query string, is selected)."""
    filters: list[tuple[str, str | Promise, Mapping[str, str | Promise]]] = [
        ("cluster", _("Cluster"), {row.cluster.slug: row.cluster.name for row in rows}),
        ("tag", _("Tag"), {tag: tag for row in rows for tag in row.user.tags}),
    ]
    for name, (title, choices) in FILTERS.items():
        filters.append((name, title, {value: label for value, (label, _test) in choices.items()}))
    for name, title, labels in filters:
        current = query.get(name, "")
        yield (
            title,
            [
                (label, f"?{_query_with(query, name, value)}", current == value)
                for value, label in [("", _("All")), *sorted(labels.items())]
            ],
        )


def _query_with(query: Any, name: str, value: str) -> str:
    changed = query.copy()
    changed.pop("p", None)
    changed[name] = value
    if not value:
        del changed[name]
    return str(changed.urlencode())
