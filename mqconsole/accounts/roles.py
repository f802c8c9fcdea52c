"""The built-in roles, which are Django groups with permissions.

An observer sees metrics, a viewer also sees messages, an operator runs operations, and an admin also manages
users and clusters.

The roles are updated after each migration, so that they receive a new release's permissions. Permissions that
were added to a role, and custom groups, are left unchanged.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from django.apps import AppConfig
from django.apps import apps as installed
from django.db.models import Q, QuerySet

from brokers.framework.permissions.authorization import (
    EXPORT,
    OPERATE,
    READ,
    RECORD_PERMISSIONS,
    UNMASK,
    VIEW,
)

if TYPE_CHECKING:
    from django.contrib.auth.models import Permission

OBSERVER: Final = "observer"
VIEWER: Final = "viewer"
OPERATOR: Final = "operator"
ADMIN: Final = "admin"
BUILTIN_ROLES: Final = (OBSERVER, VIEWER, OPERATOR, ADMIN)
"""Each role includes the permissions of the ones before it."""

_VIEW_PERMISSIONS: Final = (VIEW, *RECORD_PERMISSIONS)
HANDLE_ALERTS: Final = "monitoring.handle_alert"
"""Required to acknowledge or silence an alert."""
SCOPABLE_PERMISSIONS: Final = (*_VIEW_PERMISSIONS, READ, UNMASK, EXPORT, OPERATE, HANDLE_ALERTS)
"""The only permissions that a role can grant if it is limited to some queues."""
_READ_ONLY_MODEL_SUFFIXES: Final = (
    "_operation",
    "_event",
    "_sample",
    "_alert",
    "_alertchange",
    "_notification",
    "_delivery",
    "_heartbeat",
)
"""Historical records, which not even an admin may edit."""
_MANAGED_APPS: Final = ("accounts", "brokers", "monitoring", "django_celery_beat", "audit")


def create_roles(sender: AppConfig, using: str = "default", **kwargs: Any) -> None:
    """Create the built-in roles and grant their permissions (a receiver of ``post_migrate``)."""
    # The same signal creates permissions app by app, so all of them exist only after the last app.
    last_app = [config for config in installed.get_app_configs() if config.models_module][-1]
    if sender.label != last_app.label:
        return
    from django.contrib.auth.management import create_permissions
    from django.contrib.auth.models import Group, Permission

    for config in installed.get_app_configs():
        create_permissions(config, verbosity=0, using=using)
    by_name = {
        f"{permission.content_type.app_label}.{permission.codename}": permission
        for permission in Permission.objects.using(using).select_related("content_type")
    }
    observer_permissions = [by_name[name] for name in _VIEW_PERMISSIONS]
    viewer_permissions = [*observer_permissions, by_name[READ]]
    operator_permissions = [*viewer_permissions, by_name[OPERATE], by_name[EXPORT], by_name[HANDLE_ALERTS]]
    manage_permissions = [
        permission
        for name, permission in by_name.items()
        if name.partition(".")[0] in _MANAGED_APPS or name == "auth.view_group"
        if not name.endswith(_READ_ONLY_MODEL_SUFFIXES) or ".view_" in name or name == HANDLE_ALERTS
    ]
    for role, permissions in zip(
        BUILTIN_ROLES,
        (
            observer_permissions,
            viewer_permissions,
            operator_permissions,
            operator_permissions + manage_permissions,
        ),
        strict=True,
    ):
        group, _ = Group.objects.using(using).get_or_create(name=role)
        group.permissions.add(*permissions)


def permissions_named(names: Iterable[str] = _VIEW_PERMISSIONS) -> QuerySet[Permission]:
    """Return the permissions with the given "app.codename" names, by default the view permissions."""
    from django.contrib.auth.models import Permission

    condition = Q(pk=None)
    for app, _, codename in (name.partition(".") for name in names):
        condition |= Q(content_type__app_label=app, codename=codename)
    return Permission.objects.filter(condition)
