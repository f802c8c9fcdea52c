"""The console's navigation: sidebar sections, their keyboard shortcuts, and tabs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from django.urls import NoReverseMatch, reverse
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from brokers.framework.live.watcher import get_state
from brokers.framework.ui.base import can_open
from brokers.models import Cluster


@dataclass(frozen=True, slots=True)
class Section:
    """A part of the console. ``name`` is its URL name, the ``section`` of its pages, and its icon."""

    name: str
    title: str | Promise
    key: str
    """The keyboard shortcut is "g" followed by this key."""
    parent: str = ""
    """The sidebar entry that leads to it. It has its own entry only for users who may not open the parent."""


GROUPS: Final = (
    (
        Section("overview", _("Overview"), "o"),
        Section("queues", _("Queues"), "q"),
        Section("lag", _("Lag"), "l", parent="queues"),
        Section("explore", _("Explore"), "x", parent="overview"),
        Section("tasks", _("Tasks"), "k"),
        Section("task-workers", _("Workers"), "w", parent="tasks"),
        Section("dead-letters", _("Dead letters"), "d"),
        Section("topology", _("Topology"), "t"),
        Section("connections", _("Connections"), "c"),
        Section("mqtt", "MQTT", "m", parent="connections"),
    ),
    (
        Section("nodes", _("Nodes"), "n"),
        Section("readiness", _("Recovery"), "r"),
        Section("backups", _("Backups"), "b", parent="readiness"),
        Section("standby", _("Standby"), "y", parent="readiness"),
        Section("drills", _("Drills"), "i", parent="readiness"),
    ),
    (
        Section("alerts", _("Alerts"), "a"),
        Section("events", _("Timeline"), "e"),
        Section("operations", _("Operations"), "p", parent="events"),
        Section("settings", _("Settings"), "s"),
    ),
)
"""The sidebar groups: messaging, infrastructure, and administration. It has at most ten entries and Tasks."""


TABS: Final[Mapping[str, Mapping[str, str | Promise]]] = {
    "queues": {"queues": _("Queues"), "lag": _("Lag")},
    "tasks": {"tasks": _("Tasks"), "task-names": _("Task names"), "task-workers": _("Workers")},
    "readiness": {
        "readiness": _("Readiness"),
        "backups": _("Backups"),
        "standby": _("Standby"),
        "drills": _("Drills"),
    },
    "nodes": {"nodes": _("Nodes"), "replicas": _("Replicas")},
    "topology": {
        "topology": _("Graph"),
        "route": _("Test routing key"),
        "exchanges": _("Exchanges"),
        "policies": _("Policies"),
        "links": _("Shovels and federation"),
    },
    "connections": {
        "connections": _("Connections"),
        "channels": _("Channels"),
        "consumers": _("Consumers"),
        "refusals": _("Refusals"),
        "mqtt": _("MQTT sessions"),
        "mqtt-retained": _("Retained messages"),
    },
    "alerts": {
        "alerts": _("Firing"),
        "alerts-history": _("History"),
        "silences": _("Silences"),
        "windows": _("Maintenance"),
        "rules": _("Rules"),
    },
    "settings": {
        "settings": _("All"),
        "settings-clusters": _("Clusters"),
        "settings-vhosts": _("Broker access"),
        "settings-console-users": _("Console access"),
        "alert-channels": _("Notifications"),
        "settings-retention": _("Retention"),
    },
    "settings-vhosts": {"settings-vhosts": _("Virtual hosts"), "settings-users": _("Broker users")},
    "settings-console-users": {
        "settings-console-users": _("Console users"),
        "settings-roles": _("Roles"),
        "settings-tokens": _("API tokens"),
    },
    "alert-channels": {
        "alert-channels": _("Notification channels"),
        "alert-routes": _("Routes"),
        "deliveries": _("Delivery log"),
    },
}
"""The rows of tabs, by the URL name of their first tab. A later tab can have a second row of its own."""


def page_label(name: str) -> str | Promise:
    """Return the label of the section or tab with the URL name ``name``. A tab's second row takes precedence."""
    tabs = {page: label for row in TABS.values() for page, label in row.items()}
    return (tabs | {section.name: section.title for group in GROUPS for section in group})[name]


def visible_tabs(name: str, cluster: Cluster, path: str) -> Iterator[tuple[str | Promise, str, bool]]:
    """Yield (label, URL, is active) for each tab in ``TABS[name]`` that the user may open."""
    for page, label in TABS[name].items():
        second_row = TABS.get(page, ()) if page != name else ()
        is_active = any(path == _url_for(other, cluster.slug) for other in (page, *second_row))
        if url := _url_for(page, cluster.slug) if is_active else _visible_url(page, cluster):
            yield label, url, is_active


def tabs_of_section(section: Section, cluster: Cluster) -> Iterator[tuple[str | Promise, str, bool]]:
    """Yield the tabs of ``section`` and of their second rows, as ``visible_tabs`` does."""
    for name in TABS.get(section.name, ()):
        if name in TABS:
            yield from visible_tabs(name, cluster, "")


def visible_section_groups(cluster: Cluster) -> Iterator[list[tuple[Section, str]]]:
    """Yield each group as the (section, URL) pairs that the cluster's principal may open."""
    for group in GROUPS:
        if sections := [(section, url) for section in group if (url := _visible_url(section.name, cluster))]:
            yield sections


def sidebar_groups(cluster: Cluster, active: str) -> Iterator[list[tuple[Section, str, bool]]]:
    """Yield each group of the sidebar as (section, URL, whether it leads to the section ``active``)."""
    parents = {section.name: section.parent for group in GROUPS for section in group}
    for group in visible_section_groups(cluster):
        names = {section.name for section, _url in group}
        current = parents[active] if parents.get(active) in names else active
        yield [
            (section, url, section.name == current) for section, url in group if section.parent not in names
        ]


def _visible_url(name: str, cluster: Cluster) -> str:
    """Return the URL of a page if the user may open it, or "".

    The MQTT pages appear once a client has subscribed or published a retained message, and the task pages once
    there is Celery traffic.
    """
    if name.startswith("mqtt") and not (
        cluster.kind == Cluster.Kind.EMBEDDED and get_state(cluster).mqtt_vhosts
    ):
        return ""
    if name in TABS["tasks"] and not get_state(cluster).celery_vhosts:
        return ""
    if name == "refusals" and cluster.kind != Cluster.Kind.EMBEDDED:
        return ""
    url = _url_for(name, cluster.slug)
    return url if url and can_open(cluster, url) else ""


def _url_for(name: str, slug: str) -> str:
    try:
        return reverse(name, args=(slug,))
    except NoReverseMatch:
        return ""  # the app that provides this page is not installed
