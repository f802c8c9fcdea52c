"""Generates the changes that break each element of a running application. See docs/internals/testing.md.

The generator does not know which changes are harmful: ``harm`` decides that afterwards.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Final
from urllib.parse import quote

import httpx
import pika

from brokers.adapters.interfaces.cluster import Adapter
from brokers.adapters.listing import ALL
from brokers.embedded.engine.core.metadata.topology import RESERVED_PREFIX, Binding, ResourceKind
from tests.applications.catalog import ALL_APPLICATIONS, Application
from tests.applications.fleet import Fleet

Change = Callable[[], object]
Changes = Iterator[tuple[str, Change]]
"""Changes with their names. Of several that have the same name, only the first is used."""
Share = Callable[[str], bool]
"""Selects jobs by their ID."""

OBSERVED_S: Final = 310
HEALTHY_S: Final = 720
HEALTHY: Final = "run through a deployment, a burst and a quiet period"
FULL_ACCESS: Final = {"configure": ".*", "write": ".*", "read": ".*"}
LARGE_JOB_BYTES: Final = 20_000
SLOWDOWN: Final = 5
"""A slow dependency lets a worker complete one job of this many."""
_VARIABLE_PART: Final = re.compile(r"\w{8}(-\w{4}){3}-\w{12}|(?<=amq\.gen-)[\w-]+|(?<=_)\d+(?!\w)")
"""Matches generated names, and the numbers of a series such as Celery's 28 delay levels."""


def is_in_tenth(job: str) -> bool:
    """Select every tenth job. The shift after 30 jobs gives each of the six job types its share."""
    number = int(job.split("-")[2])
    return (number + number // 30) % 10 == 0


SHARES: Final[Mapping[str, Share]] = {"all jobs": lambda job: True, "a tenth": is_in_tenth}


@dataclass(frozen=True)
class Installation:
    """One running application. Its virtual host and its user have the same name."""

    vhost: str
    fleet: Fleet
    cluster: Adapter
    api: httpx.Client

    @property
    def application(self) -> Application:
        return ALL_APPLICATIONS[self.fleet.names[0]]

    def put(self, *path: str, **body: object) -> None:
        self.api.put(_join(path), json=body).raise_for_status()

    def delete(self, *path: str) -> None:
        self.api.delete(_join(path)).raise_for_status()

    def set_policy(self, pattern: str, definition: Mapping[str, object]) -> None:
        body = {"pattern": pattern, "definition": definition, "apply-to": "queues"}
        self.put("policies", self.vhost, "limits", **body)

    def set_permissions(self, **patterns: str) -> None:
        self.put("permissions", self.vhost, self.vhost, **(FULL_ACCESS | patterns))

    def set_topic_permission(self, exchange: str, write: str) -> None:
        self.put("topic-permissions", self.vhost, self.vhost, exchange=exchange, write=write, read=".*")

    def override_jobs(self, share: Share, **fields: str) -> None:
        self.fleet.override_job = lambda job: fields if share(job) else {}


def _join(path: tuple[str, ...]) -> str:
    return "/".join(quote(part, safe="") for part in path)


def discover(target: Installation) -> dict[str, Change]:
    """Return all changes, by a name that is the same for each installation of the application."""
    changes: dict[str, Change] = {}
    breaking = (_break_topology, _break_policies, _break_permissions, _break_clients, _break_dependency)
    for generate in (*breaking, _maintain):
        for name, change in generate(target):
            changes.setdefault(_VARIABLE_PART.sub("*", name), change)
    return changes


def _list_exchanges(target: Installation, exchange_type: str = "") -> list[str]:
    rows = target.cluster.topology().exchanges(replace(ALL, vhost=target.vhost, state=exchange_type)).rows
    names = [row.name for row in rows if row.name and not row.name.startswith(RESERVED_PREFIX)]
    # Messages enter a series at its highest number.
    return sorted(names, key=lambda name: (len(name), name), reverse=True)


def _break_topology(target: Installation) -> Changes:
    queues = [queue for queue in target.cluster.latest_snapshot().queues if queue.vhost == target.vhost]
    busy = {queue.name for queue in queues if queue.counts.get("published")}
    for exchange in _list_exchanges(target):
        yield f"delete exchange {exchange}", partial(target.delete, "exchanges", target.vhost, exchange)
    # Only the owner of an exclusive queue may change its bindings.
    exclusive = {queue.name for queue in queues if queue.exclusive}
    bindings = [
        row
        for row in target.cluster.topology().bindings(target.vhost).rows
        if row.destination not in exclusive
    ]
    # In a series, the element that carries messages represents the others.
    for binding in sorted(bindings, key=lambda row: (row.destination in busy, row.source), reverse=True):
        key = re.sub(r"^([*01]\.)+", "*.", binding.routing_key)
        name = f"unbind {binding.kind} {binding.destination} from {binding.source} ({key})"
        yield name, partial(_unbind, target, binding)
    for queue in sorted(queues, key=lambda queue: queue.name not in busy):
        if owner := queue.declaration and queue.declaration.owner:
            close = partial(target.cluster.clients().close, owner, "maintenance")
            yield f"disconnect the owner of queue {queue.name}", close
        else:
            yield f"delete queue {queue.name}", partial(target.delete, "queues", target.vhost, queue.name)
        pattern = f"^{re.escape(queue.name)}$"
        yield f"set max-length 0 on {queue.name}", partial(target.set_policy, pattern, {"max-length": 0})


def _unbind(target: Installation, binding: Binding) -> None:
    with pika.BlockingConnection(pika.URLParameters(target.fleet.urls[0])) as connection:
        channel = connection.channel()
        unbind = channel.queue_unbind if binding.kind == ResourceKind.QUEUE else channel.exchange_unbind
        unbind(binding.destination, binding.source, binding.routing_key, dict(binding.arguments))


def _break_policies(target: Installation) -> Changes:
    def limit_size() -> None:
        target.set_policy(".*", {"max-length-bytes": LARGE_JOB_BYTES // 2, "overflow": "reject-publish"})
        target.override_jobs(is_in_tenth, payload="x" * LARGE_JOB_BYTES)

    def expire_backlog() -> None:
        target.set_policy(f"^{re.escape(target.application.job_queue)}$", {"message-ttl": 2000})
        _slow_down(target)

    rejecting = {"max-length": 0, "overflow": "reject-publish"}
    yield "set max-length 0 with reject-publish on all queues", partial(target.set_policy, ".*", rejecting)
    yield "set max-length-bytes, which a tenth exceeds", limit_size
    yield "set message-ttl 0 on all queues", partial(target.set_policy, ".*", {"message-ttl": 0})
    yield "set a message-ttl that a backlog exceeds", expire_backlog


def _break_permissions(target: Installation) -> Changes:
    for access in FULL_ACCESS:
        yield f"revoke the {access} permission", partial(target.set_permissions, **{access: "^$"})
    yield "delete the user", partial(target.delete, "users", target.vhost)
    exchanges = _list_exchanges(target, "topic")
    for exchange in exchanges:
        yield f"forbid all topics of {exchange}", partial(target.set_topic_permission, exchange, "^$")

    def forbid_tenth() -> None:
        for exchange in exchanges:
            target.set_topic_permission(exchange, "^([^o]|o[^l]|$)")
        target.override_jobs(is_in_tenth, mistake="routing-key")

    if exchanges:
        yield "use a forbidden topic for a tenth", forbid_tenth


def _break_clients(target: Installation) -> Changes:
    def hang(worker: str, share: Share) -> None:
        target.fleet.dependency.is_job_hanging = lambda process, job: process == worker and share(job)

    for label, share in SHARES.items():
        for mistake in target.application.mistakes:
            verb = "omit the" if mistake == "acknowledgment" else "use a wrong"
            yield f"{verb} {mistake} for {label}", partial(target.override_jobs, share, mistake=mistake)
    for worker in target.fleet.workers:
        yield f"kill {worker}", partial(target.fleet.kill, worker)
        yield f"hang {worker} on all jobs", partial(hang, worker, SHARES["all jobs"])
        if target.application.concurrency > 1:
            yield f"hang {worker} on a tenth", partial(hang, worker, is_in_tenth)


def _break_dependency(target: Installation) -> Changes:
    dependency = target.fleet.dependency
    for label, share in SHARES.items():
        yield f"fail the dependency for {label}", partial(setattr, dependency, "is_job_failing", share)
    yield "slow down the dependency", partial(_slow_down, target)


def _slow_down(target: Installation) -> None:
    target.fleet.dependency.duration_s = SLOWDOWN * target.application.concurrency


def _maintain(target: Installation) -> Changes:
    yield "deploy", partial(_deploy, target.fleet)
    yield "publish nothing", partial(_pause_traffic, target.fleet, OBSERVED_S)
    yield "add a binding, a generous policy and a user", partial(_extend, target)


def _deploy(fleet: Fleet) -> None:
    fleet.move_workers(fleet.urls)
    fleet.restart_producers()


def _pause_traffic(fleet: Fleet, duration_s: float) -> None:
    with fleet.traffic():
        time.sleep(duration_s)


def _extend(target: Installation) -> None:
    queue = target.application.job_queue
    bindings = target.cluster.topology().bindings(target.vhost, destination=(ResourceKind.QUEUE, queue)).rows
    exchange = bindings[0].source if bindings else "amq.direct"
    path = _join(("bindings", target.vhost, "e", exchange, "q", queue))
    target.api.post(path, json={"routing_key": "unused"}).raise_for_status()
    target.set_policy(".*", {"max-length": 100_000})
    auditor = f"{target.vhost}-auditor"
    target.put("users", auditor, password=auditor, tags="")
    target.put("permissions", target.vhost, auditor, configure="^$", write="^$", read=".*")
    target.set_permissions(configure=".+")


def run_healthy(target: Installation) -> None:
    """Run the ``HEALTHY`` pattern, which takes ``HEALTHY_S``."""
    fleet = target.fleet
    ends_at = time.monotonic() + HEALTHY_S
    fleet.submit(target.application.name, delay_s=HEALTHY_S - 300)
    time.sleep(HEALTHY_S / 5)
    _deploy(fleet)
    time.sleep(HEALTHY_S / 5)
    for _ in range(100):
        fleet.submit(target.application.name)
    time.sleep(HEALTHY_S / 5)
    _pause_traffic(fleet, ends_at - time.monotonic())
