"""Runs the shop's applications for as long as a ``Demo`` row exists, in one process at a time."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from contextlib import AbstractContextManager, closing
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

from django.db import DatabaseError, connection
from django.utils import timezone

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.administration import VHost
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import ClusterError, NotFound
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


def run_demo_applications() -> AbstractContextManager[None]:
    """Run the applications of every started demo in background threads for the duration of the ``with`` block."""
    demos = Demo.objects.filter(started__isnull=False).select_related("cluster")
    return leases.run_in_background(demos, _serve, POLL_INTERVAL_S, lambda demo: demo.started)


def _serve(demo: Demo, stop: threading.Event) -> None:
    """Run the applications while this process holds the lease. The caller retries when this returns."""
    queryset = Demo.objects.filter(pk=demo.pk)
    try:
        token = leases.acquire(queryset, LEASE_DURATION)
        if not token:
            return
        cluster = demo.cluster.adapter()
        with (
            shop.running(partial(connect, cluster), _first_unused_order(demo)),
            closing(_CeleryProcess(cluster)) as celery,
        ):
            celery.ensure_running()
            while not stop.wait(LEASE_DURATION.total_seconds() / 3):
                if not leases.renew(queryset, LEASE_DURATION, token):
                    return
                celery.ensure_running()
        leases.release(queryset, token)
    except DatabaseError as error:
        logger.warning("the demo's traffic is paused until the database is available: %s", error)
    finally:
        connection.close()


class _CeleryProcess:
    """Runs ``celery_app``. A worker has global state, so it cannot share a process with the console's worker."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._process: subprocess.Popen[bytes] | None = None
        self._has_started = False

    def ensure_running(self) -> None:
        if self._process is not None:
            if self._process.poll() is None:
                return
            logger.info("the demo's Celery application exited with status %s", self._process.returncode)
            self.close()
        try:
            with closing(connect(self._cluster, "demo-setup")) as client:
                shop.declare(client, shop.RECEIPTS)
            url = self._cluster.celery_broker_url(shop.VHOST)
        except ClusterError as error:
            logger.debug("the demo's Celery application waits for the broker: %s", error)
            return
        command = [
            sys.executable,
            "-P",
            "-W",
            "ignore",
            str(Path(__file__).with_name("celery_app.py")),
            shop.RECEIPTS,
        ]
        if not self._has_started:
            command.append("--crash")  # The demo shows one lost task.
        self._has_started = True
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("CELERY_", "DJANGO_"))
        }
        self._process = subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, env=environment)  # noqa: S603
        if self._process.stdin:
            self._process.stdin.write(f"{url}\n".encode())

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None


def _first_unused_order(demo: Demo) -> int:
    """Return the first order number to publish, above any that an earlier process of this demo can have used."""
    elapsed_s = (timezone.now() - demo.started).total_seconds() if demo.started else 0.0
    return shop.SEEDED_ORDERS.stop + int(max(0.0, elapsed_s) * shop.MAX_ORDERS_PER_S)
