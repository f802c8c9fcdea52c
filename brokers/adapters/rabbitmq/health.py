"""The health checks of a RabbitMQ cluster."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from typing import Any, Final, NamedTuple

from brokers.adapters.compat.policies import policy_of
from brokers.adapters.compat.rows import Row
from brokers.adapters.interfaces.shovels import Component, LinkKey
from brokers.adapters.rabbitmq.link_pauses import LinkPauses
from brokers.adapters.rabbitmq.management import Management, expect_rabbitmq_response
from brokers.adapters.rabbitmq.redaction import redact_error
from brokers.adapters.rabbitmq.rows import applications
from brokers.domain.errors import ClusterError, NotFound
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

Findings = dict[str, Any]
"""The result of one health check: ``Health`` field values, and under ``incomplete`` why data is missing."""


class _NodeView(NamedTuple):
    """The cluster as one node sees it."""

    node: str
    rows: Sequence[Row]


class HealthChecks:
    """Reads a cluster's ``Health``. The checks run concurrently and fail independently of each other."""

    def __init__(self, management: Management, pauses: LinkPauses) -> None:
        self._api = management
        self._pauses = pauses

    def run(self) -> Health:
        checks: dict[Check, Callable[[], Findings]] = {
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
        fields: Findings = {}
        unreadable: dict[Check, str] = {}
        for name, future in futures.items():
            try:
                fields |= future.result(0)
            except TimeoutError:
                unreadable[name] = _("RabbitMQ did not answer within %g seconds.") % CHECK_TIMEOUT_S
            except ClusterError as error:
                unreadable[name] = str(error)
            if reason := fields.pop("incomplete", ""):
                unreadable[name] = reason
        return Health(**fields, unreadable=unreadable)

    def _check_shovels(self) -> Findings:
        statuses, definitions, incomplete = self._read_plugin("rabbitmq_shovel", "shovels", "shovel")
        defined = {(row["vhost"], row["name"]): row["value"] for row in definitions}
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
            row = {"vhost": vhost, "name": name, "state": UNKNOWN if vhost in hidden else NOT_RUNNING}
            shovels.append(_shovel(row, defined[vhost, name]))
        paused = self._find_paused("shovel", defined)
        return {"shovels": sort_links(_with_pauses(shovels, paused)), "incomplete": incomplete}

    def _check_federation(self) -> Findings:
        statuses, definitions, incomplete = self._read_plugin(
            "rabbitmq_federation", "federation-links", "federation-upstream"
        )
        values = {(row["vhost"], row["name"]): row["value"] for row in definitions}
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
            policies = map(policy_of, self._get_optional("policies") or ())
            links = sort_links((*links, *find_missing_upstreams(policies, values)))
        return {"federation_links": links, "upstreams": upstreams, "incomplete": incomplete}

    def _find_paused(
        self, component: Component, values: Mapping[tuple[str, str], Row]
    ) -> set[tuple[str, str]]:
        return {
            key for key, value in values.items() if self._pauses.is_paused(LinkKey(component, *key), value)
        }

    def _read_plugin(self, plugin: str, path: str, component: str) -> tuple[list[Row] | None, list[Row], str]:
        """Return a plugin's status rows, its runtime parameters, and the reason if they are incomplete.

        The status rows are None if the plugin's management extension is not enabled.
        """
        statuses = self._get_optional(path)
        if "administrator" not in self._api.user_tags():
            # RabbitMQ silently omits static shovels, and virtual hosts in which the user has no permissions.
            if statuses is None and not self._may_be_running(plugin):
                return None, [], ""
            return (
                statuses,
                [],
                _("The list may be incomplete. Give the console's user the administrator tag."),
            )
        definitions = self._get_optional("parameters", component) or []
        if statuses is None and definitions:
            return None, definitions, _("Enable the plugin %s_management on all nodes.") % plugin
        return statuses, definitions, ""

    def _get_optional(self, *path: str) -> list[Row] | None:
        try:
            return list(self._api.get(*path))
        except NotFound:
            return None

    def _may_be_running(self, plugin: str) -> bool:
        nodes = self._api.get("nodes", columns="running,applications.name,applications.version")
        running = [applications(row) for row in nodes if row["running"]]
        return any(plugin in names or not names for names in running)

    def _without_permissions(self, vhosts: set[str]) -> set[str]:
        """Return the ``vhosts`` in which the console's user is known to have no permissions."""
        permissions = self._get_optional("users", self._api.get("whoami")["name"], "permissions")
        if permissions is None:  # The user is defined in another backend, such as LDAP.
            return set()
        return vhosts - {row["vhost"] for row in permissions}

    def _check_partitions(self) -> Findings:
        partitions = self._read_partitions()
        if partitions:
            # Two answers also disagree if a node started or stopped between them.
            partitions = self._read_partitions()
        return {"partitions": partitions}

    def _read_partitions(self) -> tuple[Partition, ...]:
        apis = self._api.per_url()
        with ThreadPoolExecutor(len(apis), thread_name_prefix="health") as pool:
            answers = list(pool.map(_read_view, apis))
        views = [answer for answer in answers if isinstance(answer, _NodeView)]
        if not views:
            raise next(answer for answer in answers if isinstance(answer, ClusterError))
        return _partitions(views)

    def _check_vhosts(self) -> Findings:
        stopped = []
        for row in self._api.get("vhosts", disable_stats="true"):
            # The state "nodedown" is ignored here, because the node has its own alert.
            nodes = [
                node
                for node, state in (row.get("cluster_state") or {}).items()
                if state not in ("running", "nodedown")
            ]
            if nodes:
                stopped.append(StoppedVhost(row["name"], tuple(sorted(nodes))))
        return {"stopped_vhosts": tuple(stopped)}

    def _check_statistics(self) -> Findings:
        nodes = self._api.get("nodes", columns="name,running,mem_alarm")
        silent = sorted(row["name"] for row in nodes if row["running"] and "mem_alarm" not in row)
        if not silent:
            return {}
        reason = _(
            "These nodes report no statistics, so resource alarms and queue lengths are unknown: %s. Check "
            "management_agent.disable_metrics_collector and management.disable_stats in rabbitmq.conf."
        )
        return {"incomplete": reason % ", ".join(silent)}

    def _check_feature_flags(self) -> Findings:
        flags = self._api.get("feature-flags", columns="name,state,stability")
        names = (
            row["name"] for row in flags if row["state"] == "disabled" and row["stability"] != "experimental"
        )
        return {"disabled_feature_flags": tuple(sorted(names))}


def _read_view(api: Management) -> _NodeView | ClusterError:
    def get(path: str, columns: str) -> Any:
        return api.call("GET", path, query={"columns": columns}, timeout=NODE_TIMEOUT_S)

    try:
        return _NodeView(get("overview", "node")["node"], get("nodes", "name,running,partitions"))
    except ClusterError as error:
        return error


def _partitions(views: Sequence[_NodeView]) -> tuple[Partition, ...]:
    """Find network partitions.

    Mnesia reports them; with Khepri, they show as nodes disagreeing on who is running.
    """
    running = {row["name"] for view in views for row in view.rows if row["running"]}
    unreachable: dict[str, set[str]] = defaultdict(set)
    for view in views:
        for row in view.rows:
            unreachable[row["name"]].update(row.get("partitions") or ())
            if not row["running"] and row["name"] in running and row["name"] != view.node:
                unreachable[view.node].add(row["name"])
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


def _reported_shovels(statuses: Iterable[Row], defined: Mapping[tuple[str, str], Row]) -> list[Link]:
    shovels = [_shovel(row, defined.get((row.get("vhost", ""), row["name"]), {})) for row in statuses]
    # A dynamic shovel runs on one node. The node on which it ran before can still report its last failure.
    working = {(shovel.vhost, shovel.name) for shovel in shovels if shovel.vhost and not shovel.is_down}
    return [shovel for shovel in shovels if not shovel.is_down or (shovel.vhost, shovel.name) not in working]


def _shovel(status: Row, definition: Row) -> Link:
    """Parse a row of ``/api/shovels``. It contains the endpoints only while the shovel is running."""
    fields = {**{key.replace("-", "_"): value for key, value in definition.items()}, **status}

    def endpoint(side: str) -> Endpoint:
        kind = next((kind for kind in ("queue", "exchange", "address") if fields.get(f"{side}_{kind}")), "")
        return Endpoint(redact_uris(fields.get(f"{side}_uri")), str(fields.get(f"{side}_{kind}", "")), kind)

    # The management API of an embedded cluster reports a pause as the reason.
    state = "paused" if status.get("reason") == "paused" else status["state"]
    return Link(
        vhost=status.get("vhost", ""),
        name=status["name"],
        type=status.get("type", "dynamic"),
        state=status.get("blocked_status", state) if state in ("running", "flow") else state,
        node=status.get("node", ""),
        source=endpoint("src"),
        destination=endpoint("dest"),
        error=redact_error(status.get("reason")),
    )


def _federation_link(row: Row) -> Link:
    kind = row["type"]
    return Link(
        vhost=row["vhost"],
        name=row["upstream"],
        type=kind,
        state="paused" if row.get("error") == "paused" else row["status"],
        node=row["node"],
        source=Endpoint(redact_uris(row.get("uri")), row.get(f"upstream_{kind}", ""), kind),
        destination=Endpoint(resource=row.get(kind, ""), kind=kind),
        error=redact_error(row.get("error")),
    )
