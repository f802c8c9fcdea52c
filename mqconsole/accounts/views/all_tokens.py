"""The settings page where admins list and revoke the API tokens of all users."""

from __future__ import annotations

from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404
from django.utils.translation import gettext as _

from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import MANAGE
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.settings_base import BaseSettingsPage
from mqconsole.accounts.models import ApiToken

MAX_TOKENS_SHOWN: Final = 500


class TokensPage(BaseSettingsPage):
    """The most recent API tokens."""

    template = "accounts/settings/tokens.html"
    permission = MANAGE

    def context(self, state: State) -> dict[str, Any]:
        return {
            "tokens": list(
                ApiToken.objects.select_related("owner").prefetch_related("clusters")[:MAX_TOKENS_SHOWN]
            )
        }


class RevokeAnyTokenView(ClusterView):
    """POST revokes any user's token immediately, for example after a leak."""

    permission_required = MANAGE

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        token = get_object_or_404(ApiToken, pk=self.names["pk"])
        token.revoke()
        return self.redirect_with_message(
            _("Revoked token %(name)s.") % {"name": token.name}, "settings-tokens", self.cluster.slug
        )
