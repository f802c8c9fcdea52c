"""Compares resolved configurations with the recorded behavior of RabbitMQ. See also peers/test_exposure.py."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path
from unittest.mock import patch

import pytest

from brokers.embedded.engine import rabbitmq_conf
from brokers.embedded.engine.config import FOUNDING_FORMAT_FILE, LOOPBACK, ClusterConfig, NodeConfig
from brokers.embedded.engine.node.listeners import tls
from brokers.embedded.engine.node.listeners.addresses import parse_listen_addresses
from brokers.embedded.engine.node.listeners.protocol_ports import local_ports
from brokers.embedded.http_api.server.settings import Service, Settings
from brokers.system.environment import Environment
from tests.exposure.configurations import DEPLOYMENTS, PASSWORDS, read_expected
from tests.unit.engine.test_rabbitmq_conf import TLS, load, values, write


def remote_listeners(environment: dict[str, str], home: Path) -> set[str]:
    node = NodeConfig.from_amqp_port(5672, 1, "node1", LOOPBACK)
    config = ClusterConfig(home, "", "", (node,), ())
    amqp = parse_listen_addresses(environment)
    ports = [(amqp.plain, node.amqp, False)]
    if settings := tls.from_environment(config, node, environment):
        ports.append((amqp.tls, settings.port, True))
    ports += [(port.hosts, port.number, port.type.is_tls) for port in local_ports(config, environment)]
    for listener in Settings.parse(environment, LOOPBACK).listeners(config):
        ports.append(((listener.host,), listener.port, listener.service is Service.HTTPS))
    return {
        f"{number}/{'tls' if is_tls else 'plain'}"
        for hosts, number, is_tls in ports
        if not all(ip_address(host).is_loopback for host in hosts)
    }


@pytest.mark.parametrize("is_image", [True, False])
@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_nothing_is_open_that_rabbitmq_closes(name: str, is_image: bool, tmp_path: Path) -> None:
    deployment = DEPLOYMENTS[name]
    recorded = read_expected(name)
    etc = tmp_path / "etc"
    write(tmp_path, dict.fromkeys(("ca.pem", "_CN=app.pem", "_CN=app.key"), ""))
    environment = {
        "MQ_CONTAINER": "yes" if is_image else "",
        "MQ_CONFIG_DIR": str(etc),
        **deployment.write(etc, tmp_path),
    }
    with patch("os.path.ismount", lambda path: deployment.mount and path == etc / deployment.mount):
        errors = rabbitmq_conf.apply(tmp_path, environment).errors
    if deployment.refusal:
        assert deployment.refusal in "".join(errors) or not is_image
        return
    assert errors == []
    listeners = remote_listeners(environment, tmp_path)
    env = Environment(environment)
    assert listeners == set(recorded) if is_image else listeners <= set(recorded)
    users = set(PASSWORDS if env.MQ_DEFINITIONS else [env.MQ_DEFAULT_USER]) - set(env.MQ_LOOPBACK_USERS)
    for listener in listeners:
        accepted = set(recorded[listener].replace("+cert", "").split())
        is_amqp = listener in ("5672/plain", "5671/tls")
        if not env.MQ_AUTH_BACKENDS and (not is_amqp or "PLAIN" in env.MQ_AUTH_MECHANISMS):
            assert users <= accepted, listener


def test_the_warning_explains_how_to_open_the_console(tmp_path: Path) -> None:
    (warning,) = load(tmp_path, "[].", "enabled_plugins", MQ_CONTAINER="yes").warnings
    assert warning.endswith("set MQ_MANAGEMENT_PORT=15672")
    environment = {"MQ_CONTAINER": "yes", "MQ_MANAGEMENT_PORT": "15672"}
    assert rabbitmq_conf.apply(tmp_path, environment).warnings == []
    assert remote_listeners(environment, tmp_path) == {"5672/plain", "15672/plain"}


def test_the_charts_variables_need_no_plugins(tmp_path: Path) -> None:
    chart = {"MQ_CONTAINER": "yes", "MQ_PEERS": "a,b,c", "MQ_TLS_CERT": "a", "MQ_PROTOCOLS": "mqtt"}
    derived = values(
        load(tmp_path, "auth_mechanisms.1 = EXTERNAL\nauth_backends.1 = http", "rabbitmq.conf", **chart)
    )
    assert "0" not in derived.values()


@pytest.mark.parametrize(
    "text",
    [
        "http_dispatch.auth_backends.1 = http",
        "tcp_listen_options.ip = 127.0.0.1",
        "prometheus.ssl.certfile = a.pem",
        "future.allowed_networks.1 = 10.0.0.0/8",
    ],
)
def test_an_unenforced_restriction_stops_all_but_upgraded_clusters(tmp_path: Path, text: str) -> None:
    (error,) = load(tmp_path, text).errors
    marker = ClusterConfig.ensure(tmp_path, 1).folder / FOUNDING_FORMAT_FILE
    assert load(tmp_path, text).errors == [error]
    marker.write_text("17\n")
    upgraded = load(tmp_path, text)
    assert upgraded.errors == []
    assert error in upgraded.warnings


@pytest.mark.parametrize("option", ["{verify, verify_peer}", "{fail_if_no_peer_cert, true}"])
def test_client_certificate_settings_of_websockets_stop_the_start(tmp_path: Path, option: str) -> None:
    """rabbitmq/rabbitmq-server#17298."""
    (error,) = load(
        tmp_path, f"[{{rabbitmq_web_mqtt, [{{ssl_config, [{option}]}}]}}].", "advanced.config"
    ).errors
    assert "cannot be applied" in error


@pytest.mark.parametrize("depth", [0, 2])
def test_the_depth_applies_to_amqp_and_https(tmp_path: Path, depth: int) -> None:
    loaded = load(tmp_path, f"{TLS}ssl_options.verify = verify_peer\nssl_options.depth = {depth}")
    config = ClusterConfig.ensure(tmp_path, 1)
    environment = {f"MQ_{name}": value for name, value in values(loaded).items()} | {"MQ_TLS_CA": "a.pem"}
    listeners = (
        tls.from_environment(config, config.nodes[0], environment),
        Settings.parse(environment, LOOPBACK).tls,
    )
    assert [settings.depth for settings in listeners if settings] == [depth, depth]
