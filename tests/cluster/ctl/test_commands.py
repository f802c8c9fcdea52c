"""The RabbitMQ-compatible tools. tests/peers/test_rabbitmqctl.py compares their output with RabbitMQ's."""

from __future__ import annotations

import io
import json
import os
import re
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pika
import pytest

from brokers.embedded.ctl.commands import COMMANDS_BY_TOOL
from brokers.embedded.engine import RABBITMQ_VERSION, __version__
from mqconsole.paths import SOURCE_ROOT
from tests.cluster.ctl.runner import FIRST_NODE, Ctl
from tests.cluster.harness import Cluster, free_port
from tests.cluster.test_tls import Authority
from tests.timeouts import WAIT_TIMEOUT_S

PAGE = (SOURCE_ROOT / "docs/reference/rabbitmqctl.md").read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("ctl") / "home", 1) as cluster:
        yield cluster.start()


@pytest.fixture
def ctl(node: Cluster) -> Ctl:
    node.reset()
    return Ctl(node.config.home)


def test_documented_commands_succeed(ctl: Ctl) -> None:
    lines = re.findall(r"^mqconsole (?:ctl|diagnostics) (.+)$", PAGE, re.MULTILINE)
    assert lines
    for line in lines:
        ctl(line)


def test_a_change_is_attributed_to_the_cli(ctl: Ctl, node: Cluster) -> None:
    ctl("add_vhost attributed")
    rows = node.control.call("client_acts", {"since": 0})["rows"]
    assert [(row["user"], row["name"]) for row in rows if row["target"] == "attributed"] == [
        ("rmq-cli", "CLI")
    ]


def test_every_command_is_documented() -> None:
    assert [
        name for commands in COMMANDS_BY_TOOL.values() for name in commands if f"`{name}`" not in PAGE
    ] == []


@pytest.mark.parametrize("formatter", ["table", "json"])
def test_healthy_node_passes_all_checks(ctl: Ctl, node: Cluster, formatter: str) -> None:
    for line in (
        "ping",
        "is_running",
        "is_booting",
        "check_running",
        "node_health_check",
        "check_virtual_hosts",
        "check_local_alarms",
        "check_alarms",
        "alarms",
        "listeners",
        "check_port_connectivity",
        "status",
        "cluster_status",
        "server_version",
        "await_online_nodes 1",
        "check_if_node_is_quorum_critical",
        "await_online_quorum_plus_one",
        "check_protocol_listener amqp091",
        "-n rabbit@localhost ping",
        f"wait --pid {node.pid('node1')}",
        f"check_port_listener {node.node('node1').amqp}",
        "rebalance all",
        "start_app",
        "post_upgrade",
        "memory_breakdown",
        "check_certificate_expiration",
    ):
        output = ctl(f"{line} --formatter {formatter}")
        if formatter == "json":
            json.loads("".join(output))


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("", 64),
        ("stop_app", 64),
        ("forget_cluster_node rabbit@elsewhere", 69),
        ("forget_cluster_node node1", 69),
        ("ping extra", 64),
        ("ping --if-empty", 64),
        ("ping -t soon", 64),
        ("ping --formatter erlang", 64),
        ("ping -n rabbit@elsewhere", 69),
        ("check_port_listener 1", 69),
        ("check_protocol_listener mqtt", 69),
        ("check_port_connectivity --address 127.0.0.2", 69),
        ("await_online_nodes 2 -t 1", 70),
        ("wait --pid 999999999", 69),
        ("change_password nobody secret", 67),
        ("set_policy p . not-json", 69),
        ("import_definitions /no/such/file", 65),
        ("close_connection '<0-1>' reason", 69),
        ("list_exchanges -p amq.console", 65),
        ("drain", 69),
        ("quorum_status missing", 69),
        ("hash_password ''", 65),
        ("check_certificate_expiration --unit hours", 64),
    ],
)
def test_failures_have_an_exit_code_and_a_message(ctl: Ctl, line: str, code: int) -> None:
    result = ctl.run(line)
    assert result.code == code
    assert result.stderr


def test_checks_fail_while_the_node_is_down(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    for home in (make_cluster(1).config.home, tmp_path / "missing"):
        assert [Ctl(home).run(line).code for line in ("ping", "status", "await_startup -t 1")] == [69, 69, 75]
        assert Ctl(home).run("start_app").code == 69


def test_alarm_checks_report_an_alarm(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, {"MQ_MEMORY_LIMIT": "1"})
    cluster.start()
    ctl = Ctl(cluster.config.home)
    cluster.wait_for(lambda: ctl.run("check_alarms").code == 69, "the memory alarm")
    assert ctl.run("-q check_local_alarms") == (69, "", f"Error:\nMemory alarm on node {FIRST_NODE}\n")
    assert ctl.run("-s check_local_alarms") == (69, "", "")
    assert json.loads(ctl.run("check_alarms --formatter json").stderr)["local"] == [
        f"Memory alarm on node {FIRST_NODE}"
    ]


def test_passwords(ctl: Ctl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("piped\n"))
    ctl("add_user ben")
    assert ctl("-q authenticate_user ben piped") == ["Success"]
    ctl("change_password -- ben -dash")
    ctl("authenticate_user -- ben -dash")
    ctl("clear_password ben")
    assert ctl.run("authenticate_user -- ben -dash").code == 65
    # The example in RabbitMQ's password documentation.
    ctl("add_user cleo kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR --pre-hashed-password")
    ctl("authenticate_user cleo test12")


def test_password_is_hashed_without_a_node(ctl: Ctl, tmp_path: Path) -> None:
    _, password_hash = Ctl(tmp_path)("hash_password secret")
    ctl(f"add_user dora {password_hash} --pre-hashed-password")
    ctl("authenticate_user dora secret")


def test_memory_breakdown_and_quorum_status(ctl: Ctl, node: Cluster) -> None:
    assert re.fullmatch(r"other_system: [\d.]+ mb \([\d.]+%\)", ctl("-q memory_breakdown --unit mb")[0])
    node.control.call("declare_queue", {"name": "replicated"})
    node.leader("replicated")
    assert ctl("-s quorum_status replicated")[1].startswith(f"│ {FIRST_NODE} │ leader │ voter │")
    node.control.call("declare_queue", {"name": "transient", "durable": False})
    assert "classic queue" in ctl.run("quorum_status transient").stderr


def test_expiring_certificates_are_reported(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    cert, key = Authority(tmp_path / "ca").issue("/CN=127.0.0.1")
    cluster = make_cluster(1)
    (cluster.config.home / "rabbitmq.conf").write_text(
        f"listeners.ssl.default = 127.0.0.1:{free_port()}\nmanagement.ssl.port = {free_port()}\n"
        f"ssl_options.certfile = {cert}\nssl_options.keyfile = {key}\n"
        f"management.ssl.certfile = {cert}\nmanagement.ssl.keyfile = {key}\n"
    )
    ctl = Ctl(cluster.start().config.home)
    ctl("check_certificate_expiration --within 0")
    result = ctl.run("check_certificate_expiration --within 100 --unit years")
    assert result.code == 69
    assert {"amqp/ssl", "https"} <= set(result.stderr.split())


def test_provisioning_of_parameters_and_feature_flags(ctl: Ctl) -> None:
    ctl("""set_global_parameter region '{"id": 1}'""")
    assert 'region\t{"id":1}' in ctl("list_global_parameters")
    ctl("clear_global_parameter region")
    assert ctl.run("clear_global_parameter region").code == 69
    ctl("set_cluster_name shop")
    assert "Cluster name: shop" in ctl("cluster_status")
    ctl("clear_global_parameter cluster_name")
    ctl("add_vhost parameters --description old --tags a")
    ctl("update_vhost_metadata parameters --description new")
    assert "new\t[a]" in ctl("list_vhosts description tags")
    assert ctl.run("update_vhost_metadata missing").code == 65
    ctl("""set_vhost_limits -p parameters '{"max-queues": 1}'""")
    assert ctl("-s list_parameters -p parameters") == ['vhost-limits\tlimits\t{"max-queues":1}']
    ctl("enable_feature_flag all")
    assert "quorum_queue\tenabled" in ctl("list_feature_flags")
    assert ctl.run("enable_feature_flag missing").code == 64
    assert ctl.run("disable rabbitmq_mqtt", "rabbitmq-plugins").code == 0
    assert ctl.run("disable rabbitmq_management", "rabbitmq-plugins").code == 70


def test_limits_are_set_and_cleared(ctl: Ctl) -> None:
    ctl("""set_vhost_limits '{"max-connections": 5}'""")
    ctl("""set_vhost_limits '{"max-queues": 7}'""")
    assert ctl("-s list_vhost_limits --global") == ['/\t{"max-queues":7}']
    ctl("""set_vhost_limits '{"max-bytes": 9000000}'""")
    ctl("""set_vhost_limits '{"max-connections": 70}'""")
    assert json.loads(*ctl("-s list_vhost_limits")) == {"max-bytes": 9_000_000, "max-connections": 70}
    ctl("clear_vhost_limits")
    assert ctl("-s list_vhost_limits --global") == []
    ctl("""set_user_limits guest '{"max-channels": 3}'""")
    assert ctl("-s list_user_limits --global") == ['guest\t{"max-channels":3}']
    ctl("clear_user_limits guest all")
    assert ctl("-s list_user_limits --user guest") == ["{}"]


def test_queues_and_clients(ctl: Ctl, node: Cluster) -> None:
    connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", node.node("node1").amqp))
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare("orders", durable=True)
    channel.queue_declare("idle", durable=True)
    channel.basic_publish("", "orders", b"body")
    channel.basic_consume("idle", lambda *delivery: None, consumer_tag="worker")
    ctl("""set_policy p orders '{"max-length": 5, "message-ttl": 90000}'""")
    ctl("""set_operator_policy o orders '{"max-length": 9, "message-ttl": 80000}'""")
    expected = 'orders\t1\t[{<<"max-length">>, 5}, {<<"message-ttl">>, 80000}]'
    node.wait_for(
        lambda: expected in ctl("-s list_queues name,messages effective_policy_definition"), "the counts"
    )
    assert ctl("list_consumers queue_name consumer_tag --formatter csv")[1] == '"idle","worker"'
    assert ctl("-s list_channels number confirm --formatter pretty_table")[1] == "│ 1 │ true │"
    assert ctl.run("delete_queue orders --if-empty").stderr == "Error:\nThe queue is not empty\n"
    assert ctl.run("delete_queue idle --if-unused").stderr == "Error:\nThe queue is in use\n"
    ctl("purge_queue orders")
    assert ctl("-q delete_queue orders") == ["Queue was successfully deleted with 0 ready messages"]
    (pid,) = ctl("-s list_connections pid")
    ctl("close_all_user_connections '' nobody")
    ctl(f"close_connection '{pid}' maintenance")
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="maintenance"):
        channel.start_consuming()
    pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", node.node("node1").amqp))
    assert ctl("-q close_all_connections --global upgrade") == ["Closed 1 connections"]


def test_definitions_round_trip(ctl: Ctl, tmp_path: Path) -> None:
    path = tmp_path / "definitions.json"
    ctl("add_vhost shop --description Orders --tags a,b")
    ctl("add_vhost shop")
    ctl(f"export_definitions {path}")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert json.loads(ctl("export_definitions -")[0]) == json.loads(path.read_text())
    ctl("delete_vhost shop")
    ctl(f"import_definitions {path}")
    assert "shop\tOrders\t[a, b]" in ctl("-s list_vhosts name description tags")
    path.write_text(json.dumps({"queues": [{"vhost": "missing", "name": "orders"}]}))
    assert ctl.run(f"import_definitions {path}").code != 0


def test_quorum_check_and_drain(cluster: Cluster) -> None:
    ctl = Ctl(cluster.config.home)
    cluster.control.call("declare_queue", {"name": "orders"})
    cluster.wait_until_caught_up("orders")
    ctl("await_online_quorum_plus_one")
    leader = cluster.leader("orders")
    ctl(f"drain -n {leader}")
    cluster.wait_for_leader("orders", leader)
    name = FIRST_NODE if leader == "node1" else FIRST_NODE.replace("@", f"_{leader[-1]}@")
    assert f"Node: {name}, status: marked for maintenance" in ctl(f"cluster_status -n {name}")
    ctl(f"revive -n {leader}")
    cluster.kill("node3")
    cluster.wait_for(
        lambda: "queue 'orders'" in ctl.run("check_if_node_is_quorum_critical").stderr, "a critical quorum"
    )


def test_a_missing_plugin_is_ignored_unless_it_affects_authentication(tmp_path: Path) -> None:
    ctl = Ctl(tmp_path)
    assert ctl.run("enable --offline rabbitmq_management", "rabbitmq-plugins").code == 0
    ignored = ctl.run("enable rabbitmq_stomp rabbitmq_stream", "rabbitmq-plugins")
    assert ignored.code == 0
    assert "does not provide rabbitmq_stream" in ignored.stderr
    assert ctl.run("is_enabled --offline rabbitmq_stomp", "rabbitmq-plugins").code == 0
    assert ctl.run("is_enabled --offline rabbitmq_stream", "rabbitmq-plugins").code == 69
    for plugin in ("rabbitmq_auth_backend_ldap", "rabbitmq_trust_store"):
        assert ctl.run(f"enable rabbitmq_mqtt {plugin}", "rabbitmq-plugins").code == 70
    assert ctl.run("is_enabled rabbitmq_mqtt", "rabbitmq-plugins").code == 69
    assert ctl.run("list -q -e -m mq_prom", "rabbitmq-plugins").stdout == "rabbitmq_prometheus\n"


def test_protocol_plugins_are_stored_for_the_next_start(tmp_path: Path) -> None:
    ctl = Ctl(tmp_path)
    file = tmp_path / "enabled_plugins"
    assert "next start" in ctl.run("enable --offline rabbitmq_web_mqtt", "rabbitmq-plugins").stdout
    assert file.read_text() == "[rabbitmq_management,rabbitmq_prometheus,rabbitmq_web_mqtt].\n"
    assert (
        ctl.run("list -q -e -m mqtt|stomp", "rabbitmq-plugins").stdout == "rabbitmq_mqtt\nrabbitmq_web_mqtt\n"
    )
    assert ctl.run("disable rabbitmq_mqtt", "rabbitmq-plugins").code == 0
    assert "mqtt" not in file.read_text()
    file.write_text("[].")
    assert ctl.run("enable rabbitmq_management rabbitmq_auth_mechanism_ssl", "rabbitmq-plugins").code == 0
    assert file.read_text() == "[rabbitmq_auth_mechanism_ssl,rabbitmq_management].\n"


def test_installed_tools_run_without_django_and_replace_nothing(node: Cluster, tmp_path: Path) -> None:
    env = {"PATH": os.defpath, "MQ_HOME": str(node.config.home), "PYTHONPATH": str(SOURCE_ROOT)}

    def run(*command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, env=env | variables, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S
        )

    install = ("sh", SOURCE_ROOT / "deploy" / "install-rabbitmq-tools.sh", sys.executable, tmp_path)
    assert run(*install).returncode == 0
    version = run(tmp_path / "rabbitmqctl", "version")
    assert version.stdout == f"{RABBITMQ_VERSION}\n"
    assert f"mqconsole {__version__}" in version.stderr
    assert run(*install).returncode == 1
    assert "rabbitmq_management" in run(tmp_path / "rabbitmq-plugins", "list").stdout
    for tool in (
        [str(tmp_path / "rabbitmq-diagnostics")],
        [sys.executable, "-m", "mqconsole", "diagnostics"],
    ):
        result = run(*tool, "-q", "ping", PYTHONPROFILEIMPORTTIME="1")
        assert result.stdout == "Ping succeeded\n"
        assert not re.search(
            r"\| +(django|starlette|cryptography|brokers\.embedded\.engine\.node)$",
            result.stderr,
            re.MULTILINE,
        )
