"""Step-up authentication for views: destructive operations require a recent password entry.

An operation's effects decide this (see ``session_principal``). Other views set ``requires_reauthentication``.

If the last authentication is too old, a destructive POST is answered with a password prompt, which then
resubmits the form. A dialog can save that step with ``{% include "stepup/_field.html" %}``, which renders a
password field only when one is needed.

``StepUpMiddleware`` adds ``step_up`` to each request. Without it, destructive requests fail.
"""

from __future__ import annotations

from typing import Any, ClassVar, Protocol, cast

from django.http import HttpRequest, HttpResponse
from django.views import View

from brokers.domain.effects import Authority
from brokers.framework.permissions.authorization import AccessDenied, Principal


class StepUpRequest(Protocol):
    """A request that can prompt its user to re-authenticate."""

    def step_up(self) -> HttpResponse | None:
        """Return None if the user has authenticated recently, and otherwise the password prompt."""


class ReauthenticationRequired(AccessDenied):
    def __init__(self, prompt: HttpResponse) -> None:
        super().__init__()
        self.prompt = prompt


def session_principal(request: HttpRequest) -> Principal:
    """Return the signed-in user, who is asked for the password if an operation's effects require it."""

    def step_up(authority: Authority) -> None:
        if authority >= Authority.PASSWORD and (prompt := cast(StepUpRequest, request).step_up()) is not None:
            raise ReauthenticationRequired(prompt)

    return Principal(request.user, step_up=step_up)


class StepUpMixin(View):
    """Require re-authentication for destructive POSTs.

    List this mixin before all others except permission checks.
    """

    requires_reauthentication: ClassVar[bool] = False
    """True if every POST to the view requires re-authentication."""

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        # An answered prompt counts even if the form turns out to be invalid, or it would appear again.
        if request.method == "POST" and (
            self.requires_reauthentication or request.POST.get("reauthentication_password")
        ):
            prompt = cast(StepUpRequest, request).step_up()
            if prompt is not None:
                return prompt
        try:
            return super().dispatch(request, *args, **kwargs)
        except ReauthenticationRequired as error:
            return error.prompt
