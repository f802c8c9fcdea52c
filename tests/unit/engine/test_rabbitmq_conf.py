"""The translation of RabbitMQ's configuration files and variables, and ``mqconsole config check``."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from brokers.embedded.engine import rabbitmq_conf
from brokers.embedded.engine.config import FOUNDING_FORMAT_FILE, ClusterConfig
from brokers.embedded.engine.node.resource_limits import ResourceLimits
from brokers.embedded.engine.rabbitmq_conf import Configuration
from brokers.embedded.supervisor.logs import LogFile
from mqconsole import paths
from tests.unit.test_cli import run_cli

TLS = "listeners.ssl.default = 10.0.0.5:5671\nssl_options.certfile = a.pem\nssl_options.keyfile = a.pem\n"


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def load(home: Path, text: str, name: str = "rabbitmq.conf", **environment: str) -> Configuration:
    write(home, {name: text, "a.pem": ""})
    return rabbitmq_conf.load(environment, home)


def values(configuration: Configuration) -> dict[str, str]:
    assert configuration.errors == []
    return {name.removeprefix("MQ_"): setting.value for name, setting in configuration.settings.items()}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("\ufeff  # comment\r\n\r\nheartbeat=10 # comment\r\nheartbeat = 20", {"HEARTBEAT": "20"}),
        ("prometheus.return_per_object_metrics = true", {"PROMETHEUS_PER_OBJECT": "yes"}),
        ("default_pass = a#b", {"DEFAULT_PASSWORD": "a"}),
        ("default_pass = 'a#b' # c", {"DEFAULT_PASSWORD": "a#b"}),
        ('default_pass = "it\'s = b"', {"DEFAULT_PASSWORD": '"it\'s = b"'}),
        ("default_permissions.write = ''", {"DEFAULT_PERMISSIONS_WRITE": "^$"}),
        ("default_user_tags.administrator = false", {"DEFAULT_USER_TAGS": "none"}),
        ("loopback_users.guest = false", {"LOOPBACK_USERS": "none"}),
        ("loopback_users = none", {"LOOPBACK_USERS": "none"}),
        ("loopback_users.guest = true\nloopback_users.a\\.b = true", {"LOOPBACK_USERS": "guest,a.b"}),
        ("disk_free_limit.absolute = 2GB", {"DISK_FREE_LIMIT": "2000000000"}),
        ("vm_memory_high_watermark.absolute = 1Gi", {"MACHINE_MEMORY_LIMIT": str(1 << 30)}),
        ("listeners.tcp.1 = ::1:5680", {"AMQP_PORT": "5680", "AMQP_LISTEN": "::1"}),
        ("log.file.level = debug\nlog.console.level = warning", {"NODE_LOG_LEVEL": "warning"}),
        ("log.console = true\nlog.console.formatter = json", {"LOG_CONSOLE": "yes", "LOG_FORMAT": "json"}),
        ("consumer_timeout = undefined", {"CONSUMER_TIMEOUT": "0"}),
        ("channel_tick_interval = 500", {"CONSUMER_TIMEOUT_GRACE": "500"}),
        ("auth_backends.1 = internal\ncluster_partition_handling = pause_minority", {}),
        (
            "management.listener.port = 1\nmanagement.listener.ssl = true\nmanagement.listener.ip = ::1",
            {
                "MANAGEMENT_PORT": "0",
                "MANAGEMENT_TLS_PORT": "1",
                "MANAGEMENT_LISTEN": "::1",
                "MANAGEMENT_TLS_LISTEN": "::1",
            },
        ),
    ],
)
def test_keys_are_translated(tmp_path: Path, text: str, expected: dict[str, str]) -> None:
    configuration = load(tmp_path, text)
    assert values(configuration) == expected
    assert configuration.warnings == []


@pytest.mark.parametrize("key", ["load_definitions", "management.load_definitions", "definitions.local.path"])
def test_definitions_have_three_spellings(tmp_path: Path, key: str) -> None:
    assert values(load(tmp_path, f"{key} = a.pem")) == {"DEFINITIONS": str(tmp_path / "a.pem")}


def test_a_port_without_an_address_listens_on_all(tmp_path: Path) -> None:
    assert values(load(tmp_path, "listeners.tcp.default = 5672"))["AMQP_LISTEN"].startswith("0.0.0.0")  # noqa: S104


@pytest.mark.parametrize(
    ("options", "verify"),
    [
        ("", "none"),
        ("ssl_options.verify = verify_peer", "required"),
        ("ssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = false", "optional"),
        ("ssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true", "required"),
    ],
)
def test_client_certificates_follow_both_keys(tmp_path: Path, options: str, verify: str) -> None:
    settings = values(load(tmp_path, f"{TLS}listeners.tcp = none\nssl_options.cacertfile = a.pem\n{options}"))
    assert settings["TLS_VERIFY"] == verify
    assert settings["AMQP_PLAIN"] == "no"
    assert settings["AMQP_LISTEN"] == "amqps://10.0.0.5"
    assert settings.get("AUTH_MECHANISMS") == (None if verify == "none" else "PLAIN,AMQPLAIN")


def test_sources_have_one_order_of_precedence(tmp_path: Path) -> None:
    write(
        tmp_path,
        {
            "rabbitmq.conf": "default_vhost = main",
            "conf.d/10.conf": "default_vhost = first",
            "conf.d/20.conf": "default_vhost = second",
            "advanced.config": '[{rabbit, [{default_vhost, <<"advanced">>}]}].',
        },
    )
    environment = {"RABBITMQ_DEFAULT_VHOST": "$(literal)", "MQ_DEFAULT_VHOST": "own"}
    assert rabbitmq_conf.apply(tmp_path, environment).warnings == [
        "default_vhost (RABBITMQ_DEFAULT_VHOST) is overridden by MQ_DEFAULT_VHOST"
    ]
    assert environment.pop("MQ_DEFAULT_VHOST") == "own"
    assert values(rabbitmq_conf.load(environment, tmp_path)) == {"DEFAULT_VHOST": "$(literal)"}
    for name, expected in (
        ("advanced.config", "advanced"),
        ("conf.d/20.conf", "second"),
        ("conf.d/10.conf", "first"),
        ("rabbitmq.conf", "main"),
    ):
        assert values(rabbitmq_conf.load({}, tmp_path)) == {"DEFAULT_VHOST": expected}
        (tmp_path / name).unlink()
    classic = load(tmp_path, '[{rabbit, [{default_vhost, <<"classic">>}]}].', "rabbitmq.config")
    assert values(classic) == {"DEFAULT_VHOST": "classic"}
    assert "next to rabbitmq.config" in load(tmp_path, "default_vhost = main").errors[0]


@pytest.mark.parametrize(
    ("variable", "path"),
    [
        ("RABBITMQ_CONFIG_FILE", "etc/rabbitmq"),
        ("RABBITMQ_CONFIG_FILE", "etc/rabbitmq.conf"),
        ("RABBITMQ_CONFIG_FILES", "etc"),
        ("RABBITMQ_CONFIG_FILES", "e*/*.conf"),
        ("MQ_CONFIG_DIR", "etc"),
    ],
)
def test_files_are_found_where_the_environment_says(tmp_path: Path, variable: str, path: str) -> None:
    configuration = load(tmp_path, "heartbeat = 5", "etc/rabbitmq.conf", **{variable: str(tmp_path / path)})
    assert values(configuration) == {"HEARTBEAT": "5"}


def test_the_documented_syntax_is_valid(tmp_path: Path) -> None:
    (example,) = re.findall(
        r"```ini\n(.*?)```", (paths.SOURCE_ROOT / "docs/reference/rabbitmq-conf.md").read_text(), re.S
    )
    write(tmp_path, {"tls/a.conf": "default_vhost = $(default_user)"})
    settings = values(load(tmp_path, example, DEPLOYMENT="eu"))
    assert settings["CLUSTER_NAME"] == "shop-eu"
    assert settings["DEFAULT_VHOST"] == "shop"


def test_erlang_terms_are_treated_like_keys(tmp_path: Path) -> None:
    write(tmp_path, {"rabbitmq.conf": "loopback_users.admin = true"})
    text = """% A comment
        [{rabbit, [{loopback_users, []}, {tcp_listeners, [{"127.0.0.1", 5680}]}, {consumer_timeout, undefined},
                   {disk_free_limit, {mem_relative, 1.5}}, {default_user_tags, [management]},
                   {default_permissions, [<<"">>, <<"%">>, <<".*">>]}]},
         {kernel, [{options, #{a => 'b c'}}]}]."""
    configuration = load(tmp_path, text, "advanced.config")
    assert values(configuration) == {
        "LOOPBACK_USERS": "none",
        "AMQP_PORT": "5680",
        "AMQP_LISTEN": "127.0.0.1",
        "CONSUMER_TIMEOUT": "0",
        "DISK_FREE_RATIO": "1.5",
        "DEFAULT_USER_TAGS": "management",
        "DEFAULT_PERMISSIONS_CONFIGURE": "^$",
        "DEFAULT_PERMISSIONS_WRITE": "%",
        "DEFAULT_PERMISSIONS_READ": ".*",
    }
    assert [warning.split()[0] for warning in configuration.warnings] == ["kernel.options.a"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("+S 2:2 -kernel a {127,0,1,1} -rabbit loopback_users [] +A 4", {"LOOPBACK_USERS": "none"}),
        ("-rabbit log_levels [{connection,error}, {a,b}] disk_free_limit 21", {"DISK_FREE_LIMIT": "21"}),
        (
            '-rabbit disk_free_limit "2kB"\n-rabbit heartbeat 5\n',
            {"DISK_FREE_LIMIT": "2000", "HEARTBEAT": "5"},
        ),
        ("-rabbit disk_free_limit {mem_relative,1.5}", {"DISK_FREE_RATIO": "1.5"}),
        ("-rabbit log [{console,[{level,debug}]}]", {"NODE_LOG_LEVEL": "debug"}),
        ('-rabbit default_pass <<"a -b [%$(c)">>', {"DEFAULT_PASSWORD": "a -b [%$(c)"}),
        ('-rabbitmq_management path_prefix "/mq"', {"MANAGEMENT_PATH_PREFIX": "/mq"}),
        ('-rabbitmq_management path_prefix ""', {"MANAGEMENT_PATH_PREFIX": "/"}),
        ("-rabbitmq_management load_definitions '/dev/null'", {"DEFINITIONS": "/dev/null"}),
        ("-rabbit load_definitions /dev/null", {"DEFINITIONS": "/dev/null"}),
        ("-rabbit heartbeat 1 heartbeat 2 -rabbit heartbeat 3", {"HEARTBEAT": "2"}),
        ("-rabbitmq_stream advertised_host a.b -rabbitmq_jose disable -setcookie hunter2", {}),
        ('"-rabbit default_pass hunter2"', {}),
        ("-setcookie a[b -rabbit auth_backends [rabbit_auth_backend_http]", {"AUTH_BACKENDS": "http"}),
    ],
)
def test_erlang_arguments(tmp_path: Path, arguments: str, expected: dict[str, str]) -> None:
    configuration = load(tmp_path, "", RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=arguments)
    assert values(configuration) == expected
    assert "hunter2" not in str(configuration.warnings)


@pytest.mark.parametrize(
    "arguments",
    ['-rabbit default_pass <<"hunter2"', "-rabbit auth_backends [rabbit_auth_backend_ldap]", "-config /more"],
)
def test_erlang_arguments_that_cannot_be_applied_are_errors(tmp_path: Path, arguments: str) -> None:
    errors = load(tmp_path, "", RABBITMQ_SERVER_START_ARGS=arguments).errors
    assert "RABBITMQ_SERVER_START_ARGS" in errors[0]
    assert "hunter2" not in str(errors)


def test_erlang_arguments_rank_between_files_and_variables(tmp_path: Path) -> None:
    configuration = load(
        tmp_path,
        "[{rabbit, [{heartbeat, 1}, {disk_free_limit, {mem_relative, 1.0}}]}].",
        "advanced.config",
        RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-rabbit heartbeat 2 default_vhost a",
        RABBITMQ_SERVER_START_ARGS="-rabbit heartbeat 3 disk_free_limit 4",
        RABBITMQ_DEFAULT_VHOST="b",
    )
    assert values(configuration) == {"HEARTBEAT": "2", "DISK_FREE_LIMIT": "4", "DEFAULT_VHOST": "b"}


def test_prometheus_port_stays_closed_without_its_plugin(tmp_path: Path) -> None:
    assert values(load(tmp_path, "[rabbitmq_management,rabbitmq_prometheus].", "enabled_plugins")) == {}
    assert values(load(tmp_path, "[rabbitmq_management].", "enabled_plugins")) == {"PROMETHEUS_PORT": "0"}
    assert (
        values(load(tmp_path, "[rabbitmq_management].", "enabled_plugins", MQ_PROMETHEUS_PORT="9419")) == {}
    )


def test_an_erlang_setting_replaces_only_its_own_keys(tmp_path: Path) -> None:
    write(tmp_path, {"rabbitmq.conf": "vm_memory_high_watermark.relative = 0.7"})
    text = "[{rabbit, [{vm_memory_high_watermark_paging_ratio, 0.5}]}]."
    assert values(load(tmp_path, text, "advanced.config")) == {"MEMORY_HIGH_WATERMARK": "0.7"}


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("rabbitmq.conf", "cluster_formation.k8s.host = hunter2", "cluster_formation.k8s.host"),
        ("rabbitmq.conf", "tcp_listen_options.backlog = 1\ntcp_listen_options.backlog = 2", "conf:2"),
        ("rabbitmq.conf", "no_such_key = hunter2", "no_such_key"),
        ("rabbitmq.conf", "max_message_size = 536870912", "at most 134217728 bytes"),
        ("rabbitmq.conf", "ssl_options.cacertfile = /missing", "no effect without listeners.ssl.default"),
        (
            "rabbitmq.conf",
            "listeners.tcp.1 = 5680\nlisteners.tcp.default = 5672\nmanagement.tcp.port = 1",
            "uses 5672",
        ),
        ("rabbitmq.conf", "default_user = admin", "gets the password 'guest'"),
        ("enabled_plugins", "[rabbitmq_management,rabbitmq_mqtt,rabbitmq_stream].", "rabbitmq_stream"),
        ("rabbitmq.conf", "mqtt.listeners.tcp.1 = 1883", "no effect without the plugin rabbitmq_mqtt"),
        ("rabbitmq-env.conf", "LOG_BASE=/logs", "rabbitmq-env.conf is ignored"),
    ],
)
def test_a_harmless_setting_gets_one_warning(tmp_path: Path, name: str, text: str, expected: str) -> None:
    configuration = load(tmp_path, text, name)
    (warning,) = configuration.warnings
    assert expected in warning
    assert "hunter2" not in warning
    assert configuration.errors == []


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("rabbitmq.conf", "auth_backends.1 = ldap", "auth_backends.1"),
        ("rabbitmq.conf", "auth_backends.1 = oauth2", "requires auth_oauth2.issuer"),
        ("rabbitmq.conf", f"{TLS}ssl_options.crl_check = true", "crl_check"),
        ("rabbitmq.conf", f"{TLS}ssl_options.fail_if_no_peer_cert = true", "verify_peer"),
        ("rabbitmq.conf", f"{TLS}ssl_options.versions.1 = tlsv1.1", "tlsv1.2"),
        ("rabbitmq.conf", "auth_oauth2.https.crl_check = true", "revocation"),
        ("rabbitmq.conf", "listeners.ssl.default = 5671", "requires ssl_options.certfile"),
        ("rabbitmq.conf", "quorum_queue.initial_cluster_size = 5", "3 replicas"),
        ("rabbitmq.conf", "definitions.import_backend = https", "local files"),
        ("rabbitmq.conf", "load_definitions = missing.json", "does not exist"),
        ("rabbitmq.conf", "default_pass = encrypted:hunter2", "is encrypted"),
        ("rabbitmq.conf", "\ndefault_pass hunter2", "conf:2: syntax error"),
        ("rabbitmq.conf", "default_pass = $(UNSET)", "not set"),
        ("rabbitmq.conf", "a = $(b)\nb = $(a)", "refers to itself"),
        ("rabbitmq.conf", "include rabbitmq.conf", "cycle"),
        ("rabbitmq.conf", "log.console = trues", "must be one of"),
        ("advanced.config", "[{rabbit, [{auth_backends, [{ldap, internal}]}]}].", "auth_backends.1"),
        ("advanced.config", '[{rabbit, [{default_pass, {encrypted, <<"hunter2">>}}]}].', "is encrypted"),
        ("advanced.config", "[{rabbit,\n[}].", "line 2"),
    ],
)
def test_an_unsafe_or_invalid_setting_is_an_error(
    tmp_path: Path, name: str, text: str, expected: str
) -> None:
    write(tmp_path, {name: text, "a.pem": ""})
    environment: dict[str, str] = {}
    (error,) = rabbitmq_conf.apply(tmp_path, environment).errors
    assert expected in error
    assert "hunter2" not in error
    assert environment == {}


def test_child_processes_do_not_repeat_the_warnings(tmp_path: Path) -> None:
    write(tmp_path, {"rabbitmq.conf": "heartbeat = 5\nunknown = 1"})
    environment: dict[str, str] = {}
    assert rabbitmq_conf.apply(tmp_path, environment).warnings
    assert not rabbitmq_conf.apply(tmp_path, environment).warnings
    assert environment["MQ_HEARTBEAT"] == "5"
    rabbitmq_conf.undo(environment)
    assert environment == {}


def test_the_nodes_of_a_machine_share_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value, expected in (
        ("MQ_TOTAL_MEMORY", "3000", (400, 84)),
        ("MQ_MEMORY_HIGH_WATERMARK", "0.5", (500, 84)),
        ("MQ_MACHINE_MEMORY_LIMIT", "900", (300, 84)),
        ("MQ_MEMORY_LIMIT", "50", (50, 84)),
        ("MQ_DISK_FREE_RATIO", "1.5", (50, 4500)),
        ("MQ_DISK_FREE_LIMIT", "9", (50, 9)),
    ):
        monkeypatch.setenv(name, value)
        limits = ResourceLimits.from_environment(3, 7)
        assert (limits.memory_bytes, limits.disk_free_bytes) == expected


def test_console_logging_copies_the_log(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    log = LogFile(tmp_path / "node1.log", "node1", echoes=True)
    log.feed(b"started\n")
    log.close()
    assert capfd.readouterr().out == log.path.read_text() != ""


@pytest.mark.slow
@pytest.mark.parametrize("command", [("config", "check"), ("manage", "config", "check")])
def test_config_check_shows_sources_and_masks_secrets(tmp_path: Path, command: tuple[str, ...]) -> None:
    write(tmp_path, {"rabbitmq.conf": "heartbeat = 5\nunknown = 1"})
    result = run_cli(tmp_path, *command, RABBITMQ_DEFAULT_PASS="hunter2", MQ_CHANNEL_MAX="9")
    assert result.returncode == 0, result.stderr
    lines = [" ".join(line.split()) for line in result.stdout.splitlines()]
    assert f"MQ_HEARTBEAT 5 heartbeat ({tmp_path}/rabbitmq.conf:1)" in lines
    assert "MQ_DEFAULT_PASSWORD ******** default_pass (RABBITMQ_DEFAULT_PASS)" in lines
    assert {"MQ_CHANNEL_MAX 9 environment", "MQ_AMQP_PORT 5672 default"} <= set(lines)
    assert sum(line.startswith("warning: 'unknown'") for line in lines) == 1


@pytest.mark.slow
def test_config_check_shows_the_stored_amqp_port(tmp_path: Path) -> None:
    ClusterConfig.ensure(tmp_path, 1, 7740)
    result = run_cli(tmp_path, "config", "check")
    assert re.search(r"^MQ_AMQP_PORT +7740 +\S+/cluster\.json$", result.stdout, re.MULTILINE), result.stdout


@pytest.mark.slow
def test_config_check_masks_the_password_in_a_url(tmp_path: Path) -> None:
    result = run_cli(
        tmp_path,
        "config",
        "check",
        MQ_BACKUPS="ftp://mq:hunter@2@files.example.org/backups",
        MQ_OIDC_URL="https://id:9000/realm?user=a@b.c&token=hunter2",
        MQ_CONSOLE_URL="https://hunter2:x@mq:8000/?hunter2+a/b",
    )
    assert "ftp://********@files.example.org/backups" in result.stdout, result.stderr
    assert "https://******** " in result.stdout
    assert "hunter2" not in result.stdout


@pytest.mark.slow
def test_config_check_loads_the_files_that_a_node_would(tmp_path: Path) -> None:
    write(tmp_path, {"etc/rabbitmq.conf": f"{TLS}load_definitions = a.pem", "etc/a.pem": "garbage"})
    result = run_cli(tmp_path / "home", "config", "check", MQ_CONFIG_DIR=str(tmp_path / "etc"))
    assert result.returncode == 1
    assert "error: the TLS files cannot be used" in result.stdout
    assert "error: the definitions in" in result.stdout
    assert not (tmp_path / "home").exists()


@pytest.mark.slow
def test_config_check_reports_definitions_that_would_stop_startup(tmp_path: Path) -> None:
    definitions = '{"parameters": [{"component": "shovel"}], "queues": [{"vhost": "missing", "name": "q"}]}'
    write(tmp_path, {"rabbitmq.conf": "load_definitions = d.json", "d.json": definitions})
    result = run_cli(tmp_path, "config", "check")
    assert result.returncode == 1
    assert re.search(r"warning: .*parameters\[0\].*\nerror: .*queues\[0\]", result.stdout)


@pytest.mark.slow
def test_static_shovels_are_refused(tmp_path: Path) -> None:
    shovels = '[{rabbitmq_shovel, [{shovels, [{s, [{source, [{uris, ["amqp://ann:hunter2@h"]}]}]}]}]}].'
    write(tmp_path, {"advanced.config": shovels, "enabled_plugins": "[rabbitmq_shovel,rabbitmq_federation]."})
    result = run_cli(tmp_path, "config", "check")
    assert result.returncode == 1
    assert "static shovels" in result.stdout
    assert not re.search("hunter2|not available", result.stdout)


@pytest.mark.slow
def test_config_check_validates_the_http_ports(tmp_path: Path) -> None:
    write(tmp_path, {"rabbitmq.conf": "management.tcp.port = 5673"})
    result = run_cli(tmp_path, "config", "check", MQ_NODES="3", MQ_AMQP_PORT="5672")
    assert result.returncode == 1
    assert "error: the management HTTP port of node1 would be 5673" in result.stdout


@pytest.mark.slow
def test_an_error_prevents_starting_but_not_stopping(tmp_path: Path) -> None:
    write(tmp_path, {"data/rabbitmq.conf": "auth_backends.1 = ldap"})
    data = ("--data", str(tmp_path / "data"))
    start = run_cli(tmp_path / "home", "cluster", *data, "start", "--nodes", "0")
    assert start.returncode == 1
    assert "auth_backends.1" in start.stderr
    assert run_cli(tmp_path / "home", "cluster", "stop", *data).returncode == 0


def test_only_the_event_plugin_opens_the_event_exchange(tmp_path: Path) -> None:
    assert "EVENT_EXCHANGE" not in values(load(tmp_path, "[rabbitmq_management].", "enabled_plugins"))
    assert values(load(tmp_path, "[rabbitmq_event_exchange].", "enabled_plugins"))["EVENT_EXCHANGE"] == "yes"


CLASSIC_NODES = "".join(f"cluster_formation.classic_config.nodes.{n} = rabbit@mq{n}\n" for n in (1, 2, 3))
CLASSIC_PEERS = {"PEERS": "mq1,mq2,mq3", "MERGE_PEER_LISTS": "yes"}
DNS_BACKEND = "cluster_formation.peer_discovery_backend = dns\ncluster_formation.dns.hostname = mq.internal\n"
SIZE_HINT = "cluster_formation.target_cluster_size_hint = 3\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (CLASSIC_NODES + SIZE_HINT, CLASSIC_PEERS),
        (
            CLASSIC_NODES.replace("cluster_formation.classic_config.nodes", "cluster_nodes.disc"),
            CLASSIC_PEERS,
        ),
        (DNS_BACKEND + SIZE_HINT, {"PEERS": "mq.internal", "CLUSTER_SIZE": "3"}),
        ("cluster_formation.classic_config.nodes.1 = rabbit@localhost", {}),
        (
            CLASSIC_NODES + "default_user = app\nloopback_users.guest = false",
            CLASSIC_PEERS | {"DEFAULT_USER": "app", "LOOPBACK_USERS": "none"},
        ),
    ],
)
def test_cluster_formation_sets_the_peer_list(tmp_path: Path, text: str, expected: dict[str, str]) -> None:
    assert values(load(tmp_path, text)) == expected


def test_a_list_of_only_another_machine_needs_a_cookie(tmp_path: Path) -> None:
    text = "cluster_formation.classic_config.nodes.1 = rabbit@192.0.2.77"
    (error,) = load(tmp_path, text).errors
    assert "would form a separate cluster" in error
    derived = values(load(tmp_path, text, RABBITMQ_ERLANG_COOKIE="cookie"))
    assert derived == {"PEERS": "192.0.2.77", "MERGE_PEER_LISTS": "yes"}


@pytest.mark.parametrize("term", ["{%s, disc}", "{%s,ram}", "%s", '"{%s,disc}"'])
def test_cluster_nodes_replaces_the_node_list(tmp_path: Path, term: str) -> None:
    term %= "['rabbit@a-1.test', rabbit@b]"
    expected = {"PEERS": "a-1.test,b", "MERGE_PEER_LISTS": "yes"}
    for variable in ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "RABBITMQ_SERVER_START_ARGS"):
        assert (
            values(load(tmp_path, CLASSIC_NODES, **{variable: f"-rabbit cluster_nodes {term}"})) == expected
        )
    configuration = load(tmp_path, f"[{{rabbit, [{{cluster_nodes, {term}}}]}}].", "advanced.config")
    assert values(configuration) == expected
    assert configuration.warnings == []


def test_an_explicit_peer_list_stays_strict(tmp_path: Path) -> None:
    text = CLASSIC_NODES + "default_user = app\nloopback_users = none"
    assert values(load(tmp_path, text, MQ_PEERS="a,b")) == {"DEFAULT_USER": "app", "LOOPBACK_USERS": "guest"}


def test_the_trust_store_is_not_ignored_if_tls_is_configured(tmp_path: Path) -> None:
    assert load(tmp_path, "[rabbitmq_trust_store].", "enabled_plugins").errors == []
    (error,) = load(tmp_path, "ssl_options.verify = verify_peer").errors
    assert "any certificate of the CA" in error


def test_the_trust_store_does_not_stop_an_upgraded_node(tmp_path: Path) -> None:
    (ClusterConfig.ensure(tmp_path, 1).folder / FOUNDING_FORMAT_FILE).unlink()
    write(tmp_path, {"enabled_plugins": "[rabbitmq_trust_store]."})
    configuration = load(tmp_path, TLS)
    assert configuration.errors == []
    assert "any certificate of the CA" in "".join(configuration.warnings)


def test_kubernetes_discovery_uses_the_headless_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = "cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s\n"
    expected = {"PEERS": "nodes.shop.svc", "HOST": "mq-1.nodes.shop.svc"}
    operator = load(tmp_path, backend + SIZE_HINT, RABBITMQ_NODENAME="rabbit@mq-1.nodes.shop")
    assert values(operator) == expected | {"CLUSTER_SIZE": "3"}
    assert operator.warnings == []
    chart = backend + "cluster_formation.k8s.hostname_suffix = .nodes.shop.svc\nloopback_users.app = false"
    derived = values(load(tmp_path, chart, HOSTNAME="mq-1", MQ_DEFAULT_USER="app"))
    assert derived == expected | {"LOOPBACK_USERS": "none"}
    monkeypatch.setattr("socket.getfqdn", lambda: "mq-1.nodes.shop.svc")
    assert values(load(tmp_path, backend, RABBITMQ_NODENAME="rabbit@10.0.0.1")) == expected
    assert "requires a StatefulSet" in load(tmp_path, backend, MQ_HOST="10.0.0.1").errors[0]


def test_erlang_cookie_is_the_default_join_secret(tmp_path: Path) -> None:
    write(tmp_path, {".erlang.cookie": "A" * 20})
    derived = values(load(tmp_path, CLASSIC_NODES, HOME=str(tmp_path)))
    assert derived["JOIN_SECRET_FILE"] == str(tmp_path / ".erlang.cookie")
    explicit = load(tmp_path, CLASSIC_NODES, HOME=str(tmp_path), MQ_JOIN_SECRET_FILE="/run/secret")
    assert values(explicit) == CLASSIC_PEERS
    assert explicit.warnings == []


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("rabbitmq.conf", "cluster_formation.peer_discovery_backend = consul", "Set MQ_PEERS"),
        ("rabbitmq.conf", DNS_BACKEND, "requires cluster_formation.target_cluster_size_hint"),
    ],
)
def test_discovery_that_would_form_separate_clusters_is_an_error(
    tmp_path: Path, name: str, text: str, expected: str
) -> None:
    (error,) = load(tmp_path, text, name).errors
    assert expected in error
    assert load(tmp_path, text, name, MQ_PEERS="a,b,c").errors == []


@pytest.mark.parametrize(
    ("text", "environment"),
    [
        ("distribution.listener.interface = 127.0.0.1", {}),
        ("", {"ERL_EPMD_ADDRESS": "127.0.0.1"}),
        ("", {"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-proto_dist inet6_tls"}),
        ("", {"RABBITMQ_SERVER_ERL_ARGS": "-kernel a 1 -kernel inet_dist_use_interface {127,0,0,1}"}),
    ],
)
def test_restricted_cookie_does_not_open_a_node(
    tmp_path: Path, text: str, environment: dict[str, str]
) -> None:
    environment = {**environment, "MQ_CONTAINER": "yes", "RABBITMQ_ERLANG_COOKIE": "secret"}
    assert values(load(tmp_path, text, **environment))["ACCEPT_COOKIE"] == "no"

    text += "".join(
        f"\ncluster_formation.classic_config.nodes.{number} = rabbit@mq{number}" for number in (1, 2)
    )
    (error,) = load(tmp_path, text, **environment).errors
    assert "MQ_ACCEPT_COOKIE=yes" in error
    assert "ACCEPT_COOKIE" not in values(load(tmp_path, text, **environment, MQ_ACCEPT_COOKIE="yes"))

    write(tmp_path, {"cluster/cluster.json": "{}"})
    upgraded = load(tmp_path, text, **environment)
    assert "ACCEPT_COOKIE" not in values(upgraded)
    assert any("full access" in warning for warning in upgraded.warnings)


@pytest.mark.parametrize(
    ("name", "text", "is_restricted"),
    [
        ("rabbitmq-env.conf", 'SERVER_ADDITIONAL_ERL_ARGS="-proto_dist inet_tls"', True),
        ("rabbitmq-env.conf", "export ERL_EPMD_ADDRESS=localhost", True),
        ("rabbitmq-env.conf", "# ERL_EPMD_ADDRESS=127.0.0.1\nERL_EPMD_ADDRESS=0.0.0.0", False),
        (
            "rabbitmq-env.conf",
            'SERVER_ERL_ARGS="-kernel inet_dist_use_interface {0,0,0,0} -kernel a 1"',
            False,
        ),
        ("advanced.config", "[{kernel, [{inet_dist_use_interface, {0,0,0,0,0,0,0,1}}]}].", True),
        ("advanced.config", "[{kernel, [{inet_dist_use_interface, {0,0,0,0}}]}].", False),
        ("advanced.config", "[{kernel, [{inet_dist_use_interface, loopback}]}].", True),
        ("advanced.config", "[{kernel, [{inet_dist_use_interface, any}]}].", False),
        ("rabbitmq.conf", "distribution.listener.interface = FD00::1", True),
        ("rabbitmq.conf", "distribution.listener.interface = 0.0.0.0", False),
        ("rabbitmq-env.conf", 'SERVER_ERL_ARGS="-kernel inet_dist_use_interface {$ADDRESS}"', True),
        ("rabbitmq-env.conf", "ERL_EPMD_ADDRESS=`hostname -i`", True),
    ],
)
def test_restrictions_of_the_cookie_are_found_in_other_files(
    tmp_path: Path, name: str, text: str, is_restricted: bool
) -> None:
    configuration = load(tmp_path, text, name, MQ_CONTAINER="yes", RABBITMQ_ERLANG_COOKIE="secret")
    assert ("ACCEPT_COOKIE" in values(configuration)) is is_restricted


def test_distribution_on_all_addresses_does_not_restrict_the_cookie(tmp_path: Path) -> None:
    environment = {"MQ_CONTAINER": "yes", "RABBITMQ_SERVER_ERL_ARGS": "-proto_dist inet6_tcp -setcookie c"}
    assert "ACCEPT_COOKIE" not in values(
        load(tmp_path, "distribution.listener.interface = ::", **environment)
    )
