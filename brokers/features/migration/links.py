"""Transfers shovels and federation links between RabbitMQ and the embedded cluster.

A link that *takes* messages from another broker's queue stops before its successor starts, and the messages wait in
that queue. If the queue is local, each side has one. The successor then starts first, so that no message waits.
A link that *copies* messages from an exchange has a queue of its own, which is deleted when the link stops. Its
successor therefore starts first, and messages that are published during these seconds can arrive twice.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from brokers.adapters.amqp.client import connect
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, LinkKey
from brokers.adapters.link_definitions import (
    OFFSET_ARGUMENT,
    Location,
    ShovelDefinition,
    UpstreamDefinition,
    default_vhost,
    name_queue,
    parse_link,
)
from brokers.domain.definition_items import Item, items_of
from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import ClusterError, NotFound
from brokers.domain.health import Health, Link
from brokers.features.migration.definitions import returning_items
from brokers.framework.operations.base import PreconditionFailed
from brokers.framework.operations.cluster_checks import format_if_any, format_names
from brokers.framework.operations.side_effects import access_risk, federation_risks, import_risks
from brokers.system import clock
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

START_TIMEOUT_S: Final = 30.0
"""Time to wait for a link that takes messages. If it stays down, they wait at its source."""
DRAIN_PERIOD_S: Final = 6.0
"""Time in which a shovel forwards the messages of its local queue, after its successor has started."""
CLEANUP_PERIOD_S: Final = 2.0
"""Time in which a deleted link of the embedded cluster deletes its queue."""
UNKNOWN_BACKLOG_PERIOD_S: Final = 30.0
"""Time in which a running link is assumed to forward a backlog that cannot be counted."""
_LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


def _read_links(cluster: Cluster, vhosts: Sequence[str] | None = None) -> dict[LinkKey, Item]:
    """Return the users' shovels and upstreams in ``vhosts``, or in all virtual hosts."""
    return {
        LinkKey.of(item): item
        for item in items_of(cluster.content().definitions()[1], "parameters")
        if item.is_link and not item.name.startswith(MOVE_PREFIX) and (vhosts is None or item.vhost in vhosts)
    }


def _parse(item: Item) -> ShovelDefinition | UpstreamDefinition | None:
    """Return a link's definition, or None if only RabbitMQ can run it. The import reports the reason."""
    with suppress(ValueError):
        return parse_link(item.component, item.value)
    return None


def linked_vhosts(rabbitmq: Cluster, vhost: str) -> list[str]:
    """Return ``vhost`` and the virtual hosts that links connect with it, directly or through others."""
    groups = [
        {key.vhost}
        | {uri.vhost or default_vhost(key.component, key.vhost) for uri in definition.uris if uri.is_local}
        for key, item in _read_links(rabbitmq).items()
        if (definition := _parse(item)) and not item.ambiguity
    ]
    existing = {row.name for row in rabbitmq.administration().vhosts()}
    linked = [vhost]
    for name in linked:  # The list grows during the loop.
        linked += {other for group in groups if name in group for other in group & existing}.difference(
            linked
        )
    return sorted(linked)


def name_side(*, is_rabbitmq: bool) -> str:
    return "RabbitMQ" if is_rabbitmq else _("the embedded cluster")


@dataclass
class _Side:
    """A cluster, and the status of its links as of the current poll."""

    cluster: Cluster
    is_rabbitmq: bool

    @cached_property
    def health(self) -> Health:
        return self.cluster.health() or Health()

    def refresh(self) -> None:
        self.__dict__.pop("health", None)

    def links_of(self, key: LinkKey) -> list[Link]:
        return [link for link in self.health.links if (link.component, link.vhost, link.name) == key]

    def has_status(self, key: LinkKey) -> bool:
        """Return whether the links' status is readable. On RabbitMQ, that needs a management plugin."""
        return ("shovels" if key.component == "shovel" else "federation") not in self.health.unreadable

    def describe_failure(self, key: LinkKey) -> str | None:
        """Return the error or the state of a link that should run and does not, or None."""
        return next((link.error or link.state for link in self.links_of(key) if link.is_down), None)


def transfer_links(
    source: Cluster,
    target: Cluster,
    vhosts: Sequence[str],
    *,
    to_rabbitmq: bool,
    is_approved: Callable[[Effect], bool] = lambda _risk: False,
) -> Iterator[str]:
    """Make the links of ``vhosts`` run only on ``target``, and yield a progress note after each poll.

    The caller waits between polls. All state is read from the clusters, so another process can start again at any
    point. A link that only one side defines, whose pause is invalid, or whose access is not approved, stays as it
    is. Raises ``ClusterError``.
    """
    old = _Side(source, not to_rabbitmq)
    new = _Side(target, to_rabbitmq)
    old_items = _read_links(old.cluster, vhosts)
    new_items = _read_links(new.cluster, vhosts)
    rabbitmq = target if to_rabbitmq else source
    transfers = {
        key: _LinkTransfer(key, item, old, new).steps()
        for key, item in old_items.items()
        # A link that is paused on the old side was already stopped, so its successor must start.
        if key in new_items
        and (new_items[key].is_paused or not item.is_paused)
        and not rabbitmq.shovels().describe_invalid_pause(key)
        and (to_rabbitmq or all(map(is_approved, _access_risks(item, new_items[key]))))
    }
    while transfers:
        notes = {key: note for key, steps in transfers.items() if (note := next(steps, ""))}
        transfers = {key: transfers[key] for key in notes}
        if notes:
            yield format_names([f"{key.name}: {note}" for key, note in notes.items()])
        old.refresh()
        new.refresh()


def _access_risks(original: Item, copy: Item | None) -> Iterator[Effect]:
    """Yield the risk of starting a link on the embedded cluster. Its copy runs, even if the original has changed.

    A rollback has no such risk: it creates no link, and resumes only the definition that RabbitMQ had before.
    """
    link = copy or original
    if link.needs_approval and (copy.is_paused if copy else not original.ambiguity):
        yield access_risk(link)


class _LinkTransfer:
    """The transfer of one shovel, or of all links of one upstream."""

    def __init__(self, key: LinkKey, item: Item, old: _Side, new: _Side) -> None:
        self._key = key
        self._item = item
        self._old = old
        self._new = new
        self._definition = _parse(item)
        self._backlog_ends: dict[tuple[str, str], int] = {}
        """By source and destination, the value of ``Link.forwarded`` at which the backlog will be gone."""

    def steps(self) -> Iterator[str]:
        with suppress(NotFound):  # The operator has deleted the link.
            if self._item.is_paused:
                yield from self._stop_then_start()
            elif self._copies_messages():
                yield from self._start_then_stop()
            elif self._takes_local_messages():
                yield from self._start_then_drain()
            else:
                yield from self._stop_then_start()

    def has_unknown_backlog(self) -> bool:
        """Return whether stopping the old link deletes a queue whose messages cannot all be counted.

        AMQP does not report the unacked messages of a queue on another broker.
        """
        if isinstance(shovel := self._definition, ShovelDefinition):
            return shovel.src_exchange is not None and not all(uri.is_local for uri in shovel.src_uris)
        if not isinstance(upstream := self._definition, UpstreamDefinition):
            return False
        return upstream.resource_cleanup_mode != "never" and self._copies_messages()

    def _stop_then_start(self) -> Iterator[str]:
        self._old.cluster.shovels().set_paused(self._key, True)
        yield _("stopping")
        yield from self._start_successor()

    def _start_then_drain(self) -> Iterator[str]:
        yield from self._start_successor()
        # Both sides now have a consumer, so the bridge stops feeding the old link. RabbitMQ's shovel duplicates the
        # messages that are in flight when it stops, so let it run dry.
        yield from self._wait(lambda: None, DRAIN_PERIOD_S)
        self._old.cluster.shovels().set_paused(self._key, True)
        yield _("stopping")

    def _takes_local_messages(self) -> bool:
        shovel = self._definition
        return isinstance(shovel, ShovelDefinition) and all(uri.is_local for uri in shovel.src_uris)

    def _start_successor(self) -> Iterator[str]:
        self._new.cluster.shovels().set_paused(self._key, False)
        deadline = clock.monotonic() + START_TIMEOUT_S
        yield _("starting")
        while self._new.describe_failure(self._key) and clock.monotonic() < deadline:
            yield _("starting")

    def _start_then_stop(self) -> Iterator[str]:
        key = self._key
        old = self._old
        new = self._new
        self._refuse_shared_queue()
        new.cluster.shovels().set_paused(key, False)
        yield _("starting")
        yield from self._wait(self._describe_missing_successor, 0 if new.has_status(key) else START_TIMEOUT_S)
        yield from self._wait_for_backlog()
        if old.is_rabbitmq:
            old.cluster.shovels().set_paused(key, True)
            return
        # A paused link of the embedded cluster keeps its queue, which would grow without a limit.
        old.cluster.shovels().delete(key)
        yield from self._wait(lambda: None, CLEANUP_PERIOD_S)
        old.cluster.content().for_own_definitions().import_definitions({"parameters": [self._item.row]})

    def _copies_messages(self) -> bool:
        if isinstance(shovel := self._definition, ShovelDefinition):
            return shovel.src_exchange is not None or OFFSET_ARGUMENT in shovel.src_consumer_args
        return not self._old.has_status(self._key) or bool(self._federated_exchanges(self._old))

    def _federated_exchanges(self, side: _Side) -> set[str]:
        links = side.links_of(self._key)
        return {link.destination.resource for link in links if link.type == "exchange" and link.node}

    def _refuse_shared_queue(self) -> None:
        names = {side.cluster.snapshot().cluster_name for side in (self._old, self._new)}
        if self._key.component != "shovel" and len(names) == 1:
            raise PreconditionFailed(
                _(
                    "Both clusters are named %s, so their federation links would share the upstream queues, which "
                    "RabbitMQ deletes when its links stop. Rename the embedded cluster with set_cluster_name."
                )
                % names.pop()
            )

    def _describe_missing_successor(self) -> str | None:
        key = self._key
        new = self._new
        if failure := new.describe_failure(key):
            return _("waiting for the new link to run (%s)") % failure
        is_incomplete = any(link.is_paused for link in new.links_of(key)) or (
            self._federated_exchanges(self._old) - self._federated_exchanges(new)
        )
        return _("starting") if new.has_status(key) and is_incomplete else None

    def _wait(self, describe_obstacle: Callable[[], str | None], period_s: float) -> Iterator[str]:
        """Yield notes until ``describe_obstacle`` has returned None for ``period_s``."""
        clear_since = None
        while True:
            obstacle = describe_obstacle()
            clear_since = None if obstacle else clear_since or clock.monotonic()
            if clear_since and clock.monotonic() - clear_since >= period_s:
                return
            yield obstacle or _("finishing")

    def _wait_for_backlog(self) -> Iterator[str]:
        """Yield notes until the old link has forwarded the messages that its successor will never receive."""
        yield from self._wait_until_forwarded()
        # A count can be seconds old, and omits the messages that are on their way to the link. RabbitMQ also
        # counts 0 while the leader of a quorum queue does not respond.
        yield from self._wait(self._describe_stalled_predecessor, UNKNOWN_BACKLOG_PERIOD_S)
        yield from self._wait_until_forwarded()

    def _wait_until_forwarded(self) -> Iterator[str]:
        self._backlog_ends.clear()
        if (backlog := self._count_backlog()) is None:
            yield from self._wait(self._describe_stalled_predecessor, UNKNOWN_BACKLOG_PERIOD_S)
            backlog = self._count_backlog()
        while (stall := self._describe_stalled_predecessor()) or backlog:
            yield stall or _("%s waiting at the source") % backlog
            # A count that fails must not end the wait for a known backlog, unless the link was deleted.
            count = self._count_backlog()
            if count is not None or self._old.cluster.shovels().find(self._key) is None:
                backlog = count

    def _describe_stalled_predecessor(self) -> str | None:
        has_alarm = any(node.alarms for node in self._old.cluster.snapshot().nodes)
        if failure := self._old.describe_failure(self._key) or (_("resource alarm") if has_alarm else None):
            text = _(
                "the old link may have a backlog, and does not run (%s); repair it, or delete it if obsolete"
            )
            return text % failure
        return None

    def _count_backlog(self) -> int | None:
        """Return the messages that the old links still have to forward, or None if that is unknown."""
        if isinstance(shovel := self._definition, ShovelDefinition):
            if shovel.src_exchange is None:
                return 0  # A stream keeps its messages, and its length says nothing about the shovel.
            if self._old.is_rabbitmq:
                # A shovel's own queue is exclusive, and the applications have left.
                vhosts = {uri.vhost or "/" for uri in shovel.src_uris if uri.is_local}
                queues = self._old.cluster.snapshot().queues
                queues = [queue for queue in queues if queue.exclusive and queue.vhost in vhosts]
                counts = [queue.message_count.value for queue in self._old.cluster.confirm_totals(queues)]
                # A queue that does not answer is not known to be empty.
                return sum(1 if count is None else count for count in counts)
        links = [link for link in self._old.links_of(self._key) if link.type != "queue"]
        if self._definition is None or not links:
            return None
        if isinstance(self._definition, UpstreamDefinition) and self._old.is_rabbitmq:
            return self._count_upstream_queues(self._definition, links)
        total = 0
        for link in links:
            if link.backlog is None:
                return None
            # Under traffic, the queue is never empty. Later messages also reach the successor.
            ends = (link.source.resource, link.destination.resource)
            end = self._backlog_ends.setdefault(ends, link.forwarded + link.backlog)
            total += min(link.backlog, max(0, end - link.forwarded))
        return total

    def _count_upstream_queues(self, upstream: UpstreamDefinition, links: Sequence[Link]) -> int | None:
        cluster = self._old.cluster
        uri = upstream.uris[0]
        vhost = uri.vhost or self._key.vhost
        cluster_name = cluster.snapshot().cluster_name
        urls = [uri.redacted for uri in upstream.uris]
        try:
            client = (
                cluster.connector(vhost=vhost)()
                if uri.is_local
                else connect(urls, uri.user, uri.reveal_password(), vhost)
            )
            with closing(client):
                return sum(
                    client.count(
                        name_queue(
                            Location(None, vhost, link.source.resource),
                            Location(cluster_name, link.vhost, link.destination.resource),
                        )
                    )[0]
                    for link in links
                )
        except ClusterError as error:
            logger.info("cannot count the backlog of upstream %r at %s: %s", self._key.name, uri, error)
            return None


def link_risks(
    source: Cluster, target: Cluster, vhosts: Sequence[str], *, to_rabbitmq: bool
) -> Iterator[Effect]:
    """Yield the risks that a link of ``vhosts`` stops before it has caught up, or gains access by its move."""
    old = _Side(source, not to_rabbitmq)
    new = _Side(target, to_rabbitmq)
    items = _read_links(source, vhosts)
    yield from federation_risks(target if to_rabbitmq else source, parameters=list(items))
    if to_rabbitmq:
        yield from import_risks(target, returning_items(source, target.content(), vhosts))
    else:
        copies = _read_links(target, vhosts)
        for key, item in items.items():
            yield from _access_risks(item, copies.get(key))
    if names := [
        key.name
        for key, item in items.items()
        if not item.is_paused and _LinkTransfer(key, item, old, new).has_unknown_backlog()
    ]:
        text = _(
            "The backlog of these links is deleted when they stop, and it cannot be counted: %s. Check at "
            "their source that they keep up, or stop its publishers."
        )
        yield from (
            side_effect("drop", "link-backlog", text % format_names(names), (None, name)) for name in names
        )


def describe_link_problems(
    source: Cluster, target: Cluster, vhosts: Sequence[str], *, to_rabbitmq: bool
) -> Iterator[str]:
    """Yield a sentence for each link of ``vhosts`` that does not run on exactly ``target``."""
    old = _Side(source, not to_rabbitmq)
    new = _Side(target, to_rabbitmq)
    old_name, new_name = (name_side(is_rabbitmq=side.is_rabbitmq) for side in (old, new))
    new_items = _read_links(new.cluster, vhosts)
    for key, item in _read_links(old.cluster, vhosts).items():
        error = new.describe_failure(key)
        values = {"link": item.label, "old": old_name, "new": new_name, "error": error}
        if reason := (target if to_rabbitmq else source).shovels().describe_invalid_pause(key):
            yield reason
        elif not item.is_paused or any(link.state == "running" for link in old.links_of(key)):
            yield _("The %(link)s is still active on %(old)s.") % values
        elif key not in new_items or new_items[key].is_paused:
            yield _("The %(link)s is active on neither side. Resume it on %(new)s.") % values
        elif error:
            yield _("The %(link)s does not run on %(new)s: %(error)s") % values


def link_warnings(rabbitmq: Cluster, vhosts: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for each kind of link in ``vhosts`` that needs the operator's attention."""
    health = rabbitmq.health() or Health()
    items = _read_links(rabbitmq, vhosts)
    links = {key: definition for key, item in items.items() if (definition := _parse(item))}
    shovels = {key: link for key, link in links.items() if isinstance(link, ShovelDefinition)}
    upstreams = {key: link for key, link in links.items() if isinstance(link, UpstreamDefinition)}
    own_addresses = {address.partition("://")[2] for address in rabbitmq.amqp_addresses()}
    findings = {
        _(
            "These links have a URI that may refer to RabbitMQ itself: %s. Before you migrate their virtual host, "
            "edit the paused copies, and use amqp:///VHOST for this cluster."
        ): [
            key.name
            for key, link in links.items()
            if any(
                uri.host in _LOOPBACK_HOSTS or f"{uri.host}:{uri.port}" in own_addresses for uri in link.uris
            )
        ],
        _(
            "These links copy messages, so they run on both sides for a few seconds, and can duplicate the "
            "messages of that time: %s."
        ): [
            *(key.name for key, shovel in shovels.items() if shovel.src_exchange is not None),
            *(
                link.name
                for link in health.federation_links
                if link.type == "exchange" and link.vhost in vhosts
            ),
        ],
        _("These shovels start again at the beginning of their stream or of their count: %s."): [
            key.name
            for key, shovel in shovels.items()
            if OFFSET_ARGUMENT in shovel.src_consumer_args or shovel.src_delete_after != "never"
        ],
        _(
            "RabbitMQ leaves its queues at these upstreams (resource-cleanup-mode is never): %s. After the "
            "migration, check that no message in them is missing here. Then delete them, or they grow without "
            "a limit."
        ): [key.name for key, upstream in upstreams.items() if upstream.resource_cleanup_mode == "never"],
    }
    for text, names in findings.items():
        yield from format_if_any(text, names)
    yield from warn_of_static_shovels(health)
    yield from describe_ambiguous_links(items.values())
    yield from (risk.text for item in items.values() for risk in _access_risks(item, None))


def describe_ambiguous_links(items: Iterable[Item]) -> Iterator[str]:
    text = _("Correct or delete these links on RabbitMQ before you migrate their virtual host: %s.")
    return format_if_any(text, (f"{item.label} ({item.ambiguity})" for item in items if item.ambiguity))


def warn_of_invalid_pauses(rabbitmq: Cluster, vhosts: Sequence[str]) -> Iterator[str]:
    return filter(None, map(rabbitmq.shovels().describe_invalid_pause, _read_links(rabbitmq, vhosts)))


def warn_of_static_shovels(health: Health) -> Iterator[str]:
    text = _("These static shovels are not migrated: %s. Define them as dynamic shovels first.")
    return format_if_any(text, (link.name for link in health.shovels if link.type == "static"))
