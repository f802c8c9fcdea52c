"""The health of a cluster beyond its nodes and queues: shovels, federation, partitions and virtual hosts."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, get_args

from brokers.embedded.engine.control.definition_rows import PolicyRow
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.core.metadata.parameters import default_vhost
from brokers.text.translatable import gettext as _

Check = Literal["shovels", "federation", "partitions", "vhosts", "statistics", "feature_flags"]
LINK_CHECKS: Final[tuple[Check, ...]] = ("shovels", "federation")
AffectedObjects = Mapping[str, Mapping[str, str]]
"""Metric -> the name of each failing object that it counts -> the reason, or "" if that is unknown."""

UNKNOWN: Final = "unknown"
"""The state of a shovel that is defined, but whose status the console cannot read."""
NOT_RUNNING: Final = "not-running"
"""The state of a shovel that is defined, but for which no node reports a status."""
_EXPECTED_LINK_STATES: Final = ("running", "flow", "paused", "standby")
"""The states of a link that works or is stopped on purpose. Flow control only slows a link down."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One end of a shovel or federation link."""

    uri: str = ""
    """The broker's AMQP URI without credentials. Several URIs are separated by commas."""
    resource: str = ""
    """The name of the queue or exchange, or an AMQP 1.0 address."""
    kind: str = ""
    """``queue``, ``exchange`` or ``address``."""


@dataclass(frozen=True, slots=True)
class Link:
    """A shovel, or a federation link. A federation link has the name of its upstream."""

    vhost: str
    """The virtual host, or an empty string for a static shovel."""
    name: str
    type: str
    """``dynamic`` or ``static`` for a shovel, ``exchange`` or ``queue`` for a federation link."""
    state: str
    """The state that the broker reports, ``NOT_RUNNING`` or ``UNKNOWN``."""
    node: str = ""
    source: Endpoint = Endpoint()
    destination: Endpoint = Endpoint()
    error: str = ""
    """The last error. A link that has recovered may still report it."""
    error_at: float | None = None
    rate: float | None = None
    """Messages forwarded per second."""
    backlog: int | None = None
    """Ready and unacked messages at the source. A blocked link holds a whole prefetch of them unacked."""
    forwarded: int = 0
    """Messages forwarded since the link started. Only the embedded cluster reports them."""

    @property
    def component(self) -> str:
        """The component of the runtime parameter that defines the link."""
        return "federation-upstream" if self.type in ("exchange", "queue") else "shovel"

    @property
    def is_paused(self) -> bool:
        return self.state == "paused"

    @property
    def is_down(self) -> bool:
        """True if the shovel or federation link should forward messages, and is known not to."""
        return self.state not in (*_EXPECTED_LINK_STATES, UNKNOWN)

    @property
    def label(self) -> str:
        """The shovel's or link's name, followed by its virtual host unless that is the default one."""
        return self.name if self.vhost in ("", "/") else f"{self.name} ({self.vhost})"


def find_local_vhost(uri: str, component: str, link_vhost: str) -> str | None:
    """Return the virtual host of an ``Endpoint.uri``, or None if it may refer to another cluster."""
    try:
        parsed = AmqpUri.parse(uri)
    except ValueError:  # The URI is empty for the link's own virtual host, or lists several URIs.
        return None if uri else link_vhost
    return (parsed.vhost or default_vhost(component, link_vhost)) if parsed.is_local else None


def find_missing_upstreams(
    policies: Iterable[PolicyRow], defined: Container[tuple[str, str]]
) -> Iterator[Link]:
    """Yield a failed link for each policy whose (vhost, upstream) is not defined. Brokers report no link for it."""
    for policy in policies:
        name = policy.definition.get("federation-upstream")
        if isinstance(name, str) and (policy.vhost, name) not in defined:
            error = _(
                "The policy %s refers to this upstream, which does not exist. Create it or edit the policy."
            )
            kind = "exchange" if policy.apply_to == "exchanges" else "queue"
            target = Endpoint(resource=policy.pattern)
            yield Link(policy.vhost, name, kind, NOT_RUNNING, destination=target, error=error % policy.name)


def sort_links(links: Iterable[Link]) -> tuple[Link, ...]:
    """Sort links by name, with those that are down first."""
    return tuple(
        sorted(links, key=lambda link: (not link.is_down, link.vhost, link.name, link.destination.resource))
    )


@dataclass(frozen=True, slots=True)
class Upstream:
    vhost: str
    name: str
    uri: str
    """The upstream's AMQP URIs, separated by commas and without credentials."""
    links: int | None
    """The number of links that use the upstream, or None if the links cannot be read."""
    is_paused: bool = False


@dataclass(frozen=True, slots=True)
class Partition:
    """A running node, and the other running nodes that it cannot reach."""

    node: str
    unreachable: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StoppedVhost:
    """A virtual host that is stopped on running nodes."""

    name: str
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Health:
    """The results of a cluster's health checks.

    An empty result means "healthy" unless its check is in ``unreadable``.
    """

    shovels: tuple[Link, ...] = ()
    federation_links: tuple[Link, ...] = ()
    upstreams: tuple[Upstream, ...] = ()
    partitions: tuple[Partition, ...] = ()
    stopped_vhosts: tuple[StoppedVhost, ...] = ()
    disabled_feature_flags: tuple[str, ...] = ()
    """The disabled stable feature flags, which must be enabled before RabbitMQ is upgraded."""
    unreadable: Mapping[Check, str] = field(default_factory=dict)
    """The checks whose results are missing or incomplete, each with the reason."""
    checks: tuple[Check, ...] = get_args(Check)
    """The checks that this kind of cluster has."""

    @property
    def links(self) -> tuple[Link, ...]:
        return self.shovels + self.federation_links

    def affected_objects(self) -> AffectedObjects:
        """Return the failed shovels, partitioned nodes and so on."""
        return {
            # A static shovel runs on every node, and an upstream has one link per queue or exchange.
            "shovels_down": {
                link.label if link.vhost else f"{link.name} ({link.node})": link.error
                for link in self.shovels
                if link.is_down
            },
            "federation_links_down": {
                " \N{RIGHTWARDS ARROW} ".join(
                    filter(None, (link.label, link.destination.resource))
                ): link.error
                for link in self.federation_links
                if link.is_down
            },
            "partitioned_nodes": {partition.node: "" for partition in self.partitions},
            "vhosts_down": {vhost.name: "" for vhost in self.stopped_vhosts},
            "feature_flags_disabled": dict.fromkeys(self.disabled_feature_flags, ""),
            "health_checks_unreadable": dict.fromkeys(self.unreadable, ""),
        }

    def problem_counts(self) -> dict[str, int]:
        """Return the number of failed shovels, partitioned nodes and so on, by health metric name.

        An incomplete check that found no problem is omitted, because it does not show that there is none.
        """
        counts: Iterable[tuple[Check, str, int]] = (
            ("shovels", "shovels_down", sum(link.is_down for link in self.shovels)),
            ("federation", "federation_links_down", sum(link.is_down for link in self.federation_links)),
            ("partitions", "partitioned_nodes", len(self.partitions)),
            ("vhosts", "vhosts_down", len(self.stopped_vhosts)),
            ("feature_flags", "feature_flags_disabled", len(self.disabled_feature_flags)),
        )
        completed = set(self.checks).difference(self.unreadable)
        known = {name: count for check, name, count in counts if count or check in completed}
        return {**known, "health_checks_unreadable": len(self.unreadable)}
