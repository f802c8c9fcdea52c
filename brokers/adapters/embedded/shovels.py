"""The shovels and federation links of the embedded cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from brokers.adapters.control.calls import ControlCalls
from brokers.adapters.interfaces.shovels import LinkKey, Shovels
from brokers.domain.errors import RequestRejected
from brokers.domain.health import (
    LINK_CHECKS,
    NOT_RUNNING,
    Endpoint,
    Health,
    Link,
    Upstream,
    find_local_vhost,
    find_missing_upstreams,
    sort_links,
)
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.link_rows import LinkEnd, LinkRow
from brokers.embedded.engine.core.links.definitions import KEEP_ROUTE_FORMAT, parse_link
from brokers.embedded.engine.core.links.uri import redact_uris
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.text.translatable import gettext as _


class EmbeddedShovels(ControlCalls, Shovels):
    requeues_rejected = False
    keeps_state = True

    @property
    def keeps_routes(self) -> bool:
        """False during an upgrade from a release without that option, and while the format is unknown."""
        return self._call(api.GetSnapshot(queues=False)).metadata.format >= KEEP_ROUTE_FORMAT

    def check(self) -> None:
        """Do nothing: shovels are built in."""

    def find(self, key: LinkKey) -> Mapping[str, Any] | None:
        return row.value if (row := self._parameter(key)) else None

    def put(self, key: LinkKey, value: Mapping[str, Any]) -> None:
        self._call(api.SetParameter(**key._asdict(), value=value))

    def delete(self, key: LinkKey) -> None:
        self._call(api.DeleteParameter(**key._asdict()))

    def restart(self, key: LinkKey) -> None:
        self._call(api.RestartLink(**key._asdict()))

    def invalid_reason(self, key: LinkKey, value: Mapping[str, Any]) -> str | None:
        try:
            parse_link(key.component, value)
        except ValueError as error:
            return _("Invalid definition: %s.") % error
        return None

    def test_connection(self, key: LinkKey, value: Mapping[str, Any]) -> None:
        if errors := self._call(api.CheckLinkConnection(**key._asdict(), value=value)):
            raise RequestRejected(_("The connection test failed. %s") % "; ".join(errors))

    def set_paused(self, key: LinkKey, is_paused: bool) -> None:
        self._call(api.PauseLink(**key._asdict(), on=is_paused))

    def is_paused(self, key: LinkKey) -> bool:
        return (row := self._parameter(key)) is not None and row.is_paused

    def started(self, vhost: str) -> frozenset[str]:
        return frozenset(
            row.name for row in self._call(api.ListParameters(vhost)) if row.component == "shovel"
        )

    def connected(self, vhost: str) -> frozenset[str]:
        rows = self._call(api.ListLinks(vhost))
        return frozenset(
            row.name for row in rows if row.kind == "shovel" and row.state in ("running", "blocked")
        )

    def caught_up(self, vhost: str) -> frozenset[str]:
        return frozenset(row.name for row in self._call(api.ListLinks(vhost)) if row.is_caught_up)

    def health(self) -> Health:
        links: tuple[Link, ...] = ()
        if parameters := self._call(api.ListParameters()):  # Otherwise, save a request to every node.
            is_primary = self._call(api.GetSnapshot(queues=False)).site_role == "primary"
            links = sort_links(_link(row, is_primary) for row in self._call(api.ListLinks()))
        federation = tuple(link for link in links if link.component != "shovel")
        counts = Counter((link.vhost, link.name) for link in federation)
        upstreams = tuple(
            Upstream(
                row.vhost, row.name, redact_uris(row.value["uri"]), counts[row.vhost, row.name], row.is_paused
            )
            for row in parameters
            if row.component == "federation-upstream"
        )
        shovels = tuple(link for link in links if link.component == "shovel")
        policies = self._call(api.ListPolicies(counts=False))
        missing = find_missing_upstreams(policies, {(row.vhost, row.name) for row in upstreams})
        return Health(shovels, (*missing, *federation), upstreams, checks=LINK_CHECKS)

    def _parameter(self, key: LinkKey) -> Parameter | None:
        rows = self._call(api.ListParameters(key.vhost))
        return next((row for row in rows if (row.component, row.vhost, row.name) == key), None)


def _link(row: LinkRow, is_primary: bool) -> Link:
    stopped_state = NOT_RUNNING if is_primary else "standby"
    return Link(
        vhost=row.vhost,
        name=row.name,
        type="dynamic" if row.kind == "shovel" else row.kind,
        state=stopped_state if row.state == "stopped" else row.state,
        node=row.node,
        source=_endpoint(row.source, row),
        destination=_endpoint(row.destination, row),
        error=row.error,
        error_at=row.error_at,
        rate=row.rate,
        backlog=None if row.backlog is None else row.backlog + row.unacked,
        forwarded=row.forwarded,
    )


def _endpoint(end: LinkEnd, row: LinkRow) -> Endpoint:
    component = "shovel" if row.kind == "shovel" else "federation-upstream"
    uri = "" if find_local_vhost(end.uri, component, row.vhost) == row.vhost else end.uri
    kind = "exchange" if end.exchange else "queue" if end.queue else ""
    return Endpoint(uri, end.exchange or end.queue or "", kind)
