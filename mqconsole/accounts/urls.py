"""URLs for sign-in, console users, roles and API tokens."""

from allauth.socialaccount.providers.openid_connect import views as sso
from django.contrib.auth.views import LogoutView
from django.urls import include, path

from brokers.ui.base import view_for_page
from mqconsole.accounts.declared_access import any_signed_in_user
from mqconsole.accounts.single_sign_on import start_sign_in
from mqconsole.accounts.views.all_tokens import RevokeAnyTokenView, TokensPage
from mqconsole.accounts.views.login import (
    ChangePasswordView,
    ConsoleLoginView,
    ReauthenticateView,
    SetPasswordView,
)
from mqconsole.accounts.views.profile import ProfileView
from mqconsole.accounts.views.roles import RolesPage, RoleView
from mqconsole.accounts.views.tokens import RevokeTokenView, TokensView
from mqconsole.accounts.views.users import UserFormView, UsersPage
from mqconsole.api.schema import interactive_docs

_SETTINGS = "clusters/<slug:cluster>/settings"

urlpatterns = [
    path(f"{_SETTINGS}/console-users/", view_for_page(UsersPage), name="settings-console-users"),
    path(f"{_SETTINGS}/console-users/add/", UserFormView.as_view(), name="settings-console-user-add"),
    path(f"{_SETTINGS}/console-users/of/<int:pk>/", UserFormView.as_view(), name="settings-console-user"),
    path(f"{_SETTINGS}/roles/", view_for_page(RolesPage), name="settings-roles"),
    path(f"{_SETTINGS}/roles/add/", RoleView.as_view(), name="settings-role-add"),
    path(f"{_SETTINGS}/roles/of/<int:pk>/", RoleView.as_view(), name="settings-role"),
    path(f"{_SETTINGS}/tokens/", view_for_page(TokensPage), name="settings-tokens"),
    path(
        f"{_SETTINGS}/tokens/<int:pk>/revoke/",
        RevokeAnyTokenView.as_view(),
        name="settings-token-revoke",
    ),
    any_signed_in_user(path("account/", ProfileView.as_view(), name="profile")),
    path("login/", ConsoleLoginView.as_view(), name="login"),
    path("login/", ConsoleLoginView.as_view(), name="account_login"),  # the name that allauth uses
    path("login/", ConsoleLoginView.as_view(), name="socialaccount_login_cancelled"),  # likewise
    path("login/", ConsoleLoginView.as_view(), name="account_inactive"),  # likewise
    path("login/oidc/<slug:provider_id>/login/", start_sign_in, name="openid_connect_login"),
    path("login/oidc/<slug:provider_id>/login/callback/", sso.callback, name="openid_connect_callback"),
    any_signed_in_user(
        path("account/reauthenticate/", ReauthenticateView.as_view(), name="account_reauthenticate")
    ),
    any_signed_in_user(path("account/second-factor/", include("allauth.mfa.urls"))),
    any_signed_in_user(path("logout/", LogoutView.as_view(), name="logout")),
    any_signed_in_user(path("account/password/", ChangePasswordView.as_view(), name="password-change")),
    path("account/reset/<uidb64>/<token>/", SetPasswordView.as_view(), name="password-reset-confirm"),
    any_signed_in_user(path("account/tokens/", TokensView.as_view(), name="tokens")),
    any_signed_in_user(
        path("account/tokens/<int:pk>/revoke/", RevokeTokenView.as_view(), name="token-revoke")
    ),
    any_signed_in_user(path("api/docs/", interactive_docs, name="rest-api-docs")),
]
