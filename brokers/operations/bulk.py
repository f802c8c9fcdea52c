"""What operations on one queue, on several or on very many have in common."""

from __future__ import annotations

import hashlib
import time
from abc import abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final

from django.utils.functional import Promise

from brokers import models
from brokers.adapters.base import Cluster, ClusterError, NotFound, Queue, QueueKey, Refused
from brokers.operations import counted
from brokers.operations.base import LATER, WRITES_QUEUES, Job, Kind, LongKind, Params, Plan, Report, Step
from brokers.shared.authorization import Access
from brokers.shared.naming import queue_name
from brokers.shared.translatable import gettext as _
from brokers.shared.translatable import ngettext

MOST: Final = 200
"""Queues that are done while whoever asked waits; more of them are done by a worker (``Many``)."""
MOST_OF_ALL: Final = 20_000
"""Queues of one operation."""
TURN: Final = 1.0
"""Seconds after which a worker writes down what it has done."""
NAMED: Final = 20
"""How many of the queues that did not go its result names."""
MANY_SUFFIX: Final = "-many"


class SeveralKind(Kind):
    """An operation that does the same to each of its ``queues``."""

    access = WRITES_QUEUES
    doing: ClassVar[str | Promise]
    """What is being done, with %s for the queue's name."""

    def target(self, params: Params) -> str:
        return called([Queue(*key) for key in keys_of(params)])

    def queues(self, params: Params) -> Sequence[QueueKey]:
        return keys_of(params)

    def at_scale(self, params: Params) -> Kind:
        return self if len(params["queues"]) <= MOST else Many(self)

    @abstractmethod
    def act(self, cluster: Cluster, params: Mapping[str, Any]) -> Callable[[QueueKey], int]:
        """What does it to one queue, and counts. It raises ``ClusterError``."""

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        return one_by_one(keys_of(params), self.act(cluster, params), str(self.doing), report)


class Many(LongKind):
    """``of`` for very many queues: by a worker, queue by queue, so that it can be watched and cancelled.

    Parameters and result are those of ``of``; ``left`` counts what did not go."""

    unit: ClassVar[str] = "queues"

    def __init__(self, of: SeveralKind) -> None:
        self.of = of
        self.name = of.name + MANY_SUFFIX  # type: ignore[misc]  # a kind of its own for each of those
        self.title = of.title  # type: ignore[misc]  # likewise
        self.access = of.access  # type: ignore[misc]  # likewise

    def target(self, params: Params) -> str:
        return self.of.target(params)

    def queues(self, params: Params) -> Sequence[QueueKey]:
        return self.of.queues(params)

    def extra_access(self, row: models.Cluster, params: Params) -> Iterator[Access]:
        return self.of.extra_access(row, params)

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        return self.of.plan(row, cluster, params)

    def steps(self, cluster: Cluster, job: Job) -> Generator[Step, None, dict[str, Any]]:
        keys, act = keys_of(job.params), self.of.act(cluster, job.params)
        at, done = int(job.cursor.get("at", 0)), int(job.cursor.get("done", 0))
        count, left = int(job.cursor.get("count", 0)), int(job.cursor.get("left", 0))
        failed = [list(row) for row in job.cursor.get("failed", ())]
        unsure = job.unsure
        while at < len(keys):
            began, start = time.monotonic(), at
            stop = min(len(keys), at + job.batch(len(keys)))
            while at < stop and time.monotonic() - began < TURN:
                name = queue_name(*keys[at])
                try:
                    count += act(keys[at])
                    done += 1
                except LATER:
                    if at == start:
                        raise
                    break  # what is done is written down first; then the runner meets it again
                except NotFound as error:
                    # It may be gone because the go before this one did it and was lost.
                    done, left, failed = _left(done, left, failed, name, error, gone=unsure)
                except ClusterError as error:
                    done, left, failed = _left(done, left, failed, name, error, gone=False)
                at, unsure = at + 1, False
            cursor = {"at": at, "done": done, "count": count, "left": left, "failed": failed}
            yield Step(cursor, at, len(keys), at - start, str(self.of.doing) % queue_name(*keys[at - 1]))
        return {"done": done, "count": count, "left": left, "failed": failed}

    def so_far(self, cursor: Mapping[str, Any]) -> dict[str, Any]:
        return {"done": 0, "count": 0, "left": 0, "failed": [], **cursor}

    def summary(self, result: Mapping[str, Any]) -> str:
        text = self.of.summary({**result, "failed": []})
        left = result.get("left") or 0
        if not left:
            return text
        name, why = result["failed"][0]
        words = {"count": f"{left:,}", "name": name, "why": why}
        return text + " " + _("Left as they are: %(count)s (%(name)s: %(why)s ...).") % words


def keys_of(params: Mapping[str, Any]) -> list[QueueKey]:
    """The queues that an operation is about."""
    return [(vhost, name) for vhost, name in params["queues"]]


def params_of(keys: Sequence[QueueKey], **more: object) -> dict[str, Any]:
    """Parameters for ``keys``. A single one is named as operations on one queue name it, for its page to find."""
    one = {"vhost": keys[0][0], "name": keys[0][1]} if len(keys) == 1 else {}
    return {**one, "queues": [list(key) for key in keys], **more}


def found(cluster: Cluster, keys: Sequence[QueueKey]) -> tuple[list[Queue], list[QueueKey]]:
    """The queues as they are now, and those that are gone. Raises ``NotFound`` for a single one that is."""
    if len(keys) == 1:
        return [cluster.queue(*keys[0])], []
    there = {queue.key: queue for queue in cluster.snapshot().application_queues}
    return [there[key] for key in keys if key in there], [key for key in keys if key not in there]


def basis_of(queues: Iterable[Queue]) -> dict[str, Any]:
    """What a plan rests on: these very queues, not namesakes declared meanwhile. Depths change all the time."""
    rested = [[queue.vhost, queue.name, queue.group] for queue in queues]
    if len(rested) <= MOST:
        return {"queues": rested}
    return {"count": len(rested), "queues": hashlib.sha256(repr(rested).encode()).hexdigest()}


def gone_words(gone: Sequence[QueueKey]) -> tuple[str, ...]:
    """A warning about queues that are not there any more."""
    if not gone:
        return ()
    names = ", ".join(queue_name(*key) for key in gone[:5])
    return (_("Not there any more, and left out: %s.") % names,)


def called(queues: Sequence[Queue]) -> str:
    """The queues as a plan names them: one by its name, several by their number."""
    if len(queues) == 1:
        return queue_name(*queues[0].key)
    return counted.queues(len(queues))


def uncounted(queues: Iterable[Queue]) -> Iterator[str]:
    """Which of ``queues`` hold what nobody can count now."""
    if found := [queue for queue in queues if queue.messages is None]:
        yield _(
            "How many messages are in %s is not known: the node is down or reports no statistics."
        ) % called(found)


def one_by_one(
    keys: Sequence[QueueKey], act: Callable[[QueueKey], int], doing: str, report: Report
) -> dict[str, Any]:
    """``act`` on each; what it counted, and why how many failed. ``doing`` is a text with %s for the name.

    Raises what went wrong when nothing went right.
    """
    done, count, failed = 0, 0, []
    for number, key in enumerate(keys):
        name = queue_name(*key)
        report(100 * number // len(keys), doing % name)
        try:
            count += act(key)
        except ClusterError as error:
            if len(keys) == 1:
                raise
            failed.append([name, str(error)])
        else:
            done += 1
    if failed and not done:
        raise Refused(
            _("None of it could be done; %(name)s: %(why)s")
            % dict(zip(("name", "why"), failed[0], strict=True))
        )
    return {"done": done, "count": count, "failed": failed}


def failed_words(result: Mapping[str, Any]) -> str:
    """The end of a summary: how many did not go, and why the first one did not."""
    failed = result.get("failed") or []
    if not failed:
        return ""
    text = ngettext(
        "%(count)s queue was left as it is (%(name)s: %(why)s).",
        "%(count)s queues were left as they are (%(name)s: %(why)s ...).",
        len(failed),
    )
    return " " + text % {"count": f"{len(failed):,}", "name": failed[0][0], "why": failed[0][1]}


def _left(
    done: int, left: int, failed: list[list[str]], name: str, error: ClusterError, *, gone: bool
) -> tuple[int, int, list[list[str]]]:
    """The counts after a queue that did not go; ``gone`` counts it as one that did."""
    if gone:
        return done + 1, left, failed
    return done, left + 1, failed if len(failed) >= NAMED else [*failed, [name, str(error)]]
