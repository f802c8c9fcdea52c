"""``docker-compose`` merges the shipped files as documented. test_compose_cluster.py runs the containers."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from mqconsole.paths import SOURCE_ROOT
from tests.containers.compose import require_tool
from tests.containers.podman import execute


def copy_project(directory: Path) -> list[str]:
    """Copy the Compose files, and return the command that prints their merged configuration."""
    for path in (SOURCE_ROOT / "deploy").glob("compose*.yaml"):
        shutil.copy(path, directory)
    return ["env", f"--chdir={directory}", require_tool("docker-compose"), "config", "--format=json"]


def test_standby_file_adds_the_cluster_ports_on_the_site_address(tmp_path: Path) -> None:
    command = copy_project(tmp_path)
    settings = "COMPOSE_FILE=compose.yaml:compose.standby.yaml\n"
    (tmp_path / ".env").write_text(settings)
    assert "MQ_SITE_ADDRESS" in execute(command, check=False).stderr

    (tmp_path / ".env").write_text(settings + "MQ_SITE_ADDRESS=192.0.2.10\n")
    services = json.loads(execute(command).stdout)["services"]
    assert {services[name]["user"] for name in services.keys() - {"postgres"}} == {"999:999"}
    for offset, node in enumerate(("node1", "node2", "node3")):
        ports = {
            port["target"]: (port["host_ip"], int(port["published"])) for port in services[node]["ports"]
        }
        assert ports == {
            5672: ("127.0.0.1", 5672 + offset),
            15672: ("127.0.0.1", 15672 + offset),
            25672: ("192.0.2.10", 25672 + offset),
        }


def test_protocols_file_publishes_each_port_once(tmp_path: Path) -> None:
    command = copy_project(tmp_path)
    (tmp_path / ".env").write_text("COMPOSE_FILE=compose.yaml:compose.protocols.yaml\n")
    services = json.loads(execute(command).stdout)
    nodes = [services["services"][f"node{number}"] for number in (1, 2, 3)]
    assert all({"MQ_PROTOCOLS", "MQ_PEERS"} <= node["environment"].keys() for node in nodes)
    assert len({port["published"] for node in nodes for port in node["ports"]}) == 3 * 6


def test_documented_override_gives_the_console_and_all_nodes_one_s3_store(tmp_path: Path) -> None:
    guide = (SOURCE_ROOT / "docs/guides/compose.md").read_text(encoding="utf-8")
    command = copy_project(tmp_path)
    (tmp_path / "compose.override.yaml").write_text(guide.partition("```yaml")[2].partition("```")[0])
    services = json.loads(execute(command).stdout)["services"]
    for name in services.keys() - {"postgres"}:
        assert services[name]["environment"]["MQ_BACKUPS"] == "s3://bucket/folder"
        assert "MQ_BACKUP_KEY_FILE" in services[name]["environment"]


def test_console_accepts_its_service_name(tmp_path: Path) -> None:
    console = json.loads(execute(copy_project(tmp_path)).stdout)["services"]["console"]
    assert "console" in console["environment"]["MQ_ALLOWED_HOSTS"].split(",")
