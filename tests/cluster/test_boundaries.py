"""This broker has the timeouts and limits of the table. tests/peers/test_boundaries.py checks RabbitMQ's."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

import pytest

from tests.cluster.harness import Cluster, free_port
from tests.cluster.test_tls import Authority
from tests.peers.boundaries.clients import Ports
from tests.peers.boundaries.probes import CONSUMER_TIMEOUT_MS
from tests.peers.boundaries.table import LIMITS, TIMEOUTS, Limit, Timeout, find_mismatches

MAX_CI_TIMEOUT_S: Final = 30
SHORT_TIMEOUTS: Final = [row for row in TIMEOUTS if row.here <= MAX_CI_TIMEOUT_S]
LONG_TIMEOUTS: Final = [row for row in TIMEOUTS if row.here > MAX_CI_TIMEOUT_S]


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ports]:
    folder = tmp_path_factory.mktemp("boundaries")
    cert, key = Authority(folder / "ca").issue("/CN=node")
    amqp_tls, mqtt, stomp, web_mqtt = (free_port() for _ in range(4))
    environment = {
        "MQ_TLS_CERT": str(cert),
        "MQ_TLS_KEY": str(key),
        "MQ_AMQPS_PORT": str(amqp_tls),
        "MQ_MQTT_PORT": str(mqtt),
        "MQ_STOMP_PORT": str(stomp),
        "MQ_WEB_MQTT_PORT": str(web_mqtt),
        "MQ_CONSUMER_TIMEOUT": str(CONSUMER_TIMEOUT_MS),
    }
    with Cluster(folder / "home", 1, environment) as cluster:
        yield Ports(cluster.start().node("node1").amqp, amqp_tls, mqtt, stomp, web_mqtt)


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param([*SHORT_TIMEOUTS, *LIMITS], id="short"),
        pytest.param(LONG_TIMEOUTS, id="long", marks=pytest.mark.slow),
    ],
)
def test_the_broker_matches_the_table(ports: Ports, rows: list[Timeout | Limit]) -> None:
    mismatches = find_mismatches({row.name: partial(row.check_here, ports) for row in rows})
    assert not mismatches, "\n".join(mismatches)
