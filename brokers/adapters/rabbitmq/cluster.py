"""A RabbitMQ cluster, managed through its management API.

RabbitMQ has no change feed, so the adapter polls at RabbitMQ's statistics interval and compares the results.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import cache, lru_cache, partial
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from brokers.adapters.amqp import client as amqp_client
from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.compat.releases import (
    NEWEST_TESTED_RELEASE,
    REPLICA_API_SINCE,
    UNLIMITED_NACKS_SINCE,
    parse_release,
)
from brokers.adapters.installation import Installation
from brokers.adapters.interfaces.administration import Administration
from brokers.adapters.interfaces.clients import Clients
from brokers.adapters.interfaces.cluster import Adapter
from brokers.adapters.interfaces.content import Content
from brokers.adapters.interfaces.histories import Histories
from brokers.adapters.interfaces.messages import Messages
from brokers.adapters.interfaces.nodes import Nodes
from brokers.adapters.interfaces.shovels import Shovels
from brokers.adapters.interfaces.tails import Tail, TailSource
from brokers.adapters.rabbitmq import connection_test, responses, runners
from brokers.adapters.rabbitmq.administration import RabbitMQAdministration
from brokers.adapters.rabbitmq.browser import RabbitMQBrowser
from brokers.adapters.rabbitmq.clients import RabbitMQClients
from brokers.adapters.rabbitmq.commands import MAX_ERROR_CHARS
from brokers.adapters.rabbitmq.content import RabbitMQContent
from brokers.adapters.rabbitmq.counts import QueueCounts
from brokers.adapters.rabbitmq.dead_letters.adapter import RabbitMQDeadLetters
from brokers.adapters.rabbitmq.dead_letters.summary import SummaryCache
from brokers.adapters.rabbitmq.health import HealthChecks
from brokers.adapters.rabbitmq.histories import HISTORY_STREAM_PREFIX as HISTORY_PREFIX
from brokers.adapters.rabbitmq.histories import RabbitMQHistories
from brokers.adapters.rabbitmq.link_pauses import LinkPauses
from brokers.adapters.rabbitmq.management import WITHOUT_STATS, Management
from brokers.adapters.rabbitmq.membership import with_current_members, with_raft_status
from brokers.adapters.rabbitmq.messages import RabbitMQMessages
from brokers.adapters.rabbitmq.nodes import RabbitMQNodes
from brokers.adapters.rabbitmq.protocols import NO_UNCOUNTED_CLIENTS, ProtocolCache, UncountedClients
from brokers.adapters.rabbitmq.replay import ActiveReplay
from brokers.adapters.rabbitmq.retained import RabbitMQRetained
from brokers.adapters.rabbitmq.routes import RouteSampler
from brokers.adapters.rabbitmq.rows import (
    nodes_down,
    nodes_drained,
    parse_nodes,
    parse_queue,
    parse_rates,
    with_progress,
)
from brokers.adapters.rabbitmq.settings import InvalidSettings, RabbitSettings
from brokers.adapters.rabbitmq.shovels import RabbitMQShovels
from brokers.adapters.rabbitmq.stream import SkippedOffsets, Stream
from brokers.adapters.rabbitmq.stream_index import STREAM_LISTENERS, open_index, stream_addresses
from brokers.adapters.rabbitmq.tails import RabbitMQTail
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.adapters.rabbitmq.unsupported import (
    FULLY_CAPABLE_RELEASE,
    TRANSFER_UNSUPPORTED,
    UNSUPPORTED_REASONS,
    unsupported_for_queue_type,
    unsupported_for_release,
)
from brokers.adapters.republishing import ClientPublisher
from brokers.adapters.unknown import UnknownCluster
from brokers.domain.counts import Count
from brokers.domain.errors import (
    ClusterError,
    ClusterUnavailable,
    NotFound,
    OutcomeUnknown,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.domain.health import Health
from brokers.domain.runners import current_runner
from brokers.domain.types import (
    Capability,
    ClusterUpdate,
    ConnectionTest,
    Fault,
    LeadershipTransfer,
    Node,
    Queue,
    QueueKey,
)
from brokers.system import clock
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

POLL_INTERVAL_S: Final = 5.0
"""The polling interval, which matches the interval at which RabbitMQ refreshes its statistics."""
POLL_BACKOFF_FACTOR: Final = 4
"""Wait at least this multiple of the last poll's duration before polling again.

This limits the load on RabbitMQ, which would return the same cached response for about that long.
"""
QUEUE_LISTING_TIMEOUT_S: Final = 40.0
"""The timeout for listing all queues. A busy node took 17 seconds to list 10,000 queues."""
LEADER_CHANGE_TIMEOUT_S: Final = 8.0
"""The time for a new leader to appear in the management API. It exceeds RabbitMQ's statistics interval."""
LEADER_POLL_INTERVAL_S: Final = 0.25
MAX_STREAM_RESTARTS: Final = 3
"""Max restarts of a stream to move its leader. While messages arrive, RabbitMQ may elect another replica."""
DEFAULT_PORTS: Final = {"amqp": 5672, "amqp/ssl": 5671, "stream": 5552, "stream/ssl": 5551}
_INITIAL_RETRY_DELAY_S: Final = 1.0
_MAX_RETRY_DELAY_S: Final = 30.0


def connect(options: Mapping[str, Any]) -> Adapter:
    """Return the adapter for ``options``. If they are invalid, every call to it reports the error."""
    try:
        return _get_cached_cluster(RabbitSettings.parse(options))
    except InvalidSettings as error:
        return UnknownCluster(f"invalid cluster settings: {error}")


@lru_cache(maxsize=64)
def _get_cached_cluster(settings: RabbitSettings) -> RabbitMQCluster:
    """Return a cached adapter. It remembers the last responsive node, so a dead node delays only one call."""
    return RabbitMQCluster(settings)


class RabbitMQCluster(Adapter):
    """The RabbitMQ cluster described by ``settings``.

    The user should have the administrator tag; other users can see and do less.
    """

    tail_binds_queue = True

    def __init__(self, settings: RabbitSettings, management: Management | None = None) -> None:
        self._settings = settings
        self._management = management or Management(settings.urls, settings.user, settings.password)
        self._pauses = LinkPauses(settings.pause_secret)
        self._summaries = SummaryCache()
        self._protocols = ProtocolCache(self._management)
        self._counts = QueueCounts(self._management, self._connect_amqp)
        self._routes = RouteSampler(self._management)
        self._replays: dict[tuple[str, int], ActiveReplay] = {}
        self._release = ""
        """The RabbitMQ version, which determines the supported features.

        Empty until the cluster has reported it.
        """
        self.unsupported_capabilities = unsupported_for_release(
            FULLY_CAPABLE_RELEASE, commands=self._runs_commands, shovels=True
        )

    @property
    def _runs_commands(self) -> bool:
        return self._settings.commands is not None

    def _update_capabilities(self, release: str, *, shovels: bool) -> None:
        self._release = release
        self.unsupported_capabilities = unsupported_for_release(
            self._release, commands=self._runs_commands, shovels=shovels
        )

    def unsupported_capabilities_for(self, queue: Queue) -> Mapping[Capability, str]:
        type_specific = unsupported_for_queue_type(
            queue.type, self._release or FULLY_CAPABLE_RELEASE, commands=self._runs_commands
        )
        return {**self.unsupported_capabilities, **type_specific}

    def versions(self) -> set[str]:
        # Without statistics, only the overview has a version.
        return (super().versions() | {self._management.version()}) - {""}

    def has_unlimited_nacks(self, vhost: str) -> bool:
        return parse_release(self._management.version()) >= UNLIMITED_NACKS_SINCE

    def release_warnings(self) -> tuple[str, ...]:
        # The release is read for every plan, because this object outlives upgrades of the cluster.
        try:
            release = self._management.get(responses.Version, "overview").rabbitmq_version
        except ClusterError as error:
            return (_("The RabbitMQ version could not be read: %s") % error,)
        if parse_release(release)[:2] <= NEWEST_TESTED_RELEASE:
            return ()
        text = _(
            "This cluster runs RabbitMQ %(release)s, but the console was tested only up to %(tested)s. "
            "Try the operation on a test cluster first."
        )
        return (text % {"release": release, "tested": ".".join(map(str, NEWEST_TESTED_RELEASE))},)

    def _latest_snapshot(self) -> ClusterUpdate:
        return self._poll(ChangeTracker(), reads_members=True)

    def snapshot(self) -> ClusterUpdate:
        self._require_current_metadata()
        return self._latest_snapshot()

    def _require_current_metadata(self) -> None:
        """Raise if the node is in a minority, where Khepri serves an outdated copy. Mnesia needs no majority."""
        nodes = self._management.get(list[responses.NodeState], "nodes")
        if 2 * len(nodes_down(nodes)) >= len(nodes) and any(
            flag.name == "khepri_db" and flag.state == "enabled"
            for flag in self._management.get(list[responses.FeatureFlag], "feature-flags")
        ):
            raise TemporarilyUnavailable(_("No majority of the RabbitMQ nodes is running. Start them first."))

    def health(self) -> Health:
        return HealthChecks(self._management, self._pauses).run()

    def installation(self) -> Installation:
        nodes = self._management.get(list[responses.NodePlugins], "nodes")
        return Installation(frozenset(name for node in nodes for name in node.enabled_plugins))

    def test_connection(self) -> ConnectionTest:
        result = connection_test.check_connection(
            self._settings.urls, self._settings.user, self._settings.password
        )
        try:
            if self._settings.commands is not None:
                self._settings.commands.check(self.uid())
        except ClusterError as error:
            warning = join_texts(": ", (_("cannot run RabbitMQ CLI commands"), str(error)))
            return replace(result, warnings=(*result.warnings, warning))
        return result

    def uid(self) -> str:
        """Return the cluster ID, or an empty string if the user or the release cannot provide it."""
        try:
            return str(
                self._management.get(
                    responses.GlobalParameter, "global-parameters", "internal_cluster_id"
                ).value
            )
        except NotFound, RequestRejected:
            return ""

    def queue(self, vhost: str, name: str) -> Queue:
        self._require_current_metadata()
        return self._latest_queue(vhost, name)

    def _latest_queue(self, vhost: str, name: str) -> Queue:
        return self._read_queue(vhost, name, needs_raft_status=False)

    def raft_view(self, keys: Collection[QueueKey]) -> dict[QueueKey, Queue]:
        queues = {}
        for key in keys:
            with suppress(NotFound):  # The queue was deleted.
                queues[key] = self._read_queue(*key, needs_raft_status=True)
        return queues

    def has_queue(self, key: QueueKey) -> bool:
        try:
            self._management.get(responses.Named, "queues", *key, **WITHOUT_STATS)
        except NotFound:
            # With Mnesia, a classic queue whose node is down appears only in the listing.
            is_degraded = bool(nodes_down(self._management.get(list[responses.NodeState], "nodes")))
            return is_degraded and super().has_queue(key)
        return True

    def batch(self) -> AbstractContextManager[object]:
        return self._counts.batch()

    def count_ready(self, key: QueueKey) -> Count:
        return self._counts.ready(key)

    def _read_queue(self, vhost: str, name: str, *, needs_raft_status: bool) -> Queue:
        get = self._management.get
        if not self._release:
            self._update_capabilities(self._management.version(), shovels=True)
        row = self._management.find_queue(responses.Queue, vhost, name)
        nodes = get(list[responses.NodeState], "nodes")
        status = []
        if row.type == "quorum" and parse_release(self._release) >= REPLICA_API_SINCE:
            try:
                status = get(list[responses.RaftMember], "queues", "quorum", vhost, name, "status")
            except ClusterError:
                if needs_raft_status:
                    raise
        if status:
            row = with_raft_status(row, status)
        elif row.members:
            current = get(responses.QueueMembers, "queues", vhost, name, **WITHOUT_STATS)
            [row] = with_current_members([row], [current])
        uncounted = self._protocols.recent(self._list_connections, self._release)
        queue = parse_queue(
            row, nodes_down(nodes), nodes_drained(nodes), release=self._release, uncounted=uncounted
        )
        return replace(queue, replicas=with_progress(queue.replicas, status))

    def _list_connections(self) -> list[responses.ListedConnection]:
        return self._management.get(list[responses.ListedConnection], "connections", **WITHOUT_STATS)

    def recount(self, queue: Queue) -> Queue:
        if queue.type != "stream":
            return self._counts.refresh(queue)
        # A passive declare of a stream returns its statistics.
        if (offsets := self.stream_offsets(queue.key)) is None:
            return queue.without_counts()
        return replace(replace(queue, unacked=0).with_counts(len(offsets), queue.consumers), ready=None)

    def confirm_totals(self, queues: Sequence[Queue]) -> list[Queue]:
        confirmed = self._counts.confirm([queue for queue in queues if queue.type in ("classic", "quorum")])
        return [confirmed.get(queue.key) or self.recount(queue) for queue in queues]

    @property
    def totals_delay_s(self) -> float:
        return 6.0  # A leader publishes its totals every 5 s.

    def stream_offsets(self, key: QueueKey) -> range | None:
        try:
            with self._open_stream(*key) as stream:
                return range(stream.first, stream.end)
        except NotFound:
            return None

    def transfer_leadership(self, vhost: str, name: str, target: str | None) -> LeadershipTransfer:
        queue = self.queue(vhost, name)
        commands = self._settings.commands
        reason = self.unsupported_capabilities_for(queue).get("transfer_leadership")
        if reason or commands is None:
            raise RequestRejected(reason or TRANSFER_UNSUPPORTED)
        followers = [replica.node for replica in queue.replicas if replica.role == "follower"]
        if (new_leader := target or next(iter(followers), None)) not in followers:
            raise RequestRejected(
                _("%s has no running follower of this queue") % (new_leader or _("the cluster"))
            )
        is_stream = queue.type == "stream"
        command = commands.restart_stream if is_stream else commands.transfer_leadership
        for _attempt in range(MAX_STREAM_RESTARTS if is_stream else 1):
            try:
                output = command(vhost, name, new_leader)
            except ClusterError:
                # The command also fails if only its own wait for the election has timed out.
                if self._latest_queue(vhost, name).leader != new_leader:
                    raise
                return LeadershipTransfer(queue.leader, new_leader, None, queue.term)
            if (leader := self._await_other_leader(queue)) != queue.leader:
                return LeadershipTransfer(queue.leader, leader, None, queue.term)
        if not is_stream:
            raise RequestRejected(
                _("RabbitMQ did not transfer the queue's leadership: %s") % output.strip()[:MAX_ERROR_CHARS]
            )
        raise RequestRejected(
            _(
                "the stream was restarted %(count)s times, but %(node)s is still its leader: under heavy "
                "publishing it is ahead of the other replicas. No messages were lost; try again when the "
                "publish rate is lower"
            )
            % {"count": MAX_STREAM_RESTARTS, "node": queue.leader}
        )

    def _await_other_leader(self, queue: Queue) -> str:
        """Return the queue's leader once it has changed, or after the timeout. Raises ``OutcomeUnknown``."""
        deadline = clock.monotonic() + LEADER_CHANGE_TIMEOUT_S
        while (leader := self._latest_queue(*queue.key).leader) in (None, queue.leader):
            if clock.monotonic() >= deadline:
                break
            clock.sleep(LEADER_POLL_INTERVAL_S)
        if leader is None:
            raise OutcomeUnknown(_("RabbitMQ has not reported a new leader of %s yet") % queue.name)
        return leader

    def content(self) -> Content:
        return RabbitMQContent(
            self._management, self._connect_amqp, self._open_stream, self.client_publisher(), self._pauses
        )

    def clients(self) -> Clients:
        return RabbitMQClients(self._management, self._routes)

    def topology(self) -> RabbitMQTopology:
        return RabbitMQTopology(self._management, self._counts)

    def administration(self) -> Administration:
        return RabbitMQAdministration(self._management)

    def messages(self) -> Messages:
        return RabbitMQMessages(self._management)

    def tail(self, source: TailSource) -> Tail:
        if source.kind == "queue":
            raise RequestRejected(self.unsupported_capabilities["tail_queue"])
        return RabbitMQTail(self.topology(), partial(self._connect_amqp, source.vhost), source)

    def browser(self) -> RabbitMQBrowser:
        return RabbitMQBrowser(self.dead_letters(), self.retained())

    def dead_letters(self) -> RabbitMQDeadLetters:
        return RabbitMQDeadLetters(
            self._management, self._connect_amqp, self.client_publisher(), self._summaries
        )

    def retained(self) -> RabbitMQRetained:
        return RabbitMQRetained(
            self._management, self._connect_amqp, self._open_stream, self.client_publisher(), self._replays
        )

    def client_publisher(self) -> ClientPublisher:
        return ClientPublisher(self._settings.user, cache(self._is_impersonator))

    def _is_impersonator(self) -> bool:
        return "impersonator" in self._management.user_tags()

    def histories(self) -> Histories:
        return RabbitMQHistories(self._management)

    def _connect_amqp(self, vhost: str) -> AmqpClient:
        """Open an AMQP connection to any node."""
        settings = self._settings
        runner = current_runner()
        runner.check_lease()
        name = runners.connection_name(runner)
        return amqp_client.connect(self.amqp_addresses(), settings.user, settings.password, vhost, name)

    def close_superseded_connections(self) -> None:
        runners.close_superseded(self._management, self._settings.user, current_runner())

    def _open_stream(self, vhost: str, name: str) -> Stream:
        """Open a stream for reading over AMQP 0-9-1. Raises ``NotFound``.

        If the stream protocol is reachable, it is used to find out which offsets hold messages.
        """
        settings = self._settings
        overview = self._management.get(responses.Listeners, "overview")
        listeners = _listeners(self._management, overview)
        may_have_plugin = overview.listeners is None or any(
            row.protocol in STREAM_LISTENERS for row in listeners
        )
        urls = stream_addresses(self.amqp_addresses(), listeners)
        if name.startswith(HISTORY_PREFIX):
            skips = SkippedOffsets.TRACKING
        else:
            skips = SkippedOffsets.UNKNOWN if may_have_plugin else SkippedOffsets.SINGLE_IS_TRACKING
        index = open_index(urls, settings.user, settings.password, vhost, name)
        return Stream(partial(self._connect_amqp, vhost), name, index, skips)

    def amqp_addresses(self) -> tuple[str, ...]:
        if self._settings.amqp:
            return self._settings.amqp
        overview = self._management.get(responses.Listeners, "overview")
        listeners = _listeners(self._management, overview)
        if overview.listeners is None and not any(row.protocol.startswith("amqp") for row in listeners):
            raise ClusterUnavailable(
                _(
                    "RabbitMQ does not report its AMQP port, because statistics are disabled or the console's "
                    "user lacks the monitoring tag. Enter the AMQP addresses in the cluster's settings."
                )
            )
        return amqp_addresses(self._settings.urls, listeners)

    def connector(
        self, excluded_node: str = "", vhost: str = "/", connection_name: str = ""
    ) -> Callable[[], AmqpClient]:
        settings = self._settings
        return partial(
            amqp_client.connect,
            self._amqp_urls_excluding(excluded_node),
            settings.user,
            settings.password,
            vhost,
            connection_name,
        )

    def _amqp_urls_excluding(self, excluded_node: str) -> tuple[str, ...]:
        """Return the AMQP URLs of the other nodes, asking each management URL for its node name."""
        settings = self._settings
        if settings.amqp:
            return settings.amqp
        amqp_urls: tuple[str, ...] = ()
        for url in settings.urls:
            node_api = Management((url,), settings.user, settings.password)
            with suppress(ClusterUnavailable):  # Skip unreachable nodes.
                overview = node_api.get(responses.Listeners, "overview")
                if overview.node != excluded_node:
                    listeners = [row for row in _listeners(node_api, overview) if row.node == overview.node]
                    amqp_urls += amqp_addresses([url], listeners)
        return amqp_urls

    def signal_unsupported_reason(self, node: Node, fault: Fault) -> str | None:
        if self._settings.commands is None:
            return UNSUPPORTED_REASONS["drill"]
        return None if fault == "kill" else _("RabbitMQ CLI commands cannot pause a node. Kill it instead.")

    def signal(self, node: Node, fault: Fault) -> None:
        if (reason := self.signal_unsupported_reason(node, fault)) or self._settings.commands is None:
            raise RequestRejected(reason)
        self._settings.commands.kill(node.name)

    def kill_leader(self, vhost: str, name: str, node: str) -> None:
        if self._settings.commands is None:
            raise RequestRejected(UNSUPPORTED_REASONS["drill"])
        self._settings.commands.kill_leader(vhost, name, node)

    def shovels(self) -> Shovels:
        return RabbitMQShovels(self._management, self._pauses)

    def node_control(self) -> Nodes:
        return RabbitMQNodes(self._management, self, self._settings.commands)

    async def watch(self) -> AsyncGenerator[ClusterUpdate]:
        retry_delay = _INITIAL_RETRY_DELAY_S
        tracker = ChangeTracker()
        while True:
            started_at = clock.monotonic()
            try:
                change = await asyncio.to_thread(self._poll, tracker)
            except ClusterError as error:
                tracker = ChangeTracker()
                yield ClusterUpdate(lost=str(error))
                await asyncio.sleep(retry_delay * random.uniform(0.5, 1.0))  # noqa: S311  jitter, not a secret
                retry_delay = min(2 * retry_delay, _MAX_RETRY_DELAY_S)
                continue
            retry_delay = _INITIAL_RETRY_DELAY_S
            elapsed = clock.monotonic() - started_at
            yield replace(change, health=await asyncio.to_thread(self.health))
            await asyncio.sleep(max(POLL_INTERVAL_S, min(POLL_BACKOFF_FACTOR * elapsed, _MAX_RETRY_DELAY_S)))

    def _poll(self, tracker: ChangeTracker, *, reads_members: bool = False) -> ClusterUpdate:
        get = self._management.get
        call = self._management.call
        overview = get(responses.Overview, "overview")
        nodes = get(list[responses.Node], "nodes")
        queues = call(list[responses.Queue], "GET", "queues", timeout=QUEUE_LISTING_TIMEOUT_S)
        if reads_members:
            listing = call(
                list[responses.QueueMembers],
                "GET",
                "queues",
                query=WITHOUT_STATS,
                timeout=QUEUE_LISTING_TIMEOUT_S,
            )
            queues = with_current_members(queues, listing)
        connections = self._list_connections()
        uncounted = self._protocols.uncounted_clients(connections, overview.rabbitmq_version)
        change = tracker.diff(overview, nodes, queues, connections, uncounted)
        shovels = any("rabbitmq_shovel_management" in node.versions for node in nodes)
        # Without statistics the plugins are unknown. A move checks again when it is planned.
        self._update_capabilities(overview.rabbitmq_version, shovels=shovels or overview.disable_stats)
        return change


class ChangeTracker:
    """Remembers the last reported state of a cluster, so that only changes are reported."""

    def __init__(self) -> None:
        self._has_reported = False
        self._nodes: dict[str, Node] = {}
        self._queues: dict[QueueKey, Queue] = {}
        self._row_hashes: dict[QueueKey, int] = {}
        """A hash of each queue's JSON from the last poll.

        Most queues are unchanged, and comparing hashes takes a tenth of the time of parsing them and almost no
        memory.
        """

    def diff(
        self,
        overview: responses.Overview,
        nodes: Sequence[responses.Node],
        rows: Sequence[responses.Queue],
        connections: Sequence[responses.ListedConnection],
        uncounted: UncountedClients = NO_UNCOUNTED_CLIENTS,
    ) -> ClusterUpdate:
        """Return the changes since the last call."""
        down = nodes_down(nodes)
        drained = nodes_drained(nodes)
        queues: dict[QueueKey, Queue] = {}
        row_hashes: dict[QueueKey, int] = {}
        changed_queues = []
        for key, row in {row.key: row for row in rows}.items():
            row_hashes[key] = hash((msgspec.json.encode(row), down, drained, uncounted))
            queue = self._cached_if_unchanged(key, row_hashes[key])
            if queue is None:
                queue = parse_queue(
                    row, down, drained, release=overview.rabbitmq_version, uncounted=uncounted
                )
                if self._queues.get(key) != queue:
                    changed_queues.append(queue)
            queues[key] = queue
        parsed = parse_nodes(nodes, overview.listeners or (), queues.values(), connections)
        current_nodes = {node.name: node for node in parsed}
        change = ClusterUpdate(
            full=not self._has_reported,
            nodes=tuple(node for name, node in current_nodes.items() if self._nodes.get(name) != node),
            queues=tuple(changed_queues),
            removed_queues=tuple(self._queues.keys() - queues.keys()),
            removed_nodes=tuple(self._nodes.keys() - current_nodes.keys()),
            rates=parse_rates(overview, uncounted),
            cluster_name=overview.cluster_name,
            answered_by=overview.node,
        )
        self._has_reported = True
        self._nodes = current_nodes
        self._queues = queues
        self._row_hashes = row_hashes
        return change

    def _cached_if_unchanged(self, key: QueueKey, row_hash: int) -> Queue | None:
        """Return the queue from the last poll if its JSON is unchanged and no message age needs updating."""
        cached = self._queues.get(key)
        return cached if cached and self._row_hashes[key] == row_hash and cached.oldest_age is None else None


def _listeners(management: Management, overview: responses.Listeners) -> list[responses.Listener]:
    """Return the protocol listeners from ``/api/overview``. If statistics are disabled, probe the default ports."""
    if overview.listeners is not None:
        return list(overview.listeners)
    api = management.per_url()[0]  # The node that has just responded.
    listeners = []
    for protocol, port in DEFAULT_PORTS.items():
        with suppress(ClusterError):  # RabbitMQ answers 503 if it does not listen on the port.
            api.get(object, "health", "checks", "port-listener", str(port))
            listeners.append(responses.Listener(node=overview.node or "", protocol=protocol, port=port))
    return listeners


MAX_AMQP_URLS: Final = 12
"""The maximum number of URLs to try, however many listeners the broker reports."""


def amqp_addresses(urls: Iterable[str], listeners: Iterable[responses.Listener]) -> tuple[str, ...]:
    """Return AMQP URLs (amqps://host:5671) for the hosts of the management ``urls``.

    Plaintext AMQP is never used for an HTTPS management URL. Raises ``ClusterUnavailable`` if no URL remains.
    """
    ports: dict[str, list[int]] = {"amqp/ssl": [], "amqp": []}
    for listener in listeners:
        protocol_ports = ports.get(listener.protocol)
        if protocol_ports is not None and listener.port is not None and listener.port not in protocol_ports:
            protocol_ports.append(listener.port)
    amqp_urls = []
    for url in urls:
        parts = urlsplit(url)
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname
        amqp_urls += [f"amqps://{host}:{port}" for port in ports["amqp/ssl"]]
        if parts.scheme == "http":
            amqp_urls += [f"amqp://{host}:{port}" for port in ports["amqp"]]
    if not amqp_urls:
        raise ClusterUnavailable(
            _("RabbitMQ reports no AMQP port with TLS. Enter the AMQP URLs in the cluster's settings.")
        )
    return tuple(dict.fromkeys(amqp_urls))[:MAX_AMQP_URLS]
