"""AMQP listen addresses and the address that is advertised to clients."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.node.listeners.addresses import parse_listen_addresses
from brokers.embedded.engine.node.listeners.amqp import listening_hosts

TLS_ENVIRONMENT = {"MQ_TLS_CERT": "cert.pem"}


@pytest.mark.parametrize(
    ("setting", "plain", "tls", "advertised"),
    [
        ("", ["127.0.0.1"], ["127.0.0.1"], "127.0.0.1:5672"),
        ("10.0.0.5", ["127.0.0.1", "10.0.0.5"], ["127.0.0.1", "10.0.0.5"], "10.0.0.5:5672"),
        ("[2001:db8::7]", ["127.0.0.1", "2001:db8::7"], ["127.0.0.1", "2001:db8::7"], "[2001:db8::7]:5672"),
        ("amqps://10.0.0.5", ["127.0.0.1"], ["127.0.0.1", "10.0.0.5"], "amqps://10.0.0.5:5671"),
        ("10.0.0.5, amqps://0.0.0.0", ["127.0.0.1", "10.0.0.5"], ["0.0.0.0"], "10.0.0.5:5672"),  # noqa: S104  # never bound
        ("127.0.0.2, 10.0.0.5", ["127.0.0.1", "127.0.0.2", "10.0.0.5"], None, "10.0.0.5:5672"),
    ],
)
def test_listen_setting_determines_bound_and_advertised_addresses(
    setting: str, plain: list[str], tls: list[str] | None, advertised: str
) -> None:
    listeners = parse_listen_addresses({"MQ_AMQP_LISTEN": setting, **TLS_ENVIRONMENT})
    assert list(listeners.plain) == plain
    assert list(listeners.tls) == (tls or plain)
    assert listeners.address(5672, 5671) == advertised


def test_wildcard_addresses_are_bound_once_and_the_host_name_is_advertised() -> None:
    listeners = parse_listen_addresses({"MQ_AMQP_LISTEN": "0.0.0.0,::", "MQ_AMQP_HOST": "mq.example.com"})
    assert listeners.plain == ("0.0.0.0", "::")  # noqa: S104  # never bound
    assert listeners.address(5673, None) == "mq.example.com:5673"


def test_ipv6_loopback_is_served_with_an_ipv4_wildcard() -> None:
    assert "::1" in listening_hosts(["0.0.0.0"], 0)  # noqa: S104  # never bound


@pytest.mark.parametrize("setting", ["everywhere", "10.0.0.5:5672", "amqps://10.0.0.5"])
def test_invalid_listen_setting_is_rejected(setting: str) -> None:
    with pytest.raises(ConfigError, match="MQ_AMQP_LISTEN"):
        parse_listen_addresses({"MQ_AMQP_LISTEN": setting})
