"""Two Compose projects that are paired with the commands of docs/guides/compose.md."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Final

import pytest

from mqconsole.paths import SOURCE_ROOT
from tests.containers.podman import Podman, execute
from tests.containers.test_compose_cluster import NODES, Deployment, copy_files
from tests.containers.traffic import Traffic

pytestmark = pytest.mark.slow

ADDRESSES: Final = {"east": "192.0.2.10", "west": "198.51.100.10"}
"""The addresses of the guide's two hosts."""


def read_command(name: str) -> list[str]:
    """Return the arguments of the guide's ``docker compose`` command that runs ``mqconsole standby NAME``."""
    guide = (SOURCE_ROOT / "docs/guides/compose.md").read_text(encoding="utf-8").replace("\\\n", "")
    (arguments,) = re.findall(rf"docker compose exec (node1 mqconsole standby {name} .*)", guide)
    return ["exec", "-T", *shlex.split(arguments)]


def add_address(podman: Podman, address: str) -> None:
    execute([*podman.enter_namespace, "ip", "address", "replace", f"{address}/32", "dev", "lo"])


def pair(primary: Deployment, standby: Deployment) -> None:
    """Make the running project ``standby`` follow ``primary``."""
    # Podman isolates the projects' networks. Two hosts would reach each other's published ports.
    published = ["--match", "conntrack", "--ctstate", "DNAT", "--jump", "ACCEPT"]
    execute([*primary.podman.enter_namespace, "iptables", "--insert", "FORWARD", *published])
    invitation = primary.run(*read_command("invite")).stdout.strip()
    standby.run(*(invitation if word == "INVITATION" else word for word in read_command("follow")))


@pytest.fixture
def sites(
    podman: Podman, docker_host: str, image: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[Deployment]]:
    """Two running projects with their own networks and secrets, and without consoles."""
    sites = []
    for name, address in ADDRESSES.items():
        add_address(podman, address)
        directory = copy_files(tmp_path_factory.mktemp(name))
        sites.append(Deployment(podman, docker_host, name, directory, address, "compose.standby.yaml"))
        sites[-1].up(*NODES)
    yield sites
    for site in sites:
        print(site.run("logs", "--tail=60").stdout)


def test_paired_projects_switch_over_and_back(podman: Podman, image: str, sites: list[Deployment]) -> None:
    primary, standby = sites
    pair(primary, standby)
    hosts = [f"{site.address}:{port}" for site in sites for port in (5672, 5673, 5674)]
    traffic = Traffic(podman, image, hosts, "app", primary.secret("broker-password"))

    def list_active() -> list[Deployment]:
        return [site for site in sites if site.management_api("health/checks/active-site").status_code == 200]

    for old, new in (sites, sites[::-1]):
        traffic.wait_for_progress()
        assert list_active() == [old]
        assert all(new.passes(node, "serving") for node in NODES)
        new.run("exec", "-T", "node1", "mqconsole", "standby", "switchover", "--yes")
    traffic.wait_for_progress()
    assert list_active() == [primary]
    print(traffic.finish())
