"""The health checks of a RabbitMQ cluster."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from functools import reduce
from typing import Final, NamedTuple

from brokers.adapters.interfaces.shovels import Component, LinkKey
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.link_pauses import LinkPauses
from brokers.adapters.rabbitmq.management import WITHOUT_STATS, Management, expect_rabbitmq_response
from brokers.adapters.rabbitmq.redaction import redact_error
from brokers.domain.errors import ClusterError
from brokers.domain.health import (
    NOT_RUNNING,
    UNKNOWN,
    Check,
    Endpoint,
    Health,
    Link,
    Partition,
    StoppedVhost,
    Upstream,
    find_missing_upstreams,
    sort_links,
)
from brokers.embedded.engine.core.links.uri import redact_uris
from brokers.text.translatable import gettext as _

CHECK_TIMEOUT_S: Final = 6.0
"""The time for all checks together. Alert evaluation waits only slightly longer for a cluster."""
NODE_TIMEOUT_S: Final = 2.0
"""The timeout for the response of one node. A missing response is not treated as a network partition."""

Definitions = Mapping[tuple[str, str], responses.Table]
"""The values of shovels or of upstreams, by virtual host and name."""


class _NodeView(NamedTuple):
    """The cluster as one node sees it."""

    node: str
    rows: Sequence[responses.NodeState]


class HealthChecks:
    """Reads a cluster's ``Health``. The checks run concurrently and fail independently of each other."""

    def __init__(self, management: Management, pauses: LinkPauses) -> None:
        self._api = management
        self._pauses = pauses

    def run(self) -> Health:
        checks: dict[Check, Callable[[], Health]] = {
            "shovels": self._check_shovels,
            "federation": self._check_federation,
            "partitions": self._check_partitions,
            "vhosts": self._check_vhosts,
            "statistics": self._check_statistics,
            "feature_flags": self._check_feature_flags,
        }
        pool = ThreadPoolExecutor(len(checks), thread_name_prefix="health")
        futures = {name: pool.submit(expect_rabbitmq_response()(check)) for name, check in checks.items()}
        wait(futures.values(), CHECK_TIMEOUT_S)
        pool.shutdown(wait=False)  # A late check ends when its request times out.
        results = []
        for name, future in futures.items():
            try:
                results.append(future.result(0))
            except TimeoutError:
                reason = _("RabbitMQ did not answer within %g seconds.") % CHECK_TIMEOUT_S
                results.append(Health(unreadable={name: reason}))
            except ClusterError as error:
                results.append(Health(unreadable={name: str(error)}))
        return reduce(_combine, results)

    def _check_shovels(self) -> Health:
        statuses = self._api.get_optional(list[responses.Shovel], "shovels")
        defined, incomplete = self._read_definitions(
            "rabbitmq_shovel", "shovel", has_statuses=statuses is not None
        )
        shovels = _reported_shovels(statuses or (), defined)
        missing = defined.keys() - {(shovel.vhost, shovel.name) for shovel in shovels}
        hidden = {vhost for vhost, _name in missing}
        if hidden and statuses is not None:
            hidden = self._without_permissions(hidden)
            if hidden:
                incomplete = _(
                    "RabbitMQ hides the status of shovels in these virtual hosts: %s. "
                    "Grant the console's user permissions there."
                ) % ", ".join(sorted(hidden))
        for vhost, name in missing:
            row = responses.Shovel(vhost=vhost, name=name, state=UNKNOWN if vhost in hidden else NOT_RUNNING)
            shovels.append(_shovel(row, defined[vhost, name]))
        paused = self._find_paused("shovel", defined)
        return Health(
            shovels=sort_links(_with_pauses(shovels, paused)),
            unreadable={"shovels": incomplete} if incomplete else {},
        )

    def _check_federation(self) -> Health:
        statuses = self._api.get_optional(list[responses.FederationLink], "federation-links")
        values, incomplete = self._read_definitions(
            "rabbitmq_federation", "federation-upstream", has_statuses=statuses is not None
        )
        paused = self._find_paused("federation-upstream", values)
        links = sort_links(_with_pauses(map(_federation_link, statuses or ()), paused))
        counts = Counter((link.vhost, link.name) for link in links)
        upstreams = tuple(
            Upstream(
                *key,
                redact_uris(value.get("uri")),
                None if statuses is None else counts[key],
                key in paused,
            )
            for key, value in sorted(values.items())
        )
        if statuses is not None and not incomplete:
            policies = [
                policy.to_row() for policy in self._api.get_optional(list[responses.Policy], "policies") or ()
            ]
            links = sort_links((*links, *find_missing_upstreams(policies, values)))
        return Health(
            federation_links=links,
            upstreams=upstreams,
            unreadable={"federation": incomplete} if incomplete else {},
        )

    def _find_paused(self, component: Component, values: Definitions) -> set[tuple[str, str]]:
        return {
            key for key, value in values.items() if self._pauses.is_paused(LinkKey(component, *key), value)
        }

    def _read_definitions(
        self, plugin: str, component: Component, *, has_statuses: bool
    ) -> tuple[Definitions, str]:
        """Return a plugin's runtime parameters, and the reason if they or their statuses are incomplete.

        ``has_statuses`` is False if the plugin's management extension is not enabled.
        """
        if "administrator" not in self._api.user_tags():
            # RabbitMQ silently omits static shovels, and virtual hosts in which the user has no permissions.
            if not has_statuses and not self._may_be_running(plugin):
                return {}, ""
            return {}, _("The list may be incomplete. Give the console's user the administrator tag.")
        parameters = self._api.get_optional(list[responses.Parameter], "parameters", component) or []
        definitions = {(parameter.vhost, parameter.name): parameter.value for parameter in parameters}
        if definitions and not has_statuses:
            return definitions, _("Enable the plugin %s_management on all nodes.") % plugin
        return definitions, ""

    def _may_be_running(self, plugin: str) -> bool:
        nodes = self._api.get(list[responses.NodePlugins], "nodes")
        return any(plugin in node.versions or not node.applications for node in nodes if node.running)

    def _without_permissions(self, vhosts: set[str]) -> set[str]:
        """Return the ``vhosts`` in which the console's user is known to have no permissions."""
        user = self._api.get(responses.Tagged, "whoami")
        permissions = self._api.get_optional(list[responses.InVHost], "users", user.name, "permissions")
        if permissions is None:  # The user is defined in another backend, such as LDAP.
            return set()
        return vhosts - {row.vhost for row in permissions}

    def _check_partitions(self) -> Health:
        partitions = self._read_partitions()
        if partitions:
            # Two answers also disagree if a node started or stopped between them.
            partitions = self._read_partitions()
        return Health(partitions=partitions)

    def _read_partitions(self) -> tuple[Partition, ...]:
        apis = self._api.per_url()
        with ThreadPoolExecutor(len(apis), thread_name_prefix="health") as pool:
            answers = list(pool.map(_read_view, apis))
        views = [answer for answer in answers if isinstance(answer, _NodeView)]
        if not views:
            raise next(answer for answer in answers if isinstance(answer, ClusterError))
        return _partitions(views)

    def _check_vhosts(self) -> Health:
        stopped = []
        for row in self._api.get(list[responses.VHost], "vhosts", **WITHOUT_STATS):
            # The state "nodedown" is ignored here, because the node has its own alert.
            nodes = [
                node for node, state in row.cluster_state.items() if state not in ("running", "nodedown")
            ]
            if nodes:
                stopped.append(StoppedVhost(row.name, tuple(sorted(nodes))))
        return Health(stopped_vhosts=tuple(stopped))

    def _check_statistics(self) -> Health:
        nodes = self._api.get(list[responses.NodeState], "nodes")
        silent = sorted(row.name for row in nodes if row.running and row.mem_alarm is None)
        if not silent:
            return Health()
        reason = _(
            "These nodes report no statistics, so resource alarms and queue lengths are unknown: %s. Check "
            "management_agent.disable_metrics_collector and management.disable_stats in rabbitmq.conf."
        )
        return Health(unreadable={"statistics": reason % ", ".join(silent)})

    def _check_feature_flags(self) -> Health:
        flags = self._api.get(list[responses.FeatureFlag], "feature-flags")
        names = (row.name for row in flags if row.state == "disabled" and row.stability != "experimental")
        return Health(disabled_feature_flags=tuple(sorted(names)))


def _combine(first: Health, second: Health) -> Health:
    return Health(
        shovels=first.shovels + second.shovels,
        federation_links=first.federation_links + second.federation_links,
        upstreams=first.upstreams + second.upstreams,
        partitions=first.partitions + second.partitions,
        stopped_vhosts=first.stopped_vhosts + second.stopped_vhosts,
        disabled_feature_flags=first.disabled_feature_flags + second.disabled_feature_flags,
        unreadable={**first.unreadable, **second.unreadable},
    )


def _read_view(api: Management) -> _NodeView | ClusterError:
    try:
        overview = api.call(responses.RespondingNode, "GET", "overview", timeout=NODE_TIMEOUT_S)
        nodes = api.call(list[responses.NodeState], "GET", "nodes", timeout=NODE_TIMEOUT_S)
        return _NodeView(overview.node, nodes)
    except ClusterError as error:
        return error


def _partitions(views: Sequence[_NodeView]) -> tuple[Partition, ...]:
    """Find network partitions.

    Mnesia reports them; with Khepri, they show as nodes disagreeing on who is running.
    """
    running = {row.name for view in views for row in view.rows if row.running}
    unreachable: dict[str, set[str]] = defaultdict(set)
    for view in views:
        for row in view.rows:
            unreachable[row.name].update(row.partitions)
            if not row.running and row.name in running and row.name != view.node:
                unreachable[view.node].add(row.name)
    return tuple(
        Partition(node, tuple(sorted(peers))) for node, peers in sorted(unreachable.items()) if peers
    )


def _with_pauses(links: Iterable[Link], paused: Container[tuple[str, str]]) -> list[Link]:
    """Report the links that a migration has paused as such. RabbitMQ reports them as failed."""
    return [
        link
        if link.state == "running" or (link.vhost, link.name) not in paused
        else replace(link, state="paused", error="")
        for link in links
    ]


def _reported_shovels(statuses: Iterable[responses.Shovel], defined: Definitions) -> list[Link]:
    shovels = [_shovel(row, defined.get((row.vhost, row.name), {})) for row in statuses]
    # A dynamic shovel runs on one node. The node on which it ran before can still report its last failure.
    working = {(shovel.vhost, shovel.name) for shovel in shovels if shovel.vhost and not shovel.is_down}
    return [shovel for shovel in shovels if not shovel.is_down or (shovel.vhost, shovel.name) not in working]


def _shovel(status: responses.Shovel, definition: responses.Table) -> Link:
    defined = responses.ShovelEnds.from_definition(definition)
    # The management API of an embedded cluster reports a pause as the reason.
    state = "paused" if status.reason == "paused" else status.state
    return Link(
        vhost=status.vhost,
        name=status.name,
        type=status.type,
        state=(status.blocked_status or state) if state in ("running", "flow") else state,
        node=status.node,
        source=_shovel_endpoint(status.source, defined.source),
        destination=_shovel_endpoint(status.destination, defined.destination),
        error=redact_error(status.reason),
    )


def _shovel_endpoint(reported: responses.ShovelEnd, defined: responses.ShovelEnd) -> Endpoint:
    uri = redact_uris(reported.uri or defined.uri)
    if queue := reported.queue or defined.queue:
        return Endpoint(uri, queue, "queue")
    if exchange := reported.exchange or defined.exchange:
        return Endpoint(uri, exchange, "exchange")
    if address := reported.address or defined.address:
        return Endpoint(uri, address, "address")
    return Endpoint(uri, "", "")


def _federation_link(row: responses.FederationLink) -> Link:
    is_queue = row.type == "queue"
    return Link(
        vhost=row.vhost,
        name=row.upstream,
        type=row.type,
        state="paused" if row.error == "paused" else row.status,
        node=row.node,
        source=Endpoint(
            redact_uris(row.uri), row.upstream_queue if is_queue else row.upstream_exchange, row.type
        ),
        destination=Endpoint(resource=row.queue if is_queue else row.exchange, kind=row.type),
        error=redact_error(row.error),
    )
