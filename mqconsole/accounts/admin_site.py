"""The Django admin site. It is open to users with the manage permission and uses the console's sign-in form."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any, Final, cast

from django.contrib.admin import AdminSite
from django.contrib.auth.decorators import login_not_required
from django.contrib.auth.views import redirect_to_login
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import reverse, reverse_lazy
from django.utils.decorators import method_decorator

from brokers.framework.permissions.authorization import MANAGE
from brokers.framework.ui.reauthentication import StepUpRequest
from mqconsole.accounts import reauthentication

HIDDEN_MODELS: Final = (
    "account.emailaddress",
    "mfa.authenticator",
    "socialaccount.socialaccount",
    "socialaccount.socialapp",
    "socialaccount.socialtoken",
)
"""The allauth models that the admin does not show.

Users sign in by username and not by email, second-factor keys must stay secret, and providers are configured in
the settings.
"""


class ConsoleAdminSite(AdminSite):
    """The project's admin site. Every change requires recent authentication."""

    site_header = "mqconsole administration"
    site_title = "mqconsole"
    site_url = cast(str, reverse_lazy("home"))  # The default is the path prefix without its final slash.
    index_title = "Users, clusters and periodic tasks"

    def register(self, model_or_iterable: Any, admin_class: Any = None, **options: Any) -> None:
        """Register models as usual, except those in ``HIDDEN_MODELS``."""
        models = model_or_iterable if isinstance(model_or_iterable, Iterable) else [model_or_iterable]
        visible = [model for model in models if model._meta.label_lower not in HIDDEN_MODELS]
        super().register(visible, admin_class, **options)

    def has_permission(self, request: HttpRequest) -> bool:
        """Check the manage permission instead of ``is_staff``, so that access follows the admin role."""
        return request.user.is_active and request.user.has_perm(MANAGE)

    def admin_view[AnyView: Callable[..., Any]](self, view: AnyView, cacheable: bool = False) -> AnyView:
        """Require re-authentication before each change, and before showing forms that cannot be resubmitted."""

        @wraps(view)
        def guarded(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            if request.method not in ("GET", "HEAD", "OPTIONS"):
                prompt = cast(StepUpRequest, request).step_up()
                if prompt is not None:
                    return prompt
            elif _needs_reauthentication_first(request) and not reauthentication.is_recently_authenticated(
                request
            ):
                return redirect_to_login(request.get_full_path(), reverse("account_reauthenticate"))
            elif _has_initial_values(request):
                return HttpResponseRedirect(request.path)
            return view(request, *args, **kwargs)

        return super().admin_view(cast(AnyView, guarded), cacheable)

    def password_change(self, request: HttpRequest, extra_context: Any = None) -> Any:
        """Use the console's form, which limits guesses at the old password."""
        return HttpResponseRedirect(reverse("password-change"))

    @method_decorator(login_not_required)
    def login(
        self, request: HttpRequest, extra_context: dict[str, object] | None = None
    ) -> HttpResponse | HttpResponseRedirect:
        """Redirect to the console's sign-in form, so that there is only one place to throttle."""
        index = reverse("admin:index")
        if self.has_permission(request):
            return HttpResponseRedirect(index)
        if request.user.is_authenticated:
            raise PermissionDenied
        return redirect_to_login(request.GET.get("next", index))


_NON_RESUBMITTABLE_FORMS: Final = (
    "accounts_user_add",
    "auth_user_password_change",
    "brokers_brokeruser_add",
    "brokers_cluster_add",
    "brokers_cluster_change",
    "brokers_messageschema_add",
    "brokers_messageschema_change",
)
"""Forms with passwords or files, which a re-authentication prompt cannot carry over."""


def _needs_reauthentication_first(request: HttpRequest) -> bool:
    match = request.resolver_match
    name = (match.url_name or "") if match else ""
    return name in _NON_RESUBMITTABLE_FORMS


def _has_initial_values(request: HttpRequest) -> bool:
    """Return whether a link fills in an add form. Django would show its values without a warning."""
    match = request.resolver_match
    is_add_form = match is not None and (match.url_name or "").endswith("_add")
    # The admin's own parameters, such as ``_popup``, start with an underscore.
    return is_add_form and any(not name.startswith("_") for name in request.GET)
