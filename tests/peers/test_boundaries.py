"""RabbitMQ 4.2 has the timeouts and limits of the table. tests/cluster/test_boundaries.py checks this broker's."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from tests.bench.rabbitmq import REFERENCE, RabbitCluster
from tests.cluster.harness import free_port
from tests.cluster.test_tls import Authority
from tests.peers.boundaries.clients import Ports
from tests.peers.boundaries.probes import CONSUMER_TIMEOUT_MS, silent_login
from tests.peers.boundaries.table import LIMITS, TIMEOUTS, Limit, Timeout, find_mismatches
from tests.peers.clients import require_rabbitmq
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ports]:
    """The ports of a separate RabbitMQ node, because the shared one has shortened check intervals."""
    require_rabbitmq(REFERENCE)
    folder = tmp_path_factory.mktemp("boundaries")
    cert, key = Authority(folder / "ca").issue("/CN=node")
    amqp_tls, stomp, web_mqtt = (free_port() for _ in range(3))
    settings = (
        f"ssl_options.certfile = {cert}",
        f"ssl_options.keyfile = {key}",
        f"listeners.ssl.1 = 127.0.0.1:{amqp_tls}",
        f"stomp.listeners.tcp.1 = 127.0.0.1:{stomp}",
        "web_mqtt.tcp.ip = 127.0.0.1",
        f"web_mqtt.tcp.port = {web_mqtt}",
        f"consumer_timeout = {CONSUMER_TIMEOUT_MS}",
    )
    with RabbitCluster(folder / "rabbit", plugins=("mqtt", "stomp", "web_mqtt"), settings=settings) as rabbit:
        node_ports = Ports(rabbit.ports[0], amqp_tls, rabbit.mqtt_ports[0], stomp, web_mqtt)
        # On a busy machine, loading the code for TLS takes longer than the table's STARTUP_ALLOWANCE_S.
        silent_login("amqp_tls", node_ports, WAIT_TIMEOUT_S)
        yield node_ports


# The timeouts run alone, because load would shift a probe against the phase of RabbitMQ's checks.
@pytest.mark.parametrize("rows", [TIMEOUTS, LIMITS], ids=["timeouts", "limits"])
def test_rabbitmq_matches_the_table(ports: Ports, rows: tuple[Timeout | Limit, ...]) -> None:
    mismatches = find_mismatches({row.name: partial(row.check_rabbitmq, ports) for row in rows})
    assert not mismatches, "\n".join(mismatches)
