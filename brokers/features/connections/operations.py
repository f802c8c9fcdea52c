"""The operation that force-closes a client connection."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.clients import Client, Connection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.listing import ALL, all_rows
from brokers.adapters.statistics import total
from brokers.domain.effects import Effect
from brokers.framework.operations.base import WRITES_CLUSTER, OperationType, Plan, Report
from brokers.framework.operations.parameters import Internal, Name, Parameters
from brokers.framework.operations.results import Result
from brokers.framework.operations.side_effects import disconnection_effects
from brokers.text.translatable import format_plural, gettext_lazy
from brokers.text.translatable import gettext as _

CLOSE_TIMEOUT_S: Final = 40.0
"""RabbitMQ lists an AMQP 1.0 connection as running for up to 30 s if the client does not answer the close frame."""


def open_connections(cluster: Cluster, user: str) -> list[Connection]:
    """Return the connections of ``user``, except those that the broker is closing."""
    connections = all_rows(cluster.clients().connections, replace(ALL, user=user))
    return [connection for connection in connections if connection.state != "closing"]


def still_open_problems(cluster: Cluster, user: str, ids: Collection[str]) -> Iterator[str]:
    """Yield an error for each connection in ``ids`` that is still open. A client that reconnects gets a new ID."""
    closed_ids = set(ids)
    for connection in open_connections(cluster, user) if closed_ids else ():
        if connection.id in closed_ids:
            yield _("The connection from %s is still open.") % connection.peer


class CloseConnectionParameters(Parameters):
    connection: Name = Field(description="ID of the connection.")
    reason: Name = Field(default="", description="Reason that is sent to the client.")
    name: Internal[str] = Field(default="", description="Client-provided name of the connection.")
    peer: Internal[str] = Field(default="", description="Address of the client.")
    user: Internal[str] = Field(default="", description="Broker user of the connection.")
    node: Internal[str] = Field(default="", description="Node that the client is connected to.")


class CloseConnectionResult(Result):
    name: str
    peer: str


class CloseConnection(OperationType[CloseConnectionParameters, CloseConnectionResult]):
    """Closes a connection and sends the reason to the client."""

    name: ClassVar[str] = "close-connection"
    title = gettext_lazy("Close connection")
    access = WRITES_CLUSTER
    parameter_model = CloseConnectionParameters
    result_model = CloseConnectionResult
    target_template = "{connection}"
    required_capability = "close_connection"
    verify_timeout_s = CLOSE_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: CloseConnectionParameters
    ) -> Plan[CloseConnectionParameters]:
        client = cluster.clients().client(params.connection)
        connection = client.connection
        resolved = params.replace(
            name=connection.name, peer=connection.peer, user=connection.user, node=connection.node
        )
        queues = [queue for queue in cluster.status().queues if queue.vhost == connection.vhost]
        effects = [
            Effect("interrupt", "connection", connection.vhost, params.connection),
            *disconnection_effects(queues, connection.node),
        ]
        return Plan(
            tuple(_plan_lines(client)),
            tuple(_plan_warnings(client)),
            {"connection": params.connection},
            resolved,
            effects=effects,
        )

    def run(
        self, cluster: Cluster, params: CloseConnectionParameters, report: Report
    ) -> CloseConnectionResult:
        reason = params.reason or _("closed by an operator")
        cluster.clients().close(params.connection, reason)
        return CloseConnectionResult(name=params.name, peer=params.peer)

    def verify_result(
        self, cluster: Cluster, params: CloseConnectionParameters, result: CloseConnectionResult
    ) -> Iterable[str]:
        return still_open_problems(cluster, params.user, [params.connection])

    def summary(self, result: CloseConnectionResult) -> str:
        return _("Closed the connection of %(name)s from %(peer)s.") % {
            "name": result.name or _("an unnamed client"),
            "peer": result.peer,
        }


def _plan_lines(client: Client) -> Iterator[str]:
    connection = client.connection
    yield _("The connection of %(name)s from %(peer)s (user %(user)s, on %(node)s) will be closed.") % {
        "name": connection.name or _("an unnamed client"),
        "peer": connection.peer,
        "user": connection.user,
        "node": connection.node,
    }
    yield _("The client will receive 320 CONNECTION_FORCED with the reason below.")
    if client.consumers:
        queues = sorted({row.queue for row in client.consumers})
        queue_names = ", ".join(queues[:4]) + (" …" if len(queues) > 4 else "")
        yield format_plural(
            "%(count)s consumer of %(queues)s will be canceled.",
            "%(count)s consumers of %(queues)s will be canceled.",
            len(client.consumers),
            queues=queue_names,
        )
    unacked = total(row.unacked for row in client.channels)
    if unacked is None:
        yield _("Any unacked messages will be requeued and redelivered.")
    elif unacked:
        yield format_plural(
            "%(count)s unacked message will be requeued and redelivered.",
            "%(count)s unacked messages will be requeued and redelivered.",
            unacked,
        )


def _plan_warnings(client: Client) -> Iterator[str]:
    unconfirmed = total(row.unconfirmed for row in client.channels)
    if unconfirmed is None:
        yield _("The publisher will not receive any outstanding confirms.")
    elif unconfirmed:
        yield format_plural(
            "%(count)s message is unconfirmed. The publisher will not receive a confirm for it.",
            "%(count)s messages are unconfirmed. The publisher will not receive confirms for them.",
            unconfirmed,
        )
    yield _("Any exclusive queues of the connection will be deleted, including their unacked messages.")
    yield _("Most clients reconnect immediately. To prevent this, clear the user's permissions first.")
