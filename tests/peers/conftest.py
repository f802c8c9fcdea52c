"""Fixtures that run a real RabbitMQ cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from typing import Any

import pytest

from brokers import adapters
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.supervisor.background import start_in_background, stop_in_background
from tests.bench.rabbitmq import OLDEST, REFERENCE, RabbitCluster, Release
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.cluster.harness import free_base_port, remove_home
from tests.peers.clients import FailingClients, require_rabbitmq
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.fixture(scope="package", autouse=True)
def _extend_timeouts() -> Iterator[None]:
    """Extend the console's timeouts: RabbitMQ may be slow here, and a timeout would prove nothing."""
    with pytest.MonkeyPatch.context() as patched:
        for limit in (
            "adapters.rabbitmq.management.REQUEST_TIMEOUT_S",
            "adapters.rabbitmq.connection_test.REQUEST_TIMEOUT_S",
            "adapters.rabbitmq.commands.COMMAND_TIMEOUT_S",
            "features.drills.stages.RECOVERY_TIMEOUT_S",
            # A plan that has not inspected all messages in time asks the user to accept a risk.
            "features.moves.inspection.PLAN_TIMEOUT_S",
            "adapters.embedded.browser.INSPECTION_TIMEOUT_S",
            "adapters.rabbitmq.retained.INSPECTION_TIMEOUT_S",
            "features.backups.operations.restore_alterations.INSPECTION_TIMEOUT_S",
            "features.dead_letters.operations.INSPECTION_TIMEOUT_S",
        ):
            patched.setattr(f"brokers.{limit}", WAIT_TIMEOUT_S)
        yield


@pytest.fixture(
    scope="package",
    params=[REFERENCE, pytest.param(OLDEST, marks=pytest.mark.slow)],
    ids=lambda release: release.series,
)
def release(request: pytest.FixtureRequest) -> Release:
    """The RabbitMQ release under test. The oldest release belongs to the extended tier."""
    selected: Release = request.param
    return selected


@pytest.fixture(scope="package")
def rabbits(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Release], RabbitCluster]]:
    """A function that returns the cluster of a release. Each cluster is started once for all tests."""
    with ExitStack() as started:

        @cache
        def cluster_of(release: Release) -> RabbitCluster:
            require_rabbitmq(release)
            home = tmp_path_factory.mktemp("rabbit")
            return started.enter_context(RabbitCluster(home, management=True, release=release))

        yield cluster_of


@pytest.fixture(scope="package")
def rabbit(rabbits: Callable[[Release], RabbitCluster], release: Release) -> RabbitCluster:
    """A cluster with the management API. All tests share it, so use unique names for queues and exchanges."""
    return rabbits(release)


@pytest.fixture(scope="package")
def supervised(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterConfig]:
    """A supervised three-node embedded cluster that restarts failed nodes. All tests share it."""
    home = tmp_path_factory.mktemp("embedded")
    config = start_in_background(home, 3, free_base_port(4))
    try:
        EmbeddedCluster(home).node_control().set_automatic_balance(
            False
        )  # keep leaders where the tests put them
        yield config
    finally:
        assert stop_in_background(home)
        remove_home(home)


@pytest.fixture(scope="package")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedNodes]:
    """A single-node embedded cluster, which is enough for tests that focus on RabbitMQ."""
    with EmbeddedNodes(tmp_path_factory.mktemp("node") / "home", 1) as cluster:
        yield cluster.start()


@pytest.fixture
def two_node_rabbit(rabbit: RabbitCluster) -> RabbitCluster:
    """The ``rabbit`` cluster, permanently extended to two nodes."""
    if len(rabbit.ports) < 2:
        rabbit.add_node()
    return rabbit


@pytest.fixture
def options(rabbit: RabbitCluster, settings: Any) -> dict[str, Any]:
    """Connection settings for ``rabbit``. Also allows outgoing connections to it."""
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    return {
        "urls": rabbit.urls,
        "user": "guest",
        "password": "guest",
        "amqp": [f"amqp://127.0.0.1:{port}" for port in rabbit.ports],
        "pause_secret": "secret",
    }


@pytest.fixture
def cluster(options: dict[str, Any]) -> Cluster:
    """The adapter of ``rabbit``."""
    return adapters.connect(adapters.RABBITMQ, options)


@pytest.fixture(params=["classic", "quorum"])
def programs(
    rabbit: RabbitCluster, release: Release, cluster: Cluster, request: pytest.FixtureRequest
) -> Iterator[FailingClients]:
    """Clients with empty queues of each queue type."""
    if release is not OLDEST:
        # Since 4.0, quorum queues have a default delivery limit, and the console refuses to peek into those.
        high_delivery_limit = PolicyRow(
            "looks", "^letters-", "queues", -1, {"delivery-limit": 1_000_000}, vhost="/"
        )
        cluster.administration().set_policy(high_delivery_limit)
    clients = FailingClients(rabbit.ports[0], request.param)
    yield clients
    for queue in (clients.orders, clients.mail, clients.dead):
        clients.channel.queue_delete(queue)
    clients.connection.close()
