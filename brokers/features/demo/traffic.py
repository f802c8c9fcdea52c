"""Runs the shop's applications for as long as a ``Demo`` row exists, in one process at a time."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Final

from django.db import DatabaseError, connection
from django.utils import timezone

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.administration import VHost
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import NotFound
from brokers.features.demo import shop
from brokers.framework.db import leases
from brokers.models import Demo

logger = logging.getLogger(__name__)

VHOST_TAG: Final = "mqconsole-demo"
"""Marks the virtual host that the demo created. The demo never uses or deletes a virtual host without it."""
LEASE_DURATION: Final = timedelta(seconds=15)
POLL_INTERVAL_S: Final = 1.0


def demo_vhost(cluster: Cluster) -> VHost | None:
    """Return the virtual host that the demo created, or None if it does not exist. Raises ``ClusterError``."""
    vhosts = cluster.administration().vhosts()
    return next((vhost for vhost in vhosts if vhost.name == shop.VHOST and VHOST_TAG in vhost.tags), None)


def connect(cluster: Cluster, connection_name: str) -> AmqpClient:
    """Open a connection to the demo's virtual host. Raises ``ClusterError``."""
    # An administrator may have deleted the virtual host and created an unrelated one with the same name.
    if demo_vhost(cluster) is None:
        raise NotFound(f"the demo's virtual host {shop.VHOST!r} does not exist")
    return cluster.connector(vhost=shop.VHOST, connection_name=connection_name)()


@contextmanager
def run_demo_applications() -> Iterator[None]:
    """Run the applications of every started demo in background threads for the duration of the ``with`` block."""
    stop = threading.Event()
    demos = Demo.objects.filter(started__isnull=False).select_related("cluster")
    arguments = (demos, _serve, stop, POLL_INTERVAL_S, lambda demo: demo.started)
    thread = threading.Thread(target=leases.run_per_row, args=arguments, name="demo", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _serve(demo: Demo, stop: threading.Event) -> None:
    """Run the applications while this process holds the lease. The caller retries when this returns."""
    queryset = Demo.objects.filter(pk=demo.pk)
    try:
        token = leases.acquire(queryset, LEASE_DURATION)
        if not token:
            return
        with shop.running(partial(connect, demo.cluster.adapter()), _first_unused_order(demo)):
            while not stop.wait(LEASE_DURATION.total_seconds() / 3):
                if not leases.renew(queryset, LEASE_DURATION, token):
                    return
        leases.release(queryset, token)
    except DatabaseError as error:
        logger.warning("the demo's traffic is paused until the database is available: %s", error)
    finally:
        connection.close()


def _first_unused_order(demo: Demo) -> int:
    """Return the first order number to publish, above any that an earlier process of this demo can have used."""
    elapsed_s = (timezone.now() - demo.started).total_seconds() if demo.started else 0.0
    return shop.SEEDED_ORDERS.stop + int(max(0.0, elapsed_s) * shop.MAX_ORDERS_PER_S)
