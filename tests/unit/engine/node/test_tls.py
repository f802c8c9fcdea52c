"""TLS settings from environment variables, and names in certificates."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.node.listeners.tls import (
    TlsSettings,
    common_name,
    distinguished_name,
    from_environment,
)

SUBJECT = (
    (("countryName", "DE"),),
    (("organizationName", "Example, Inc."),),
    (("commonName", "anna"), ("emailAddress", "a@b")),
)


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    return ClusterConfig.ensure(tmp_path, 3, 5672)


def settings(config: ClusterConfig, place: int = 0, **environment: str) -> TlsSettings | None:
    full_environment = {"MQ_TLS_CERT": "c.pem", "MQ_TLS_KEY": "k.pem", **environment}
    return from_environment(config, config.nodes[place], full_environment)


def test_distinguished_and_common_names_are_formatted() -> None:
    assert distinguished_name(SUBJECT) == r"CN=anna+EMAILADDRESS=a@b,O=Example\, Inc.,C=DE"
    assert common_name(SUBJECT) == "anna"
    assert distinguished_name(((("commonName", "#a "),),)) == r"CN=\#a\ "


def test_tls_is_disabled_without_a_certificate(config: ClusterConfig) -> None:
    assert from_environment(config, config.nodes[0], {}) is None


def test_tls_ports_count_down_by_default_and_up_from_a_configured_base(config: ClusterConfig) -> None:
    for base, ports in (("", [5671, 5670, 5669]), ("5671", [5671, 5670, 5669]), ("6000", [6000, 6001, 6002])):
        node_settings = [settings(config, node_index, MQ_AMQPS_PORT=base) for node_index in range(3)]
        assert [tls.port for tls in node_settings if tls is not None] == ports


def test_client_certificate_mode_follows_ca_and_verify_settings(config: ClusterConfig) -> None:
    for ca, verify, mode in (
        ("", "", ssl.CERT_NONE),
        ("ca.pem", "", ssl.CERT_OPTIONAL),
        ("ca.pem", "required", ssl.CERT_REQUIRED),
    ):
        tls = settings(config, MQ_TLS_CA=ca, MQ_TLS_VERIFY=verify)
        assert tls is not None
        assert tls.verify is mode


def test_users_come_from_verified_certificates_only(config: ClusterConfig) -> None:
    tls = settings(config, MQ_TLS_LOGIN_FROM="common_name")
    assert tls is not None
    assert tls.user_of({"subject": SUBJECT}) == "anna"
    assert tls.user_of({}) == ""
    assert tls.user_of(None) == ""


@pytest.mark.parametrize(
    "environment",
    [
        {"MQ_TLS_KEY": ""},
        {"MQ_TLS_CERT": "", "MQ_TLS_KEY": "", "MQ_TLS_CA": "ca.pem"},
        {"MQ_TLS_VERIFY": "required"},
        {"MQ_TLS_VERIFY": "maybe"},
        {"MQ_TLS_LOGIN_FROM": "serial"},
        {"MQ_AMQPS_PORT": "5670"},
        {"MQ_AMQPS_PORT": "many"},
    ],
)
def test_incomplete_or_invalid_tls_configuration_is_rejected(
    config: ClusterConfig, environment: dict[str, str]
) -> None:
    with pytest.raises(ConfigError, match="TLS|AMQPS"):
        settings(config, 2, **environment)


def test_missing_certificate_error_names_the_file(config: ClusterConfig) -> None:
    tls = settings(config)
    assert tls is not None
    with pytest.raises(ConfigError, match="c.pem"):
        tls.context()
