"""The django-ninja application, which combines the routers."""

from __future__ import annotations

from typing import Final

from ninja import NinjaAPI, Router
from ninja.operation import Operation

from mqconsole.accounts.models import ApiToken
from mqconsole.api import (
    alerts,
    celery_tasks,
    messages,
    operations,
    reauthentication,
    schedule,
    tasks,
    uploads,
    views,
    workflows,
)
from mqconsole.api.base import BearerToken
from mqconsole.api.errors import HANDLED_EXCEPTIONS, JsonObjectParser, error_response

DESCRIPTION: Final = """\
Inspect clusters, run operations and manage alerts.

Every request needs an API token in the header `Authorization: Bearer mqc_...`. Create one under **API tokens** in
the console. Cookies are ignored. A token is limited by its scope, by the clusters selected for it, and by its
owner's current permissions.

A virtual host or queue name is a single path segment: write `/` as `~2F` and `~` as `~7E`.
"""


class ConsoleApi(NinjaAPI):
    """Name OpenAPI operations and URL patterns after their view functions."""

    def get_openapi_operation_id(self, operation: Operation) -> str:
        return operation.view_func.__name__

    def get_operation_url_name(self, operation: Operation, router: Router) -> str:
        return f"api-{operation.view_func.__name__.replace('_', '-')}"


api: Final = ConsoleApi(
    title="mqconsole API",
    version="1",
    description=DESCRIPTION,
    # An endpoint that forgets to declare its access requires the highest scope.
    auth=BearerToken(ApiToken.Scope.ADMIN),
    parser=JsonObjectParser(),
    # mqconsole.api.schema serves both, because it extends the generated document.
    openapi_url=None,
    docs_url=None,
)
for _router in (
    views.router,
    celery_tasks.router,
    tasks.router,
    workflows.router,
    messages.router,
    schedule.router,
    operations.router,
    uploads.router,
    alerts.router,
    reauthentication.router,
):
    api.add_router("", _router)
for _exception in HANDLED_EXCEPTIONS:
    api.add_exception_handler(_exception, error_response)
