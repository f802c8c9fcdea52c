"""Settings pages for roles: their permissions, and their scope of clusters and queues."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final
from urllib.parse import urlencode

from django import forms
from django.contrib.auth.models import Group
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.db.models import Count
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import get_object_or_404
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy

from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import EXPORT, MANAGE, OPERATE, READ, UNMASK
from brokers.framework.ui.base import FormView
from brokers.framework.ui.settings_base import BaseSettingsPage
from brokers.models import RoleLimit
from brokers.text.patterns.wildcards import EVERYTHING
from mqconsole.accounts import user_management
from mqconsole.accounts.roles import ADMIN, BUILTIN_ROLES, HANDLE_ALERTS, permissions_named

PERMISSION_LABELS: Final = {
    READ: lazy("read messages"),
    UNMASK: lazy("see masked values"),
    EXPORT: lazy("export messages"),
    OPERATE: lazy("run operations on queues and clusters"),
    HANDLE_ALERTS: lazy("acknowledge and silence alerts"),
}
"""The permissions that a custom role can have in addition to viewing metrics."""
SCOPE_FIELDS: Final = ("clusters", "vhosts", "queues")


class RolesPage(BaseSettingsPage):
    template = "accounts/settings/roles.html"
    permission = MANAGE

    def context(self, state: State) -> dict[str, Any]:
        roles = Group.objects.select_related("limit").annotate(user_count=Count("user")).order_by("name")
        return {
            "roles": [
                (role, [PERMISSION_LABELS[name] for name in _optional_permissions(role)]) for role in roles
            ]
        }


def _optional_permissions(role: Group) -> list[str]:
    """Return the permissions in ``PERMISSION_LABELS`` that ``role`` grants."""
    return [name for name in PERMISSION_LABELS if permissions_named([name]).filter(group=role).exists()]


class RoleForm(forms.Form):
    """Edit a role. Built-in roles keep their names and permissions, and the admin role cannot be scoped."""

    name = forms.CharField(max_length=150, required=False)
    permissions = forms.MultipleChoiceField(choices=list(PERMISSION_LABELS.items()), required=False)
    clusters = forms.CharField(max_length=300, required=False)
    vhosts = forms.CharField(max_length=300, required=False)
    queues = forms.CharField(max_length=300, required=False)

    def __init__(self, editor: Any, role: Group | None, data: QueryDict | None = None) -> None:
        limit = RoleLimit.objects.filter(role=role).first() if role else None
        initial = {name: getattr(limit, name, EVERYTHING) for name in SCOPE_FIELDS}
        if role is not None:
            initial |= {"name": role.name, "permissions": _optional_permissions(role)}
        super().__init__(data, initial=initial)
        self._editor = editor
        self._role = role

    def clean(self) -> None:
        """Reject a role that would grant permissions that its editor does not have, or lock its editor out."""
        if self._role is not None and self._has_scope_limit():
            role = Group.objects.filter(pk=self._role.pk)
            if user_management.manages_users_only_through(self._editor, role):
                raise forms.ValidationError(user_management.SELF_DEMOTION_MESSAGE)
        is_limited = self.cleaned_data.get("queues") not in ("", EVERYTHING)
        if is_limited and UNMASK in self.cleaned_data.get("permissions", ()):
            raise forms.ValidationError(
                _("A role that sees masked values can be limited to virtual hosts, but not to queues.")
            )
        requested = permissions_named() | permissions_named(self.cleaned_data.get("permissions", ()))
        if requested.exclude(
            pk__in=user_management.delegable_permissions(self._editor).values("pk")
        ).exists():
            raise forms.ValidationError(
                _("You can give a role only permissions that you have for all queues.")
            )

    def _patterns(self) -> dict[str, str]:
        return {name: self.cleaned_data.get(name) or EVERYTHING for name in SCOPE_FIELDS}

    def _has_scope_limit(self) -> bool:
        return self.cleaned_data.get("name") != ADMIN and set(self._patterns().values()) != {EVERYTHING}

    def clean_name(self) -> str:
        """Require a unique name. A built-in role keeps its name."""
        name: str = self.cleaned_data["name"]
        if self._role is not None and self._role.name in BUILTIN_ROLES:
            return self._role.name
        if not name:
            raise forms.ValidationError(_("Enter a role name."))
        if Group.objects.filter(name=name).exclude(name=self._role.name if self._role else "").exists():
            raise forms.ValidationError(_("A role with this name already exists."))
        return name

    @transaction.atomic
    def save(self) -> Group:
        """Save and return the role. If all patterns match everything, the role has no scope limit."""
        data = self.cleaned_data
        role = self._role or Group()
        role.name = data["name"]
        role.save()
        if role.name not in BUILTIN_ROLES:
            role.permissions.add(*permissions_named())
            role.permissions.remove(*permissions_named(set(PERMISSION_LABELS) - set(data["permissions"])))
            role.permissions.add(*permissions_named(data["permissions"]))
        if self._has_scope_limit():
            RoleLimit.objects.update_or_create(role=role, defaults=self._patterns())
        else:
            for limit in RoleLimit.objects.filter(role=role):
                limit.delete()
        return role


def limit_role(editor: Any, role: Group, vhosts: str) -> RoleForm:
    """Return a valid form that saves a copy of ``role`` limited to ``vhosts``. Raises ``ValidationError``."""
    if hasattr(role, "limit") or permissions_named([MANAGE]).filter(group=role).exists():
        raise forms.ValidationError(
            _("Role %s manages users or is already limited. Select another role.") % role
        )
    name = f"{role.name} ({vhosts})"
    permissions = _optional_permissions(role)
    data = QueryDict(urlencode({"name": name, "vhosts": vhosts, "permissions": permissions}, doseq=True))
    # Reuse only an identical copy. Saving any other role of that name would change the access of its users.
    scope = {"limit__clusters": EVERYTHING, "limit__vhosts": vhosts, "limit__queues": EVERYTHING}
    copy = user_management.grantable_roles(editor).filter(name=name, **scope).first()
    form = RoleForm(editor, copy if copy and _optional_permissions(copy) == permissions else None, data)
    if not form.is_valid():
        raise forms.ValidationError([f"{name}: {errors[0]}" for errors in form.errors.values()])
    return form


class RoleView(FormView):
    """Add a role, or edit the one in the URL. POST with ``delete`` deletes a role that has no users.

    Re-authentication is required because editing roles grants permissions.
    """

    permission_required = MANAGE
    template = "accounts/settings/role.html"

    @cached_property
    def role(self) -> Group | None:
        """The role in the URL, or None when adding one."""
        if "pk" not in self.names:
            return None
        role = get_object_or_404(Group, pk=self.names["pk"])
        if not user_management.grantable_roles(self.request.user).contains(role):
            raise PermissionDenied
        return role

    def form(self, data: QueryDict | None = None) -> RoleForm:
        return RoleForm(self.request.user, self.role, data)

    def context(self, form: RoleForm) -> dict[str, Any]:
        return {
            "active_section": "settings",
            "role": self.role,
            "is_builtin": self.role is not None and self.role.name in BUILTIN_ROLES,
            "is_scopable": self.role is None or self.role.name != ADMIN,
        }

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        role = self.role
        if role is None or "delete" not in request.POST:
            return super().post(request)
        if role.name in BUILTIN_ROLES or role.user_set.exists():
            form = self.form(request.POST)
            form.add_error(None, _("Only a custom role without users can be deleted."))
            return self.show(form, 409)
        role.delete()
        return self.redirect_with_message(_("Deleted role %s.") % role, "settings-roles", self.cluster.slug)

    def save(self, form: RoleForm) -> HttpResponse:
        return self.redirect_with_message(
            _("Saved role %s.") % form.save(), "settings-roles", self.cluster.slug
        )
