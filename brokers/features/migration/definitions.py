"""Copies definitions between the two clusters of a migration, in either direction. Nothing is overwritten."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from brokers.adapters.compat.releases import UNLIMITED_NACKS_SINCE, newest
from brokers.adapters.compat.supported import UNLIMITED_NACKS_TAG
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.content import Content
from brokers.adapters.interfaces.histories import HISTORY_STREAM_PREFIX
from brokers.adapters.interfaces.shovels import MOVE_PREFIX
from brokers.domain.console_queues import TASK_STREAM_PREFIXES
from brokers.domain.definition_items import (
    Definitions,
    Item,
    compare,
    format_items,
    items_of,
    match_session,
    without_link_resources,
)
from brokers.features.backups.operations.restore_definitions import ACCESS_SECTIONS, INCONCLUSIVE_FIELDS
from brokers.framework.operations.cluster_checks import format_if_any
from brokers.system.environment import env
from brokers.text.translatable import gettext as _

CONSOLE_PREFIXES: Final = (MOVE_PREFIX, HISTORY_STREAM_PREFIX, *TASK_STREAM_PREFIXES)
"""The name prefixes of the objects that the console creates for its own use."""


def select_items(definitions: Definitions, vhosts: Collection[str] | None = None) -> list[Item]:
    """Return the definitions that a migration of ``vhosts`` (default: all) copies.

    For some virtual hosts, only the users with permissions in them are included.
    """
    items = [item for item in items_of(without_link_resources(definitions)) if not item.is_cluster_identity]
    skipped = {item for item in items if _stays_behind(item)}
    items = [item for item in items if skipped.isdisjoint((item, *item.ends))]
    if vhosts is None:
        return items
    users = {item.user for item in items if item.section == "permissions" and item.vhost in vhosts}
    names = {"vhosts": vhosts, "users": users}
    return [
        item
        for item in items
        if (item.name in names[item.section] if item.section in names else _applies_to(item, vhosts))
    ]


def _applies_to(item: Item, vhosts: Collection[str]) -> bool:
    """Return whether ``item`` belongs to one of ``vhosts``, or to the whole cluster."""
    return not item.has_vhost or item.vhost in vhosts


def _stays_behind(item: Item) -> bool:
    # A client declares its auto-delete queue when it connects. Until then, a copy would fill without a consumer.
    if item.is_reserved or (item.section == "queues" and item.is_auto_delete):
        return True
    if item.section == "exchanges" and item.name.startswith(MOVE_PREFIX):
        return False  # The messages of an earlier move or conversion name it.
    return (item.name or item.user).startswith(CONSOLE_PREFIXES)


def absent_items(source: Cluster, target: Content, vhosts: Collection[str] | None) -> list[Item]:
    """Return the items to copy that the target's export lacks, which includes the transient ones.

    Shovels and upstreams are left out if ``target`` is RabbitMQ. Raises ``ClusterError``.
    """
    items = select_items(source.content().definitions()[1], vhosts)
    # A link that cannot be created in the paused state would run on both clusters.
    wanted = [item for item in items if target.pauses_restored_links or not item.is_link]
    return compare(wanted, target.definitions()[1])[0]


def match_release(rabbitmq: Cluster, embedded: Cluster, vhosts: Collection[str]) -> None:
    """Make the embedded cluster's ``vhosts`` count nacks as RabbitMQ's release does. Raises ``ClusterError``."""
    if newest(rabbitmq.versions()) >= UNLIMITED_NACKS_SINCE:
        administration = embedded.administration()
        for vhost in administration.vhosts():
            if vhost.name in vhosts and UNLIMITED_NACKS_TAG not in vhost.tags:
                administration.set_vhost(vhost.name, tags=(*vhost.tags, UNLIMITED_NACKS_TAG))


def returning_items(embedded: Cluster, rabbitmq: Content, vhosts: Collection[str]) -> list[Item]:
    """Return the ``absent_items`` that a rollback imports. They give no user access to RabbitMQ's management."""
    return [
        Item("users", {**item.row, "tags": []}) if item.section == "users" else item
        for item in absent_items(embedded, rabbitmq, vhosts)
        # An import would turn a queue without a type into a quorum queue, which its clients cannot declare.
        if item.section not in ("queues", "bindings", "global_parameters")
        # These users can have a well-known password, and RabbitMQ may accept it from any host.
        and not _is_for_default_user(item)
    ]


def _is_for_default_user(item: Item) -> bool:
    user = item.name if item.section == "users" else item.user
    return user in ("guest", env.MQ_DEFAULT_USER, *env.MQ_LOOPBACK_USERS)


def describe_conflicts(different: Mapping[Item, Sequence[str]]) -> Iterator[str]:
    """Yield the label and the differing fields of each definition that has other settings on the two sides."""
    for item, all_fields in different.items():
        # The migration itself tags virtual hosts and pauses links.
        ignored = (*INCONCLUSIVE_FIELDS, "tags" if item.section == "vhosts" else "paused")
        if fields := [name for name in all_fields if name not in ignored]:
            yield f"{item.label} ({', '.join(fields)})"


def warn_of_conflicts(
    rabbitmq: Cluster, embedded: Cluster, vhosts: Sequence[str] | None = None
) -> Iterator[str]:
    """Yield sentences if definitions were changed on one side after they were copied."""
    source, copies = (side.content().definitions()[1] for side in (rabbitmq, embedded))
    conflicts = describe_conflicts(compare(select_items(source, vhosts), copies)[1])
    yield from format_if_any(_("These definitions have other settings here: %s."), conflicts)
    yield from _warn_of_revoked_access(source, copies, vhosts)


def _warn_of_revoked_access(
    rabbitmq: Definitions, embedded: Definitions, vhosts: Sequence[str] | None
) -> Iterator[str]:
    """Yield sentences for the passwords, users and permissions that may be valid only on the embedded cluster."""
    items = [
        item
        for item in select_items(embedded)
        # A user's tags grant access even without permissions in ``vhosts``.
        if item.section in ACCESS_SECTIONS and (vhosts is None or _applies_to(item, vhosts))
    ]
    absent, different = compare(items, rabbitmq)
    # A copy has the same salt as its original. Each broker creates its own guest.
    names = (item.name for item, fields in different.items() if "password_hash" in fields)
    text = _(
        "These users have another password hash here than on RabbitMQ: %s. If a password was changed only on "
        "RabbitMQ, the old one still works here. Change it here too."
    )
    yield from format_if_any(text, (name for name in names if name != "guest"))
    if extra := [item for item in absent if not _is_for_default_user(item)]:
        text = _(
            "These users and permissions exist here, but not on RabbitMQ: %s. If they were deleted there, delete "
            "them here too."
        )
        yield text % format_items(extra)


def missing_definitions(source: Cluster, target: Cluster, vhosts: Sequence[str] | None = None) -> list[Item]:
    """Return the definitions that ``target`` lacks and can keep. Raises ``ClusterError``."""
    content = target.content()
    # An import converts the queue of an MQTT session to subscriptions, which end with the session.
    absent = [item for item in absent_items(source, content, vhosts) if not match_session(item)]
    transient = {
        item for item in absent if item.section in ("queues", "exchanges") and not content.exports(item)
    }
    return [
        item
        for item in absent
        if transient.isdisjoint((item, *item.ends))
        or (item.section == "queues" and not target.has_queue((item.vhost, item.name)))
    ]
