"""Health checks for supervisors and load balancers.

They are unauthenticated, so they reveal only which component is failing.
"""

from __future__ import annotations

import logging

from django.conf import settings
from django.db import Error, connection
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.views.decorators.http import require_safe

from brokers import adapters
from brokers.framework.live.watcher import get_state
from brokers.models import Cluster
from monitoring.broadcast import broadcaster

logger = logging.getLogger(__name__)


@require_safe
def alive(request: HttpRequest) -> HttpResponse:
    """Report liveness. Restart the process if this does not respond."""
    return HttpResponse("ok\n", content_type="text/plain")


@require_safe
def ready(request: HttpRequest) -> JsonResponse:
    """Report readiness: 200 if the database is up and the embedded cluster has a quorum, else 503.

    The JSON body has the status of each component. External clusters are listed but do not affect the status
    code, because the console is needed most when one of them fails. Neither does Redis, which is optional.
    """
    body: dict[str, object] = {"database": "ok", "clusters": {}}
    if settings.REDIS_URL:
        broadcaster.start()
        body["redis"] = broadcaster.redis_status
    is_ready = True
    try:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        clusters = list(Cluster.objects.all())
    except Error:
        logger.exception("The database is unavailable")
        return JsonResponse({"database": "failed"}, status=503)
    statuses = {}
    for cluster in clusters:
        if cluster.kind not in adapters.ADAPTER_FACTORIES:
            statuses[cluster.slug] = "unknown kind"
            continue
        state = get_state(cluster)
        if state.connection_error is not None:
            statuses[cluster.slug] = "unreachable"
        elif not state.has_quorum:
            statuses[cluster.slug] = "no quorum"
        else:
            statuses[cluster.slug] = "ok"
        is_ready = is_ready and (statuses[cluster.slug] == "ok" or cluster.kind != adapters.EMBEDDED)
    body["clusters"] = statuses
    return JsonResponse(body, status=200 if is_ready else 503)
