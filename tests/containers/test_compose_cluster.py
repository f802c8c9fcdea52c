"""``deploy/compose.yaml`` and the procedures of docs/guides/compose.md, under confirmed traffic."""

from __future__ import annotations

import itertools
import json
import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
import requests

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.cluster.machines import inside_namespace
from tests.containers.compose import Compose
from tests.containers.podman import Podman, execute
from tests.containers.traffic import Traffic
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

NODES: Final = ("node1", "node2", "node3")
CLUSTER: Final = ("mqconsole", "cluster")
NEXT_RELEASE: Final = "99.0.0"
UPGRADE: Final = f"""
RUN cd /usr/local/lib/python3*/site-packages \\
    && sed -i '/^RELEASE/s/{RELEASE}/{NEXT_RELEASE}/' brokers/embedded/engine/__init__.py
"""


class Deployment(Compose):
    """The shipped Compose file, run from a copy of ``deploy/``."""

    def __init__(
        self, podman: Podman, docker_host: str, project: str, directory: Path, address: str, *overrides: str
    ) -> None:
        files = [directory / name for name in ("compose.yaml", *overrides)]
        super().__init__(podman, docker_host, project, *files, env={"MQ_SITE_ADDRESS": address})
        self.env["MQ_PUBLISH_ADDRESS"] = self.address = address
        self.directory = directory

    def secret(self, name: str) -> str:
        return (self.directory / "secrets" / name).read_text()

    def start_traffic(self, image: str) -> Traffic:
        return Traffic(self.podman, image, NODES, "app", self.secret("broker-password"), network=self.network)

    def management_api(self, path: str, node: str = "node1", user: str = "app") -> requests.Response:
        """Send a request to the published management port of ``node``."""
        url = f"http://{self.address}:{15672 + NODES.index(node)}/api/{path}"
        password = self.secret("broker-password") if user == "app" else user
        with inside_namespace(str(self.podman.namespace)), requests.Session() as session:
            session.trust_env = False
            return session.get(url, auth=(user, password), timeout=WAIT_TIMEOUT_S)

    def wait_until_replicated(self, queue: str) -> None:
        """Wait until the cluster consists of three running nodes, each with a voting replica of ``queue``."""

        def is_replicated() -> bool:
            output = self.container("node1").exec(*CLUSTER, "status", "--json", check=False).stdout
            status = json.loads(output)
            roles = [r["role"] for row in status["queues"] if row["name"] == queue for r in row["replicas"]]
            states = [node["state"] for node in status["nodes"]]
            return states == ["running"] * 3 and sorted(roles) == ["follower", "follower", "leader"]

        until(is_replicated, f"{queue} has three replicas")

    def passes(self, node: str, probe: str) -> bool:
        return self.container(node).exec(*CLUSTER, "health", probe, check=False).returncode == 0

    def cluster_ids(self) -> set[str]:
        volumes = (self.podman.volume_path(f"{self.project}_{node}") for node in NODES)
        files = (volume / "mqconsole" / "cluster" / "cluster.json" for volume in volumes)
        return {json.loads(file.read_text())["cluster_id"] for file in files}


def copy_files(copy: Path, checkout: Path = SOURCE_ROOT) -> Path:
    """Copy the Compose files of ``checkout`` into the directory ``copy``, and create the missing secrets there."""
    for name in ("compose.yaml", "compose.protocols.yaml", "compose.standby.yaml", "create-secrets.sh"):
        shutil.copy(checkout / "deploy" / name, copy)
    execute(["sh", copy / "create-secrets.sh"])
    return copy


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return copy_files(tmp_path_factory.mktemp("deploy"))


@pytest.fixture(scope="module")
def deployment(
    podman: Podman, docker_host: str, directory: Path, image: str, postgres_image: str
) -> Iterator[Deployment]:
    """The running deployment. Every test leaves it healthy."""
    compose = Deployment(podman, docker_host, "mqconsole", directory, "127.0.0.1")
    compose.up()
    yield compose
    print(compose.run("logs", "--tail=60").stdout)


@pytest.fixture
def traffic(deployment: Deployment, image: str) -> Iterator[Traffic]:
    """Traffic on a replicated queue. After the test, it must flow in the same cluster and have lost nothing."""
    (cluster_id,) = deployment.cluster_ids()
    client = deployment.start_traffic(image)
    client.wait_for_progress()
    deployment.wait_until_replicated(client.queue)
    yield client
    deployment.wait_until_replicated(client.queue)
    client.wait_for_progress()
    client.finish()
    assert deployment.cluster_ids() == {cluster_id}


def test_secrets_are_private_and_stay_out_of_the_configuration(
    podman: Podman, docker_host: str, directory: Path
) -> None:
    secrets = {path: path.read_text() for path in (directory / "secrets").iterdir()}
    execute(["sh", directory / "create-secrets.sh"])
    assert {path: path.read_text() for path in secrets} == secrets
    assert len(set(secrets.values())) == len(secrets)
    assert (directory / "secrets").stat().st_mode & 0o777 == 0o700
    configuration = Compose(podman, docker_host, "mqconsole", directory / "compose.yaml").run("config")
    assert configuration.stderr == ""
    for path, value in secrets.items():
        assert str(path) in configuration.stdout
        assert value not in configuration.stdout


@pytest.mark.parametrize("order", list(itertools.permutations(NODES)), ids="-".join)
def test_nodes_form_one_cluster_in_any_order(
    podman: Podman, docker_host: str, directory: Path, image: str, order: tuple[str, ...]
) -> None:
    compose = Deployment(podman, docker_host, "-".join(order), directory, "127.0.0.2")
    try:
        for node in order:
            compose.run("up", "--detach", node)
            until(partial(compose.passes, node, "live"), f"{node} is live")
            if node == order[0]:
                assert not compose.passes(node, "ready")
                client = compose.start_traffic(image)
        client.wait_for_progress()
        compose.wait_until_replicated(client.queue)
        client.finish()
        assert len(compose.cluster_ids()) == 1
    finally:
        print(compose.run("logs", "--tail=60").stdout)
        compose.run("down", "--volumes", "--timeout=0", check=False)


def test_console_shows_the_nodes_and_creates_a_backup(deployment: Deployment, traffic: Traffic) -> None:
    assert deployment.management_api("overview", user="guest").status_code == 401
    assert deployment.management_api("overview", user="app").status_code == 401
    deployment.container("node1").exec("rabbitmqctl", "add_user", "ops", "ops")
    deployment.container("node1").exec("rabbitmqctl", "set_user_tags", "ops", "administrator")
    assert deployment.management_api("overview", user="ops").status_code == 200
    with inside_namespace(str(deployment.podman.namespace)), requests.Session() as browser:
        browser.trust_env = False

        def submit(path: str, **form: str) -> requests.Response:
            url = f"http://localhost:8000{path}"
            hidden = re.findall(
                r'name="(csrfmiddlewaretoken|fingerprint)" value="([^"]*)"', browser.get(url).text
            )
            return browser.post(url, {**dict(hidden), **form})

        for name, password in (("app", deployment.secret("broker-password")), ("ops", "ops")):
            submit("/login/", username=name, password=password)
            assert "/login/" in browser.get("http://localhost:8000/account/").url
        submit("/login/", username="admin", password=deployment.secret("admin-password")).raise_for_status()
        for port in (8000, 15673):
            page = f"http://localhost:{port}/clusters/local/nodes/"
            assert set(re.findall(r"/clusters/local/nodes/(node\d)/", browser.get(page).text)) == set(NODES)
        submit("/clusters/local/backups/new/", scope="all").raise_for_status()

    def complete_backups() -> list[Any]:
        listing = deployment.container("console").exec("mqconsole", "backup", "list", "--json").stdout
        return [backup for backup in json.loads(listing) if backup["complete"]]

    (backup,) = until(complete_backups, "the backup is complete")
    assert backup["messages"] > 0
    assert list(deployment.podman.volume_path("mqconsole_backups").rglob(backup["name"]))
    dump = deployment.run("exec", "-T", "postgres", "pg_dump", "--username=mqconsole", "mqconsole")
    assert backup["name"] in dump.stdout
    section = (
        (SOURCE_ROOT / "docs/guides/compose.md").read_text().split("To restore it,")[1].split("\n## ")[0]
    )
    for command, redirection in re.findall(r"^docker compose (.+?)( < console.sql)?$", section, re.MULTILINE):
        deployment.run(*command.split(), stdin=dump.stdout if redirection else "")
    assert "was restored" in deployment.container("console").logs()
    assert [item["name"] for item in complete_backups()] == [backup["name"]]


def test_killed_leader_is_replaced(deployment: Deployment, traffic: Traffic) -> None:
    queues = json.loads(deployment.container("node1").exec(*CLUSTER, "status", "--json").stdout)["queues"]
    (leader,) = (queue["leader"] for queue in queues if queue["name"] == traffic.queue)
    deployment.run("kill", leader)
    traffic.wait_for_progress(100)
    assert not deployment.container(leader).is_running()
    deployment.up(leader)


def test_node_that_lost_its_volume_is_refilled(deployment: Deployment, traffic: Traffic) -> None:
    deployment.run("kill", "node1")
    deployment.run("rm", "--stop", "--force", "node1")
    deployment.podman.run("volume", "rm", "mqconsole_node1")
    traffic.wait_for_progress()
    deployment.up("node1")
    deployment.wait_until_replicated(traffic.queue)
    # Without node2, the majority depends on the new replica.
    deployment.run("stop", "node2")
    traffic.wait_for_progress()
    deployment.up("node2")


def test_cluster_recovers_when_all_addresses_change(deployment: Deployment, traffic: Traffic) -> None:
    before = {deployment.container(node).address() for node in NODES}
    deployment.run("rm", "--stop", "--force", *NODES)
    deployment.up(*NODES)
    assert before.isdisjoint(deployment.container(node).address() for node in NODES)


def test_image_is_upgraded_one_container_at_a_time(
    deployment: Deployment, traffic: Traffic, image: str
) -> None:
    def version(service: str) -> str:
        return deployment.container(service).exec("mqconsole", "--version").stdout.split()[1]

    deployment.env["MQ_IMAGE"] = deployment.podman.derive(image, "mqconsole:next", UPGRADE)
    for node in NODES:
        assert version(node) == RELEASE
        assert "ready to stop" in deployment.run("exec", "-T", node, *CLUSTER, "prepare-stop").stdout
        deployment.up(node)
        assert version(node) == NEXT_RELEASE
        traffic.wait_for_progress()
    untouched = {name: deployment.container(name).inspect()["Id"] for name in (*NODES, "postgres")}
    deployment.up("--no-deps", "console")
    assert {name: deployment.container(name).inspect()["Id"] for name in untouched} == untouched
    assert version("console") == NEXT_RELEASE
