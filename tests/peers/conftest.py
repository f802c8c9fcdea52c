"""Fixtures that run a real RabbitMQ cluster."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from brokers import adapters, models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.framework.operations import worker
from tests.bench.rabbitmq import REFERENCE, RabbitCluster
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.peers.clients import FailingClients, require_rabbitmq
from tests.peers.harness import Broker, create_vhost
from tests.timeouts import WAIT_TIMEOUT_S


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests of ``three_node_rabbit`` last in this folder, because idle nodes use CPU time too."""
    indexes = [index for index, item in enumerate(items) if Path(__file__).parent in item.path.parents]
    ordered = sorted(
        (items[index] for index in indexes),
        key=lambda item: "three_node_rabbit" in getattr(item, "fixturenames", ()),
    )
    for index, item in zip(indexes, ordered, strict=True):
        items[index] = item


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
            # A search that runs out of time returns a partial page.
            "adapters.rabbitmq.retained.SEARCH_TIMEOUT_S",
        ):
            patched.setattr(f"brokers.{limit}", WAIT_TIMEOUT_S)
        yield


@pytest.fixture(scope="package")
def rabbit(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RabbitCluster]:
    """A single node with the management API. All tests share it, so use ``shop`` or unique names."""
    require_rabbitmq(REFERENCE)
    with RabbitCluster(tmp_path_factory.mktemp("rabbit"), management=True) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def three_node_rabbit(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RabbitCluster]:
    """A shared cluster in which a quorum queue survives the loss of a node. Tests leave all nodes running."""
    require_rabbitmq(REFERENCE)
    with RabbitCluster(tmp_path_factory.mktemp("rabbits"), 3, management=True) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedNodes]:
    """A single-node embedded cluster, which is enough for tests that focus on RabbitMQ."""
    with EmbeddedNodes(tmp_path_factory.mktemp("node") / "home", 1) as cluster:
        yield cluster.start()


@pytest.fixture
def empty_rabbit(rabbit: RabbitCluster) -> Iterator[RabbitCluster]:
    """``rabbit`` without the virtual hosts of other tests, because a migration covers all of them."""
    rabbit.reset()
    yield rabbit
    rabbit.reset()


@pytest.fixture
def options(rabbit: RabbitCluster, settings: Any) -> dict[str, Any]:
    """Connection settings for ``rabbit``. Also allows outgoing connections to it."""
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    return {**rabbit.options, "pause_secret": "secret"}


@pytest.fixture
def cluster(options: dict[str, Any]) -> Cluster:
    """The adapter of ``rabbit``."""
    return adapters.connect(adapters.RABBITMQ, options)


@pytest.fixture
def shop(
    db: None,
    rabbit: RabbitCluster,
    options: dict[str, Any],
    settings: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Broker]:
    """A new virtual host on ``rabbit``. Operations run only when the test runs them."""
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    row = models.Cluster.objects.create(slug="shop", name="Shop", kind=adapters.RABBITMQ, settings=options)
    with create_vhost(row, rabbit.ports[0], f"test-{uuid4().hex[:8]}") as broker:
        yield broker


@pytest.fixture
def embedded(shop: Broker, nodes: EmbeddedNodes, settings: Any) -> Iterator[Broker]:
    """A virtual host on ``nodes``, with the same name as that of ``shop``."""
    settings.MQ_HOME = Path(nodes.config.home)
    row = models.Cluster.objects.get(slug="local")
    with create_vhost(row, nodes.config.nodes[0].amqp, shop.vhost) as broker:
        yield broker


@pytest.fixture(params=["classic", "quorum"])
def programs(
    rabbit: RabbitCluster, cluster: Cluster, request: pytest.FixtureRequest
) -> Iterator[FailingClients]:
    """Clients with empty queues of each queue type."""
    # Quorum queues have a default delivery limit, and the console refuses to peek into those.
    high_delivery_limit = PolicyRow(
        "looks", "^letters-", "queues", -1, {"delivery-limit": 1_000_000}, vhost="/"
    )
    cluster.administration().set_policy(high_delivery_limit)
    clients = FailingClients(rabbit.ports[0], request.param)
    yield clients
    for queue in (clients.orders, clients.mail, clients.dead):
        clients.channel.queue_delete(queue)
    clients.connection.close()
