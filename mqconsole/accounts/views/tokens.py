"""Views where users create and revoke their own API tokens."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django import forms
from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy
from django.views import View

from brokers.framework.permissions.authorization import MANAGE, OPERATE, VIEW
from brokers.framework.ui.reauthentication import StepUpMixin
from brokers.models import Cluster
from mqconsole.accounts.models import ApiToken, User
from mqconsole.accounts.views.profile import signed_in_user

SCOPE_PERMISSIONS = {
    ApiToken.Scope.METRICS: VIEW,
    ApiToken.Scope.READ: VIEW,
    ApiToken.Scope.OPERATE: OPERATE,
    ApiToken.Scope.ADMIN: MANAGE,
}
"""The permission that a user needs to create a token of each scope. It is checked again when the token is used.
"""
MAX_TOKENS_SHOWN = 100


class TokenForm(forms.Form):
    name = forms.CharField(label=lazy("Name"), max_length=80)
    scope = forms.ChoiceField(label=lazy("Scope"), choices=ApiToken.Scope.choices)
    clusters = forms.ModelMultipleChoiceField(Cluster.objects.none(), required=False)
    days = forms.IntegerField(label=lazy("Expires in (days)"), min_value=1, max_value=366, initial=90)

    def __init__(self, owner: User, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._owner = owner
        visible_cluster_ids = [cluster.pk for cluster in Cluster.objects.accessible_to(owner, VIEW)]
        self.fields["clusters"].queryset = Cluster.objects.filter(pk__in=visible_cluster_ids)  # type: ignore[attr-defined]  # a choice field
        allowed = [scope for scope in ApiToken.Scope if owner.has_perm(SCOPE_PERMISSIONS[scope])]
        self.fields["scope"].choices = [(scope.value, scope.label) for scope in allowed]  # type: ignore[attr-defined]  # as above

    @transaction.atomic
    def issue_token(self) -> tuple[ApiToken, str]:
        """Create the token, and return it with its key."""
        # A request that was authenticated just before a revocation must not leave a working token behind.
        if not self._owner.has_current_credentials(lock=True):
            raise PermissionDenied
        data = self.cleaned_data
        expires = timezone.now() + timedelta(days=data["days"])
        return ApiToken.issue(self._owner, data["name"], data["scope"], expires, data["clusters"])


class TokensView(StepUpMixin, View):
    """GET lists the user's tokens. POST creates one and shows its key once."""

    requires_reauthentication = True
    """Creating a token requires the password, because a token outlives the session that created it."""

    def get(self, request: HttpRequest) -> HttpResponse:
        return self._show(request, TokenForm(signed_in_user(request)))

    def post(self, request: HttpRequest) -> HttpResponse:
        form = TokenForm(signed_in_user(request), request.POST)
        if not form.is_valid():
            return self._show(request, form, status=409)
        token, key = form.issue_token()
        return self._show(request, TokenForm(signed_in_user(request)), new_token=token, key=key)

    def _show(
        self, request: HttpRequest, form: TokenForm, status: int = 200, **extra_context: object
    ) -> HttpResponse:
        tokens = ApiToken.objects.filter(owner=signed_in_user(request)).prefetch_related("clusters")[
            :MAX_TOKENS_SHOWN
        ]
        return render(
            request, "accounts/tokens.html", {"form": form, "tokens": tokens, **extra_context}, status=status
        )


class RevokeTokenView(View):
    """POST revokes one of the user's tokens. It needs no re-authentication, so a leaked key is revoked quickly."""

    def post(self, request: HttpRequest, pk: int) -> HttpResponse:
        token = get_object_or_404(ApiToken, owner=signed_in_user(request), pk=pk)
        token.revoke()
        messages.success(request, _("Revoked token %(name)s.") % {"name": token.name})
        return redirect("tokens")
