"""Confirmation dialogs, shown as modals or, without JavaScript, as full pages."""

from __future__ import annotations

from typing import Any, ClassVar

from django.http import HttpRequest, HttpResponse
from django.utils.encoding import escape_uri_path
from django.utils.translation import gettext as _

from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.operation_dialog import MAX_REASON_LENGTH, is_confirmation_typed


class DialogView(ClusterView):
    """Shows ``template`` on GET. On POST, performs the action and redirects to ``parent``."""

    template: ClassVar[str]
    """The template of the form alone, based on the ``confirmation`` component."""

    def context(self) -> dict[str, Any]:
        """Return the template context."""
        return {}

    def perform(self) -> str:
        """Perform the action and return the success message.

        Raise ``ValueError`` with an error message, or without one if the form shows the errors.
        """
        raise NotImplementedError

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        return self.show()

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        try:
            return self.redirect_with_message(self.perform(), self.back_url())
        except ValueError as error:
            return self.show(str(error), 409)

    def show(self, error: str = "", status: int = 200) -> HttpResponse:
        """Render the form in #dialog, or as a full page."""
        base_context = {
            "title": _("Alerts"),
            "active_section": "alerts",
            "back": self.back_url(),
            "error_message": error,
        }
        return self.dialog(
            self.template,
            {**base_context, "action": escape_uri_path(self.request.path), **self.context()},
            status,
        )


class DeletionView(DialogView):
    """Permanently deletes the object in the URL. The user must type its name and give a reason."""

    template = "operations/_dialog.html"
    requires_reauthentication = True

    def confirmation(self) -> dict[str, Any]:
        """Return the dialog's ``title``, ``plan`` and ``confirm_text`` (the name to type)."""
        raise NotImplementedError

    def remove(self, reason: str) -> str:
        """Delete the object and return the success message. Raises ``ValueError``."""
        raise NotImplementedError

    def context(self) -> dict[str, Any]:
        reason = self.request.POST.get("reason", "")[:MAX_REASON_LENGTH]
        return {"confirm": _("Delete permanently"), "danger": True, "reason": reason, **self.confirmation()}

    def perform(self) -> str:
        name = self.confirmation()["confirm_text"]
        reason = self.request.POST.get("reason", "").strip()[:MAX_REASON_LENGTH]
        if not is_confirmation_typed(self.request.POST, name):
            raise ValueError(_("Type %s to confirm. Nothing was changed.") % name)
        if not reason:
            raise ValueError(_("Enter a reason for the audit log. Nothing was changed."))
        return self.remove(reason)
