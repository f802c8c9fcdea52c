"""Make classic queues of RabbitMQ quorum queues of the same names.

RabbitMQ can't change a queue's type, nor put one queue into another one's place at one moment. In between, what
programs publish straight to the queue would be confirmed and lost, and so would be what consumers hold of it. So
nobody else is let into the virtual host while it happens: nothing is confirmed that could get lost, and the order
stays. Shovels would be kept out, too, so the console carries the messages itself.
"""

from __future__ import annotations

import re
import time
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from hashlib import sha256
from typing import Any, ClassVar, Final

from brokers import models
from brokers.adapters.amqp_client import AmqpClient
from brokers.adapters.base import Cluster, ClusterError, NotFound, NotNow, Queue, QueueKey, Refused
from brokers.adapters.listing import ALL
from brokers.adapters.rabbitmq.policies import FOREIGN, set_by
from brokers.adapters.shovels import PREFIX
from brokers.adapters.topology import Binding, Exchange, Policy
from brokers.operations import bulk, counted, move_plan
from brokers.operations.base import (
    LATER,
    WRITES_CLUSTER,
    Impossible,
    Job,
    LongKind,
    Params,
    Plan,
    Step,
    refuse,
)
from brokers.operations.bulk import called, keys_of
from brokers.operations.move_plan import Users
from brokers.operations.move_way import under_way
from brokers.operations.parameters import KEYS, takes
from brokers.operations.placement import example, some
from brokers.shared.translatable import gettext as _
from brokers.shared.translatable import gettext_lazy
from brokers.templatetags.mq import duration

PACE: Final = 4000
"""Messages a second that are carried, about; each is twice."""
MOST: Final = 200_000
"""Messages at a time: nobody should be kept out for longer than two minutes."""
MOST_CLIENTS: Final = ALL.count
LOOK: Final = 0.1
"""Seconds between two looks at who is still connected."""
LISTED: Final = 6.0
"""Seconds after which RabbitMQ lists a connection: it makes its lists every five."""
LONGEST: Final = 240.0
"""Seconds for which clients are kept out at most."""
LIMIT: Final = "max-connections"
UNLIMITED: Final = 10**9
"""Messages."""
HIGHEST: Final = 10**9
"""The priority of a policy that nobody else's comes before."""
REJECTING: Final = "reject-publish-dlx"
OURS: Final = "mqconsole"
"""What the console's own connections name as their product. What they publish that leads nowhere comes back."""


class ToQuorum(LongKind):
    """Parameters: queues, of one virtual host. A plan leaves out those that can't become quorum queues."""

    name: ClassVar[str] = "to-quorum"
    title = gettext_lazy("Change the type to quorum")
    access = WRITES_CLUSTER
    parameters = takes(queues=KEYS)
    unit = ""
    goes_on = True  # whom it keeps out is kept out until somebody lets them in

    def target(self, params: Params) -> str:
        return called([Queue(*key) for key in keys_of(params)])

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        keys = keys_of(params)
        if len({vhost for vhost, _name in keys}) != 1:
            raise Impossible(_("Choose queues of one virtual host."))
        vhost = keys[0][0]
        known = {queue.key: queue for queue in cluster.snapshot().queues if queue.vhost == vhost}
        if missing := [key for key in keys if key not in known and (vhost, between(key[1])) not in known]:
            raise NotFound(_("There is no queue %s (any more).") % example([Queue(*key) for key in missing]))
        policies = cluster.topology().policies(vhost)
        staying = {key: why for key in keys if (why := _refusal(row, key, known, policies))}
        fixed = {"queues": [list(key) for key in keys if key not in staying]}
        if not fixed["queues"]:
            raise Impossible(next(iter(staying.values())))
        if len(fixed["queues"]) > bulk.MOST:
            raise Impossible(_("At most %(most)s queues at once.") % {"most": bulk.MOST})
        refuse(_at_work(row, vhost))
        moving = [known[key] for key in keys if key in known and key not in staying]
        messages = sum(queue.messages or 0 for queue in moving)
        if messages > MOST:
            why = _(
                "%(messages)s are in there. Have consumers take some first: %(most)s can be carried at once."
            )
            words = {"messages": counted.messages(messages), "most": f"{MOST:,}"}
            raise Impossible(why % words)
        clients = cluster.clients().connections(replace(ALL, vhost=vhost)).total
        if clients > MOST_CLIENTS:
            why = _(
                "%(count)s clients are connected to the virtual host; %(most)s can be kept out at a time."
            )
            raise Impossible(why % {"count": f"{clients:,}", "most": f"{MOST_CLIENTS:,}"})
        words = {
            "vhost": vhost,
            "clients": f"{clients:,}",
            "messages": counted.messages(messages),
            "time": duration(2 + len(fixed["queues"]) / 2 + 2 * messages / PACE),
        }
        lines = [
            _("RabbitMQ can't change the type of a queue: it is made anew, with the same name and bindings."),
            _("Nothing is confirmed meanwhile that could get lost. %(messages)s stay there, in their order.")
            % words,
            *(_("Now it is %s.") % one for one in Users.of(moving, cluster).words()),
        ]
        out = _(
            "For about %(time)s nobody can be connected to the virtual host %(vhost)s. Its clients (now "
            "%(clients)s) are cut off, and let in again."
        )
        warnings = [out % words]
        warnings += [
            _("%(name)s stays as it is. %(why)s") % {"name": key[1], "why": why}
            for key, why in staying.items()
        ]
        warnings += _differences(cluster, moving, known.values(), policies)
        return Plan(tuple(lines), tuple(warnings), fixed, fixed)

    def steps(self, cluster: Cluster, job: Job) -> Generator[Step, None, dict[str, Any]]:
        keys, done = keys_of(job.params), int(job.cursor.get("done", 0))
        vhost = keys[0][0]
        row = models.Cluster.objects.get(operations=job.pk)
        if why := _at_work(row, vhost, before=job.pk):  # both were confirmed at the same moment
            raise NotNow(why)
        places, policies = _places(cluster, job.params), cluster.topology().policies(vhost)
        for place in places[done:]:
            place.prepare(policies)  # what RabbitMQ refuses is refused here, before anybody notices
        cursor: dict[str, Any] = {
            "queues": job.params["queues"],
            "done": done,
            "limit": _limit(cluster, vhost),
        }
        with closing(cluster.connector(vhost=vhost)()) as client:  # the last one that is let in
            client.confirm()
            note = _("keeping clients out")
            yield Step(cursor, done, len(keys), note=note, held=True)
            cluster.administration().set_limits(vhost, {LIMIT: 0})
            for _look in _while_held(client, _all_listed(cluster, vhost)):
                yield Step(cursor, done, len(keys), note=note, held=True)
            began = time.monotonic()
            for _look in _while_held(client, _send_away(cluster, vhost)):
                yield Step(cursor, done, len(keys), note=note, held=True)
            for place in places[done:]:
                carried = 0
                for count in place.change(client, policies):
                    carried += count
                    if time.monotonic() - began > LONGEST:
                        raise Refused(_("it takes too long: does somebody still publish to %s?") % place.name)
                    note = _("%(name)s: %(messages)s carried") % {
                        "name": place.name,
                        "messages": counted.messages(carried),
                    }
                    yield Step(cursor, done, len(keys), note=note, held=True)
                done += 1
                cursor = {**cursor, "done": done}
                yield Step(cursor, done, len(keys), note=place.name, held=True)
        _let_in(cluster, cursor)
        return {"queues": len(keys), "seconds": round(time.monotonic() - began, 1)}

    def put_right(self, cluster: Cluster, cursor: Mapping[str, Any]) -> None:
        if "limit" in cursor:
            _let_in(cluster, cursor)

    def halt(self, cluster: Cluster, job: Job) -> None:
        """Raises ``Refused`` with what is left, too."""
        self.put_right(cluster, job.cursor)
        begun = []
        for place in _places(cluster, job.params):
            if place.find(place.between) is None:
                place.clear()
            else:
                begun.append(place)
        if not begun:
            return
        with closing(cluster.connector(vhost=keys_of(job.params)[0][0])()) as client:
            waiting = [place.name for place in begun if not place.tidy(client)]
        if waiting:
            raise Refused(
                _("Messages of %s wait in a queue beside it. Begin this again, and it goes on from there.")
                % some(waiting)
            )

    def summary(self, result: Mapping[str, Any]) -> str:
        words = {"queues": counted.queues(result["queues"]), "time": duration(result["seconds"])}
        return _("Of type quorum now: %(queues)s. Clients were kept out for %(time)s.") % words


class QueueConversion:
    """One queue's name, and what is made beside it for a while: a quorum queue with all that the new one will have,
    and an exchange by which messages keep their routing keys. What is there says how far it is."""

    def __init__(self, cluster: Cluster, vhost: str, name: str) -> None:
        self._cluster, self._topology = cluster, cluster.topology()
        self._vhost, self.name, self.between = vhost, name, between(name)

    def find(self, name: str) -> Queue | None:
        """A queue, if it is there."""
        try:
            return self._cluster.queue(self._vhost, name)
        except NotFound:
            return None

    def prepare(self, policies: Iterable[Policy]) -> None:
        """Make the queue beside. Raises ``Refused`` for arguments that quorum queues don't take."""
        if self.find(self.between) is None:
            old = self._cluster.queue(self._vhost, self.name)
            self._bindings(self.name)  # RabbitMQ fails to list some
            # It may say where dead letters go.
            coming = set_by((one for one in policies if not one.operator), self.name, "quorum")
            # No other policy may throw away what is in there.
            for operator, known in ((False, coming), (True, {})):
                pattern, definition = f"^{re.escape(self.between)}$", {"max-length": UNLIMITED, **known}
                beside = Policy(
                    self._vhost, self.between, pattern, "queues", HIGHEST, definition, operator=operator
                )
                self._cluster.administration().set_policy(beside)
            arguments = self._topology.fitting("quorum", old.arguments)
            self._topology.declare_queue(self._vhost, self.between, arguments=arguments)
        self._topology.declare_exchange(Exchange(self._vhost, self.between, "fanout"))

    def change(self, client: AmqpClient, policies: Iterable[Policy]) -> Iterator[int]:
        """Have the queue be a quorum queue with the same messages; how many have been carried, some at a time."""
        old = self.find(self.name)
        size = max(
            (one.bytes or 0) // max(1, one.messages or 0) for one in (old, self.find(self.between)) if one
        )
        if old is not None and old.type == "classic":
            self._check_room(old, client.count(self.name)[0], policies)
            self._topology.bind(self._way(self.between))
            while True:
                yield from client.carry(self.name, self.between, size)
                for binding in self._bindings(self.name):
                    self._topology.bind(replace(binding, destination=self.between))
                try:
                    self._topology.delete_queue(old.key, if_empty=True, if_unused=True)
                    break
                except Refused:
                    if not client.count(self.name)[0]:
                        raise
                    # A dead letter came from another queue: no client is there to publish.
        self.make_whole()
        self._topology.bind(self._way(self.name))
        with suppress(NotFound):
            self._topology.unbind(self._way(self.between))
        yield from client.carry(self.between, self.between, size)
        if not self.tidy(client):
            raise Refused(_("somebody else uses the queue %s") % self.between)

    def _check_room(self, old: Queue, messages: int, policies: Iterable[Policy]) -> None:
        """Raise ``Refused`` for more than the new queue takes: it may go by other policies, and what consumers held
        has come back."""
        coming = set_by(policies, self.name, "quorum")
        held = {"max-length": messages, "max-length-bytes": old.bytes or 0}
        if any(
            isinstance(most, int) and size > most
            for name, size in held.items()
            for most in (coming.get(name), old.arguments.get(f"x-{name}"))
        ):
            raise Refused(
                _("%s holds more than its limit as a quorum queue allows. Have consumers take some first")
                % self.name
            )

    def tidy(self, client: AmqpClient) -> bool:
        """Take away what is beside the queue, if it is empty; whether it was."""
        if client.count(self.between) != (0, 0):
            return False
        self._topology.delete_queue((self._vhost, self.between))
        self.clear()
        return True

    def clear(self) -> None:
        """Take away what was made for the queue beside, which is gone."""
        with suppress(NotFound):
            self._topology.delete_exchange(self._vhost, self.between)
        for operator in (False, True):
            with suppress(NotFound):
                self._cluster.administration().delete_policy(self._vhost, self.between, operator=operator)

    def make_whole(self) -> None:
        """Have a queue of the name get all messages that are published, however far it is."""
        beside = self.find(self.between)
        if beside is None:
            return
        bindings, there = self._bindings(self.between), self.find(self.name)
        if there is None:
            self._topology.declare_queue(self._vhost, self.name, arguments=beside.arguments)
        for binding in bindings:
            if there is None or there.type != "classic":
                self._topology.bind(replace(binding, destination=self.name))
            self._topology.unbind(binding)

    def _way(self, queue: str) -> Binding:
        return Binding(self._vhost, self.between, "queue", queue)

    def _bindings(self, queue: str) -> list[Binding]:
        """Those by which programs' messages come."""
        found = self._topology.bindings(self._vhost, to=("queue", queue)).rows
        return [binding for binding in found if binding.source != self.between]


def between(name: str) -> str:
    """What the queue beside one is called: always the same, so that whoever begins again finds it."""
    return f"{PREFIX}{sha256(name.encode()).hexdigest()[:12]}"


def _places(cluster: Cluster, params: Params) -> list[QueueConversion]:
    return [QueueConversion(cluster, *key) for key in keys_of(params)]


def _let_in(cluster: Cluster, cursor: Mapping[str, Any]) -> None:
    """Have programs use the virtual host again. Raises ``ClusterError`` that says so where they can't."""
    vhost = cursor["queues"][0][0]
    try:
        for place in _places(cluster, cursor):
            place.make_whole()
        cluster.administration().set_limits(vhost, {LIMIT: cursor["limit"]})
    except ClusterError as error:
        text = _(
            "%(why)s. Nobody can connect to the virtual host %(vhost)s until its limit %(limit)s is lifted"
        )
        kind = NotNow if isinstance(error, LATER) else Refused
        raise kind(text % {"why": error, "vhost": vhost, "limit": LIMIT}) from error


def _at_work(row: models.Cluster, vhost: str, before: int | None = None) -> str:
    """Which open operation keeps clients out of a virtual host, of those ``before`` another; empty for none."""
    found = row.operations.filter(kind=ToQuorum.name, state__in=models.Operation.OPEN)
    for one in found if before is None else found.filter(pk__lt=before):
        if keys_of(one.params)[0][0] == vhost:
            return _("Operation %s does this in the same virtual host now. Wait until it is over.") % one.pk
    return ""


def _limit(cluster: Cluster, vhost: str) -> int | None:
    """How many connections a virtual host may have."""
    [found] = [one for one in cluster.administration().vhosts() if one.name == vhost]
    if (limit := found.limits.get(LIMIT)) == 0:
        raise NotNow(
            _("nobody may connect to the virtual host %s now: its limit of connections is 0") % vhost
        )
    return limit


def _while_held(client: AmqpClient, looks: Iterable[None]) -> Iterator[None]:
    """``looks`` while the console's own connection holds, and not for ever: all others are kept out meanwhile."""
    began = time.monotonic()
    for _look in looks:
        client.confirm()  # it answers, or is lost with its node
        if time.monotonic() - began > LONGEST:
            raise Refused(_("RabbitMQ did not close all connections within %s") % duration(LONGEST))
        yield


def _all_listed(cluster: Cluster, vhost: str) -> Iterator[None]:
    """Wait until all who are connected are known, while they go on and nobody new is let in."""
    clients, within, began = cluster.clients(), replace(ALL, vhost=vhost), time.monotonic()
    while time.monotonic() - began < LISTED or all(
        one.product != OURS for one in clients.connections(within).rows
    ):
        yield
        time.sleep(LOOK)


def _send_away(cluster: Cluster, vhost: str) -> Iterator[None]:
    """Close all connections but the console's, and wait until none has a channel."""
    clients, within, told = cluster.clients(), replace(ALL, vhost=vhost), set[str]()
    quiet = 0
    while quiet < 2:
        others = {one.id for one in clients.connections(within).rows if one.product != OURS}
        for connection in others - told:
            with suppress(NotFound):
                clients.close(connection, "its virtual host is away for a moment; connect again")
        # A client that does not listen stays in the list for half a minute, but its channels go at once.
        busy = others - told or any(one.connection in others for one in clients.channels(within).rows)
        quiet = 0 if busy else quiet + 1
        told |= others
        yield
        time.sleep(LOOK)


def _refusal(
    row: models.Cluster, key: QueueKey, known: Mapping[QueueKey, Queue], policies: Iterable[Policy]
) -> str:
    """Why a queue can't become a quorum queue; empty where it can."""
    vhost, name = key
    if (vhost, between(name)) in known:
        return ""  # it was on its way before
    queue = known[key]
    if queue.type != "classic":
        return _("It is no classic queue.")
    if not queue.durable:
        return _(
            "It is not durable, and quorum queues always are: programs would have to declare it otherwise."
        )
    expiring = {(one.name, one.operator) for one in policies if "expires" in one.definition}
    if "x-expires" in queue.arguments or expiring & {(queue.policy, False), (queue.operator_policy, True)}:
        return move_plan.refusal(replace(queue, auto_delete=True))
    return move_plan.refusal(queue) or under_way(row, vhost, name)


def _by_policies(moving: Iterable[Queue], policies: Iterable[Policy]) -> Iterator[str]:
    """What policies set for them no more, and what they set from then on."""
    lost: dict[str, list[str]] = {}
    new: dict[str, list[str]] = {}
    for queue in moving:
        now, then = (set_by(policies, queue.name, type_) for type_ in ("classic", "quorum"))
        for name in now.keys() - then.keys() - FOREIGN["quorum"]:
            lost.setdefault(name, []).append(queue.name)
        for name, value in then.items():
            if value != now.get(name):
                new.setdefault(f"{name}={value}", []).append(queue.name)
    for setting, names in sorted(lost.items()):
        yield _(
            "No policy sets %(setting)s for these any more: %(names)s. Quorum queues go by none that has anything "
            "of classic ones (ha-mode, queue-mode). Set one without first."
        ) % {"setting": setting, "names": some(names)}
    for setting, names in sorted(new.items()):
        words = {"setting": setting, "names": some(names)}
        yield _("From then on a policy sets %(setting)s for these: %(names)s.") % words


def _differences(
    cluster: Cluster, moving: Sequence[Queue], known: Iterable[Queue], policies: Iterable[Policy]
) -> Iterator[str]:
    """What programs will notice. Raises ``ClusterError``."""
    topology = cluster.topology()
    lost: dict[str, list[str]] = {}
    for queue in moving:
        for name in queue.arguments.keys() - topology.fitting("quorum", queue.arguments).keys():
            lost.setdefault(name, []).append(queue.name)
    for name, queues in sorted(lost.items()):
        yield _("%(argument)s is lost, since quorum queues have none: %(names)s.") % {
            "argument": name,
            "names": some(queues),
        }
    if moving:
        yield (
            _(
                "Programs that declare it have to say x-queue-type=quorum from then on: without, RabbitMQ refuses "
                "them (406). From RabbitMQ 3.11.16 on it lets them if its nodes have this in rabbitmq.conf: %s"
            )
            % "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true"
        )
    names = {queue.name for queue in moving}
    definitions = {policy.name: policy.definition for policy in policies if not policy.operator}
    mirroring = {
        queue.policy
        for queue in moving
        if queue.policy and any(name.startswith("ha-") for name in definitions.get(queue.policy, ()))
    }
    if dropping := [
        queue.name
        for queue in moving
        if REJECTING
        in (queue.arguments.get("x-overflow"), definitions.get(queue.policy or "", {}).get("overflow"))
    ]:
        yield _(
            "From then on these drop their oldest messages when they are full, and refuse no new ones, since "
            "quorum queues have no %(overflow)s: %(names)s."
        ) % {"overflow": REJECTING, "names": some(dropping)}
    if mirroring:
        yield _(
            "Mirroring by policy (%s) means nothing to quorum queues: they have copies by themselves."
        ) % some(sorted(mirroring))
    yield from _by_policies(moving, policies)
    if dying := [
        one.name for one in known if one.dead_letter_exchange == "" and one.dead_letter_key in names
    ]:
        yield _(
            "Dead letters that come straight from %s in that moment are lost: RabbitMQ does not wait for a queue."
        ) % some(dying)
