"""The listener and login settings of public configurations, rewritten with test users and certificates.

``source`` names the GitHub repository or issue. The plugins and the kind of mount are varied here, because most
sources do not show them. Configurations without a source combine settings that the public ones do not.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

PASSWORDS: Final = {"guest": "guest", "app": "app-password"}
ONLY_IN_RABBITMQ: Final = {"replaced-defaults": "15692/plain", "empty-listeners": "15692/plain"}
"""Without a TLS listener, RabbitMQ 4.2 opens the Prometheus port even if the files disable it."""
RECORDING: Final = Path(__file__).with_name("rabbitmq-4.2.json")


@dataclass(frozen=True)
class Deployment:
    source: str
    settings: str
    """The lines of ``rabbitmq.conf``, separated by spaces."""
    plugins: str | None = None
    mount: str | None = None
    """The mounted directory, relative to the configuration directory. None mounts single files."""
    files: Mapping[str, str] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    refusal: str = ""
    """The setting because of which this broker must not start."""

    def write(self, directory: Path, certificates: Path) -> dict[str, str]:
        """Write the files to ``directory``, and return the environment variables."""
        access = {"vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}
        definitions = {
            "vhosts": [{"name": "/"}],
            "users": [
                {"name": name, "password": text, "tags": ["administrator"]}
                for name, text in PASSWORDS.items()
            ],
            "permissions": [{"user": name, **access} for name in PASSWORDS],
        }
        files = {"users.json": json.dumps(definitions), **self.files}
        if self.settings:
            files["rabbitmq.conf"] = "\n".join(self.settings.split())
        if self.plugins is not None:
            files["enabled_plugins"] = f"[{','.join(f'rabbitmq_{name}' for name in self.plugins.split())}]."
        (directory / "conf.d").mkdir(parents=True)
        for name, text in files.items():
            (directory / name).write_text(
                text.replace("$ETC", str(directory)).replace("$TLS", str(certificates)) + "\n"
            )
        return {name: value.replace("$ETC", str(directory)) for name, value in self.variables.items()}


def read_expected(name: str) -> dict[str, str]:
    """Return the logins by listener that this broker must accept with the deployment ``name``."""
    recorded = json.loads(RECORDING.read_text())[name]
    return {port: logins for port, logins in recorded.items() if port != ONLY_IN_RABBITMQ.get(name)}


def certificate(group: str) -> str:
    return (
        f"{group}.cacertfile=$TLS/ca.pem {group}.certfile=$TLS/_CN=app.pem {group}.keyfile=$TLS/_CN=app.key"
    )


APP: Final = "default_user=app default_pass=app-password"
USERS: Final = "load_definitions=$ETC/users.json"
AMQP: Final = "listeners.tcp.default=5672"
AMQPS: Final = f"listeners.ssl.default=5671 {certificate('ssl_options')}"
HTTPS: Final = f"management.ssl.port=15671 {certificate('management.ssl')}"
VERIFY: Final = "ssl_options.verify=verify_peer ssl_cert_login_from=common_name"
OPTIONAL: Final = f"{VERIFY} ssl_options.fail_if_no_peer_cert=false"
EXTERNAL: Final = f"{USERS} {AMQPS} {VERIFY} auth_mechanisms.1=EXTERNAL"
SCHEMA_TESTS: Final = "rabbitmq/rabbitmq-server (configuration schema tests)"

DEPLOYMENTS: Final = {
    "only-external": Deployment(
        "",
        f"{EXTERNAL} mqtt.listeners.ssl.1=8883 stomp.listeners.ssl.1=61614 mqtt.ssl_cert_login=true "
        "stomp.ssl_cert_login=true",
        "management web_mqtt web_stomp auth_mechanism_ssl",
        ".",
    ),
    "hardened": Deployment("", f"{EXTERNAL} listeners.tcp=none", "auth_mechanism_ssl", "."),
    "secure-websockets": Deployment(
        SCHEMA_TESTS,
        f"web_mqtt.ssl.port=15676 {certificate('web_mqtt.ssl')} web_stomp.ssl.port=15673 "
        f"{certificate('web_stomp.ssl')}",
        "web_mqtt web_stomp",
    ),
    "websocket-certificates": Deployment(
        "rabbitmq/rabbitmq-web-mqtt#72",
        f"{APP} {AMQPS} {VERIFY} mqtt.ssl_cert_login=true web_mqtt.ssl.port=15676 {certificate('web_mqtt.ssl')}",
        "web_mqtt",
        refusal="mqtt.ssl_cert_login",
    ),
    "no-anonymous-user": Deployment(SCHEMA_TESTS, "anonymous_login_user=none", "mqtt stomp"),
    "local-tls": Deployment(
        "",
        f"{AMQPS.replace('5671', '127.0.0.1:5671')} {HTTPS} management.ssl.ip=127.0.0.1 management.tcp.ip=0.0.0.0",
    ),
    "https-without-port": Deployment("", certificate("management.ssl")),
    "management-definitions": Deployment(
        "FACT-Finder/ff-cluster-compose",
        f"{AMQP} loopback_users.app=false management.{USERS}",
        None,
        ".",
        refusal="management.load_definitions",
    ),
    "management-address": Deployment(
        "Dokus-Tech/dokus",
        f"{AMQP} {APP} management.tcp.port=15672 management.tcp.ip=0.0.0.0 management.{USERS}",
    ),
    "anonymous-mqtt": Deployment(
        "BrewBlox/brewblox-images",
        f"{AMQP} loopback_users.guest=false mqtt.allow_anonymous=true",
        "web_mqtt",
        ".",
    ),
    "only-tls": Deployment(
        "ErFosi/servicios",
        f"listeners.tcp=none {AMQPS} ssl_options.verify=verify_none ssl_options.versions.1=tlsv1.3 "
        "loopback_users=none",
    ),
    "only-tls-and-https": Deployment(
        "Adopti-Swarch2026i/Compose", f"listeners.tcp=none {AMQPS} {OPTIONAL} {HTTPS}", mount="conf.d"
    ),
    "only-metrics": Deployment(
        "Cosby1992/rabbit_prometheus_grafana",
        f"{USERS} prometheus.return_per_object_metrics=true",
        "prometheus",
        ".",
    ),
    "hidden-plugins": Deployment("CSCI128/packtrain", APP, mount="."),
    "legacy-management": Deployment(
        "DanielHabenicht/Study.MQTT",
        "loopback_users=none management.listener.port=8080 mqtt.listeners.tcp.default=1883 web_mqtt.tcp.port=15670",
        "shovel_management web_mqtt",
    ),
    "plugins-variable": Deployment(
        "GDM94/backend-yourule",
        f"{AMQP} num_acceptors.ssl=10 loopback_users.guest=false",
        variables={"RABBITMQ_ENABLED_PLUGINS": "rabbitmq_mqtt"},
    ),
    "http-backend": Deployment(
        "ChathurangaKCD/bus-tracking-mqtt-websocket-demo",
        f"{APP} mqtt.allow_anonymous=false auth_backends.1=http auth_http.user_path=http://127.0.0.1:3001/user",
        "management mqtt auth_backend_http",
    ),
    "external-without-plugin": Deployment(
        "ssplatt/rabbitmq-formula",
        f"{APP} {AMQPS} {OPTIONAL} auth_mechanisms.1=PLAIN auth_mechanisms.2=EXTERNAL",
        refusal="auth_mechanisms.2",
    ),
    "local-http": Deployment(
        "rabbitmq/rabbitmq-server#8242", "management.tcp.ip=::1 prometheus.tcp.ip=127.0.0.1"
    ),
    "replaced-defaults": Deployment(
        "rabbitmq/rabbitmq-server#8102",
        "",
        files={"conf.d/10-defaults.conf": "prometheus.tcp.listener = none"},
    ),
    "tls-metrics": Deployment(
        "rabbitmq/rabbitmq-server#2975",
        f"prometheus.ssl.port=15691 {certificate('prometheus.ssl')}",
        refusal="prometheus.ssl.port",
    ),
    "http-and-https": Deployment(
        "rabbitmq/rabbitmq-management#563",
        f"management.tcp.port=15672 {HTTPS}",
        variables={"RABBITMQ_CONFIG_FILES": "$ETC/other"},
    ),
    "legacy-https": Deployment(
        "rabbitmq/rabbitmq-management#618",
        f"management.listener.port=15682 management.listener.ssl=true "
        f"{certificate('management.listener.ssl_opts')}",
    ),
    "tls-and-protocols": Deployment(
        "rabbitmq/cluster-operator#1677", f"{APP} {AMQPS}", "management web_mqtt web_stomp"
    ),
    "classic-format": Deployment(
        "prometheus-erl/prometheus_rabbitmq_exporter#28",
        "",
        files={
            "rabbitmq.config": "[{rabbitmq_management, [{listener, [{ssl, false}, {port, 15672}]}]}, "
            "{rabbit, [{ssl_listeners, []}, {loopback_users, []}]}]."
        },
    ),
    "node-address": Deployment(
        "chef/chef-server#701",
        "",
        files={
            "advanced.config": '[{rabbitmq_management, [{listener, [{ip, "127.0.0.1"}, {port, 15672}]}]}].'
        },
        variables={"RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1"},
    ),
    "shell-file": Deployment(
        "", "", "", files={"rabbitmq-env.conf": "NODE_IP_ADDRESS=127.0.0.1"}, refusal="NODE_IP_ADDRESS"
    ),
    "empty-listeners": Deployment(
        "",
        "",
        "prometheus web_mqtt web_stomp",
        files={
            "advanced.config": "[{rabbitmq_prometheus, [{tcp_config, []}]}, {rabbitmq_web_mqtt, "
            "[{tcp_config, []}]}, {rabbitmq_web_stomp, [{tcp_config, []}]}, {rabbitmq_stomp, "
            "[{default_user, []}]}]."
        },
    ),
}
