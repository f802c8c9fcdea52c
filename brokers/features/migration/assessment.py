"""Predicts how a live RabbitMQ's applications would work on the embedded cluster.

Only definitions and statistics are read. No message is fetched, and the embedded cluster need not be running.
"""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import filterfalse
from typing import Final, Literal, get_args

from django.conf import settings

from brokers.adapters.compat import releases, supported
from brokers.adapters.compat.definitions import MIRRORING_KEYS
from brokers.adapters.installation import (
    MAX_QUEUES,
    RABBITMQ_MAX_MESSAGE_BYTES,
    SUPPORTED_PLUGINS,
    configured_installation,
    is_loopback,
    node_build,
)
from brokers.adapters.interfaces.clients import Connection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.listing import all_rows
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.domain.definition_items import SESSION_QUEUE, compare, extract_policies
from brokers.domain.errors import ClusterError, ClusterUnavailable
from brokers.domain.health import Health
from brokers.domain.types import ClusterUpdate, Queue, count_bytes, count_messages
from brokers.features.migration.definitions import describe_conflicts, select_items
from brokers.features.migration.links import link_warnings
from brokers.features.migration.usage import is_stand_in, list_clients
from brokers.framework.operations.base import PreconditionFailed
from brokers.framework.operations.cluster_checks import format_names
from brokers.system.environment import env
from brokers.text.formatting import number, rate, size
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop, join_texts

Level = Literal["blocker", "difference", "ok"]

PLANNED_RATES_PER_S: Final = {
    "compiled": {"30-queues": 2400, "window": 47_000, "64-kib": 1200},
    "interpreted": {"30-queues": 1700, "window": 38_000, "64-kib": 1100},
}
"""The "plan for" rates of docs/reference/performance.md, by build and by the benchmark's name."""
DEFAULT_REPLICAS: Final = 3
_HASHING_NOTE: Final = gettext_noop(
    "These exchanges may choose another queue for a routing key. If the order per key matters, let their "
    "queues drain before the publishers switch."
)
EXCHANGE_NOTES: Final = {
    "x-consistent-hash": _HASHING_NOTE,
    "x-modulus-hash": _HASHING_NOTE,
    "x-delayed-message": gettext_noop(
        "Messages that wait in these delayed exchanges cannot be read. Expect the migration to last until their "
        "longest delay has passed."
    ),
    "x-message-deduplication": gettext_noop(
        "These exchanges start with an empty deduplication cache. Expect them to pass one repeat of a message."
    ),
}
RELEASE_NOTES: Final = {
    ("nacks", releases.UNLIMITED_NACKS_SINCE): gettext_noop(
        "The virtual hosts get the tag unlimited-nacks, so that a nack does not count toward the delivery limit, "
        "as on RabbitMQ. Check that no consumer needs the header x-acquired-count, which is not set."
    ),
    ("priorities", releases.STRICT_PRIORITIES_SINCE): gettext_noop(
        "Quorum queues have 32 strict priorities on RabbitMQ, but two levels here. If you need more, declare "
        "them with x-max-priority."
    ),
    ("consumer-timeout", releases.TIMEOUT_CANCELS_CONSUMER_SINCE): gettext_noop(
        "On RabbitMQ, a consumer timeout cancels only the consumer, and only in quorum queues. Here, it closes "
        "the channel, also in classic queues. Set consumer_timeout above your longest job."
    ),
}
"""By topic and first release. They apply even without such queues, because clients can declare them later."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One result of the assessment. ``text`` ends with the remedy, and ``objects`` names everything affected."""

    level: Level
    topic: str
    """A stable identifier for scripts."""
    text: str
    objects: Sequence[str] = ()

    def describe(self) -> str:
        affected = [_("Affected: %s.") % format_names(self.objects)] if self.objects else []
        return join_texts(" ", (self.text, *affected))


def _if_any(level: Level, topic: str, text: str, objects: Iterable[str]) -> Iterator[Finding]:
    if names := sorted(set(objects)):
        yield Finding(level, topic, text, names)


def _unreadable(subjects: Iterable[str]) -> Iterator[Finding]:
    text = _("RabbitMQ did not report everything, so this assessment is incomplete. Check the rest yourself.")
    return _if_any("difference", "unreadable", text, subjects)


def _names(queues: Iterable[Queue]) -> Iterator[str]:
    return (queue_name(*queue.key) for queue in queues)


def _host(connection: Connection) -> str:
    return connection.peer.rpartition(":")[0].strip("[]")


def _clients(connections: Iterable[Connection]) -> Iterator[str]:
    return (f"{connection.user}@{_host(connection)}" for connection in connections)


class Assessment:
    """Reads both clusters once, for ``vhosts`` or all virtual hosts. Raises ``ClusterError``."""

    def __init__(self, rabbitmq: Cluster, embedded: Cluster, vhosts: Sequence[str] | None = None) -> None:
        self._rabbitmq = rabbitmq
        self._content = embedded.content()
        self.items = select_items(rabbitmq.content().definitions()[1], vhosts)
        self.vhosts = sorted(item.name for item in self.items if item.section == "vhosts")
        if unknown := sorted(set(vhosts or ()) - set(self.vhosts)):
            raise PreconditionFailed(_("RabbitMQ has no virtual host named %s.") % format_names(unknown))
        self._source = rabbitmq.snapshot()
        self._versions = rabbitmq.versions()
        self.version = min(self._versions, key=releases.parse_release, default="")
        self._plugins = rabbitmq.installation().plugins
        self._queues = [queue for queue in self._source.queues if queue.vhost in self.vhosts]
        self._connections = list_clients(rabbitmq, self.vhosts)
        self.unavailable_reason = ""
        """Why the embedded cluster could not be read. Its settings are then assessed instead."""
        try:
            self._target = embedded.snapshot()
            self._present = self._content.definitions()[1]
            self._installation = embedded.installation()
        except ClusterUnavailable as error:
            self.unavailable_reason = str(error)
            self._target = ClusterUpdate()
            self._present = {}
            self._installation = configured_installation()
        self._node_count = len(self._target.nodes) or env.MQ_NODES or DEFAULT_REPLICAS
        self.absent, self._different = compare(self.items, self._present)
        # An ambiguous link blocks only the migration of its own virtual host. See ``link_warnings``.
        self._omissions = list(self._content.for_own_definitions().unsupported(self.absent))
        self._rejected = {omission.item for omission in self._omissions if omission.is_whole}
        self._policies = extract_policies(item for item in self.items if item not in self._rejected)
        checks = (
            self._releases,
            self._unknown_names,
            self._states,
            self._protocols,
            self._logins,
            self._definitions,
            self._conflicts,
            self._behavior,
            self._capacity,
        )
        findings = (finding for check in checks for finding in check())
        self.findings = sorted(findings, key=lambda finding: get_args(Level).index(finding.level))

    def at_level(self, level: Level) -> list[Finding]:
        return [finding for finding in self.findings if finding.level == level]

    @property
    def counts(self) -> dict[str, int | None]:
        return {
            "nodes": len(self._source.nodes),
            "vhosts": len(self.vhosts),
            "queues": len(self._queues),
            "connections": len(self._connections),
            "messages": count_messages(self._queues).value,
        }

    def _releases(self) -> Iterator[Finding]:
        text = _(
            "These RabbitMQ versions are untested, and may differ in other ways. Rehearse the migration with a "
            "test cluster."
        )
        yield from _if_any("difference", "version", text, filterfalse(releases.is_tested, self._versions))
        for (topic, since), note in RELEASE_NOTES.items():
            if releases.newest(self._versions) >= since:
                yield Finding("difference", topic, _(note))

    def _unknown_names(self) -> Iterator[Finding]:
        text = _("These queue types are not supported. Replace the queues on RabbitMQ.")
        unsupported = (queue for queue in self._queues if queue.type not in supported.QUEUE_TYPES)
        yield from _if_any(
            "blocker", "queue-type", text, (f"{item.type} ({queue_name(*item.key)})" for item in unsupported)
        )
        queues = (queue for queue in self._queues if not is_stand_in(queue))
        names = [*supported.unknown_queue_arguments(queues), *supported.unknown_routing_arguments(self.items)]
        names += (f"{name} (definitions)" for name in self._rabbitmq.content().list_unknown_sections())
        for item in self.items:
            if item.section == "users":
                names += supported.describe_unknown(item.label, item.tags, supported.USER_TAGS)
            elif item.section == "global_parameters":  # The engine reads only the cluster name, which stays.
                names.append(item.label)
        try:
            for consumer in all_rows(self._rabbitmq.clients().consumers):
                if consumer.vhost in self.vhosts:
                    label = f"consumer of {queue_name(consumer.vhost, consumer.queue)}"
                    names += supported.describe_unknown(
                        label, consumer.argument_names, supported.CONSUMER_ARGUMENTS
                    )
        except ClusterError as error:
            yield from _unreadable([f"consumers ({error})"])
        text = _(
            "The embedded cluster ignores these arguments, tags and parameters. Check that nothing depends on them."
        )
        yield from _if_any("difference", "unknown", text, names)

    def _states(self) -> Iterator[Finding]:
        health = self._rabbitmq.health() or Health()
        nodes = self._source.nodes
        text = _(
            "These nodes, virtual hosts and queues are not running normally, so their definitions and messages "
            "may be missed. Repair them, and check again."
        )
        impaired = (
            *(node.name for node in nodes if node.state != "running" or node.alarms),
            *(partition.node for partition in health.partitions),
            *(vhost.name for vhost in health.stopped_vhosts if vhost.name in self.vhosts),
            *_names(queue for queue in self._queues if queue.state != "running"),
        )
        yield from _if_any("difference", "state", text, impaired)
        unread = [f"{check} ({reason})" for check, reason in health.unreadable.items()]
        unread += [f"version ({node.name})" for node in nodes if not node.version]
        unread += [f"protocol ({item.peer})" for item in self._connections if not item.protocol]
        # At least the management plugin is enabled.
        yield from _unreadable(unread if self._plugins else [*unread, "plugins"])

    def _protocols(self) -> Iterator[Finding]:
        for protocol in sorted({connection.protocol for connection in self._connections} - {""}):
            clients = _clients(item for item in self._connections if item.protocol == protocol)
            family = protocol.rpartition(" ")[0].lower().replace(" ", "_")
            plugin = f"rabbitmq_{family}"
            values = {"protocol": protocol, "plugin": plugin}
            level: Level = "blocker"
            if protocol.startswith("AMQP 0") or plugin in self._installation.plugins:
                level = "ok"
                text = _("%(protocol)s clients need only the new address.")
            elif plugin in SUPPORTED_PLUGINS:
                text = _(
                    "%(protocol)s is not enabled on the embedded cluster. Add %(plugin)s to enabled_plugins."
                )
            else:
                text = _("The protocol %(protocol)s is not supported. Change these clients to AMQP 0-9-1.")
            yield from _if_any(level, "protocol", text % values, clients)
        if not self._installation.has_tls:
            text = _(
                "These clients use TLS, but the embedded cluster does not. Copy ssl_options to its rabbitmq.conf."
            )
            yield from _if_any(
                "blocker", "tls", text, _clients(item for item in self._connections if item.tls)
            )
        if not self._installation.accepts_remote_clients:
            text = _("The broker listens only on loopback. Set listeners.tcp.default in rabbitmq.conf.")
            yield from _if_any("difference", "listener", text, _clients(self._remote_connections()))
        text = _(
            "The embedded cluster lacks these plugins. Check that no application or script depends on them."
        )
        yield from _if_any("difference", "plugins", text, self._plugins - SUPPORTED_PLUGINS)
        text = _(
            "These protocols are enabled only on RabbitMQ. If clients use them, add them to enabled_plugins."
        )
        disabled = self._plugins & SUPPORTED_PLUGINS - self._installation.plugins
        yield from _if_any("difference", "disabled-plugins", text, disabled)

    def _remote_connections(self) -> list[Connection]:
        return [connection for connection in self._connections if not is_loopback(_host(connection))]

    def _logins(self) -> Iterator[Finding]:
        users = {item.name: item for item in self.items if item.section == "users"}
        if not (env.MQ_OAUTH_ISSUER or any("http" in str(backend) for backend in env.MQ_AUTH_BACKENDS)):
            text = _(
                "These clients log in through an external backend. Configure OAuth 2 or the HTTP backend on the "
                "embedded cluster, or create their users. LDAP is not supported."
            )
            external = (item for item in self._connections if item.user not in users)
            yield from _if_any("blocker", "auth-backend", text, _clients(external))
        text = _(
            "The embedded cluster admits these users only from loopback. Create other users, or set loopback_users."
        )
        restricted = (item for item in self._remote_connections() if item.user in env.MQ_LOOPBACK_USERS)
        yield from _if_any("blocker", "loopback-users", text, _clients(restricted))
        text = _(
            "The embedded cluster already has these users. They keep their own password, which may differ, and get "
            "RabbitMQ's permissions in new virtual hosts. Set the password with mqconsole ctl change_password."
        )
        kept = (item.name for item, fields in self._different.items() if "password_hash" in fields)
        yield from _if_any("difference", "existing-users", text, kept)
        new_users = [item for item in self.absent if item.section == "users"]
        if "guest" not in env.MQ_LOOPBACK_USERS:
            text = _(
                "The embedded cluster would admit this user from any host. Change its password, or set "
                "loopback_users."
            )
            yield from _if_any("difference", "guest", text, {"guest"} & {item.name for item in new_users})
        if env.MQ_BROKER_SIGN_IN:
            text = _(
                "These users will be able to sign in to the console. To prevent that, unset MQ_BROKER_SIGN_IN."
            )
            tagged = (item.name for item in new_users if {"administrator", "monitoring"} & set(item.tags))
            yield from _if_any("difference", "sign-in", text, tagged)

    def _definitions(self) -> Iterator[Finding]:
        omissions = self._omissions
        text = _("These definitions are not supported. Change or delete them on RabbitMQ.")
        yield from _if_any("blocker", "definitions", text, (str(item) for item in omissions if item.is_whole))
        text = _("These definitions lose a setting. Check that you do not depend on it.")
        yield from _if_any(
            "difference", "settings", text, (str(item) for item in omissions if not item.is_whole)
        )
        counts = Counter(item.section for item in self.items if self._rejected.isdisjoint((item, *item.ends)))
        text = _("These definitions are supported, and new users keep their passwords: %s.")
        yield Finding(
            "ok", "definitions", text % ", ".join(f"{name} {count:,}" for name, count in counts.items())
        )
        for note in dict.fromkeys(EXCHANGE_NOTES.values()):
            exchanges = (item for item in self.items if EXCHANGE_NOTES.get(item.type) == note)
            names = (queue_name(item.vhost, item.name) for item in exchanges)
            yield from _if_any("difference", "exchange-type", _(note), names)
        yield from (
            Finding("difference", "links", text) for text in link_warnings(self._rabbitmq, self.vhosts)
        )

    def _conflicts(self) -> Iterator[Finding]:
        text = _(
            "The embedded cluster has these definitions with other settings, and keeps them. To copy them, delete "
            "them on the embedded cluster."
        )
        yield from _if_any("difference", "conflicts", text, describe_conflicts(self._different))
        keys = {queue.key for queue in self._queues}
        own_queues = (queue for queue in self._target.application_queues if queue.key not in keys)
        text = _(
            "RabbitMQ's policies would also apply to these queues of the embedded cluster, and could drop their "
            "messages. Narrow the patterns, or move the queues to another virtual host."
        )
        policies = extract_policies(item for item in self.absent if item not in self._rejected)
        matcher = PolicyMatcher()
        matched = (
            queue for queue in own_queues if matcher.definition(queue, policies).keys() - MIRRORING_KEYS
        )
        yield from _if_any("blocker", "policies", text, _names(matched))

    def _behavior(self) -> Iterator[Finding]:
        copied = {(item.vhost, item.name) for item in self.items if item.section == "queues"}
        sessions = [queue for queue in self._queues if SESSION_QUEUE.fullmatch(queue.name)]
        copied -= {queue.key for queue in sessions}
        queues = [queue for queue in self._queues if queue.key in copied]
        if releases.parse_release(self.version) < releases.DEFAULT_DELIVERY_LIMIT_SINCE:
            text = _(
                "As in RabbitMQ 4, these quorum queues drop or dead-letter a message after 20 requeues. To prevent "
                "that, set delivery-limit to -1 in their policy on the embedded cluster."
            )
            unlimited = (
                queue for queue in queues if queue.type == "quorum" and not self._has_delivery_limit(queue)
            )
            yield from _if_any("difference", "delivery-limit", text, _names(unlimited))
        text = _(
            "A delayed retry applies to every requeue here, even with the type failed or returned. Check that "
            "these queues tolerate the delay."
        )
        selective = filter(self._has_selective_retry, queues)
        yield from _if_any("difference", "delayed-retry", text, _names(selective))
        text = _("These queues are not durable, so their messages stay in memory. Make large ones durable.")
        yield from _if_any(
            "difference", "transient", text, _names(item for item in queues if not item.durable)
        )
        text = _(
            "Exclusive and auto-delete queues are not copied: clients declare them again. Let them consume these "
            "backlogs before they switch."
        )
        temporary = (
            item
            for item in self._queues
            if item.ready_count.may_be_positive and (item.exclusive or item.auto_delete)
        )
        yield from _if_any("difference", "temporary", text, _names(temporary))
        text = _(
            "Messages get new offsets and arrival times in these streams. Reset stored consumer offsets."
        )
        yield from _if_any(
            "difference", "streams", text, _names(item for item in queues if item.type == "stream")
        )
        if sessions or "rabbitmq_mqtt" in self._plugins:
            text = _(
                "MQTT sessions keep their subscriptions, but not their queued messages. Let the clients receive "
                "those before they switch, and publish retained messages again."
            )
            yield Finding("difference", "mqtt", text, sorted(_names(sessions)))
        if self._node_count == 1:
            text = _(
                "The embedded cluster has one node, so these queues lose their replicas. Add nodes first."
            )
            replicated = (queue for queue in queues if len(queue.replicas) > 1)
            yield from _if_any("difference", "replicas", text, _names(replicated))
        else:
            text = _(
                "These durable queues are on one node today, and become replicated without a client change."
            )
            single = (queue for queue in queues if queue.durable and len(queue.replicas) <= 1)
            yield from _if_any("ok", "replicas", text, _names(single))

    def _has_delivery_limit(self, queue: Queue) -> bool:
        definition = PolicyMatcher().definition(queue, self._policies)
        return "x-delivery-limit" in queue.arguments or "delivery-limit" in definition

    def _has_selective_retry(self, queue: Queue) -> bool:
        from_policy = PolicyMatcher().definition(queue, self._policies).get("delayed-retry-type")
        return queue.arguments.get("x-delayed-retry-type", from_policy) in ("failed", "returned")

    def _capacity(self) -> Iterator[Finding]:
        text = _("RabbitMQ has no statistics for these queues, so their load is unknown. Check again later.")
        yield from _if_any(
            "difference", "statistics", text, _names(q for q in self._queues if q.lacks_statistics)
        )
        yield from self._message_sizes()
        yield self._rates()
        backlog = count_bytes(self._queues).known_part
        free = self._free_bytes_per_replica()
        max_connections = self._node_count * self._installation.max_connections_per_node
        limits = (
            ("disk", _("Backlog and free disk space per replica"), backlog, free, size),
            ("queues", _("Queues"), len(self._queues), MAX_QUEUES, number),
            ("connections", _("Connections"), len(self._connections), max_connections, number),
        )
        for topic, label, used, limit, format_value in limits:
            values = {"label": label, "used": format_value(used), "limit": format_value(limit)}
            if used <= limit:
                yield Finding("ok", topic, _("%(label)s: %(used)s of %(limit)s.") % values)
            else:
                text = _(
                    "%(label)s: %(used)s exceeds %(limit)s. Add capacity, or select fewer virtual hosts."
                )
                yield Finding("blocker", topic, text % values)

    def _message_sizes(self) -> Iterator[Finding]:
        """Compare average sizes, because the size of a single message is known only after fetching it."""
        limit = env.MQ_MAX_MESSAGE_SIZE or RABBITMQ_MAX_MESSAGE_BYTES
        averages = {
            queue_name(*queue.key): queue.bytes // queue.messages
            for queue in self._queues
            if queue.bytes and queue.messages
        }
        values = {"size": size(max(averages.values(), default=None)), "limit": size(limit)}
        if too_large := sorted(name for name, average in averages.items() if average > limit):
            text = _("These queues hold messages above %(limit)s. Set max_message_size, up to 128 MiB.")
            yield Finding("blocker", "message-size", text % values, too_large)
        elif averages:
            text = _(
                "The largest average message size of a queue is %(size)s. If single messages exceed %(limit)s, "
                "set max_message_size."
            )
            yield Finding("ok", "message-size", text % values)

    def _rates(self) -> Finding:
        planned = PLANNED_RATES_PER_S[node_build()]
        messages = sum(max(queue.publish_rate or 0, queue.deliver_rate or 0) for queue in self._queues)
        received = sum(connection.receive_rate or 0 for connection in self._connections)
        max_received = planned["64-kib"] * (64 << 10)
        values = {
            "rate": rate(messages),
            "bytes": size(received),
            "low": number(planned["30-queues"]),
            "high": number(planned["window"]),
            "max_bytes": size(max_received),
        }
        text = _(
            "Current load: %(rate)s messages/s, %(bytes)s/s. On 2 cores, plan for %(low)s to %(high)s messages/s, "
            "depending on the workload, and for %(max_bytes)s/s."
        )
        if messages <= planned["30-queues"] and received <= max_received:
            return Finding("ok", "rate", text % values)
        level: Level = "blocker" if messages > planned["window"] or received > max_received else "difference"
        remedy = _("Measure your workload on your hardware first; see docs/reference/performance.md.")
        return Finding(level, "rate", join_texts(" ", (text % values, remedy)))

    def _free_bytes_per_replica(self) -> int:
        nodes = [node for node in self._target.nodes if node.disk_free is not None]
        disks = Counter((node.host, node.disk) for node in nodes)
        return min(
            (
                max(0, (node.disk_free or 0) - (node.disk_limit or 0))
                // min(DEFAULT_REPLICAS, disks[node.host, node.disk])
                for node in nodes
            ),
            default=shutil.disk_usage(settings.MQ_HOME).free // min(DEFAULT_REPLICAS, self._node_count),
        )
