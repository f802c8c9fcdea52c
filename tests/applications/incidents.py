"""Incidents of the applications, each with the notification that it must cause and the advised remedy."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

import pika
from pika.adapters.blocking_connection import BlockingChannel

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.metadata.topology import Permission
from tests.applications.fleet import Fleet
from tests.cluster.stack import Stack

Fault = Callable[[Fleet, Stack], AbstractContextManager[None]]
"""Causes an incident on entry, and follows the notification's advice on exit."""


@dataclass(frozen=True)
class Incident:
    """``id`` is also the virtual host. ``cause`` and ``action`` are patterns for the notification."""

    id: str
    application: str
    fault: Fault
    rule: str
    cause: str
    action: str
    delay_s: int = 0
    """Incidents of a cluster-wide rule start at different times, because they would share a notification."""


@contextmanager
def failing_dependency(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """Every job fails."""
    fleet.dependency.is_failing = True
    yield
    fleet.dependency.is_failing = False


@contextmanager
def killed_worker(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """The worker is killed."""
    fleet.kill(fleet.workers[0])
    yield
    fleet.start(fleet.workers)


def _restart_worker(fleet: Fleet) -> None:
    fleet.kill(fleet.workers[0])
    fleet.start(fleet.workers)


@contextmanager
def hung_worker(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """All running jobs hang."""
    fleet.hold(fleet.workers, is_saturating=True)
    yield
    _restart_worker(fleet)


@contextmanager
def hung_job(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """One job hangs while the worker completes others."""
    fleet.hold(fleet.workers)
    yield
    _restart_worker(fleet)


@contextmanager
def slow_jobs(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """Jobs take longer than their interval."""
    fleet.dependency.duration_s = 4.0
    yield
    fleet.urls *= 5
    fleet.start(fleet.workers[1:])


@contextmanager
def _open_channel(fleet: Fleet) -> Iterator[BlockingChannel]:
    with pika.BlockingConnection(pika.URLParameters(fleet.urls[0])) as connection:
        yield connection.channel()


@contextmanager
def deleted_binding(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """The binding of the work queue is deleted."""
    with _open_channel(fleet) as channel:
        channel.queue_unbind("spring.jobs", "spring", "spring.jobs")
    yield
    with _open_channel(fleet) as channel:
        channel.queue_bind("spring.jobs", "spring", "spring.jobs")


@contextmanager
def deleted_exchange(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """The exchange of the jobs is deleted."""
    with _open_channel(fleet) as channel:
        channel.exchange_delete("rascal")
    yield
    # A job between the declaration and the binding would be unroutable, which is another incident.
    with fleet.traffic(), _open_channel(fleet) as channel:
        fleet.wait_until_published()
        channel.exchange_declare("rascal", "topic", durable=True)
        channel.queue_bind("rascal.jobs", "rascal", "#")


@contextmanager
def revoked_permission(fleet: Fleet, stack: Stack) -> Iterator[None]:
    """The user loses the permission to write."""
    vhost = urlsplit(fleet.urls[0]).path[1:]
    permit(stack, vhost, write="^$")
    yield
    permit(stack, vhost)


def is_about(vhost: str, notification: Mapping[str, Any]) -> bool:
    """Return whether the subject of a notification, or else its newest affected object, is in ``vhost``."""
    alert = notification["alert"]
    return vhost in (alert["subject"]["name"] or "".join(alert["affected"][:1]))


def permit(stack: Stack, vhost: str, write: str = ".*") -> None:
    stack.cluster.control.send(api.SetPermissions(Permission(".*", write, ".*"), "guest", vhost))


BACKLOG: Final = "queue-backlog"
DEAD_LETTERS: Final = "dead-letters-arriving"
FAILING: Final = "messages-failing"
INCIDENTS: Final = (
    Incident("celery-fails", "celery", failing_dependency, BACKLOG, "fail and are retried", "dependency"),
    Incident("dramatiq-fails", "dramatiq", failing_dependency, DEAD_LETTERS, "reject", "roll back"),
    Incident("pika-fails", "pika", failing_dependency, DEAD_LETTERS, "reject every message", "dependency"),
    Incident(
        "symfony-fails", "symfony", failing_dependency, FAILING, "jobs are.* in symfony.failed", "dependency"
    ),
    Incident("rascal-fails", "rascal", failing_dependency, DEAD_LETTERS, "reject", "roll back"),
    Incident(
        "masstransit-fails", "masstransit-imitation", failing_dependency, FAILING,
        "jobs are.* in masstransit-jobs_error", "dependency",
    ),
    Incident(
        "spring-fails", "spring-imitation", failing_dependency, FAILING, "jobs are.* in spring.errors",
        "dependency",
    ),
    *(
        Incident(f"{name}-killed", name, killed_worker, BACKLOG, "no consumers", "start it")
        for name in ("celery", "dramatiq", "symfony")
    ),
    Incident("celery-hung", "celery", hung_worker, BACKLOG, "worker0@shop is stuck", "Restart it"),
    Incident("rascal-hung", "rascal", hung_worker, BACKLOG, "is stuck", "Restart it"),
    Incident("celery-job-hung", "celery", hung_job, BACKLOG, "worker0@shop holds a message", "Restart the"),
    Incident("dramatiq-job-hung", "dramatiq", hung_job, BACKLOG, "holds a message", "Restart the"),
    Incident("pika-slow", "pika", slow_jobs, BACKLOG, "too few consumers", "Add consumers"),
    Incident("spring-unbound", "spring-imitation", deleted_binding, "unroutable-messages", "spring", "binding"),
    Incident("rascal-no-exchange", "rascal", deleted_exchange, "clients-refused", "deleted exchange", "[Dd]eclare"),
    Incident(
        "masstransit-forbidden", "masstransit-imitation", revoked_permission, "clients-refused",
        "set the permissions", "permission", delay_s=90,
    ),
)  # fmt: skip
