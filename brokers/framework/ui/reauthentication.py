"""Step-up authentication for views: destructive operations require a recent password entry.

A view only declares that it is destructive::

    class PurgeView(ClusterView):
        requires_reauthentication = True

Override ``is_destructive`` if that depends on the request.

If the last authentication is too old, a destructive POST is answered with a password prompt, which then
resubmits the form. A dialog can save that step with ``{% include "stepup/_field.html" %}``, which renders a
password field only when one is needed.

``StepUpMiddleware`` adds ``step_up`` to each request. Without it, destructive requests fail.
"""

from __future__ import annotations

from typing import Any, ClassVar, Protocol, cast

from django.http import HttpRequest, HttpResponse
from django.views import View


class StepUpRequest(Protocol):
    """A request that can prompt its user to re-authenticate."""

    def step_up(self) -> HttpResponse | None:
        """Return None if the user has authenticated recently, and otherwise the password prompt."""


class StepUpMixin(View):
    """Require re-authentication for destructive POSTs.

    List this mixin before all others except permission checks.
    """

    requires_reauthentication: ClassVar[bool] = False
    """True if every POST to the view requires re-authentication."""

    def is_destructive(self, request: HttpRequest) -> bool:
        """Return whether this POST requires re-authentication. Inspect only the form, not the cluster."""
        return self.requires_reauthentication

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        if request.method == "POST" and self.is_destructive(request):
            prompt = cast(StepUpRequest, request).step_up()
            if prompt is not None:
                return prompt
        return super().dispatch(request, *args, **kwargs)
