"""Upgrade two Compose sites from the previous release's image under traffic (docs/guides/compose.md)."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from brokers.embedded.engine import RELEASE
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from mqconsole.paths import SOURCE_ROOT
from tests.cluster.clients import GUEST
from tests.cluster.machines import inside_namespace
from tests.cluster.stack import WebSession
from tests.cluster.upgrade_clients import Clients
from tests.cluster.upgrade_sites import LOGGED_FAULT, PairedSites
from tests.containers import images
from tests.containers.podman import Podman
from tests.containers.test_compose_cluster import CLUSTER, NODES, Deployment, copy_files
from tests.containers.test_compose_standby import ADDRESSES, add_address, pair
from tests.timeouts import until
from tests.upgrade.releases import find_previous_release

pytestmark = pytest.mark.slow

RELEASE_FORMAT: Final = find_previous_release().cluster_format
OVERRIDES: Final = ("compose.protocols.yaml", "compose.standby.yaml")
ACK_AFTER_DISCONNECT: Final = re.compile(r".* (worker|services) \| .* Couldn't ack \d+, reason:\w*Connection")
"""Celery logs this, with a traceback, if its node stops while a task runs. The task is then redelivered."""


class Version(NamedTuple):
    number: str
    image: str
    checkout: Path


class NodeContainer:
    """The container of a node, whichever one currently has its volume."""

    def __init__(self, site: Deployment, service: str) -> None:
        self.site = site
        self.service = service
        self.address = f"{site.project} {service}"
        self.home = site.podman.volume_path(f"{site.project}_{service}") / "mqconsole"

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Enter the container's network namespace. Raise ``OSError`` if the container is not running."""
        name = self.site.container(self.service).name
        state = self.site.podman.run("container", "inspect", "--format={{.State.Pid}}", name, check=False)
        with inside_namespace(f"/proc/{state.stdout.strip() or 0}/ns/net"):
            yield


class ComposeSites(PairedSites[NodeContainer]):
    """A primary site with the console and the archive, and a standby site of three nodes."""

    def __init__(self, east: Deployment, west: Deployment) -> None:
        self.east = east
        self.west = west
        backups = east.podman.volume_path(f"{east.project}_backups") / "backups"
        super().__init__(
            [NodeContainer(east, node) for node in NODES],
            [NodeContainer(west, node) for node in NODES],
            backups,
        )
        self._removed_logs: list[str] = []

    def replace(self, site: Deployment, service: str, version: Version) -> None:
        """Replace a container as the guide's script does, with the Compose files of ``version``."""
        container = site.container(service)
        if service in NODES and container.is_running():
            site.run("exec", "-T", service, *CLUSTER, "prepare-stop")
        self._removed_logs.append(container.logs())
        copy_files(site.directory, version.checkout)
        site.env["MQ_IMAGE"] = version.image
        site.up("--no-deps", service)
        assert container.exec("mqconsole", "--version").stdout.split()[1] == version.number
        # Until the next release, both images have the same version number.
        image_id = site.podman.output("image", "inspect", "--format={{.Id}}", version.image)
        assert container.inspect()["Image"] == image_id.strip()

    def list_logged_faults(self) -> list[str]:
        logs = [*self._removed_logs, *(site.run("logs").stdout for site in (self.east, self.west))]
        faults = (fault for log in logs for fault in LOGGED_FAULT.findall(log))
        return [fault for fault in faults if not ACK_AFTER_DISCONNECT.match(fault)]

    def check_console(self) -> None:
        """Check that the console shows the nodes and the queues, and creates a backup."""
        with inside_namespace(str(self.east.podman.namespace)):
            session = WebSession(
                f"http://{self.east.address}:8000", "admin", self.east.secret("admin-password")
            )
            for page, text in (("nodes", "node3"), ("queues", "ledger")):
                assert text in session.get(f"/clusters/local/{page}/")
        console = self.east.container("console")
        console.exec("mqconsole", "backup", "create")
        backups = json.loads(console.exec("mqconsole", "backup", "list", "--json").stdout)
        assert {backup["complete"] for backup in backups} == {True}


@pytest.fixture(scope="module")
def old(podman: Podman, tmp_path_factory: pytest.TempPathFactory) -> Version:
    release = find_previous_release()
    checkout = release.check_out(tmp_path_factory.mktemp("release"))
    image = podman.derive(images.release_image(release.version, checkout), "mqconsole:release")
    return Version(release.version, image, checkout)


@pytest.fixture(scope="module")
def new(image: str) -> Version:
    return Version(RELEASE, image, SOURCE_ROOT)


@pytest.fixture
def sites(
    podman: Podman,
    docker_host: str,
    old: Version,
    new: Version,
    postgres_image: str,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[ComposeSites]:
    with ExitStack() as cleanup:

        def create_site(name: str) -> Deployment:
            add_address(podman, ADDRESSES[name])
            directory = copy_files(tmp_path_factory.mktemp(name), old.checkout)
            site = Deployment(podman, docker_host, name, directory, ADDRESSES[name], *OVERRIDES)
            site.env |= {"MQ_IMAGE": old.image, "MQ_ALLOWED_HOSTS": f"localhost,{site.address}"}
            cleanup.callback(site.down)
            cleanup.callback(lambda: print(site.run("logs", "--tail=100").stdout))
            return site

        east, west = map(create_site, ADDRESSES)
        east.up()
        west.up(*NODES)
        east.container("node1").exec("rabbitmqctl", "add_user", *GUEST)
        east.container("node1").exec("rabbitmqctl", "set_permissions", GUEST[0], ".*", ".*", ".*")
        pair(east, west)
        east.container("console").exec("mqconsole", "archive", "on")
        monkeypatch.setenv("MQ_BACKUP_KEY", east.secret("backup-key"))
        sites = ComposeSites(east, west)
        sites.wait_until_replicated()
        yield sites


@pytest.fixture
def clients(sites: ComposeSites) -> Iterator[Clients]:
    clients = Clients(sites.primary)
    clients.start()
    yield clients
    clients.stop()


def replace_nodes(
    sites: ComposeSites, clients: Clients, nodes: list[NodeContainer], version: Version
) -> None:
    """Replace nodes of sites in which at least one node still runs the release."""
    for node in nodes:
        clients.wait_for_progress()
        assert sites.read_formats() == {RELEASE_FORMAT}, "the format was raised too early"
        sites.replace(node.site, node.service, version)


def finish_upgrade(sites: ComposeSites, clients: Clients) -> None:
    until(lambda: sites.read_formats() == {NEWEST_FORMAT}, "both sites use the new format")
    sites.check_console()
    clients.check_guarantees(sites)
    faults = sites.list_logged_faults()
    assert not faults, "\n".join(faults)


def test_upgrade_with_the_standby_first_and_a_crash(
    sites: ComposeSites, clients: Clients, new: Version
) -> None:
    first, second, third = sites.primary
    # The application's user connects through the project's network, as the guide describes.
    traffic = sites.east.start_traffic(new.image)
    replace_nodes(sites, clients, [*sites.machines[len(NODES) :], first], new)
    # While this node is down, the majority consists of one node of each release.
    sites.east.run("kill", second.service)
    traffic.wait_for_progress()
    replace_nodes(sites, clients, [second, third], new)
    traffic.wait_for_progress()
    traffic.finish()
    sites.check_console()
    sites.replace(sites.east, "console", new)
    finish_upgrade(sites, clients)


def test_upgrade_with_the_primary_first_after_a_rollback(
    sites: ComposeSites, clients: Clients, old: Version, new: Version
) -> None:
    replace_nodes(sites, clients, sites.primary[:-1], new)
    replace_nodes(sites, clients, sites.primary[:-1], old)
    sites.wait_until_replicated()
    replace_nodes(sites, clients, sites.primary, new)
    sites.replace(sites.east, "console", new)
    replace_nodes(sites, clients, sites.machines[len(NODES) :], new)
    finish_upgrade(sites, clients)
