"""Deny requests to any URL that does not declare who may use it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.contrib.auth.mixins import PermissionRequiredMixin
from django.http import HttpRequest
from django.urls import URLPattern, URLResolver
from django.utils.deprecation import MiddlewareMixin

from brokers.framework.permissions.authorization import UNDECLARED_ACCESS_MESSAGE, AccessDenied
from brokers.framework.ui.base import ClusterView


def any_signed_in_user[Route: (URLPattern, URLResolver)](route: Route) -> Route:
    """Declare that ``route``, with all URLs below it, needs no role: it concerns only the user's own account."""
    if isinstance(route, URLResolver):
        for child in route.url_patterns:
            any_signed_in_user(child)  # type: ignore[type-var]  # a union of both allowed types
    else:
        route.callback.needs_no_role = True  # type: ignore[attr-defined]  # a marker, like Django's login_required
    return route


def declares_access(view: Callable[..., Any]) -> bool:
    """Return whether the view function declares who may use it.

    ``login_not_required`` counts as a declaration. It marks public pages and the API, which checks tokens.
    """
    view_class: type = getattr(view, "view_class", type(None))
    if issubclass(view_class, ClusterView):
        return bool(view_class.requirements())
    if issubclass(view_class, PermissionRequiredMixin):
        return bool(view_class.permission_required)
    return getattr(view, "needs_no_role", False) or not getattr(view, "login_required", True)


class DeclaredAccessMiddleware(MiddlewareMixin):
    """Denies every user, including superusers, access to a view that declares no required permission."""

    def process_view(self, request: HttpRequest, view: Callable[..., Any], args: Any, kwargs: Any) -> None:
        """Raise ``AccessDenied`` unless ``view`` declares who may use it."""
        # The admin site wraps all its views in one permission check.
        is_in_admin = request.resolver_match is not None and "admin" in request.resolver_match.app_names
        if not is_in_admin and not declares_access(view):
            raise AccessDenied(UNDECLARED_ACCESS_MESSAGE)
