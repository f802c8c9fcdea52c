"""``/metrics``, ``/metrics/per-object`` and ``/metrics/detailed``, as RabbitMQ's exporter has them."""

from __future__ import annotations

import logging
from collections.abc import Collection
from ipaddress import ip_address
from typing import Any, Final

from django.conf import settings
from django.contrib.auth.decorators import login_not_required
from django.db import Error
from django.http import HttpRequest, HttpResponse
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.gzip import gzip_page

from brokers.models import Cluster
from monitoring.metrics import pages
from monitoring.metrics.broker import ExportedQueues
from monitoring.metrics.page import Exposition
from mqconsole.api.base import ApiError, authenticate, need
from mqconsole.people.address import client_address, networks
from mqconsole.people.models import ApiToken
from mqconsole.people.roles import SEE

logger = logging.getLogger(__name__)

_TRACES: Final = (
    *("X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto"),
    *("X-Real-IP", "Forwarded", "Via"),
)


def is_near(request: HttpRequest) -> bool:
    """Whether ``request`` comes from so near that metrics are told without a token.

    Near is what ``MQ_METRICS_ALLOWED`` says; by default this machine, unless there are proxies. A proxy that was
    not told of (``MQ_TRUSTED_PROXIES``) makes all the world look as near as itself: what shows traces of one is
    never near.
    """
    allowed = networks(tuple(settings.MQ_METRICS_ALLOWED))
    direct = request.META.get("REMOTE_ADDR") or ""
    address = client_address(request)
    if not allowed or not direct or not address:
        return False  # a Unix socket has no address, and a proxy at its other end
    if any(name in request.headers for name in _TRACES) and not _within(direct, settings.MQ_TRUSTED_PROXIES):
        return False
    return _within(address, settings.MQ_METRICS_ALLOWED)


def _within(address: str, texts: list[str]) -> bool:
    return any(ip_address(address) in network for network in networks(tuple(texts)))


LONGEST: Final = 1000
"""Characters of a pattern."""


class MetricsView(View):
    """GET answers in Prometheus' text format, or in OpenMetrics' where that is asked for.

    For tokens of the scope ``metrics`` (or a wider one), of the clusters that the token may see and whose owner
    reaches them as a whole; and for whoever is near enough, of all of them.
    """

    http_method_names = ["get", "head"]  # noqa: RUF012  as Django declares it

    @method_decorator([login_not_required, gzip_page])
    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        try:
            return super().dispatch(request, *args, **kwargs)  # type: ignore[return-value]  # no view here is async
        except ApiError as error:
            response = HttpResponse(
                f"{error}\n", content_type="text/plain; charset=utf-8", status=error.status
            )
            if error.status == 401:
                response["WWW-Authenticate"] = 'Bearer realm="mqconsole"'
            return response

    def get(self, request: HttpRequest) -> HttpResponse:
        try:
            clusters = self._clusters()
        except Error:
            if not is_near(request):
                raise
            logger.exception("metrics are told of nothing but this process: the database does not answer")
            page = pages.without_database()
        else:
            page = self.page(clusters)
        text, content_type = page.encode(request.headers.get("Accept", ""))
        return HttpResponse(text, content_type=content_type)

    def page(self, clusters: Collection[Cluster]) -> Exposition:
        """What there is to say of ``clusters``. Raises ``ApiError`` when it cannot be asked for like that."""
        return pages.everything(clusters)

    def choice(self) -> ExportedQueues:
        """The queues that ``?vhost=`` and ``?queue=`` name. Raises ``ApiError``."""
        query = self.request.GET
        pattern = query.get("queue", "*")
        if len(pattern) > LONGEST:
            raise ApiError(400, "query", f"queue is a pattern of {LONGEST} characters at most")
        return ExportedQueues(settings.MQ_METRICS_OBJECTS, frozenset(query.getlist("vhost")), pattern)

    def _clusters(self) -> list[Cluster]:
        request = self.request
        if "Authorization" not in request.headers and is_near(request):
            return list(Cluster.objects.all())
        token = authenticate(request)
        need(token, ApiToken.Scope.METRICS)
        found = Cluster.objects.reached_by(token.principal, SEE)
        return [cluster for cluster in found if cluster.reach.whole]


class ObjectMetricsView(MetricsView):
    """Queues one by one."""

    def page(self, clusters: Collection[Cluster]) -> Exposition:
        return pages.everything(clusters, self.choice())


class DetailedMetricsView(MetricsView):
    """Only the families that ``?family=`` names, repeated; of queues, connections and channels one by one."""

    def page(self, clusters: Collection[Cluster]) -> Exposition:
        families = frozenset(self.request.GET.getlist("family"))
        if unknown := families.difference(pages.FAMILIES):
            raise ApiError(
                400,
                "family",
                f"there is no family {min(unknown)!r:.60}; there are {', '.join(pages.FAMILIES)}",
            )
        return pages.detailed(clusters, self.choice(), families)
