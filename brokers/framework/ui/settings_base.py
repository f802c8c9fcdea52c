"""Base classes for the pages and dialogs in the settings section."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from django.http import QueryDict

from brokers.framework.live.page import Page, PollingPage
from brokers.framework.permissions.authorization import MANAGE, VIEW
from brokers.framework.ui.operation_dialog import OperationView


class BaseSettingsPage(Page):
    """Base page for settings. It is refreshed when an operation is recorded."""

    permission = VIEW
    section = "settings"
    changes_with: ClassVar[Sequence[str]] = ("feed",)


class BrokerSettingsPage(PollingPage, BaseSettingsPage):
    """Base page for settings that are stored in the broker. They are polled while the page is open."""

    permission = MANAGE


class AccessControlView(OperationView):
    """Base view for access control operations.

    They all require re-authentication, because their effects outlast the session.
    """

    parent: ClassVar[tuple[str, ...]] = ("settings-users",)

    def target(self, form: QueryDict) -> str:
        return self.names.get("user") or self.names.get("vhost", "")
