"""Who leads a queue: another replica, on purpose and without loss; or the nodes evenly."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from statistics import median
from typing import Any, ClassVar, Final

from brokers import models
from brokers.adapters.base import Cluster, ClusterError, NotNow, Queue, Replica
from brokers.adapters.nodes import Balance
from brokers.operations.base import (
    QUEUE,
    WRITES_CLUSTER,
    WRITES_QUEUES,
    Impossible,
    Job,
    Kind,
    LongKind,
    Params,
    Plan,
    QueueKind,
    Report,
    Step,
    refuse,
)
from brokers.operations.membership import catching_up
from brokers.operations.parameters import TEXT, TRUTH, optional, takes
from brokers.operations.placement import LOOK, Copies, Patience, candidates_of, replica_on, stays_led
from brokers.shared.translatable import gettext as _
from brokers.shared.translatable import gettext_lazy, gettext_noop, ngettext
from brokers.templatetags.mq import millis, size

FAR_BEHIND: Final = 10_000
"""A replica this many entries behind makes the queue wait noticeably while it catches up."""
LEAVING: Final = 25
"""Looks after which a copy that was given up is listed no more: RabbitMQ makes its lists every five seconds."""


class FailoverByCopies(QueueKind, LongKind):
    """What ``Failover`` plans and a worker does. Parameters: vhost, name, leader (the node that led it then).

    What is to be done next is seen from the queue as it is, so that any process can go on with it; whoever ends it
    early gives the copy back first.
    """

    name: ClassVar[str] = "failover-by-copies"
    title = gettext_lazy("Failover")
    access = WRITES_QUEUES
    said = gettext_noop("%(to)s leads now, after %(from)s, which has its copy back.")
    unit: ClassVar[str] = ""
    goes_on = True  # a copy that was taken away stays away until somebody gives it back

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        queue = cluster.queue(params["vhost"], params["name"])
        refusals = cluster.refusals_of(queue)
        basis = {"leader": queue.leader, "replicas": [replica.node for replica in queue.replicas]}
        given = {"vhost": queue.vhost, "name": queue.name, "leader": queue.leader}
        refuse(refusals.get("change_replicas") or unsafe(queue))
        if params.get("target"):
            why = _("Here nobody can choose the new leader: leave the node out. %s.")
            raise Impossible(why % refusals.get("transfer_leadership", ""))
        return Plan(tuple(_lines(queue)), tuple(_warnings(queue)), basis, given)

    def steps(self, cluster: Cluster, job: Job) -> Generator[Step, None, dict[str, Any]]:
        key, before = (job.params["vhost"], job.params["name"]), job.params["leader"]
        leader, note = job.cursor.get("to", ""), _("%s gives its copy up") % before
        if not job.cursor:  # written down before anything is done
            yield Step({"to": ""}, 0, 2, note=note)
        _settle(cluster, job)
        patience, asked = Patience(_("no other replica comes to lead the queue")), False
        while not leader:
            queue = cluster.queue(*key)
            # A copy on its way out is a follower for a moment, and would be taken for one that is back.
            leaving = asked and replica_on(queue, before) is not None
            if queue.leader not in (None, before) and not leaving:
                leader = queue.leader
                break
            if queue.leader == before and not asked:
                refuse(unsafe(queue))
                cluster.node_control().remove_replica(key, before)
                asked = True
            patience.saw(queue.leader)
            yield Step({"to": ""}, 0, 2, note=note)
            time.sleep(LOOK)
        copies, patience = Copies(cluster, [key]), Patience(_("the copy on %s does not come nearer") % before)
        while not copies.votes(key, before):
            try:
                copies.add(key, before)
            except ClusterError as error:
                raise NotNow(
                    _("%(node)s can't get its copy back: %(why)s") % {"node": before, "why": error}
                ) from error
            behind = copies.behind(key, before)
            patience.saw(behind)
            yield Step({"to": leader}, 1, 2, note=catching_up(before, behind))
            time.sleep(LOOK)
            copies.look()
        return {"from": before, "to": leader}

    def halt(self, cluster: Cluster, job: Job) -> None:
        node = job.params["leader"]
        if not job.cursor:
            return
        key = (job.params["vhost"], job.params["name"])
        try:
            _settle(cluster, job)
            Copies(cluster, [key]).add(key, node)
        except ClusterError as error:
            raise NotNow(
                _(
                    "the queue has no copy on %s any more. Once that node runs, give it one: on the queue's page "
                    "by More, Replicas"
                )
                % node
            ) from error


def _settle(cluster: Cluster, job: Job) -> None:
    """Wait until the old leader's copy is gone or sure to stay, where a former go may just have had it given up."""
    if job.cursor.get("to") != "":
        return
    key = (job.params["vhost"], job.params["name"])
    for _look in range(LEAVING):
        if Copies(cluster, [key]).on(key, job.params["leader"]) is None:
            return
        time.sleep(LOOK)


def unsafe(queue: Queue) -> str:
    """Why the leader's copy can't be taken away now; empty when it can."""
    if queue.leader is None:
        return _("The queue has no leader now, so there is nothing to hand over. It elects one by itself.")
    left = [replica for replica in queue.replicas if replica.role == "follower"]
    if len(left) < 2 or 2 * len(left) < len(queue.replicas):
        return _(
            "For a fail-over the leader gives its copy up for a while, which takes three running copies and a "
            "majority without it. This queue has %(running)s of %(all)s."
        ) % {"running": len(left) + 1, "all": len(queue.replicas)}
    if behind := [replica for replica in left if (replica.lag or 0) >= FAR_BEHIND]:
        return _(
            "%(node)s is %(lag)s entries behind. Without the leader's copy the queue would stand still until it "
            "has caught up. Try again then."
        ) % {"node": behind[0].node, "lag": f"{behind[0].lag:,}"}
    return ""


def _lines(queue: Queue) -> Iterator[str]:
    words = {"node": queue.leader, "size": size(queue.bytes)}
    yield (
        _(
            "%(node)s, which leads the queue, gives its copy up. The others elect a leader; nobody can choose it."
        )
        % words
    )
    yield (
        _("Then %(node)s gets its copy back (%(size)s of messages at the moment), while traffic goes on.")
        % words
    )
    yield _("For a moment the queue confirms and delivers nothing: usually less than a second.")
    yield _("Clients stay connected, whichever node they use.")
    yield _("No confirmed message is lost.")
    yield _(
        "To choose the new leader, and keep all copies, let this console run the cluster's own commands (Settings, "
        "Clusters)."
    )


def _warnings(queue: Queue) -> Iterator[str]:
    yield _("The queue has one copy fewer until %s has its own back.") % queue.leader
    if len(queue.replicas) == 3:
        yield _("Two replicas survive no failure without standing still: both are needed for a majority.")


class Failover(QueueKind):
    """Transfers a queue's leadership. Parameters: vhost, name, target (a node's name, or None to choose).

    Where a leader can't be handed over, a worker does it by ``FailoverByCopies``.
    """

    name: ClassVar[str] = "failover"
    title = gettext_lazy("Failover")
    access = WRITES_QUEUES
    parameters = takes(**QUEUE, target=optional(TEXT))

    def at_scale(self, params: Params) -> Kind:
        return FailoverByCopies() if "leader" in params else self

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        queue = cluster.queue(params["vhost"], params["name"])
        basis = {"leader": queue.leader, "term": queue.term}
        candidates = candidates_of(queue)
        refusals = cluster.refusals_of(queue)
        refuse(refusals.get("fail_over") or stays_led(queue))
        if "transfer_leadership" in refusals:
            return FailoverByCopies().plan(row, cluster, params)
        wanted = params.get("target")
        target = next((replica for replica in candidates if replica.node == wanted), None)
        if wanted and target is None:
            names = ", ".join(replica.node for replica in candidates)
            raise Impossible(
                _("%(node)s has no running follower of this queue; choose one of: %(names)s.")
                % {"node": wanted, "names": names}
            )
        target = target or candidates[0]
        words = {"source": queue.leader, "target": target.node, "distance": _distance(target)}
        moves = _("Leadership moves from %(source)s to %(target)s, which %(distance)s.")
        if _restarts(row, queue):
            moves = _(
                "RabbitMQ restarts the stream for %(target)s to lead it. While many messages come in, another "
                "replica may have more of them and lead it, also %(source)s again."
            )
        lines = [
            moves % words,
            _pause(row),
            _clients(row, queue),
            _("No confirmed message is lost: all replicas keep what they have."),
        ]
        warnings = []
        if (target.lag or 0) >= FAR_BEHIND:
            warnings.append(
                _(
                    "%(node)s is %(lag)s entries behind. It has to catch up first; publishers wait for their "
                    "confirms until then."
                )
                % {"node": target.node, "lag": f"{target.lag:,}"}
            )
        if down := [replica.node for replica in queue.replicas if replica.role == "down"]:
            warnings.append(_("%s is down: the queue has no replica to spare.") % ", ".join(down))
        return Plan(tuple(lines), tuple(warnings), basis, {**params, "target": target.node})

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        report(10, _("handing leadership to %s") % params["target"])
        transfer = cluster.transfer_leadership(params["vhost"], params["name"], params["target"])
        return {
            "from": transfer.source,
            "to": transfer.target,
            "unavailable_ms": transfer.unavailable_ms,
            "term": transfer.term,
        }

    def summary(self, result: Mapping[str, Any]) -> str:
        words = {"node": result["to"], "before": result["from"] or _("nobody")}
        if result["unavailable_ms"] is None:
            return _("%(node)s leads now, after %(before)s.") % words
        words["time"] = millis(result["unavailable_ms"])
        return _("%(node)s leads now, after %(before)s. The queue was unavailable for %(time)s.") % words


def _distance(replica: Replica) -> str:
    if replica.lag is None:
        return _("does not tell how far it is")
    if replica.lag == 0:
        return _("has everything already")
    return ngettext(
        "is %(count)s entry behind and catches up first",
        "is %(count)s entries behind and catches up first",
        replica.lag,
    ) % {"count": f"{replica.lag:,}"}


def _pause(row: models.Cluster) -> str:
    done = models.Operation.objects.filter(
        cluster=row, kind=Failover.name, state=models.Operation.State.DONE
    ).order_by("-created")
    known = [op.result["unavailable_ms"] for op in done[:10] if op.result.get("unavailable_ms") is not None]
    if not known and row.kind == models.Cluster.Kind.RABBITMQ:
        return _("For a moment the queue confirms and delivers nothing: usually less than a second.")
    if not known:
        return _("For a moment the queue confirms and delivers nothing: usually less than 100 ms.")
    if len(known) == 1:
        return _("For a moment the queue confirms and delivers nothing: %s the last time.") % millis(known[0])
    return _(
        "For a moment the queue confirms and delivers nothing: the last %(count)s fail-overs of this cluster took "
        "%(median)s (median) and %(most)s at most."
    ) % {"count": len(known), "median": millis(median(known)), "most": millis(max(known))}


def _restarts(row: models.Cluster, queue: Queue) -> bool:
    """Whether that is the only way to another leader."""
    return queue.type == "stream" and row.kind == models.Cluster.Kind.RABBITMQ


def _clients(row: models.Cluster, queue: Queue) -> str:
    stay = _("Clients stay connected, whichever node they use.")
    if _restarts(row, queue):
        more = _("Those that speak RabbitMQ's stream protocol look for the new leader by themselves.")
        return stay + " " + more
    if not queue.unacked:
        return stay
    return stay + " " + _("Consumers keep their unacknowledged messages (%s).") % f"{queue.unacked:,}"


AT_ONCE: Final = 20
IDLE: Final = 25
"""Rounds in which nothing could be moved, after which the rest is left."""


class Rebalance(LongKind):
    """No parameters."""

    name: ClassVar[str] = "rebalance"
    title = gettext_lazy("Rebalance")
    access = WRITES_CLUSTER
    needs = "rebalance"
    parameters = takes()
    unit: ClassVar[str] = "leaderships"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        balance = cluster.node_control().balance()
        if balance.even:
            raise Impossible(_("Leaderships are spread evenly: there is nothing to move."))
        count = len(balance.moves)
        lines = [
            ngettext("%(count)s leadership moves.", "%(count)s leaderships move.", count)
            % {"count": f"{count:,}"},
            _distribution(balance),
            _(
                "Each of these queues confirms and delivers nothing for a moment, usually less than 100 ms. "
                "Clients stay connected and get no error; no message is lost."
            ),
            _("It can be paused and cancelled; what has moved then stays where it is."),
        ]
        return Plan(tuple(lines))

    def steps(self, cluster: Cluster, job: Job) -> Generator[Step, None, dict[str, Any]]:
        nodes, moved, idle = cluster.node_control(), int(job.cursor.get("moved", 0)), 0
        while True:
            left = len(nodes.balance().moves)
            if not left or idle >= IDLE:
                return {"moved": moved, "left": left}
            made = len(nodes.rebalance(job.batch(AT_ONCE)))
            moved += made
            idle = 0 if made else idle + 1
            note = _("%(moved)s moved, %(left)s to go") % {
                "moved": f"{moved:,}",
                "left": f"{max(0, left - made):,}",
            }
            yield Step({"moved": moved}, moved, moved + max(0, left - made), made, note)
            # Others hear of a new leader with its next heartbeat.
            time.sleep(LOOK)

    def so_far(self, cursor: Mapping[str, Any]) -> dict[str, Any]:
        return {"moved": cursor.get("moved", 0), "left": None}

    def summary(self, result: Mapping[str, Any]) -> str:
        moved = int(result["moved"])
        text = ngettext("%(count)s leadership moved.", "%(count)s leaderships moved.", moved) % {
            "count": f"{moved:,}"
        }
        if left := result["left"]:
            text += " " + ngettext(
                "%(count)s could not be moved: the replica that would lead is not up to date.",
                "%(count)s could not be moved: the replicas that would lead are not up to date.",
                left,
            ) % {"count": f"{left:,}"}
        return text


class AutomaticBalance(Kind):
    """Whether leaderships are spread again by themselves. Parameters: on."""

    name: ClassVar[str] = "automatic-balance"
    title = gettext_lazy("Automatic balance")
    access = WRITES_CLUSTER
    needs = "automatic_balance"
    parameters = takes(on=TRUTH)

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        on = bool(params["on"])
        if cluster.node_control().balance().automatic == on:
            why = _("It is switched on already.") if on else _("It is switched off already.")
            raise Impossible(why)
        lines = (
            [
                _(
                    "Leaderships are spread again by themselves, a few at a time, once a node is back and up "
                    "to date."
                ),
                _("That moves queues without anybody asking; clients get no error from it."),
            ]
            if on
            else [
                _("Leaderships stay where they are, also after a node has been away and is back."),
                _("Rebalance spreads them when you ask for it."),
            ]
        )
        return Plan(tuple(lines), (), {"on": on}, {"on": on})

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        cluster.node_control().set_automatic_balance(params["on"])
        return {"on": params["on"]}

    def summary(self, result: Mapping[str, Any]) -> str:
        return (
            _("Leaderships spread by themselves.") if result["on"] else _("Leaderships stay where they are.")
        )


def _distribution(balance: Balance) -> str:
    after = Counter(balance.leaders)
    for move in balance.moves:
        after[move.source] -= 1
        after[move.target] += 1
    parts = [
        f"{node} {balance.leaders.get(node, 0):,} → {after[node]:,}"
        for node in sorted(after)
        if after[node] != balance.leaders.get(node, 0)
    ]
    return _("Queues led: %s.") % ", ".join(parts)
