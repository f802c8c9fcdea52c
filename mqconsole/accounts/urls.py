"""URLs for sign-in, console users, roles and API tokens."""

from allauth.socialaccount.providers.openid_connect import views as sso
from django.contrib.auth.views import LogoutView
from django.urls import include, path

from brokers.framework.ui.base import view_for_page
from mqconsole.accounts.declared_access import any_signed_in_user
from mqconsole.accounts.single_sign_on import start_sign_in
from mqconsole.accounts.views import all_tokens, login, profile, roles, tokens, users
from mqconsole.api.schema import interactive_docs

_SETTINGS = "clusters/<slug:cluster>/settings"

urlpatterns = [
    path(f"{_SETTINGS}/console-users/", view_for_page(users.UsersPage), name="settings-console-users"),
    path(f"{_SETTINGS}/console-users/add/", users.UserFormView.as_view(), name="settings-console-user-add"),
    path(
        f"{_SETTINGS}/console-users/of/<int:pk>/", users.UserFormView.as_view(), name="settings-console-user"
    ),
    path(f"{_SETTINGS}/roles/", view_for_page(roles.RolesPage), name="settings-roles"),
    path(f"{_SETTINGS}/roles/add/", roles.RoleView.as_view(), name="settings-role-add"),
    path(f"{_SETTINGS}/roles/of/<int:pk>/", roles.RoleView.as_view(), name="settings-role"),
    path(f"{_SETTINGS}/tokens/", view_for_page(all_tokens.TokensPage), name="settings-tokens"),
    path(
        f"{_SETTINGS}/tokens/<int:pk>/revoke/",
        all_tokens.RevokeAnyTokenView.as_view(),
        name="settings-token-revoke",
    ),
    any_signed_in_user(path("account/", profile.ProfileView.as_view(), name="profile")),
    path("login/", login.ConsoleLoginView.as_view(), name="login"),
    path("login/", login.ConsoleLoginView.as_view(), name="account_login"),  # the name that allauth uses
    path("login/", login.ConsoleLoginView.as_view(), name="socialaccount_login_cancelled"),  # likewise
    path("login/", login.ConsoleLoginView.as_view(), name="account_inactive"),  # likewise
    path("login/oidc/<slug:provider_id>/login/", start_sign_in, name="openid_connect_login"),
    path("login/oidc/<slug:provider_id>/login/callback/", sso.callback, name="openid_connect_callback"),
    any_signed_in_user(
        path("account/reauthenticate/", login.ReauthenticateView.as_view(), name="account_reauthenticate")
    ),
    any_signed_in_user(path("account/second-factor/", include("allauth.mfa.urls"))),
    any_signed_in_user(path("logout/", LogoutView.as_view(), name="logout")),
    any_signed_in_user(path("account/password/", login.ChangePasswordView.as_view(), name="password-change")),
    path("account/reset/<uidb64>/<token>/", login.SetPasswordView.as_view(), name="password-reset-confirm"),
    any_signed_in_user(path("account/tokens/", tokens.TokensView.as_view(), name="tokens")),
    any_signed_in_user(
        path("account/tokens/<int:pk>/revoke/", tokens.RevokeTokenView.as_view(), name="token-revoke")
    ),
    any_signed_in_user(path("api/docs/", interactive_docs, name="rest-api-docs")),
]
