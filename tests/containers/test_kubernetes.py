"""The Helm chart's pods run under a real kubelet, and lose no confirmed message. See docs/guides/kubernetes.md."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from brokers.adapters.rabbitmq.commands import Commands
from brokers.domain.errors import ClusterError
from tests.bench.rabbitmq import REFERENCE
from tests.cluster.test_tls import Authority
from tests.containers.compose import require_tool
from tests.containers.kubernetes.client import ClientPod
from tests.containers.kubernetes.control_plane import ControlPlane
from tests.containers.kubernetes.node import ZONE, KubernetesNode, require_node
from tests.containers.kubernetes.release import Release
from tests.containers.kubernetes.sandbox import open_sandbox
from tests.containers.podman import Podman
from tests.prerequisites import skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

IMAGE: Final = "localhost/mqconsole:1"
NEXT_IMAGE: Final = "localhost/mqconsole:2"
# The default requests do not fit on a small test machine.
RESOURCES: Final = {"requests": {"cpu": "100m", "memory": "128Mi"}}
VALUES: Final[dict[str, Any]] = {
    "image": {"repository": "localhost/mqconsole", "tag": "1"},
    "broker": {"resources": RESOURCES, "extraEnv": [{"name": "MQ_REJOIN_DELAY", "value": "5"}]},
    "console": {"resources": RESOURCES},
}
TLS_CLIENT: Final = """
import sys, amqp
tls = {"context": {"cadata": sys.argv[1], "check_hostname": False}}
with amqp.Connection("mqconsole:5671", "shop", "shop-password", ssl=tls) as connection:
    print(connection.channel_max)
"""
REMOTE_GUEST_CLIENT: Final = "import amqp; amqp.Connection('mqconsole', 'guest', 'guest').connect()"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, podman: Podman, image: str) -> Iterator[KubernetesNode]:
    require_node()
    with open_sandbox(tmp_path_factory.mktemp("kubernetes")) as sandbox:
        node = KubernetesNode(ControlPlane(sandbox))
        node.create_volumes(10)
        node.load_image(podman, podman.derive(image, IMAGE))
        node.ctr("images", "tag", IMAGE, NEXT_IMAGE)
        yield node


def cluster_status(release: Release) -> dict[str, Any]:
    return json.loads(
        release.kubectl("exec", "mqconsole-0", "--", "mqconsole", "cluster", "status", "--json")
    )


def pod_ids(release: Release) -> set[str]:
    return {pod["metadata"]["uid"] for pod in release.pods("broker") + release.pods("console")}


def wait_until_settled(release: Release, client: ClientPod, size: int) -> None:
    """Wait for ``size`` ready members and for traffic. No container may have crashed or failed its probe."""
    release.wait_for_rollout("statefulset/mqconsole")
    expected = {f"mqconsole-{ordinal}": "running" for ordinal in range(size)}

    def is_complete() -> bool:
        pods = release.pods("broker")
        statuses = [status for pod in pods for status in pod["status"].get("containerStatuses", [])]
        assert not any(status["restartCount"] for status in statuses), release.describe()
        if any("deletionTimestamp" in pod["metadata"] for pod in pods):
            return False
        if len(pods) != size or sum(status["ready"] for status in statuses) != size:
            return False
        return {node["name"]: node["state"] for node in cluster_status(release)["nodes"]} == expected

    until(is_complete, f"the cluster has {size} running nodes")
    client.wait_for_progress()


def evict(release: Release, pod: str) -> None:
    """Request an eviction, as ``kubectl drain`` does."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    path = f"/api/v1/namespaces/{release.namespace}/pods/{pod}/eviction"
    release.kubectl("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))


def test_sandbox_protects_the_host(node: KubernetesNode) -> None:
    for name in ("vm/swappiness", "kernel/panic_on_warn"):
        assert node.sandbox.run("test", "-w", f"/proc/sys/{name}", check=False).returncode != 0
    assert node.sandbox.run("cat", "/proc/1/comm").stdout == "catatonit\n"
    assert any((cgroup / "kubepods").exists() for cgroup in node.sandbox.cgroups)


def test_cluster_lifecycle_loses_no_message(node: KubernetesNode) -> None:
    release = Release(node.control_plane, "lifecycle", VALUES)
    release.helm("install")
    secrets = release.secrets()
    release.wait_for_rollout("statefulset/mqconsole")
    client = ClientPod(release, IMAGE, "app", secrets["default-password"])
    wait_until_settled(release, client, 3)

    # The console is reachable directly and through the management port, and shows the zone.
    release.wait_for_rollout("deployment/mqconsole-console")
    for address in ("mqconsole-console:8000", "mqconsole:15672"):
        page = client.read_console_page(f"http://{address}/clusters/local/nodes/", secrets["admin-password"])
        assert "mqconsole-2" in page
        assert ZONE in page

    # The disruption budget allows one eviction at a time.
    evict(release, "mqconsole-1")
    with pytest.raises(AssertionError, match="disruption budget"):
        evict(release, "mqconsole-2")
    wait_until_settled(release, client, 3)

    # A node that has lost its volume is replaced.
    release.kubectl("delete", "pvc/data-mqconsole-0", "pod/mqconsole-0")
    wait_until_settled(release, client, 3)

    # All pods restart at once, with new addresses.
    addresses = {pod["status"]["podIP"] for pod in release.pods("broker")}
    release.kubectl("delete", "pods", "--selector=app.kubernetes.io/component=broker")
    wait_until_settled(release, client, 3)
    assert addresses.isdisjoint(pod["status"]["podIP"] for pod in release.pods("broker"))

    # Rolling upgrade.
    release.upgrade("--set-string=image.tag=2")
    wait_until_settled(release, client, 3)
    release.wait_for_rollout("deployment/mqconsole-console")
    assert {pod["spec"]["containers"][0]["image"] for pod in release.pods("broker")} == {NEXT_IMAGE}

    # Scaling restarts no pod. The fourth and fifth nodes receive replicas, which must move back.
    original_pods = pod_ids(release)
    release.upgrade("--set=broker.replicas=5")
    wait_until_settled(release, client, 5)
    operate = (
        "exec",
        "deployment/mqconsole-console",
        "--",
        "mqconsole",
        "operate",
        "change-replicas",
    )
    for change in (("--add", "mqconsole-3"), ("--add", "mqconsole-4"), ("--remove", "mqconsole-0")):
        release.kubectl(*operate, "--vhost", "/", "--name", "traffic", *change)
    release.upgrade("--set=broker.replicas=3")
    wait_until_settled(release, client, 3)
    assert pod_ids(release) == original_pods
    (queue,) = (queue for queue in cluster_status(release)["queues"] if queue["name"] == "traffic")
    assert sorted(replica["node"] for replica in queue["replicas"]) == [f"mqconsole-{i}" for i in range(3)]

    # A removed node returns, although its old volume was retained.
    release.upgrade("--set=broker.replicas=4")
    wait_until_settled(release, client, 4)

    page = client.read_console_page("http://mqconsole:15672/clusters/local/nodes/", secrets["admin-password"])
    assert "mqconsole-3" in page
    client.finish()
    assert "FailedPreStopHook" not in release.kubectl("events", "--types=Warning")
    release.uninstall()


def test_tls_definitions_and_postgresql_with_an_arbitrary_uid(
    node: KubernetesNode, podman: Podman, postgres_image: str, tmp_path: Path
) -> None:
    node.load_image(podman, postgres_image)
    kubectl = node.control_plane.kubectl
    environment = ("--env=POSTGRES_USER=mqconsole", "--env=POSTGRES_PASSWORD=p@ss/word")
    kubectl("run", "postgres", f"--image={postgres_image}", *environment, "--port=5432", "--expose")
    values = {
        **VALUES,
        "auth": {"existingSecret": "credentials"},
        "podSecurityContext": {"runAsUser": 100123, "runAsGroup": 0, "fsGroup": 100123},
        "broker": {
            **VALUES["broker"],
            "replicas": 1,
            "config": "channel_max = 77\n",
            "definitions": {"existingSecret": "definitions"},
            "tls": {"existingSecret": "tls"},
        },
        "console": {
            **VALUES["console"],
            "replicas": 2,
            "persistence": {"enabled": False},
            "database": {
                "url": "postgres://mqconsole@postgres.default/mqconsole",
                "existingSecret": "postgres",
            },
        },
    }
    release = Release(node.control_plane, "options", values)
    keys = ("join-secret", "default-password", "admin-password", "secret-key")
    credentials = {key: os.urandom(32).hex() for key in keys}
    authority = Authority(tmp_path / "ca")
    certificate, key = authority.issue("/CN=mqconsole")
    passwords = {"shop": "shop-password", "guest": "guest"}
    definitions = {
        "users": [{"name": user, "password": password, "tags": []} for user, password in passwords.items()],
        "permissions": [
            {"user": user, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"} for user in passwords
        ],
    }
    release.create_secret("credentials", credentials)
    release.create_secret("postgres", {"password": "p@ss/word"})
    release.create_secret("tls", {"tls.crt": certificate.read_text(), "tls.key": key.read_text()})
    release.create_secret("definitions", {"definitions.json": json.dumps(definitions)})
    release.helm("install")
    release.wait_for_rollout("statefulset/mqconsole")
    client = ClientPod(release, IMAGE, "shop", "shop-password")
    client.wait_for_progress()
    assert client.python(TLS_CLIENT, authority.cert.read_text()) == "77\n"
    with pytest.raises(AssertionError, match="ACCESS_REFUSED"):
        client.python(REMOTE_GUEST_CLIENT)
    release.wait_for_rollout("deployment/mqconsole-console")
    page = client.read_console_page(
        "http://mqconsole-console:8000/clusters/local/nodes/", credentials["admin-password"]
    )
    assert "mqconsole-0" in page
    client.finish()
    release.uninstall()


def test_console_runs_rabbitmq_tools_with_kubectl_exec(
    node: KubernetesNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not REFERENCE.is_installed:
        skip_loudly("RabbitMQ is not installed: run `make rabbitmq`")
    installation = str(REFERENCE.directory.resolve())
    environment = {
        "PATH": f"{installation}/lib/rabbitmq/sbin:{installation}/bin:/usr/bin:/bin",
        "HOME": "/tmp",  # noqa: S108  in the container
        "LANG": "C.UTF-8",
        "RABBITMQ_MNESIA_BASE": "/var/lib/rabbitmq/mnesia",
        "RABBITMQ_LOG_BASE": "/var/lib/rabbitmq/log",
    }
    container = {
        "name": "rabbitmq",
        "image": IMAGE,
        "command": ["rabbitmq-server"],
        "env": [{"name": name, "value": value} for name, value in environment.items()],
        "volumeMounts": [{"name": "installation", "mountPath": installation, "readOnly": True}],
        "readinessProbe": {"tcpSocket": {"port": 5672}, "periodSeconds": 1},
    }
    control_plane = node.control_plane
    control_plane.create_namespace("shop", pod_security="privileged")
    until(lambda: control_plane.get("serviceaccounts", "--namespace=shop")["items"], "the service account")
    volumes = [{"name": "installation", "hostPath": {"path": installation}}]
    control_plane.apply(
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "rabbit-0", "namespace": "shop"},
            "spec": {"containers": [container], "volumes": volumes},
        }
    )
    control_plane.kubectl(
        "wait", "--namespace=shop", "pod/rabbit-0", "--for=condition=Ready", f"--timeout={WAIT_TIMEOUT_S}s"
    )
    # The real kubectl, in the network of the API server.
    kubectl = node.sandbox.command(require_tool("kubectl"), f"--kubeconfig={control_plane.kubeconfig}")
    (tmp_path / "kubectl").write_text(f'#!/bin/sh\nHOME={tmp_path} exec {shlex.join(kubectl)} "$@"\n')
    (tmp_path / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    commands = Commands.parse({"by": "kubectl", "to": "shop/rabbit-0"})
    rabbit = "rabbit@rabbit-0"
    commands.check()
    commands.drain(rabbit)
    assert commands.is_drained(rabbit)
    commands.revive(rabbit)
    assert not commands.is_drained(rabbit)
    with pytest.raises(ClusterError, match="not found"):
        Commands.parse({"by": "kubectl", "to": "shop/rabbit-1"}).check()
