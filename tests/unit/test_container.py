"""The image's logic that needs no container. tests/containers/test_image.py runs the image."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from brokers.embedded.engine import rabbitmq_conf
from brokers.embedded.engine.config import FOUNDING_FORMAT_FILE, ClusterConfig
from brokers.embedded.engine.node.resource_limits import ResourceLimits, available_memory
from brokers.embedded.supervisor import formation
from brokers.embedded.supervisor.config_check import check_configuration
from mqconsole.container import users
from mqconsole.container.entrypoint import StartRefused, choose_console_mode, resolve_command
from mqconsole.container.process import remove_service_links
from mqconsole.container.volume import change_owner, find_rabbitmq_data, locate_home

MIB = 1024 * 1024


def derive(home: Path, conf: str = "", **environment: str) -> dict[str, str]:
    (home / "rabbitmq.conf").write_text(conf)
    configuration = rabbitmq_conf.load({"MQ_CONTAINER": "yes", **environment}, home)
    assert configuration.errors == configuration.warnings == []
    return {name: setting.value for name, setting in configuration.settings.items()}


@pytest.mark.parametrize(
    ("conf", "environment", "loopback_users"),
    [
        ("", {}, "none"),
        ("", {"RABBITMQ_DEFAULT_USER": "guest"}, "none"),
        ("", {"RABBITMQ_DEFAULT_USER": "shop", "RABBITMQ_DEFAULT_PASS": "secret"}, None),
        ("", {"MQ_PEERS": "a,b,c"}, None),
        ("", {"RABBITMQ_SERVER_START_ARGS": "-rabbit cluster_nodes [rabbit@a,rabbit@b]"}, "none"),
        ("", {"MQ_LOOPBACK_USERS": "guest"}, None),
        ("", {"MQ_CONTAINER": ""}, None),
        ("loopback_users.guest = true", {}, "guest"),
    ],
)
def test_guest_is_remote_only_by_default(
    tmp_path: Path, conf: str, environment: dict[str, str], loopback_users: str | None
) -> None:
    assert derive(tmp_path, conf, **environment).get("MQ_LOOPBACK_USERS") == loopback_users


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_an_upgrade_does_not_open_guest_in_a_cluster(tmp_path: Path, is_upgraded: bool) -> None:
    nodes = "-rabbit cluster_nodes [rabbit@a,rabbit@b]"
    with patch.dict(os.environ, {"MQ_CONTAINER": "yes", "RABBITMQ_SERVER_START_ARGS": nodes}, clear=True):
        rabbitmq_conf.apply(tmp_path, os.environ)
        # The empty machine joins, and inherits the files of the cluster.
        folder = ClusterConfig.ensure(tmp_path, 1).folder
        if is_upgraded:
            (folder / FOUNDING_FORMAT_FILE).unlink()
        formation._review_remote_guest(tmp_path)
        assert os.environ.get("MQ_LOOPBACK_USERS") == (None if is_upgraded else "none")


@pytest.mark.parametrize(("other_host", "loopback_users"), [("a", "none"), ("b", None)])
def test_an_upgraded_single_machine_with_a_node_list_keeps_its_remote_guest(
    tmp_path: Path, other_host: str, loopback_users: str | None
) -> None:
    config = ClusterConfig.ensure(tmp_path, 2)
    nodes = replace(config.nodes[0], host="a"), replace(config.nodes[1], host=other_host)
    replace(config, nodes=nodes, host="a").save()
    (config.folder / FOUNDING_FORMAT_FILE).unlink()  # Release 0.9 did not write it.
    conf = "cluster_formation.classic_config.nodes.1 = rabbit@a"
    assert derive(tmp_path, conf, RABBITMQ_ERLANG_COOKIE="cookie").get("MQ_LOOPBACK_USERS") == loopback_users


def test_settings_are_read_without_access_to_the_data(tmp_path: Path) -> None:
    """The entry point reads them as root, which may lack CAP_DAC_OVERRIDE."""
    environment = {
        "MQ_CONTAINER": "yes",
        "RABBITMQ_ERLANG_COOKIE": "cookie",
        "RABBITMQ_SERVER_START_ARGS": "-rabbit cluster_nodes [rabbit@a,rabbit@b] -proto_dist inet_tls",
    }
    stat = os.stat

    def stat_outside_the_data(path: Path, **options: Any) -> os.stat_result:
        if tmp_path in Path(path).parents:
            raise PermissionError(path)
        return stat(path, **options)

    with patch("os.stat", stat_outside_the_data):
        configuration = rabbitmq_conf.load(environment, tmp_path)
    assert "MQ_LOOPBACK_USERS" not in configuration.settings
    assert "MQ_ACCEPT_COOKIE=yes" in "".join(configuration.errors)


def test_a_mounted_configuration_directory_restricts_guest_in_a_cluster(tmp_path: Path) -> None:
    nodes = "-rabbit cluster_nodes [rabbit@a,rabbit@b]"
    with patch("os.path.ismount", lambda path: path == tmp_path):
        environment = {"MQ_CONFIG_DIR": str(tmp_path), "RABBITMQ_SERVER_START_ARGS": nodes}
        configuration = rabbitmq_conf.load({"MQ_CONTAINER": "yes", **environment}, tmp_path)
    assert "MQ_LOOPBACK_USERS" not in configuration.settings
    assert "loopback_users.guest = false" in configuration.warnings[-1]


def test_weak_credentials_get_warnings_but_the_own_settings_stay_strict(tmp_path: Path) -> None:
    (tmp_path / "rabbitmq.conf").write_text("cluster_formation.classic_config.nodes.1 = rabbit@first")
    (tmp_path / ".erlang.cookie").write_text("12345")
    settings = {"MQ_CONTAINER": "yes", "HOME": str(tmp_path)}

    def check(**variables: str) -> tuple[bool, str]:
        lines: list[str] = []
        with patch.dict(os.environ, settings | variables, clear=True):
            return check_configuration(tmp_path, lines.append), "\n".join(lines)

    is_valid, output = check()
    assert is_valid
    assert "warning: the Erlang cookie has fewer than 16" in output
    assert "warning: guest may log in from other machines" in output
    for variables in ({"MQ_PEERS": "a,b"}, {"MQ_JOIN_SECRET_FILE": str(tmp_path / ".erlang.cookie")}):
        is_valid, output = check(**variables)
        assert not is_valid
        assert "at least 16 characters" in output


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize(
    ("owner", "mode", "expected"),
    [
        ((100, 101), 0o600, users.ALPINE),
        ((100, 0), 0o640, users.ALPINE),
        ((100, 101), 0o640, users.DEFAULT),
        ((100, 101), 0o644, users.DEFAULT),
        ((0, 0), 0o600, users.DEFAULT),
    ],
)
def test_the_server_runs_as_the_user_that_can_read_its_files(
    tmp_path: Path, owner: tuple[int, int], mode: int, expected: users.User
) -> None:
    mounted = tmp_path / "key.pem"
    copied = tmp_path / "rabbitmq.conf"
    for path, ids, permissions in ((mounted, owner, mode), (copied, users.DEFAULT, 0o400)):
        path.touch()
        path.chmod(permissions)
        os.chown(path, *ids)
    assert users.choose_user([mounted, copied, tmp_path / "missing"]) == expected
    assert mounted.stat().st_uid == owner[0]
    assert copied.stat().st_uid == expected.uid


def test_a_configured_listener_replaces_only_its_own_default(tmp_path: Path) -> None:
    settings = derive(tmp_path, "listeners.tcp.local = 127.0.0.1:5680\nlog.console = false")
    assert settings["MQ_AMQP_LISTEN"] == "127.0.0.1"
    assert settings["MQ_AMQP_PORT"] == "5680"
    assert settings["MQ_MANAGEMENT_PORT"] == "15672"
    assert settings["MQ_MANAGEMENT_LISTEN"].startswith("0.0.0.0")  # noqa: S104
    assert settings["MQ_LOG_CONSOLE"] == "no"


def test_the_defaults_do_not_open_a_disabled_prometheus_port(tmp_path: Path) -> None:
    (tmp_path / "enabled_plugins").write_text("[rabbitmq_management].")
    assert derive(tmp_path)["MQ_PROMETHEUS_PORT"] == "0"


@pytest.mark.parametrize(
    ("command", "expected", "is_detached"),
    [
        ("", "mqconsole run", False),
        ("/opt/rabbitmq/sbin/rabbitmq-server", "mqconsole run", False),
        ("rabbitmq-server rabbitmq-server", "mqconsole run", False),
        ("rabbitmq-server -detached", "mqconsole run", True),
        ("echo -detached", "echo -detached", False),
    ],
)
def test_rabbitmq_server_is_translated(command: str, expected: str, is_detached: bool) -> None:
    assert resolve_command(command.split()) == (expected.split(), is_detached)


def test_a_small_memory_limit_turns_the_console_off(capsys: pytest.CaptureFixture[str]) -> None:
    assert choose_console_mode(640 * MIB) == "processes"
    assert choose_console_mode(639 * MIB) == "threads"
    assert choose_console_mode(384 * MIB) == "threads"
    assert not capsys.readouterr().err
    assert choose_console_mode(383 * MIB) == "off"
    assert "383 MiB is too small" in capsys.readouterr().err


def test_options_for_erlang_are_refused() -> None:
    with pytest.raises(StartRefused, match="-rabbit auth_backends"):
        resolve_command(["rabbitmq-server", "-rabbit", "auth_backends"])


def test_service_links_are_removed_and_settings_are_kept() -> None:
    settings = {
        "MQ_AMQP_PORT": "5673",
        "MQ_CONSOLE_URL": "http://console:8000",
        "DB_PORT": "tcp://10.0.0.1:1",
    }
    links = {
        "MQ_PORT": "tcp://10.0.0.2:5672",
        "MQ_HTTP_PORT": "tcp://10.0.0.3:80",
        "RABBITMQ_NODE_PORT_5672_TCP_PORT": "5672",
        "RABBITMQ_MANAGEMENT_SSL_SERVICE_HOST": "10.0.0.4",
    }
    environment = settings | links
    remove_service_links(environment)
    assert environment == settings


def test_only_a_node_directory_counts_as_rabbitmqs_data(tmp_path: Path) -> None:
    environment = {"RABBITMQ_MNESIA_BASE": str(tmp_path)}
    (tmp_path / ".erlang.cookie").touch()
    (tmp_path / "rabbit@host.pid").touch()
    (tmp_path / "rabbit@host").mkdir()
    assert locate_home(environment) == tmp_path / "mqconsole"
    assert find_rabbitmq_data(environment, volume=tmp_path) is None
    (tmp_path / "rabbit@host" / "msg_stores").mkdir()
    assert find_rabbitmq_data(environment, volume=tmp_path) == tmp_path / "rabbit@host"


@pytest.mark.parametrize(
    ("membership", "files"),
    [
        ("0::/", {"memory.max": MIB}),
        ("0::/pod/container", {"pod/memory.max": MIB, "pod/container/memory.max": "max"}),
        ("4:memory:/docker/1f\n0::/", {"memory/memory.limit_in_bytes": MIB}),
        (
            "4:cpu,memory:/unit",
            {"memory/memory.limit_in_bytes": 2**63, "memory/unit/memory.limit_in_bytes": MIB},
        ),
    ],
)
def test_the_lowest_cgroup_limit_applies(
    tmp_path: Path, membership: str, files: dict[str, int | str]
) -> None:
    for name, content in {**files, "membership": membership}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert available_memory(tmp_path, tmp_path / "membership") == MIB


@pytest.mark.parametrize(("total_mib", "limit_mib"), [(2000, 800), (620, 210), (400, 100)])
def test_the_default_limit_leaves_room_for_the_console(
    monkeypatch: pytest.MonkeyPatch, total_mib: int, limit_mib: int
) -> None:
    monkeypatch.setenv("MQ_TOTAL_MEMORY", str(total_mib * MIB))
    monkeypatch.setenv("MQ_RESERVED_MEMORY", str(320 * MIB))
    assert ResourceLimits.from_environment(1, 0).memory_bytes == pytest.approx(limit_mib * MIB)


def test_root_changes_no_owner_outside_the_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    system = tmp_path / "system"
    home = tmp_path / "home"
    planted = tmp_path / "planted"
    for directory in (system, home):
        directory.mkdir()
        (directory / f"{directory.name}-file").touch()
    (home / "link").symlink_to(system)
    planted.symlink_to(system)
    if os.geteuid() == 0:
        os.lchown(planted, 999, 999)
    changed: list[str] = []
    monkeypatch.setattr(os, "chown", lambda path, *ids, **options: changed.append(Path(path).name))
    change_owner(planted, 54_321, 54_321)
    assert changed == []
    change_owner(home, 54_321, 54_321)
    assert sorted(changed) == ["home", "home-file", "link"]
