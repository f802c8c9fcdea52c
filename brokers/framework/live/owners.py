"""Describes the owners of memory and disk space, and the restrictions that block their publishers."""

from __future__ import annotations

from typing import Final

from django.utils.translation import gettext
from django.utils.translation import gettext_noop as _

from brokers.domain.types import ResourceOwner, Restriction
from brokers.text.naming import queue_name

_OWNER_TEXTS: Final = {
    "connection": (_("connection {name}"), _("Close the connection, or fix its client.")),
    "link": (_("link {name}"), _("Pause the link, or lower its prefetch count.")),
    "queue": (_("queue {name}"), _("Consume or purge the queue, or limit its length.")),
    "publishes": (_("uncommitted publishes in {vhost}"), _("Check for slow disks and lagging replicas.")),
    "deliveries": (
        _("pending deliveries in {vhost}"),
        _("Check the node's CPU load, or use fewer consumers."),
    ),
    "topology": (
        _("topology of virtual host {vhost}"),
        _("Delete unused queues and bindings, or set max-queues."),
    ),
    "connections": (_("all connections to {vhost}"), _("Close unused connections, or set max-connections.")),
}
"""The label and the advice for each kind of owner."""
_UNKNOWN_OWNER_TEXTS: Final = ("{name}", "")
_RESTRICTION_TEXTS: Final = {
    "memory": _("Publishers of queue {name} are blocked: it exceeds its share of a node's memory."),
    "disk": _("Publishers of queue {name} are blocked: it exceeds its share of a node's disk space."),
    "vhost-disk": _(
        "Publishers in virtual host {vhost} are blocked: it exceeds its share of a node's disk space."
    ),
    "max-bytes": _("Publishers in virtual host {vhost} are blocked: it has reached its limit max-bytes."),
}


def describe_owner(owner: ResourceOwner) -> str:
    if not owner.vhost and not owner.name:
        return gettext("clients that have not logged in")
    name = owner.name.partition(" -> ")[0] if owner.kind == "connection" else owner.name
    name = queue_name(owner.vhost or "/", name)
    return gettext(_OWNER_TEXTS.get(owner.kind, _UNKNOWN_OWNER_TEXTS)[0]).format(name=name, vhost=owner.vhost)


def get_advice(owner: ResourceOwner) -> str:
    """Return a sentence that says how to reduce the usage of ``owner``."""
    return gettext(_OWNER_TEXTS.get(owner.kind, _UNKNOWN_OWNER_TEXTS)[1])


def describe_restriction(restriction: Restriction) -> str:
    name = queue_name(restriction.vhost, restriction.queue)
    is_vhost_disk = restriction.resource == "disk" and not restriction.queue
    text = _RESTRICTION_TEXTS.get("vhost-disk" if is_vhost_disk else restriction.resource, "{name}")
    return gettext(text).format(name=name, vhost=restriction.vhost)
