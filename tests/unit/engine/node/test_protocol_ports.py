"""The ports of MQTT and STOMP, from the variables and from RabbitMQ's files."""

from __future__ import annotations

from pathlib import Path

import pytest

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.control.rows import protocol_term
from brokers.embedded.engine.node.listeners.protocol_ports import local_ports
from brokers.embedded.engine.plugins import BUILT_IN_PLUGINS, active_plugins
from brokers.embedded.http_api.server.settings import Service, Settings
from brokers.system.environment import MAX_NODES
from tests.unit.engine.test_rabbitmq_conf import load, values, write

ALL = {"MQ_PROTOCOLS": "mqtt,web_mqtt,stomp,web_stomp"}
TLS = {"MQ_TLS_CERT": "cert.pem", "MQ_TLS_KEY": "key.pem"}


def cluster(count: int = 3) -> ClusterConfig:
    nodes = tuple(NodeConfig.from_amqp_port(5672 + i, i + 1, f"node{i + 1}", LOOPBACK) for i in range(count))
    return ClusterConfig(Path("home"), "id", "name", nodes, (1,))


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        (TLS, []),
        ({"MQ_MQTT_PORT": "2000", **TLS}, [2000, 2001, 2002]),
        ({"MQ_STOMP_PORT": "61613"}, [61613, 61614, 61615]),
        ({"MQ_PROTOCOLS": "stomp", **TLS}, [61613, 61713, 61813, 61614, 61714, 61814]),
        ({"MQ_PROTOCOLS": "mqtt", "MQ_MQTT_PORT": "0"}, []),
        ({"MQ_PROTOCOLS": "mqtt", "MQ_AMQP_PLAIN": "no", **TLS}, [8883, 8884, 8885]),
    ],
)
def test_port_numbers(environment: dict[str, str], expected: list[int]) -> None:
    assert [port.number for port in local_ports(cluster(), environment)] == expected


def test_the_default_ports_of_a_full_machine_differ() -> None:
    config = cluster(MAX_NODES)
    settings = Settings.parse(ALL | TLS, LOOPBACK)
    ports = [port.number for port in local_ports(config, ALL | TLS)]
    ports += [listener.port for listener in settings.listeners(config) if listener.host == LOOPBACK]
    assert len(set(ports)) == (8 + 3) * MAX_NODES
    assert [settings.port(config, node, Service.HTTP) for node in config.nodes[:3]] == [15672, 16673, 16674]


@pytest.mark.parametrize(
    ("environment", "plain", "tls"),
    [
        ({}, [], []),
        ({"MQ_AMQP_LISTEN": "10.0.0.5,amqps://10.0.0.6"}, ["10.0.0.5"], ["10.0.0.5", "10.0.0.6"]),
        ({"MQ_AMQP_LISTEN": "10.0.0.5", "MQ_MQTT_PORT": "127.0.0.1:1883"}, [], []),
        ({"MQ_MQTT_TLS_PORT": "[fd00::1]:8883"}, [], ["fd00::1"]),
    ],
)
def test_addresses_besides_loopback(environment: dict[str, str], plain: list[str], tls: list[str]) -> None:
    ports = local_ports(cluster(1), {"MQ_PROTOCOLS": "mqtt", **TLS, **environment})
    assert [port.hosts for port in ports] == [(LOOPBACK, *plain), (LOOPBACK, *tls)]


@pytest.mark.parametrize(
    ("environment", "error"),
    [
        ({"MQ_MQTT_PORT": "5669", **TLS}, "AMQP TLS port of node3; change MQ_MQTT_PORT"),
        ({"MQ_MQTT_PORT": "2000", "MQ_STOMP_PORT": "2002"}, "MQTT port of node3; change MQ_STOMP_PORT"),
        ({"MQ_MQTT_PORT": "65535"}, "above 65535"),
        ({"MQ_MQTT_PORT": "10.0.0.5:1,10.0.0.6:2"}, "addresses with one port"),
        ({"MQ_WEB_MQTT_TLS_PORT": "2000"}, "requires MQ_TLS_CERT"),
        ({"MQ_STOMP_PORT": "2000", "MQ_AMQP_PLAIN": "no", **TLS}, "is not encrypted"),
    ],
)
def test_invalid_ports(environment: dict[str, str], error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        local_ports(cluster(), environment)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("mqtt.listeners.tcp = none", {"MQTT_PORT": "0"}),
        ("stomp.listeners.tcp.1 = ::1:7000", {"STOMP_PORT": "[::1]:7000"}),
        ("web_stomp.tcp.ip = 10.0.0.5", {"WEB_STOMP_PORT": "10.0.0.5:15674"}),
        (
            "web_mqtt.allow_origins.1 = https://a\nweb_stomp.allow_origins = none",
            {"WEB_MQTT_ORIGINS": "https://a"},
        ),
        ("stomp.proxy_protocol = true", {"PROXIED_PROTOCOLS": "stomp"}),
        ("proxy_protocol = true", {"PROXY_PROTOCOL": "yes", "PROXIED_PROTOCOLS": "none"}),
        ("mqtt.max_session_expiry_interval_seconds = infinity", {"MQTT_MAX_SESSION_EXPIRY": "4294967295"}),
        ("anonymous_login_user = none", {"ANONYMOUS_USER": "none", "MQTT_ALLOW_ANONYMOUS": "no"}),
    ],
)
def test_keys(tmp_path: Path, text: str, expected: dict[str, str]) -> None:
    write(
        tmp_path,
        {
            "enabled_plugins": "[rabbitmq_management,rabbitmq_prometheus,rabbitmq_web_stomp,rabbitmq_web_mqtt]."
        },
    )
    configuration = load(tmp_path, text)
    assert values(configuration) == {"PROTOCOLS": ALL["MQ_PROTOCOLS"], **expected}
    assert configuration.warnings == []


@pytest.mark.parametrize(
    "text",
    [
        "mqtt.listeners.ssl.default = 8883\nssl_options.certfile = a.pem\nssl_options.keyfile = a.pem",
        "web_stomp.ssl.port = 15673\nweb_stomp.ssl.certfile = a.pem\nweb_stomp.ssl.keyfile = a.pem",
    ],
)
def test_a_tls_listener_uses_its_certificate_without_one_for_amqp(tmp_path: Path, text: str) -> None:
    assert values(load(tmp_path, text, "rabbitmq.conf", **ALL))["TLS_CERT"] == str(tmp_path / "a.pem")


def test_keys_in_erlang_syntax(tmp_path: Path) -> None:
    text = '[{rabbitmq_mqtt, [{allow_anonymous, false}, {tcp_listeners, [{"10.0.0.5", 1883}]}]}].'
    derived = values(load(tmp_path, text, "advanced.config", **ALL))
    assert derived == {"MQTT_ALLOW_ANONYMOUS": "no", "MQTT_PORT": "10.0.0.5:1883"}


def test_rabbitmq_names() -> None:
    plugins = set(active_plugins(["amqp/ssl", "mqtt/ssl", "http/web-stomp"]))
    assert plugins.difference(BUILT_IN_PLUGINS) == {"rabbitmq_mqtt", "rabbitmq_web_stomp"}
    assert protocol_term("Web MQTT 3.1.1") == "{'Web MQTT',{3,1,1}}"
