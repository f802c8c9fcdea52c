"""A temporary one-node site that follows this cluster and is then promoted, for rehearsals and for the demo."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from typing import Final

from django.conf import settings

from brokers.adapters.embedded.scratch import ScratchCluster, scratch_cluster
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import ClusterError, ClusterUnavailable, RequestRejected
from brokers.domain.types import QueueKey, count_bytes, count_messages
from brokers.framework.operations.base import PreconditionFailed, refuse_if
from brokers.framework.operations.bulk import unknown_count_warnings
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text.formatting import size
from brokers.text.translatable import gettext as _

POLL_INTERVAL_S: Final = 0.25
STALL_TIMEOUT_S: Final = 60.0
"""The copy fails after this time without progress."""
PROMOTION_TIMEOUT_S: Final = 60.0
MESSAGE_OVERHEAD_BYTES: Final = 512
"""An estimate of a message's properties and log entry, because queues report only the size of the bodies."""
MIN_FREE_DISK_BYTES: Final = 1 << 30
PROBE_VHOST: Final = "mqconsole-rehearsal"
PROBE_QUEUE: Final = "probe"
PROBE_BODY: Final = b"mqconsole rehearsal"


def check_disk_space(cluster: Cluster) -> int:
    """Return the estimated bytes of a copy of ``cluster``. Raises ``PreconditionFailed`` if they do not fit."""
    snapshot = cluster.snapshot()
    queues = cluster.recount_all([queue for queue in snapshot.application_queues if queue.replicated])
    refuse_if(next(unknown_count_warnings(queues), None))
    required = count_bytes(queues).known_part + count_messages(queues).known_part * MESSAGE_OVERHEAD_BYTES
    # The nodes may share this disk, and the copy must not raise their disk alarm.
    reserve = MIN_FREE_DISK_BYTES + max((node.disk_limit or 0 for node in snapshot.nodes), default=0)
    if required + reserve > (free := shutil.disk_usage(settings.MQ_HOME).free):
        raise PreconditionFailed(
            _(
                "The copy needs about %(size)s and must leave %(reserve)s free, but %(path)s has only %(free)s."
            )
            % {"size": size(required), "reserve": size(reserve), "path": settings.MQ_HOME, "free": size(free)}
        )
    return required


def temporary_site() -> AbstractContextManager[ScratchCluster]:
    """Start an empty cluster. It shares a directory with verifications, so either cleans up after a crash."""
    return scratch_cluster(settings.MQ_HOME / "verify")


def wait_until_promotable(site: Cluster) -> Iterator[str]:
    """Yield progress notes until ``site`` has a complete copy. Raises ``RequestRejected`` if the copy stalls."""
    last_state = None
    progress_at = clock.monotonic()
    poller = Poller(POLL_INTERVAL_S)
    while not (status := site.standby().status()).promotable:
        progress = status.progress
        state = (
            progress.queues - progress.behind_count,
            sum(queue.copied_messages for queue in progress.behind),
        )
        if state != last_state:
            last_state = state
            progress_at = clock.monotonic()
        elif clock.monotonic() - progress_at > STALL_TIMEOUT_S:
            raise RequestRejected(
                _("The copy has stalled: %s") % (progress.problem or progress.promotion_blocker)
            )
        yield _("copied %(count)s of %(queues)s queues") % {"count": state[0], "queues": progress.queues}
        poller.sleep()


def promote_and_publish(scratch: ScratchCluster, queue: QueueKey | None) -> float:
    """Run ``mqconsole standby promote``, and return the seconds until an AMQP confirm from ``queue``.

    A second message is delivered through a new queue, because ``queue`` would deliver its backlog first. Without
    ``queue``, that message is timed. Raises ``RequestRejected`` if a message is not confirmed or not delivered.
    """
    site = scratch.cluster
    started_at = clock.monotonic()
    scratch.run_command("standby", "promote", "--yes", timeout_s=PROMOTION_TIMEOUT_S)
    try:
        confirmed_at = None if queue is None else _publish(site, queue)
        site.administration().set_vhost(PROBE_VHOST)
        site.topology().declare_queue(PROBE_VHOST, PROBE_QUEUE)
        probe_confirmed_at = _publish(site, (PROBE_VHOST, PROBE_QUEUE))
        with closing(site.connector(vhost=PROBE_VHOST)()) as client:
            client.consume(PROBE_QUEUE, 1)
            if (delivery := client.next()) is None or delivery.body != PROBE_BODY:
                raise ClusterUnavailable(_("the confirmed message was not delivered"))
    except ClusterError as error:  # A retry would hide a failure that a real promotion would have too.
        raise RequestRejected(_("The promoted copy does not serve AMQP clients: %s") % error) from error
    return (confirmed_at or probe_confirmed_at) - started_at


def _publish(site: Cluster, queue: QueueKey) -> float:
    """Publish one message, and return the monotonic time of its confirm."""
    with closing(site.connector(vhost=queue[0])()) as client:
        client.enable_confirms()
        if client.send(queue[1], PROBE_BODY, PROMOTION_TIMEOUT_S) != "confirmed":
            raise RequestRejected(_("queue %s did not accept a message") % queue[1])
        return clock.monotonic()
