"""The shovels of a move, and the temporary resources that they need in both clusters."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Final, Literal, Self
from urllib.parse import quote

from django.utils.crypto import salted_hmac
from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, ShovelRoute
from brokers.adapters.interfaces.topology import Binding, Exchange, ResourceKind
from brokers.domain.definition_items import SESSION_QUEUE
from brokers.domain.errors import ClusterError, NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import Queue
from brokers.features.moves.controller import Mode, Rules, Start
from brokers.features.moves.inspection import InspectedParameters
from brokers.features.moves.planning import move_refusal
from brokers.framework.operations.base import RETRYABLE_ERRORS
from brokers.framework.operations.cluster_checks import unsupported_reason
from brokers.framework.operations.parameters import Internal, Name, QueueParameters, VHostParameters
from brokers.framework.operations.results import StoredModel
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

POLL_INTERVAL_S: Final = 1.0
"""Minimum interval between progress checks, except in the first seconds of a move."""
IDLE_PERIOD_S: Final = 30.0
"""Time for which the source queues must be unused before the move finishes."""
BLOCKED_TIMEOUT_S: Final = 200.0
"""Time after which a move ends as incomplete if only blocked messages remain. Dead letters are retried in 180 s."""
CONNECT_TIMEOUT_S: Final = 60.0
"""Time without a connection to both clusters after which the move fails."""
_PASSWORD_SALT: Final = "brokers.operations.move_way"  # noqa: S105  a salt, which resumed moves depend on
"""Not a module path. Changing it changes the password of the temporary user of every move in progress."""
QUEUE_TYPES: Final = ("quorum", "classic")


class MoveParameters(InspectedParameters, VHostParameters):
    to_cluster: Name = Field(description="Slug of the destination cluster.")
    to_vhost: Internal[str] = Field(default="", description="Destination virtual host.")
    type: Literal["", "quorum", "classic"] = Field(
        default="", description="Queue type in a RabbitMQ destination. Default: the current type."
    )
    move: Internal[str] = Field(
        default="", description="ID in the names of the temporary shovels, exchanges and user."
    )
    runs_in_destination: Internal[bool] = Field(
        default=False, description="True if the shovels run in the destination cluster."
    )
    names: Internal[list[str]] = Field(
        default=[], description="Queues to move, if a whole virtual host is moved."
    )


class MoveQueueParameters(MoveParameters, QueueParameters):
    to_vhost: Name = Field(
        default="", description="Destination virtual host. Default: the same name as the source."
    )


class ShovelBridge:
    """Connects virtual hosts in two clusters for shovels.

    The shovels run in one cluster and authenticate to the other as a temporary user. The names of all
    temporary resources contain ``params.move``. ``params.runs_in_destination`` is true if the shovels run in the
    destination.
    """

    def __init__(self, source: Cluster, target_row: models.Cluster, params: MoveParameters) -> None:
        self.target_name = target_row.name
        self.source = source
        self.target = target_row.adapter()
        self.source_vhost = params.vhost
        self.target_vhost = params.to_vhost
        self.name = MOVE_PREFIX + params.move
        self.runs_in_destination: bool = params.runs_in_destination
        self.shovel_cluster, self._remote_cluster = (
            (self.target, source) if self.runs_in_destination else (source, self.target)
        )
        self.shovel_vhost = self.target_vhost if self.runs_in_destination else self.source_vhost
        self._read_pattern = (
            f"^{re.escape(params.name)}$" if isinstance(params, MoveQueueParameters) else ".*"
        )

    @cached_property
    def keeps_routes(self) -> bool:
        return self.shovel_cluster.shovels().keeps_routes

    @property
    def copies_streams(self) -> bool:
        """True if the shovels put messages directly into the destination's queues, which a stream's copy needs."""
        return self.runs_in_destination and self.keeps_routes

    @classmethod
    def from_params(cls, source: Cluster, params: MoveParameters) -> Self:
        """Return the link for a move. Raises ``RequestRejected`` if the destination is no longer registered."""
        other = models.Cluster.objects.filter(slug=params.to_cluster).first()
        if other is None:
            raise RequestRejected(_("Cluster %s is no longer managed by this console.") % params.to_cluster)
        return cls(source, other, params)

    def refusal(self, queue: Queue) -> str | None:
        """Return the reason why the messages of the source's ``queue`` cannot be moved, or None."""
        is_session = SESSION_QUEUE.fullmatch(queue.name) and not self.source.content().converts_mqtt_sessions
        if is_session and self.target.content().converts_mqtt_sessions:
            return _(
                "An MQTT session moves with its virtual host, but only its subscriptions do. Let the client "
                "receive its messages first."
            )
        return move_refusal(queue, copies_streams=self.copies_streams)

    def addresses(self) -> tuple[str, ...]:
        """Return the AMQP addresses of the remote cluster."""
        return self._remote_cluster.amqp_addresses()

    def open(self) -> None:
        """Create the shovels' temporary user in the remote cluster."""
        administration = self._remote_cluster.administration()
        # Only an impersonator may republish messages that carry another user's ``user_id``.
        tags = () if self.runs_in_destination else ("impersonator",)
        administration.set_user(self.name, password=self._password, tags=tags)
        if self.runs_in_destination:
            permission = PermissionRow(
                "^$", "^$", self._read_pattern, user=self.name, vhost=self.source_vhost
            )
        else:
            write = f"^{self.name}" + (r"|^amq\.default$" if self.keeps_routes else "")
            permission = PermissionRow("^$", write, "^$", user=self.name, vhost=self.target_vhost)
        administration.set_permission(permission)

    def uris(self) -> tuple[str, ...]:
        """Return the shovels' URIs for the remote cluster, including the password."""
        vhost = quote(self.source_vhost if self.runs_in_destination else self.target_vhost, safe="")
        return tuple(
            address.replace("://", f"://{self.name}:{self._password}@", 1) + f"/{vhost}"
            for address in self.addresses()
        )

    @property
    def _password(self) -> str:
        """Derive the password, so that a process that resumes the move gets the same one without storing it."""
        return salted_hmac(_PASSWORD_SALT, self.name, algorithm="sha256").hexdigest()

    def connected(self) -> frozenset[str]:
        """Return the names of the shovels that are connected at both ends."""
        return self.shovel_cluster.shovels().connected(self.shovel_vhost)

    def caught_up(self) -> frozenset[str]:
        """Return the names of the shovels that have copied their whole stream, which is idle for some seconds."""
        return self.shovel_cluster.shovels().caught_up(self.shovel_vhost)

    def describe_connection_failure(self) -> str:
        """Return the possible causes and the consequences of a shovel that does not stay connected."""
        failure = _(
            "The shovel could not connect, or stay connected, for %(time)d s. The nodes that run it must be "
            "able to reach %(addresses)s, and no message may exceed the destination's max message size (16 "
            "MiB in RabbitMQ 4). Check the node logs for the cause."
        ) % {"time": CONNECT_TIMEOUT_S, "addresses": ", ".join(self.addresses())}
        conversion = _(
            "The source queue may also hold an AMQP 1.0 message that RabbitMQ cannot convert to AMQP 0-9-1, such "
            "as one with a UUID application property. Consume it with an AMQP 1.0 client."
        )
        consequences = _(
            "The destination may hold duplicates of messages that are still in the source queue. Each attempt "
            "counts toward the source's delivery limit, so fix the cause before you run the move again."
        )
        causes = (failure,) if self.source.client_publisher() is None else (failure, conversion)
        return join_texts(" ", (*causes, consequences))

    def started(self) -> frozenset[str]:
        """Return the names of this move's shovels, whether or not they are connected."""
        names = self.shovel_cluster.shovels().started(self.shovel_vhost)
        return frozenset(name for name in names if name.startswith(self.name))

    def close(self) -> None:
        """Delete the temporary shovels and user. Raises ``ClusterError`` listing any that remain."""
        cleanups: tuple[tuple[str, Callable[[], None]], ...] = (
            (_("the shovel"), self.stop_shovels),
            (_("the user"), lambda: self._remote_cluster.administration().delete_user(self.name)),
        )
        leftovers = []
        error_type = RequestRejected
        for resource, remove in cleanups:
            try:
                remove()
            except NotFound:
                continue
            except ClusterError as error:
                leftovers.append(join_texts(": ", (resource, str(error))))
                error_type = TemporarilyUnavailable if isinstance(error, RETRYABLE_ERRORS) else error_type
        if leftovers:
            raise error_type(
                _("could not delete these temporary resources of the move, named %(name)s: %(left)s")
                % {"name": self.name, "left": join_texts("; ", leftovers)}
            )

    def stop_shovels(self, keep: Collection[str] = ()) -> None:
        for name in self.started().difference(keep):
            with suppress(NotFound):
                self.shovel_cluster.shovels().stop(self.shovel_vhost, name)


def rules_for(mode: Mode) -> Rules:
    """Return the controller's rules for shovels between two clusters."""
    return Rules(
        mode,
        idle_period_s=IDLE_PERIOD_S,
        blocked_timeout_s=BLOCKED_TIMEOUT_S,
        connect_timeout_s=CONNECT_TIMEOUT_S,
    )


class QueueShovel:
    """The shovel of one queue. In the embedded cluster, its messages arrive with their exchange and routing key.

    Any other destination needs an exchange that is bound only to the queue, which preserves the routing keys. It is
    auto-deleted with the queue. Publishing then fails and the shovel requeues its messages. Otherwise RabbitMQ
    would confirm and drop them as unroutable. The exchange outlives the move, because the messages name it, and
    frameworks publish a retry to the exchange that delivered the message.
    """

    def __init__(self, link: ShovelBridge, queue: str, suffix: str = "", target_queue: str = "") -> None:
        self._link = link
        self.queue = queue
        self._target_queue = target_queue or queue
        self.name = link.name + suffix

    def open(self, action: Start) -> None:
        """Start the shovel. The destination must exist, and a stream needs ``ShovelBridge.copies_streams``."""
        route = replace(
            self._prepare_route(),
            max_messages=action.max_messages,
            reconnect_delay_s=action.reconnect_delay_s,
            is_stream=action.queue.is_stream,
            includes_scheduled=action.includes_scheduled,
        )
        self._link.shovel_cluster.shovels().start(self._link.shovel_vhost, self.name, route)

    def _prepare_route(self) -> ShovelRoute:
        """Return the shovel's route, and declare its exchange if it needs one."""
        link = self._link
        topology = self._link.target.topology()
        exchange = "" if link.keeps_routes and link.runs_in_destination else self.name
        if exchange:
            topology.declare_exchange(Exchange(link.target_vhost, exchange, "fanout", auto_delete=True))
            self._bind_exchange()
        source, target = (link.uris(), ()) if link.runs_in_destination else ((), link.uris())
        return ShovelRoute(
            self.queue, exchange, source, target, target_queue=self._target_queue if link.keeps_routes else ""
        )

    def _bind_exchange(self) -> None:
        target = self._link.target
        vhost = self._link.target_vhost
        queue = self._target_queue
        if queue == self.queue:
            target.topology().bind(Binding(vhost, self.name, ResourceKind.QUEUE, queue))
            return
        # The source stands in for a queue that may be exclusive. RabbitMQ lets only an import bind such a queue.
        row = {"vhost": vhost, "source": self.name, "destination": queue, "destination_type": "queue"}
        binding = row | {"routing_key": "", "arguments": {}}
        for omission in target.content().import_definitions({"bindings": [binding]}):
            raise RequestRejected(omission.reason)

    def close(self) -> None:
        """Stop the shovel. Its exchange is deleted with the destination queue."""
        with suppress(NotFound):
            self._link.shovel_cluster.shovels().stop(self._link.shovel_vhost, self.name)


def move_unsupported_reason(row: models.Cluster) -> str | None:
    """Return why no queue of this cluster can be moved, or None. Does not contact any cluster."""
    others = row.other_operable_clusters()
    if not others:
        return _(
            "This console manages no other cluster. An administrator can add one under Settings, Clusters."
        )
    refusals = [unsupported_reason(candidate.adapter(), "shovel") for candidate in (*others, row)]
    return refusals[0] if all(refusals) else None


def choose_shovel_cluster(row: models.Cluster, other: models.Cluster) -> models.Cluster:
    """Return the cluster that runs the shovel, or raise ``RequestRejected``.

    The embedded cluster is preferred, because it keeps the messages' exchanges, and then the destination. The
    embedded cluster comes last if the console may not create its shovel's temporary user in the other cluster.
    """
    for candidate, remote in ((other, row), (row, other)):
        if candidate.adapter().shovels().keeps_routes:
            with suppress(RequestRejected):  # Only an administrator may list the users.
                remote.adapter().administration().users()
                return candidate
    refusals = []
    for candidate in sorted(
        (other, row), key=lambda candidate: candidate.kind == models.Cluster.Kind.EMBEDDED
    ):
        try:
            candidate.adapter().shovels().check()
        except RequestRejected as error:
            refusals.append(error)
        else:
            return candidate
    raise refusals[0]


class _MovedResource(StoredModel):
    """The part of a move's parameters that names its source. A move of a virtual host has no ``name``."""

    vhost: str
    name: str | None = None


def conflicting_move(row: models.Cluster, vhost: str, name: str | None = None) -> str | None:
    """Return a refusal if an open operation is moving the queue or virtual host, or None."""
    for operation in row.operations.filter(kind__startswith="move-", state__in=models.Operation.OPEN_STATES):
        moved = _MovedResource.load(operation.params)
        if moved.vhost == vhost and (not name or moved.name in (None, name)):
            values = {"target": operation.target, "cluster": row.name, "number": operation.pk}
            return _("%(target)s is already being moved from %(cluster)s by operation %(number)s.") % values
    return None
