"""Move to another cluster: RabbitMQ's shovels empty queues into their namesakes there until nobody uses them."""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final

from brokers import models
from brokers.adapters.base import Cluster, NotFound, NotNow, Queue, Refused
from brokers.adapters.content import Definitions
from brokers.adapters.listing import ALL
from brokers.adapters.rabbitmq.policies import FOREIGN
from brokers.adapters.shovels import PREFIX, lasting
from brokers.adapters.topology import RESERVED_PREFIX, Binding, Topology
from brokers.backups.difference import Names, difference, listed
from brokers.operations import counted
from brokers.operations.base import (
    ADMINISTERS_CLUSTER,
    QUEUE,
    Impossible,
    Job,
    LongKind,
    Params,
    Plan,
    QueueKind,
    Step,
    refuse,
)
from brokers.operations.move_plan import (
    Arrival,
    Users,
    delivery_limit,
    newly_limited,
    refusal,
    takes_about,
    type_of,
    would_lose,
)
from brokers.operations.move_way import (
    APART,
    DELETED,
    QUIET,
    TYPES,
    MoveProgress,
    Passage,
    Way,
    carrier,
    outage,
    rest,
    under_way,
)
from brokers.operations.parameters import TEXT, optional, takes
from brokers.operations.placement import some
from brokers.shared.authorization import CLUSTER, SELECTED_QUEUES, Access, Resource
from brokers.shared.naming import queue_name
from brokers.shared.translatable import gettext as _
from brokers.shared.translatable import gettext_lazy, gettext_noop, joined, ngettext


class MoveQueue(QueueKind, LongKind):
    """Parameters: vhost, name; to_cluster (its slug), to_vhost, type (in RabbitMQ).

    A plan adds ``move``, which names all that is made for as long as it lasts, and ``inward``: whether the shovel
    runs where the queue goes to.
    """

    name: ClassVar[str] = "move-queue"
    title = gettext_lazy("Move to another cluster")
    access = Access(reads=(SELECTED_QUEUES,), writes=(CLUSTER,))
    said = gettext_noop(
        "%(to)s is in %(cluster)s now. Nobody uses the old queue any more, and nothing is in it."
    )
    parameters = takes(
        **QUEUE,
        to_cluster=TEXT,
        to_vhost=optional(TEXT),
        type=optional({"type": "string", "enum": ["", *TYPES, None]}, ""),
    )
    unit = ""
    goes_on = True

    def extra_access(self, row: models.Cluster, params: Params) -> Iterator[Access]:
        # The move creates the queue's bindings and dead-letter settings in the target, as ``Bind`` would.
        target = (Resource(cluster=params["to_cluster"]),)
        yield Access(reads=target, writes=target)

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        fixed = {
            **params,
            "to_vhost": params.get("to_vhost") or params["vhost"],
            "type": params.get("type") or "",
            "move": params.get("move") or secrets.token_hex(6),
        }
        other = next((one for one in row.others() if one.slug == params["to_cluster"]), None)
        if other is None:
            raise Impossible(_("There is no other cluster %s.") % params["to_cluster"])
        there = other.adapter()
        queue = cluster.queue(params["vhost"], params["name"])
        refuse(refusal(queue))
        refuse(under_way(row, queue.vhost, queue.name) or under_way(other, fixed["to_vhost"], queue.name))
        fixed["inward"] = carrier(row, other) is other
        if fixed["to_vhost"] not in [vhost.name for vhost in there.administration().vhosts()]:
            why = _("%(cluster)s has no virtual host %(vhost)s. Make it first.")
            raise Impossible(why % {"cluster": other.name, "vhost": fixed["to_vhost"]})
        arrival = Arrival.of(queue, cluster.topology(), there, fixed["to_vhost"], fixed["type"])
        passage = Passage(cluster, other, fixed)
        if arrival.existing is not None or "x-overflow" in arrival.arguments:  # policies stay behind
            refuse(_unsafe(passage, queue, arrival.existing))
        words = {
            "messages": counted.messages(queue.messages or 0),
            "time": takes_about(queue.messages or 0),
            "carrier": other.name if fixed["inward"] else row.name,
            "other": row.name if fixed["inward"] else other.name,
            "addresses": ", ".join(passage.addresses()),
            "cluster": other.name,
        }
        lines = [
            *arrival.lines(other.name),
            _("%(messages)s move there in their order, in about %(time)s; so does what still comes.") % words,
            _(
                "A shovel in %(carrier)s does it. It reaches %(other)s at %(addresses)s, as a user that is made "
                "for this and may use nothing else."
            )
            % words,
            *(_("The queue is %s.") % one for one in Users.of([queue], cluster).words()),
            _(
                "Point consumers to %(cluster)s first, and publishers once nothing is left here: so the order is "
                "kept. It is over when the old queue is empty and nobody has used it for %(quiet)d s."
            )
            % {**words, "quiet": QUIET},
            _("The old queue stays, empty. The way back is the same, from there."),
        ]
        basis = {"queue": sorted(arrival.arguments), "there": arrival.existing is not None}
        warnings = tuple(arrival.warnings(queue, there.topology()))
        return Plan(tuple(lines), warnings, basis, fixed)

    def steps(self, cluster: Cluster, job: Job) -> Generator[Step, None, dict[str, Any]]:
        name, passage = job.params["name"], Passage.of(cluster, job.params)
        way, progress = Way(passage, name), MoveProgress(job.cursor)
        if not progress.over and not passage.is_open():
            queue = cluster.queue(passage.origin, name)
            topology = cluster.topology()
            arrival = Arrival.of(queue, topology, passage.target, passage.end, job.params["type"])
            arrival.make(passage.target.topology())
            passage.open()
            way.open()
        while not progress.over:
            began = time.monotonic()
            yield _look(passage, way, progress)
            rest(began)
        passage.close()
        return {"to": queue_name(passage.end, name), "cluster": passage.there}

    def halt(self, cluster: Cluster, job: Job) -> None:
        Passage.of(cluster, job.params).close()

    def so_far(self, cursor: Mapping[str, Any]) -> dict[str, Any]:
        return {"left": cursor.get("left")}


def _unsafe(passage: Passage, queue: Queue, existing: Queue | None) -> str:
    """What ``Way.open`` will refuse, as far as can be told before: a new queue will be like the old one."""
    end, new = (passage.source, queue) if existing is None else (passage.target, existing)
    if new.max_length is None and new.max_bytes is None:
        return ""
    return would_lose(delivery_limit(passage.source.topology(), queue.key), end.topology(), new.key)


def _look(passage: Passage, way: Way, progress: MoveProgress) -> Step:
    """How far it is now. Raises ``Refused`` when it leads to nothing."""
    try:
        passage.target.queue(passage.end, way.queue)
    except NotFound as error:
        raise Refused(_(DELETED)) from error
    connected = way.name in passage.connected()
    try:
        queue = passage.source.queue(passage.origin, way.queue)
    except NotFound:  # somebody has deleted it: nothing is left to move
        progress.over = True
        return progress.step()
    if queue.messages is None:
        raise NotNow(_("nobody tells what is left in the old queue: its node does not run"))
    refuse(way.danger())
    users = Users.of([queue], passage.source, way.name)
    if progress.saw(queue.messages, queue.counts.get("published"), users, connected=connected):
        raise Refused(passage.unconnected())
    return progress.step()


MOST: Final = 1000
"""Queues that are moved at a time: each has a shovel of its own."""
TURN: Final = 1.0
"""Seconds after which is written down how many shovels there are."""
NAMED: Final = 50
"""Queues whose figures are kept with the operation."""
TAKEN: Final = frozenset({"operator_policy", "vhost-limits"})
"""Parameters that go along. Shovels and upstreams stay: twice they would do their work twice."""


class MoveVHost(LongKind):
    """Parameters: vhost, to_cluster (its slug), type (of its queues in RabbitMQ).

    A plan adds ``names``, those of the queues that move, and what ``Passage`` needs.
    """

    name: ClassVar[str] = "move-vhost"
    title = gettext_lazy("Move a virtual host to another cluster")
    access = ADMINISTERS_CLUSTER
    parameters = takes(
        vhost=TEXT, to_cluster=TEXT, type=optional({"type": "string", "enum": ["", *TYPES, None]}, "")
    )
    done_to = "{vhost}"
    unit = ""
    goes_on = True

    def extra_access(self, row: models.Cluster, params: Params) -> Iterator[Access]:
        yield Access(administers=(Resource(cluster=params["to_cluster"]),))

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        vhost = params["vhost"]
        fixed = {**params, "type": params.get("type") or "", "to_vhost": vhost, "move": secrets.token_hex(6)}
        other = next((one for one in row.others() if one.slug == params["to_cluster"]), None)
        if other is None:
            raise Impossible(_("There is no other cluster %s.") % params["to_cluster"])
        refuse(under_way(row, vhost) or under_way(other, vhost))
        if vhost not in [one.name for one in cluster.administration().vhosts()]:
            raise NotFound(_("There is no virtual host %s (any more).") % vhost)
        fixed["inward"] = carrier(row, other) is other
        passage = Passage(cluster, other, fixed)
        queues = _queues(cluster, vhost)
        moving = [queue for queue in queues if not refusal(queue)]
        if len(moving) > MOST:
            why = _(
                "It has %(count)s queues; %(most)s are moved at a time. Move the largest by themselves first."
            )
            raise Impossible(why % {"count": f"{len(moving):,}", "most": f"{MOST:,}"})
        fixed["names"] = sorted(queue.name for queue in moving)
        given = definitions_of(cluster, vhost, passage.target, fixed["type"])
        content = passage.target.content()
        present, fitting = content.definitions()[1], content.fitting(given)
        found, to_rabbitmq = difference(fitting, present), other.kind == models.Cluster.Kind.RABBITMQ
        messages = sum(queue.messages or 0 for queue in moving)
        words = {
            "cluster": other.name,
            "missing": listed(found.missing),
            "queues": counted.queues(len(moving)),
            "messages": counted.messages(messages),
            "time": takes_about(messages),
            "carrier": other.name if passage.inward else row.name,
            "other": row.name if passage.inward else other.name,
            "addresses": ", ".join(passage.addresses()),
            "quiet": QUIET,
        }
        lines = [
            _("Made in %(cluster)s first: %(missing)s.") % words
            if words["missing"]
            else _("All that is defined here is there already.") % words,
            _(
                "Then it moves %(queues)s there at once, with %(messages)s, in about %(time)s; also what still "
                "comes."
            )
            % words,
            _(
                "Shovels in %(carrier)s do it. They reach %(other)s at %(addresses)s, as a user that is made for "
                "this and may use nothing else."
            )
            % words,
            *(_("Now it is %s.") % one for one in Users.of(moving, cluster).words()),
            _(
                "Point consumers to %(cluster)s first, and publishers once nothing is left here: so the order is "
                "kept. It is over when the old queues are empty and nobody has used them for %(quiet)d s."
            )
            % words,
            _("All that is here stays, the queues empty. The way back is the same, from there."),
        ]
        warnings = [
            *_staying(passage, queues),
            *_differing(found.different, other.name),
            *(_untyped(moving, given, present) if to_rabbitmq else ()),
            *(_passed_over(moving, fitting) if to_rabbitmq else ()),
            *(_mirrored(moving, given, fitting) if not fixed["type"] else ()),
        ]
        return Plan(tuple(lines), tuple(warnings), {"queues": fixed["names"]}, fixed)

    def steps(self, cluster: Cluster, job: Job) -> Generator[Step, None, dict[str, Any]]:
        passage = Passage.of(cluster, job.params)
        ways = [Way(passage, name, f"-{number}") for number, name in enumerate(job.params["names"])]
        cursor = {"opened": 0, "failed": {}, "outages": {}, "rows": [], "queues": len(ways), **job.cursor}
        if "conflicts" not in cursor:
            given = definitions_of(cluster, passage.origin, passage.target, job.params["type"])
            cursor["conflicts"] = list(passage.target.content().import_definitions(given).conflicts)[:NAMED]
            # Counted before: the first shovels are done when the last ones begin.
            queues, names = _queues(cluster, passage.origin), set(job.params["names"])
            cursor["most"] = sum(queue.messages or 0 for queue in queues if queue.name in names)
            yield Step(dict(cursor), note=_("the definitions are there"))
        if not cursor.get("over") and not passage.is_open():  # at first, and after a pause
            cursor["opened"], cursor["policies"] = 0, passage.policies()
            passage.open()
        while cursor["opened"] < len(ways):
            began = time.monotonic()
            while cursor["opened"] < len(ways) and time.monotonic() - began < TURN:
                way = ways[cursor["opened"]]
                try:
                    if way.queue not in cursor["failed"]:
                        way.open()
                except (NotFound, Refused) as error:
                    cursor["failed"] = {**cursor["failed"], way.queue: str(error)}
                cursor["opened"] += 1
            note = _("%(done)s of %(count)s queues have a shovel")
            words = {"done": f"{cursor['opened']:,}", "count": f"{len(ways):,}"}
            yield Step(dict(cursor), note=note % words)
        progress = MoveProgress(cursor)
        while not progress.over:
            began = time.monotonic()
            step = _vhost_look(passage, ways, progress, cursor)
            cursor = dict(step.cursor)
            yield step
            rest(began)
        passage.close()
        if cursor["failed"]:
            raise Refused(_said(cursor["failed"]))
        return {**self.so_far(cursor), "cluster": passage.there}

    def halt(self, cluster: Cluster, job: Job) -> None:
        Passage.of(cluster, job.params).close()

    def so_far(self, cursor: Mapping[str, Any]) -> dict[str, Any]:
        """How many queues were to move, what is left in which, and why some did not."""
        return {name: cursor.get(name) for name in ("queues", "left", "failed", "conflicts")}

    def summary(self, result: Mapping[str, Any]) -> str:
        words = {**result, "queues": counted.queues(result["queues"])}
        text = (
            _("%(queues)s moved to %(cluster)s. What stays here is empty, and nobody uses it any more.")
            % words
        )
        if result["conflicts"]:
            text += " " + _("Not made there: %s.") % some(result["conflicts"])
        return text


def definitions_of(cluster: Cluster, vhost: str, there: Cluster, type_: str) -> Definitions:
    """What a virtual host is made of, as another cluster takes it; with the users who may do anything in it."""
    queues = _queues(cluster, vhost)
    if (
        there.histories() is None and (histories := cluster.histories()) is not None
    ):  # it keeps them by itself
        places = {histories.place(key) for key in histories.kept() if key[0] == vhost}
        queues = [queue for queue in queues if queue.name not in places]
    found = lasting(_with_transient(cluster, vhost, [queue for queue in queues if not refusal(queue)]))
    types = {queue.name: type_of(queue, type_) for queue in queues}
    within = {section: [row for row in rows if row.get("vhost") == vhost] for section, rows in found.items()}
    users = {row["user"] for row in (*within["permissions"], *within["topic_permissions"])}
    [row] = [row for row in found["vhosts"] if row["name"] == vhost]
    if type_ == "quorum":  # so that programs may go on declaring them without a type
        row = {**row, "metadata": {**row.get("metadata", {}), "default_queue_type": type_}}
    return {
        **within,
        "vhosts": [row],
        "users": [row for row in found["users"] if row["name"] in users],
        "parameters": [row for row in within["parameters"] if row["component"] in TAKEN],
        "queues": [
            {**row, "arguments": there.topology().fitting(types[row["name"]], row["arguments"])}
            for row in within["queues"]
            if row["name"] in types
        ],
        "bindings": [
            row
            for row in within["bindings"]
            if row["destination_type"] == "exchange" or row["destination"] in types
        ],
    }


def _with_transient(cluster: Cluster, vhost: str, moving: Sequence[Queue]) -> Definitions:
    """A cluster's definitions, and what ``moving`` queues need besides: those of the embedded cluster lack all that
    is not durable."""
    found, topology = cluster.content().definitions()[1], cluster.topology()
    defined = {
        kind: {row["name"] for row in found[f"{kind}s"] if row["vhost"] == vhost}
        for kind in ("queue", "exchange")
    }

    def lacks(kind: str, name: str) -> bool:
        return name not in defined[kind] and not name.startswith((RESERVED_PREFIX, PREFIX))

    names = {queue.name for queue in moving}
    queues = [queue for queue in moving if not queue.durable and lacks("queue", queue.name)]
    bindings = [
        one
        for one in _bindings(topology, vhost)
        if (one.kind == "exchange" or one.destination in names)
        and (lacks("exchange", one.source) or lacks(one.kind, one.destination))
    ]
    ends = {one.source for one in bindings} | {one.destination for one in bindings if one.kind == "exchange"}
    exchanges = [topology.exchange(vhost, name) for name in sorted(ends) if lacks("exchange", name)]
    declared = ("vhost", "name", "durable", "auto_delete", "arguments")
    bound = ("vhost", "source", "destination", "routing_key", "arguments")
    more = {
        "queues": [_row(one, *declared) for one in queues],
        "exchanges": [_row(one, *declared, "type", "internal") for one in exchanges],
        "bindings": [{**_row(one, *bound), "destination_type": one.kind} for one in bindings],
    }
    return {section: [*rows, *more.get(section, ())] for section, rows in found.items()}


def _bindings(topology: Topology, vhost: str) -> list[Binding]:
    """All of a virtual host, however many."""
    found: list[Binding] = []
    while True:
        page = topology.bindings(vhost, query=replace(ALL, first=len(found)))
        found += page.rows
        if not page.rows or len(found) >= page.total:
            return found


def _row(thing: object, *fields: str) -> dict[str, Any]:
    return {name: getattr(thing, name) for name in fields}


def rows_of(cursor: Mapping[str, Any]) -> list[tuple[str, int | None, str]]:
    """The queues that did not move, with the reason; then those that are not empty, or used, with those who do."""
    failed = [(name, None, why) for name, why in cursor.get("failed", {}).items()]
    return [*failed, *((name, left, users) for name, left, users in cursor.get("rows", ()))]


def _queues(cluster: Cluster, vhost: str) -> list[Queue]:
    """Those of a virtual host but for the console's own."""
    return [queue for queue in cluster.snapshot().application_queues if queue.vhost == vhost]


def _vhost_look(
    passage: Passage, ways: Iterable[Way], progress: MoveProgress, cursor: Mapping[str, Any]
) -> Step:
    """How far all of them are. One that leads to nothing is closed, and the others go on."""
    here = {queue.name: queue for queue in _queues(passage.source, passage.origin)}
    there = {queue.name for queue in _queues(passage.target, passage.end)}
    connected, now = passage.connected(), time.time()
    failed, outages = dict(cursor["failed"]), {}
    policies = passage.policies()  # to ask for each queue at each look would take too long
    for way in ways:
        if way.queue in failed or way.queue not in here:
            continue
        if apart := outage(cursor["outages"].get(way.queue, []), now, connected=way.name in connected):
            outages[way.queue] = apart
        if way.queue not in there:
            failed[way.queue] = _(DELETED)
        elif apart and apart[0] > APART:
            failed[way.queue] = passage.unconnected()
        elif policies != cursor.get("policies") and (why := way.danger()):
            failed[way.queue] = why
        else:
            continue
        way.close()
    moving = [here[way.queue] for way in ways if way.queue in here and way.queue not in failed]
    users = Users.of(moving, passage.source, passage.name)
    # What nobody can count is not nothing.
    left = sum(1 if queue.messages is None else queue.messages for queue in moving)
    published = sum(queue.counts.get("published", 0) for queue in moving)
    progress.saw(left, published, users, connected=all(last < now for _seconds, last in outages.values()))
    rows = [
        [queue.name, queue.messages, joined("; ", _use_of(queue, users))]
        for queue in sorted(moving, key=lambda queue: -(queue.messages or 0))
        if queue.messages != 0 or any(_use_of(queue, users))
    ]
    seen = {"failed": failed, "outages": outages, "policies": policies, "rows": rows[:NAMED]}
    return progress.step(**{**cursor, **seen})


def _use_of(queue: Queue, users: Users) -> Iterator[str]:
    """Who still uses one of the old queues."""
    if queue.name in users.by_queue:
        yield users.by_queue[queue.name]
    if queue.publish_rate:
        yield _("still filled")


def _staying(passage: Passage, queues: Iterable[Queue]) -> Iterator[str]:
    """What can't be moved, by the reason."""
    found: dict[str, list[str]] = defaultdict(list)
    there = {queue.name: queue for queue in _queues(passage.target, passage.end)}
    for queue in queues:
        if why := refusal(queue) or _unsafe(passage, queue, there.get(queue.name)):
            found[why].append(queue.name)
    for why, names in found.items():
        yield _("The messages of %(names)s stay here. %(why)s") % {"names": some(names), "why": why}


def _differing(names: Names, cluster: str) -> Iterator[str]:
    if found := listed(names):
        words = {"cluster": cluster, "names": found}
        yield (
            _("These are in %(cluster)s already and differ; they stay as they are there: %(names)s.") % words
        )


def _mirrored(queues: Iterable[Queue], given: Definitions, fitting: Definitions) -> Iterator[str]:
    """Which queues have mirrors here and would have none there: the policies that make them are not taken."""
    gone = {row["name"] for row in given["policies"] if "ha-mode" in row["definition"]}
    gone -= {row["name"] for row in fitting["policies"] if "ha-mode" in row["definition"]}
    if names := [queue.name for queue in queues if queue.type == "classic" and queue.policy in gone]:
        yield _(
            "Classic queues are not mirrored there: %s would be on one node alone. Choose the type quorum."
        ) % some(names)


def _passed_over(queues: Iterable[Queue], fitting: Definitions) -> Iterator[str]:
    """Which queues would go without their policy in RabbitMQ, its dead-letter exchange and limits included."""
    policies = {row["name"]: row["definition"] for row in fitting["policies"]}
    types = {row["name"]: row["arguments"].get("x-queue-type") for row in fitting["queues"]}
    found: dict[tuple[str | None, str], list[str]] = defaultdict(list)
    for queue in queues:
        foreign = FOREIGN.get(types.get(queue.name, ""), frozenset())
        if unfit := foreign.intersection(policies.get(queue.policy, ())):
            found[queue.policy, min(unfit)].append(queue.name)
    for (policy, setting), names in found.items():
        yield _(
            "Nothing of the policy %(policy)s holds there for %(names)s, since their type has no %(setting)s. Take "
            "that out of it first."
        ) % {"policy": policy, "names": some(names), "setting": setting}


def _untyped(queues: Sequence[Queue], given: Definitions, present: Definitions) -> Iterator[str]:
    """What changes in RabbitMQ for queues without a type: who names none means the virtual host's."""
    [vhost] = given["vhosts"]
    defaults = {row["name"]: row.get("metadata", {}).get("default_queue_type") for row in present["vhosts"]}
    # Releases that tell none know none, whatever they are given.
    new = vhost.get("metadata", {}).get("default_queue_type") if any(defaults.values()) else None
    default = defaults.get(vhost["name"], new)
    types = {row["name"]: row["arguments"].get("x-queue-type") for row in given["queues"]}
    for type_ in TYPES:
        names = [
            queue.name
            for queue in queues
            if types.get(queue.name) == type_ and "x-queue-type" not in queue.arguments
        ]
        if names and type_ != (default if default in TYPES else "classic"):
            yield _(
                "Programs that declare %(names)s have to say x-queue-type=%(type)s there: without, RabbitMQ "
                "refuses them (406)."
            ) % {"names": some(names), "type": type_}
    yield from newly_limited(queues, types)


def _said(failed: Mapping[str, str]) -> str:
    """Why not all of it has moved."""
    name, why = next(iter(failed.items()))
    text = ngettext(
        "All has moved but for %(count)s queue. %(name)s: %(why)s",
        "All has moved but for %(count)s queues. %(name)s: %(why)s",
        len(failed),
    )
    return text % {"count": f"{len(failed):,}", "name": name, "why": why}
