"""Close connection: a client is thrown out, and told why."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

from brokers import models
from brokers.adapters.base import Cluster
from brokers.adapters.clients import Client
from brokers.operations.base import WRITES_CLUSTER, Kind, Plan, Report
from brokers.operations.parameters import TEXT, optional, takes
from brokers.shared.translatable import gettext as _
from brokers.shared.translatable import gettext_lazy, ngettext


class CloseConnection(Kind):
    """Parameters: connection (its id), reason (what the client is told)."""

    name: ClassVar[str] = "close-connection"
    title = gettext_lazy("Close connection")
    access = WRITES_CLUSTER
    parameters = takes(connection=TEXT, reason=optional(TEXT, ""))
    done_to = "{connection}"
    irreversible = True
    needs = "close_connection"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        client = cluster.clients().client(params["connection"])
        of = client.connection
        given = {**params, "name": of.name, "peer": of.peer, "user": of.user, "node": of.node}
        return Plan(
            tuple(_lines(client)), tuple(_warnings(client)), {"connection": params["connection"]}, given
        )

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        reason = params["reason"] or _("closed by an operator")
        cluster.clients().close(params["connection"], reason)
        return {"name": params["name"], "peer": params["peer"]}

    def summary(self, result: Mapping[str, Any]) -> str:
        return _("The connection of %(name)s from %(peer)s is closed.") % {
            "name": result["name"] or _("a client without a name"),
            "peer": result["peer"],
        }


def _lines(client: Client) -> Iterator[str]:
    of = client.connection
    yield _("The connection of %(name)s from %(peer)s (user %(user)s, on %(node)s) is closed.") % {
        "name": of.name or _("a client without a name"),
        "peer": of.peer,
        "user": of.user,
        "node": of.node,
    }
    yield _("The client is told 320 CONNECTION_FORCED and the reason below.")
    if client.consumers:
        queues = sorted({row.queue for row in client.consumers})
        shown = ", ".join(queues[:4]) + (" …" if len(queues) > 4 else "")
        yield ngettext(
            "Its %(count)s consumer is gone with it: %(queues)s.",
            "Its %(count)s consumers are gone with it: %(queues)s.",
            len(client.consumers),
        ) % {"count": f"{len(client.consumers):,}", "queues": shown}
    held = sum(row.unacked or 0 for row in client.channels)
    if held:
        yield ngettext(
            "The %(count)s message it holds goes back to its queue, and is delivered again.",
            "The %(count)s messages it holds go back to their queues, and are delivered again.",
            held,
        ) % {"count": f"{held:,}"}


def _warnings(client: Client) -> Iterator[str]:
    unconfirmed = sum(row.unconfirmed or 0 for row in client.channels)
    if unconfirmed:
        yield ngettext(
            "%(count)s message is not confirmed yet: its publisher does not learn what became of it.",
            "%(count)s messages are not confirmed yet: their publisher does not learn what became of them.",
            unconfirmed,
        ) % {"count": f"{unconfirmed:,}"}
    yield _("Most programs connect again at once. To keep one out, take its user's permissions away first.")
