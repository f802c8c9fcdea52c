"""Tests the connection settings of a RabbitMQ cluster: each management URL, and the user's tags."""

from __future__ import annotations

import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import (
    Management,
    not_rabbitmq_error,
)
from brokers.domain.errors import ClusterError, ClusterUnavailable, NotFound, RequestRejected
from brokers.domain.types import ConnectionTest
from brokers.system.network import safe_http
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

REQUEST_TIMEOUT_S: Final = 5.0
"""The timeout for each request of a connection test. It is short because a user is waiting for the result."""
MAX_RESPONSE_BYTES: Final = 1024 * 1024
_VERSION: Final = re.compile(r"\d{1,3}\.\d{1,3}[\w.+\-]{0,20}", re.ASCII)


@dataclass(frozen=True, slots=True)
class _ClusterView:
    """The cluster as reported by one node."""

    version: str
    tags: frozenset[str]
    nodes: frozenset[str]
    """The node names, which identify the cluster. The cluster name differs per node unless it is set."""
    running: int
    queues: int


def check_connection(urls: Sequence[str], user: str, password: str) -> ConnectionTest:
    """Test all ``urls`` concurrently. Raises ``ClusterError`` with the reasons if none is usable."""
    with ThreadPoolExecutor(max(1, len(urls)), thread_name_prefix="connection-test") as pool:
        results = list(pool.map(partial(_probe_url, user=user, password=password), urls))
    reports = [result for result in results if isinstance(result, _ClusterView)]
    problems = [result for result in results if isinstance(result, str)]
    if not reports:
        raise ClusterUnavailable(join_texts("; ", problems))
    if not frozenset.intersection(*(result.nodes for result in reports)):
        problems.append(_("these URLs belong to different clusters; enter the URLs of a single cluster"))
    first = reports[0]
    if "administrator" not in first.tags:
        problems.append(
            _(
                "the user lacks the administrator tag, so only permitted objects are shown, and users and "
                "policies cannot be changed"
            )
        )
    return ConnectionTest(
        f"RabbitMQ {first.version}", first.running, len(first.nodes), first.queues, tuple(problems)
    )


def _probe_url(url: str, user: str, password: str) -> _ClusterView | str:
    """Ask the node at management ``url`` about its cluster.

    Return the answer, or the reason why the URL is unusable.
    """
    management = Management((url,), user, password, _limited_request)
    try:
        return _read_cluster_view(management)
    except ClusterError as error:
        return join_texts(": ", (urlsplit(url).netloc, str(error)))


def _overview(management: Management) -> responses.Totals:
    """Request ``/api/overview``. The server is not yet known to be RabbitMQ, so its errors are not quoted."""
    try:
        return management.get(responses.Totals, "overview")
    except NotFound as error:
        raise not_rabbitmq_error() from error
    except RequestRejected as error:
        raise RequestRejected(
            _("the server rejected the login; check the username, the password and the user's tags")
        ) from error


def _limited_request(*request: Any, **limits: Any) -> safe_http.Response:
    return safe_http.request(
        *request, **{**limits, "timeout": REQUEST_TIMEOUT_S, "max_bytes": MAX_RESPONSE_BYTES}
    )


def _read_cluster_view(management: Management) -> _ClusterView:
    overview = _overview(management)
    version = overview.rabbitmq_version
    # Never quote the response of another service that returns similar JSON.
    if not _VERSION.fullmatch(version):
        raise not_rabbitmq_error()
    tags = management.user_tags()
    if not tags & {"administrator", "monitoring"}:
        raise RequestRejected(
            _("the user needs the monitoring or administrator tag; without it, RabbitMQ does not list nodes")
        )
    nodes = management.get(list[responses.NodeState], "nodes")
    return _ClusterView(
        version,
        tags,
        frozenset(node.name for node in nodes),
        len([node for node in nodes if node.running]),
        overview.object_totals.queues,
    )
