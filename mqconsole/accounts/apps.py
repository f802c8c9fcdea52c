"""The console's users, roles and authentication."""

from typing import Any

from django.apps import AppConfig
from django.contrib.auth.signals import user_logged_in
from django.db.models.signals import post_migrate
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _


class AccountsConfig(AppConfig):
    name = "mqconsole.accounts"
    verbose_name = _("Console users")

    def ready(self) -> None:
        from mqconsole.accounts.roles import create_roles
        from mqconsole.accounts.views import profile

        profile.connect()
        post_migrate.connect(create_roles, dispatch_uid="accounts.create_roles")
        user_logged_in.connect(_on_signed_in, dispatch_uid="accounts.signed_in")


def _on_signed_in(sender: object, request: HttpRequest, user: Any, **kwargs: object) -> None:
    from mqconsole.accounts.reauthentication import mark_authenticated
    from mqconsole.accounts.throttle import trust_client

    trust_client(request, user)
    mark_authenticated(request)  # For single sign-on, ``ConsoleAccountAdapter.post_login`` corrects the time.
