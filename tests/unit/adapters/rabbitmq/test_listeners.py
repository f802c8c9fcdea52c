"""AMQP addresses combine the ports that RabbitMQ reports with the configured hosts."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from brokers.adapters.rabbitmq.cluster import MAX_AMQP_URLS, amqp_addresses
from brokers.adapters.rabbitmq.responses import Listener
from brokers.domain.errors import ClusterUnavailable

PLAIN = Listener(node="rabbit@a", protocol="amqp", ip_address="10.9.9.9", port=5673)
ENCRYPTED = Listener(node="rabbit@a", protocol="amqp/ssl", ip_address="::", port=5671)
OTHER = Listener(node="rabbit@a", protocol="http", port=15672)


def test_addresses_use_broker_ports_and_configured_hosts() -> None:
    listeners = [PLAIN, ENCRYPTED, OTHER, replace(PLAIN, node="rabbit@b")]
    assert amqp_addresses(["http://mq1:15672", "http://[::1]:15672"], listeners) == (
        "amqps://mq1:5671",
        "amqp://mq1:5673",
        "amqps://[::1]:5671",
        "amqp://[::1]:5673",
    )


def test_https_cluster_never_uses_plaintext_amqp() -> None:
    assert amqp_addresses(["https://mq1:15671"], [PLAIN, ENCRYPTED]) == ("amqps://mq1:5671",)
    with pytest.raises(ClusterUnavailable, match="no AMQP port with TLS"):
        amqp_addresses(["https://mq1:15671"], [PLAIN, OTHER])


def test_number_of_addresses_is_limited() -> None:
    listeners = [replace(PLAIN, port=port) for port in range(1, 2000)]
    assert len(amqp_addresses(["http://mq1"], listeners)) == MAX_AMQP_URLS
